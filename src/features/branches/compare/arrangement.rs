//! The three-way merge of *which collections a namespace has, and under which names*. `diff.rs`
//! does the same for the records within one collection. Merges, updates, reverts and their diffs
//! all decide here.
//!
//! A collection keeps its identity through renames, so writes on one side follow a rename on the other.
//!
//! | one side has | the other side has | result |
//! |---|---|---|
//! | added, renamed or dropped it | done nothing, or the same | that change |
//! | renamed it | written it | both changes |
//! | renamed it, and reused its name | written it | a conflict: the writes were meant for that name |
//! | renamed it | renamed it differently | a conflict |
//! | dropped it | written or renamed it | a conflict |
//! | dropped it (theirs) | tags on it (ours) | a conflict, because tags are deleted with their collection |
//!
//! The side that the rules choose decides whether the collection exists, and its name. No choice helps if two
//! collections would have one name, or if a protected namespace would lose tags.
//!
//! *Written* means any write, even a write that was undone. Comparing the content would cost time
//! in proportion to the size of the collection.

use std::collections::{BTreeMap, BTreeSet};

use ratoon_model::kv::View;
use ratoon_model::types::{CollectionId, CollectionName, Index, MergeRules, Name, OnConflict};
use ratoon_store::catalog::is_tagged;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::members::Member;
use ratoon_store::tables::{COLLECTIONS, NAMESPACES};

use super::diff::Choice;

/// One collection on the three sides of a merge. None: that side does not have it.
pub struct Sides {
    /// Its name in the base.
    pub base: Option<String>,
    pub ours: Option<Side>,
    pub theirs: Option<Side>,
}

pub struct Side {
    pub member: Member,
    /// Whether this side has written the collection since the base.
    pub is_written: bool,
}

/// What becomes of one collection.
pub struct Decision {
    pub ours: Option<Member>,
    pub theirs: Option<Member>,
    /// Its name in the target afterwards. None: the target does not have it then.
    pub name: Option<Name>,
    /// Describes the conflict: the rest of a sentence that begins with the name of the collection.
    pub conflict: Option<String>,
    /// How the rules have resolved a conflict.
    pub choice: Option<Choice>,
    /// Whether the decision holds only as long as ours is not written. A write would make it a
    /// conflict.
    pub must_stay_unchanged: bool,
}

impl Side {
    fn name(&self) -> &Name {
        &self.member.name.name
    }

    fn is_changed_from(&self, base: &str) -> bool {
        self.is_written || self.name().as_str() != base
    }
}

impl Sides {
    /// The name by which diffs show the collection, and by which rules choose a side for it.
    pub fn label(&self) -> Option<&Name> {
        self.ours.as_ref().or(self.theirs.as_ref()).map(Side::name)
    }
}

impl Decision {
    pub fn is_addition(&self) -> bool {
        self.ours.is_none() && self.name.is_some()
    }

    pub fn is_drop(&self) -> bool {
        self.ours.is_some() && self.name.is_none()
    }

    /// The new name of the collection in the target; None if the decision is not a rename.
    pub fn new_name(&self) -> Option<&Name> {
        let old = &self.ours.as_ref()?.name.name;
        self.name.as_ref().filter(|name| *name != old)
    }

    pub fn changes_names(&self) -> bool {
        self.is_addition() || self.is_drop() || self.new_name().is_some()
    }
}

/// Returns one decision for each of `collections`, in the same order. Collections of the target
/// that are not in that list stay as they are. Tags on revisions before `tags_since` do not prevent a
/// drop: a revert drops a collection with the tags that it has arrived with.
pub fn decide(
    view: &dyn View,
    target: &Name,
    collections: &[Sides],
    rules: &MergeRules,
    tags_since: Index,
) -> Result<Vec<Decision>, RequestError> {
    let namespace = NAMESPACES.get(view, target)?;
    let of_collections = Choice::of_resolutions(rules).filter(|(rule, _)| rule.key.is_empty());
    let theirs = collections.iter().filter_map(|sides| sides.theirs.as_ref());
    let arranger = Arranger {
        view,
        target,
        is_protected: namespace.is_some_and(|namespace| namespace.is_protected()),
        tags_since,
        otherwise: Choice::default_of(rules),
        choices: of_collections.map(|(rule, choice)| (rule.collection.as_str(), choice)).collect(),
        their_names: theirs.map(|side| side.name().as_str()).collect(),
    };
    let mut decisions = Vec::with_capacity(collections.len());
    for sides in collections {
        decisions.push(arranger.decide(sides)?);
    }
    arranger.mark_collisions(&mut decisions)?;
    Ok(decisions)
}

/// Which side decides about a collection, before the rules are applied.
enum Verdict {
    Ours,
    Theirs,
    /// Theirs, because ours was not written.
    TheirsWhileUnchanged,
    Conflict(String),
    /// A conflict in which theirs cannot be chosen.
    Forbidden(String),
}

struct Arranger<'a> {
    view: &'a dyn View,
    target: &'a Name,
    is_protected: bool,
    tags_since: Index,
    otherwise: Choice,
    choices: BTreeMap<&'a str, Choice>,
    their_names: BTreeSet<&'a str>,
}

