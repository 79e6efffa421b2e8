//! Finds out what a cloned namespace and its source have done to their collections since their *base*.
//! `arrangement.rs` decides what follows from that.
//!
//! A dropped collection soon leaves no trace, so the base is stored: one *pairing* for each collection that
//! both had, with its name and its id on each side. As for records, a merge or an update makes their side the
//! next base. So a rename or a drop in the target stays a change of the target, and travels the other way later.
//!
//! A collection that is moved to another namespace counts as dropped, and a collection that is
//! moved in counts as new.

use std::collections::{BTreeMap, BTreeSet};

use ratoon_model::kv::View;
use ratoon_model::types::{Code, CollectionId, Failure, Index, MergeRules, Scope};
use ratoon_store::catalog;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::members::{Member, members};

use super::arrangement::{Decision, Side, Sides, decide};
use super::branch::{
    Direction, Pair, is_changed_since, require_same_collections, source_id, source_of,
};
use crate::merge::messages::{BranchBase, Pairing, Partner};
use crate::tables::BRANCH_BASES;

/// What a merge or an update does to the collections of a namespace.
pub struct Arrangement {
    /// One decision for each collection, sorted by name.
    pub decisions: Vec<Decision>,
    /// The base for the next merge. Its partners in the target are still the collections from
    /// before this merge.
    pub next_base: BranchBase,
}

type Members = BTreeMap<CollectionId, Member>;

impl Arrangement {
    /// Decides what a merge or an update does to a namespace. `index` is the revision of the side
    /// whose changes are merged.
    pub fn of(
        view: &dyn View,
        clone: &Scope,
        direction: Direction,
        index: Index,
        rules: &MergeRules,
    ) -> Result<Arrangement, RequestError> {
        let source = source_of(view, clone)?;
        let row = catalog::require_namespace(view, &clone.namespace)?;
        if direction == Direction::Merge {
            require_same_collections(clone, &row, index)?;
        }
        let clones = members_by_id(view, clone)?;
        let sources = members_by_id(view, &source)?;
        let mut base: BranchBase = BRANCH_BASES
            .get(view, &clone.namespace)?
            .ok_or_else(|| StateError::corrupt(format!("the clone {clone} has no merge base")))?;
        pair_fresh_clones(view, &mut base, &clones, &sources)?;

        let mut matched =
            match_up(view, &base, direction, direction.sides(clones, sources), index)?;
        matched.sort_by(|(one, _), (other, _)| one.label().cmp(&other.label()));
        let mut next_base = BranchBase::default();
        let mut collections = Vec::new();
        for (sides, ours) in matched {
            if let Some(Side { member, .. }) = &sides.theirs {
                let theirs = Partner::new(member.id, index);
                let [in_clone, in_source] = direction.clone_and_source(ours, theirs);
                next_base.pairings.push(Pairing::new(
                    member.name.name.as_str(),
                    in_clone,
                    in_source,
                ));
            }
            collections.push(sides);
        }
        let [target, _] = direction.sides(clone, &source);
        let decisions = decide(view, &target.namespace, &collections, rules, 0)?;
        Ok(Arrangement { decisions, next_base })
    }
}

impl Pair {
    /// The two collections whose records a decision merges; None if only one side has the
    /// collection.
    pub fn of(
        view: &dyn View,
        decision: &Decision,
        direction: Direction,
    ) -> Result<Option<Pair>, StateError> {
        let (Some(ours), Some(theirs)) = (&decision.ours, &decision.theirs) else {
            return Ok(None);
        };
        let [clone, source] = direction.clone_and_source(ours.clone(), theirs.clone());
        let is_related = source_id(view, clone.id)? == Some(source.id);
        Ok(Some(Pair { clone, source, is_related }))
    }
}

impl Pairing {
    pub fn new(name: &str, in_clone: Partner, in_source: Partner) -> Pairing {
        Pairing { name: name.to_owned(), in_clone: Some(in_clone), in_source: Some(in_source) }
    }

    fn clone_id(&self) -> CollectionId {
        self.in_clone.unwrap_or_default().id()
    }