impl Arranger<'_> {
    fn decide(&self, sides: &Sides) -> Result<Decision, StateError> {
        let Sides { ours, theirs, .. } = sides;
        let chosen = sides.label().and_then(|name| self.choices.get(name.as_str()));
        let choice = chosen.copied().unwrap_or(self.otherwise);
        let verdict = self.verdict(sides)?;
        let is_conflict = matches!(verdict, Verdict::Conflict(_) | Verdict::Forbidden(_));
        let take = |side: &Option<Side>| Decision {
            ours: ours.as_ref().map(|ours| ours.member.clone()),
            theirs: theirs.as_ref().map(|theirs| theirs.member.clone()),
            name: side.as_ref().map(|side| side.name().clone()),
            conflict: None,
            choice: is_conflict.then_some(choice),
            must_stay_unchanged: false,
        };
        Ok(match (verdict, choice.side) {
            (Verdict::Ours, _)
            | (Verdict::Conflict(_) | Verdict::Forbidden(_), OnConflict::Ours) => take(ours),
            (Verdict::Theirs, _)
            | (Verdict::TheirsWhileUnchanged | Verdict::Conflict(_), OnConflict::Theirs) => {
                take(theirs)
            }
            (Verdict::TheirsWhileUnchanged, _) => {
                Decision { must_stay_unchanged: true, ..take(theirs) }
            }
            (Verdict::Conflict(reason) | Verdict::Forbidden(reason), _) => {
                Decision { conflict: Some(reason), choice: None, ..take(ours) }
            }
        })
    }

    fn verdict(&self, Sides { base, ours, theirs }: &Sides) -> Result<Verdict, StateError> {
        let Some(base) = base else {
            return Ok(if ours.is_some() { Verdict::Ours } else { Verdict::Theirs });
        };
        match (ours, theirs) {
            (Some(ours), Some(theirs)) => self.verdict_on_name(base, ours, theirs),
            (Some(ours), None) => self.verdict_on_drop(base, ours),
            (None, Some(theirs)) if theirs.is_changed_from(base) => {
                Ok(Verdict::Conflict(format!("has changes, but {} has dropped it", self.target)))
            }
            (None, _) => Ok(Verdict::Ours),
        }
    }

    fn verdict_on_drop(&self, base: &str, ours: &Side) -> Result<Verdict, StateError> {
        let target = self.target;
        let id = ours.member.id;
        Ok(if self.is_protected && is_tagged(self.view, id, 0)? {
            Verdict::Forbidden(format!("would be dropped, but has tags, and {target} is protected"))
        } else if ours.is_changed_from(base) {
            Verdict::Conflict(format!("would be dropped, but {target} has changed it"))
        } else if is_tagged(self.view, id, self.tags_since)? {
            Verdict::Conflict("would be dropped, but has tags".to_owned())
        } else {
            Verdict::TheirsWhileUnchanged
        })
    }

    fn verdict_on_name(
        &self,
        base: &str,
        ours: &Side,
        theirs: &Side,
    ) -> Result<Verdict, StateError> {
        let target = self.target;
        let their_name = theirs.name();
        if ours.name() == their_name {
            return Ok(Verdict::Ours);
        }
        if their_name.as_str() == base {
            if theirs.is_written && self.holder_of(their_name)?.is_some() {
                let reason = format!("would get the writes to {base}, which {target} has replaced");
                return Ok(Verdict::Conflict(reason));
            }
            return Ok(Verdict::Ours);
        }
        Ok(if ours.name().as_str() != base {
            Verdict::Conflict(format!("is named {their_name} on the other side"))
        } else if !self.their_names.contains(base) {
            Verdict::Theirs
        } else if ours.is_written {
            Verdict::Conflict(format!("would be replaced, but {target} has changed it"))
        } else {
            Verdict::TheirsWhileUnchanged
        })
    }

    /// The collection of the target that has a name now.
    fn holder_of(&self, name: &Name) -> Result<Option<CollectionId>, StateError> {
        let name = CollectionName { namespace: self.target.clone(), name: name.clone() };
        let entry = COLLECTIONS.get(self.view, &name)?;
        Ok(entry.map(|entry| entry.collection_id))
    }

    /// Marks a decision as a conflict if its new name is taken. All new names come from their side,
    /// where they are distinct. So a new name can only collide with a collection that keeps its
    /// name.
    fn mark_collisions(&self, decisions: &mut [Decision]) -> Result<(), StateError> {
        // A conflict may free its name when it is resolved, so it causes no second conflict.
        let leaving: BTreeSet<CollectionId> = decisions
            .iter()
            .filter(|decision| decision.changes_names() || decision.conflict.is_some())
            .filter_map(|decision| decision.ours.as_ref().map(|ours| ours.id))
            .collect();
        for decision in decisions.iter_mut().filter(|decision| decision.changes_names()) {
            let Some(name) = &decision.name else { continue };
            if let Some(holder) = self.holder_of(name)?.filter(|holder| !leaving.contains(holder)) {
                let taken = format!("{}/{name}", self.target);
                let free = format!("{}/{:.40}.{holder}", self.target, name.as_str());
                decision.conflict = Some(format!(
                    "needs a name that is in use; first run `ratoon collection rename {taken} {free}`"
                ));
            }
        }
        Ok(())
    }
}