    fn source_id(&self) -> CollectionId {
        self.in_source.unwrap_or_default().id()
    }
}

impl Partner {
    pub fn new(id: CollectionId, shared_to: Index) -> Partner {
        Partner { collection_id: id.0, shared_to }
    }

    pub fn id(&self) -> CollectionId {
        CollectionId(self.collection_id)
    }

    /// A partner that shares no index with the other side, and so counts as written.
    fn unshared(collection_id: CollectionId) -> Partner {
        Partner::new(collection_id, 0)
    }
}

fn members_by_id(view: &dyn View, scope: &Scope) -> Result<Members, RequestError> {
    let all = members(view, scope, Index::MAX)?;
    Ok(all.into_iter().map(|(member, _)| (member.id, member)).collect())
}

fn created_index(view: &dyn View, id: CollectionId) -> Result<Index, StateError> {
    Ok(catalog::newest_descriptor(view, id)?.created.index)
}

/// The collections that the base or their side has, each with its partner in the target.
fn match_up(
    view: &dyn View,
    base: &BranchBase,
    direction: Direction,
    [mut ours, mut theirs]: [Members; 2],
    index: Index,
) -> Result<Vec<(Sides, Partner)>, RequestError> {
    let mut matched = Vec::new();
    for pairing in &base.pairings {
        let partners = direction.sides(pairing.in_clone, pairing.in_source);
        let [our_partner, their_partner] = partners.map(Option::unwrap_or_default);
        let sides = Sides {
            base: Some(pairing.name.clone()),
            ours: take_side(view, &mut ours, our_partner)?,
            theirs: take_side(view, &mut theirs, their_partner)?,
        };

        if let Some(Side { member, .. }) = &sides.theirs
            && created_index(view, member.id)? > index
        {
            let message = format!("{} was cloned or merged after index {index}", member.name);
            return Err(Failure::new(Code::ConditionFailed, message)
                .hint("review a later revision")
                .into());
        }
        matched.push((sides, our_partner));
    }

    // If both sides have added a collection with one name, their records are merged.
    let mut new_in_ours: BTreeMap<_, _> =
        ours.into_values().map(|member| (member.name.name.clone(), member)).collect();
    let new_side = |member| Side { member, is_written: true };
    for member in theirs.into_values() {
        if created_index(view, member.id)? > index {
            continue;
        }
        let namesake = new_in_ours.remove(&member.name.name);
        let our_partner =
            Partner::unshared(namesake.as_ref().map_or(CollectionId(0), |namesake| namesake.id));
        let sides =
            Sides { base: None, ours: namesake.map(new_side), theirs: Some(new_side(member)) };
        matched.push((sides, our_partner));
    }
    Ok(matched)
}

fn take_side(
    view: &dyn View,
    members: &mut Members,
    partner: Partner,
) -> Result<Option<Side>, StateError> {
    let Some(member) = members.remove(&partner.id()) else { return Ok(None) };
    let is_written = is_changed_since(view, member.id, partner.shared_to)?;
    Ok(Some(Side { member, is_written }))
}

/// Pairs a source with a fresh clone that has replaced its dropped partner. To discard the changes
/// of one collection, a user drops it, and clones it again under the same name. The next merge must
/// not take that for a request to drop the source.
fn pair_fresh_clones(
    view: &dyn View,
    base: &mut BranchBase,
    clones: &Members,
    sources: &Members,
) -> Result<(), StateError> {
    let paired: BTreeSet<CollectionId> = base.pairings.iter().map(Pairing::clone_id).collect();
    let unpaired = clones.values().filter(|member| !paired.contains(&member.id));
    let by_name: BTreeMap<_, _> = unpaired.map(|member| (&member.name.name, member.id)).collect();
    for pairing in &mut base.pairings {
        if !clones.contains_key(&pairing.clone_id())
            && let Some(source) = sources.get(&pairing.source_id())
            && let Some(&fresh) = by_name.get(&source.name.name)
            && source_id(view, fresh)? == Some(source.id)
        {
            pairing.in_clone = Some(Partner::unshared(fresh));
        }
    }
    Ok(())
}
