//! Drops, renames and restores collections as `compare/arrangement.rs` has decided, and keeps the base of a cloned
//! namespace (`compare/pairing.rs`).
//!
//! The first entry of a merge decides, and its last entry acts, together with all its records.
//! Clients keep working in between, so the last entry checks again what each decision has relied
//! on.
//!
//! The commit history records every such change, so that it can be reverted. A dropped collection
//! therefore stays restorable for its `undo_ms`, and not only for its history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use ratoon_model::proto::collection_from;
use ratoon_model::proto::v1::LogEntry;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::types::{
    Code, CollectionId, CollectionName, Dependants, Failure, Index, Name, Scope,
};
use ratoon_store::catalog::{self, is_tagged};
use ratoon_store::collections::{self, clones};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::history::log::{self, count_all};
use ratoon_store::key::Expiring;
use ratoon_store::read::members::{Member, is_internal};
use ratoon_store::read::read_view::ReadView;
use ratoon_store::tables::{APPLIED, COLLECTIONS, DESCRIPTORS, DROPPED};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{self, Event, Proposal};
use ratoon_store::visibility::require_idle;
use ratoon_store::{deadlines, namesakes, protection};

use super::ROW_COST_BYTES;
use super::messages::{BranchBase, Merge, Pairing, Partner, Rearrangement};
use crate::compare::arrangement::Decision;
use crate::compare::branch::{Branch, Direction, Pair, is_changed_since};
use crate::compare::pairing::Arrangement;
use crate::tables::{BRANCH_BASES, MERGES};

impl Decision {
    pub(super) fn require_resolved(&self) -> Result<(), Failure> {
        match (self.ours.as_ref().or(self.theirs.as_ref()), &self.conflict) {
            (Some(member), Some(reason)) => Err(conflict(&member.name, reason)),
            _ => Ok(()),
        }
    }

    /// The step that carries out this decision in the namespace `target`; None if it changes no name.
    /// An addition takes a dropped collection of the target, or one of another namespace.
    pub(super) fn rearrangement(&self, target: &Name) -> Option<Rearrangement> {
        if !self.changes_names() {
            return None;
        }
        let member = self.ours.as_ref().or(self.theirs.as_ref())?;
        let is_dropped = self.ours.is_none() && member.name.namespace == *target;
        let after =
            self.name.clone().map(|name| CollectionName { namespace: target.clone(), name });
        Some(Rearrangement {
            collection_id: member.id.0,
            before: (!is_dropped).then(|| (&member.name).into()),
            after: after.as_ref().map(Into::into),
            must_stay_unchanged: self.must_stay_unchanged,
        })
    }
}

impl Merge {
    /// The side of the target in the next base, with the names of the pairings.
    fn our_partners(&mut self) -> impl Iterator<Item = (&str, &mut Partner)> {
        let is_update = self.kind() == Kind::Update;
        let pairings = self.next_base.iter_mut().flat_map(|base| &mut base.pairings);
        pairings.map(move |Pairing { name, in_clone, in_source }| {
            let ours = if is_update { in_clone } else { in_source };
            (name.as_str(), ours.get_or_insert_default())
        })
    }

    fn common_entry(&self) -> LogEntry {
        self.entry.clone().unwrap_or_default()
    }
}

fn conflict(name: &CollectionName, reason: &str) -> Failure {
    Failure::new(Code::MergeConflict, format!("the collection {name} {reason}"))
}

/// Stores the first base of a namespace that this entry has cloned from its source at `source_index`.
pub fn begin_branch(
    tx: &mut Transaction<'_>,
    clone: &Name,
    source_index: Index,
) -> Result<(), StateError> {
    let mut base = BranchBase::default();
    for row in COLLECTIONS.with_prefix(clone).rows(tx) {
        let (name, entry) = row?;
        let origin = catalog::newest_descriptor(tx, entry.collection_id)?.origin;
        if let Some(origin) = origin
            && !is_internal(&name)
        {
            let in_clone = Partner::new(entry.collection_id, tx.index());
            let in_source = Partner::new(origin.collection_id, source_index);
            base.pairings.push(Pairing::new(name.name.as_str(), in_clone, in_source));
        }
    }
    BRANCH_BASES.put(tx, clone, &base);
    Ok(())
}

/// Deletes the merge base of a namespace that is being dropped, and releases its dropped
/// collections. Its merges can no longer be reverted.
pub fn forget_merges_of(tx: &mut Transaction<'_>, namespace: &Name) -> Result<(), StateError> {
    BRANCH_BASES.delete(tx, namespace);
    for ((_, id), dropped) in DROPPED.with_prefix(namespace).all(tx)? {
        log::end_undo(tx, id, dropped.index)?;
    }
    Ok(())
}

/// Adds the drops and renames to a merge that begins, and returns the rest of its work.
pub(super) fn plan_branch(
    tx: &Transaction<'_>,
    merge: &mut Merge,
    clone: &Scope,
    direction: Direction,
    from_index: Index,
) -> Result<Branch, RequestError> {
    let view = &tx.rows;
    if let Some(name) = clone.collection() {
        return Ok(Branch { pairs: vec![Pair::of_clone(view, name)?], additions: Vec::new() });
    }

    let rules = merge.rules.clone().unwrap_or_default();
    let arrangement = Arrangement::of(view, clone, direction, from_index, &rules)?;
    tx.count_metadata((arrangement.decisions.len() * ROW_COST_BYTES) as u64);
    require_base_at_rest(tx, &clone.namespace)?;
    let target: Scope = merge.status_mut().target.parse()?;
    let mut branch = Branch::default();
    for decision in arrangement.decisions {
        decision.require_resolved()?;
        merge.count(decision.choice);
        if decision.is_addition() {
            branch.additions.extend(decision.theirs);
        } else {
            branch.pairs.extend(Pair::of(view, &decision, direction)?);
            merge.rearrangements.extend(decision.rearrangement(&target.namespace));
        }
    }
    merge.next_base = Some(arrangement.next_base);
    Ok(branch)
}

/// Checks the part of `if_unchanged_since` that concerns collections as a whole.
pub(super) fn require_same_names(
    tx: &Transaction<'_>,
    target: &Scope,
    since: Index,
) -> Result<(), RequestError> {
    let view = &tx.rows;
    let changed_index = match target.name {
        None => catalog::require_namespace(view, &target.namespace)?.rearranged_index,
        Some(_) => {
            let id = CollectionId(catalog::scope_id(view, target)?);
            let newest = DESCRIPTORS.of(&id).first(view)?;
            newest.map_or(0, |(Reverse(index), _)| index)
        }
    };
    if changed_index > since {
        let message =
            format!("a drop, rename or truncation has changed {target} at index {changed_index}");
        let hint = "`ratoon diff` shows what a merge would change now";
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    }
    Ok(())
}

/// Marks the target's unchanged collections as shared up to this entry in the next base. What a
/// merge writes comes from the other side, so it must not count as a change of the target. Call
/// this before the parts are published, while the merge's writes can still be told from the
/// target's own.
pub(super) fn share_unwritten(tx: &Transaction<'_>, merge: &mut Merge) -> Result<(), StateError> {
    for (_, partner) in merge.our_partners() {
        let exists = catalog::current_name(tx, partner.id())?.is_some();
        if exists && !is_changed_since(tx, partner.id(), partner.shared_to)? {
            partner.shared_to = tx.index();
        }
    }
    Ok(())
}

/// Fails if a client has changed what a drop or a rename relies on. Call it before the parts are published.
pub(super) fn recheck_rearrangements(
    tx: &Transaction<'_>,
    merge: &Merge,
) -> Result<(), RequestError> {
    let view = &tx.rows;
    for step in merge.rearrangements.iter().filter(|step| step.before.is_some()) {
        let id = CollectionId(step.collection_id);
        let name = collection_from(step.before.clone())?;
        if catalog::current_name(view, id)?.as_ref() != Some(&name) {
            return Err(conflict(&name, "was renamed or dropped during the merge").into());
        }
        if step.must_stay_unchanged && is_changed_since(view, id, merge.began_index())? {
            return Err(conflict(&name, "was written during the merge").into());
        }
        let is_protected = protection::is_protected(tx, &name.namespace)?;
        let since = if is_protected { 0 } else { merge.common_entry().reverted_index() };
        let loses_tags = step.after.is_none() && is_tagged(view, id, since)?;
        if loses_tags && (step.must_stay_unchanged || is_protected) {
            return Err(conflict(&name, "was tagged during the merge").into());
        }
    }
    Ok(())
}

/// Drops, renames and restores the collections. Returns the number of records that it drops and
/// restores, which may be an estimate.
pub(super) fn rearrange(tx: &mut Transaction<'_>, merge: &Merge) -> Result<u64, RequestError> {
    let mut changed = 0;
    let mut renames = Vec::new();
    let mut arrivals = Vec::new();
    for Rearrangement { collection_id: id, before, after, .. } in merge.rearrangements.clone() {
        match (before, after) {
            (before, None) => changed += drop_by_merge(tx, merge, &collection_from(before)?)?,
            (Some(before), Some(after)) if before.namespace == after.namespace => {
                renames.push([collection_from(Some(before))?, collection_from(Some(after))?])
            }
            (_, after) => {
                arrivals.push(Member { name: collection_from(after)?, id: CollectionId(id) })
            }
        }
    }

    rename_by_merge(tx, merge, renames)?;
    for arrival in arrivals {
        changed += bring_in(tx, merge, &arrival)?;
    }
    Ok(changed)
}

/// Gives a name in the target to a collection that is dropped, or in another namespace. Returns the
/// number of its records.
fn bring_in(
    tx: &mut Transaction<'_>,
    merge: &Merge,
    Member { name, id }: &Member,
) -> Result<u64, RequestError> {
    // A namespace without collections can be dropped meanwhile, and its name given to another tenant.
    if !namesakes::existed_at(tx, &name.namespace, merge.began_index())? {
        return Err(conflict(name, "has lost its namespace meanwhile").into());
    }
    match catalog::current_name(tx, *id)? {
        Some(elsewhere) => drop(collections::rename_collection(tx, &elsewhere, name)?),
        None => collections::undrop(tx, *id, name)?,
    }

    let layer = tx.layer(tx.collection(name)?.layer)?;
    if log::log_row(tx, *id)?.is_none() {
        log::append_to_log(tx, *id, merge.common_entry(), None)?;
    }
    log::amend_log(tx, *id, |row| count_all(row.entry.get_or_insert_default(), &layer))?;
    log_as_added(tx, *id, name)?;
    Ok(layer.published_counts().records)
}

/// Completes the entries of the commit history, and stores the next base. Call it after all
/// changes of a merge.
pub(super) fn record_arrangement(
    tx: &mut Transaction<'_>,
    merge: &mut Merge,
    target: &Scope,
) -> Result<(), RequestError> {
    if target.name.is_some() {
        return Ok(());
    }
    let mut added = BTreeMap::new();
    for addition in &merge.additions {
        let name = target.with_name(collection_from(addition.from.clone())?.name);
        let id = tx.collection(&name)?.collection_id;
        log_as_added(tx, id, &name)?;
        added.insert(name.name.to_string(), id);
    }
    for (name, partner) in merge.our_partners() {
        if let Some(&collection_id) = added.get(name) {
            *partner = Partner::new(collection_id, tx.index());
        }
    }
    let logged = logged_by(tx, merge, added.into_values().collect())?;
    log::count_siblings(tx, &logged)?;
    // The clone may have been dropped during the merge, and its name reused.
    let clone = Name::parse("namespace", &merge.namespace)?;
    if let Some(base) = &merge.next_base
        && namesakes::existed_at(tx, &clone, merge.began_index())?
    {
        BRANCH_BASES.put(tx, &clone, base);
    }
    Ok(())
}

/// Fails if a merge or an update of this clone is running. Of two concurrent merges of one
/// clone, the later would overwrite the base that the earlier has left.
fn require_base_at_rest(tx: &Transaction<'_>, clone: &Name) -> Result<(), RequestError> {
    for row in MERGES.scan().rows(tx) {
        let (_, row) = row?;
        tx.count_metadata((ROW_COST_BYTES + row.encoded_len()) as u64);
        let running: Merge = row;
        if running.namespace == clone.as_str()
            && matches!(running.kind(), Kind::Merge | Kind::Update)
        {
            let message = format!("a merge or an update of {clone} is running");
            return Err(Failure::new(Code::CollectionBusy, message).into());
        }
    }
    Ok(())
}

/// Drops a collection, and returns the number of its records. Its clones keep their records.
fn drop_by_merge(
    tx: &mut Transaction<'_>,
    merge: &Merge,
    name: &CollectionName,
) -> Result<u64, RequestError> {
    let id = tx.collection(name)?.layer;
    let layer = tx.layer(id)?;
    let changed = layer.published_counts().records;
    // This entry has not replaced that row yet.
    let previous = APPLIED.read(tx)?;
    let before = ReadView::of_layer(id, &layer, previous.index, previous.time);
    let mut entry = LogEntry { dropped: true, ..merge.common_entry() };
    count_all(&mut entry, &layer);
    log::append_to_log(tx, layer.collection_id, entry, Some(before))?;
    clones::drop_with_dependants(tx, name, Dependants::Detach)?;
    Ok(changed)
}

/// Renames collections. Collections may swap their names, so all old names are freed first.
fn rename_by_merge(
    tx: &mut Transaction<'_>,
    merge: &Merge,
    renames: Vec<[CollectionName; 2]>,
) -> Result<(), RequestError> {
    let mut unnamed = Vec::new();
    for [from, _] in &renames {
        let entry = tx.collection(from)?;
        require_idle(from, &tx.layer(entry.layer)?)?;
        hooks::check(tx, Proposal::GiveUpName(from, entry.collection_id))?;
        let replication = ratoon_mirrors::find_replication(tx, &from.into())?;
        hooks::announce(tx, Event::CollectionMoved { from, to: None })?;
        COLLECTIONS.delete(tx, from);
        unnamed.push((entry, replication));
    }

    for ([from, to], (entry, replication)) in renames.iter().zip(unnamed) {
        let id = entry.collection_id;
        collections::require_free(tx, to)?;
        collections::put_name(tx, to, &entry)?;
        deadlines::set_deadline(tx, Expiring::Collection(id), None)?;
        if let Some(replication) = replication {
            ratoon_mirrors::store_replication(tx, &to.into(), &replication);
        }

        if log::log_row(tx, id)?.is_none() {
            log::append_to_log(tx, id, merge.common_entry(), None)?;
        }
        log::amend_log(tx, id, |row| {
            row.given_name = to.name.to_string();
            row.entry.get_or_insert_default().renamed_from = Some(from.name.to_string());
        })?;
    }
    Ok(())
}

fn log_as_added(
    tx: &mut Transaction<'_>,
    id: CollectionId,
    name: &CollectionName,
) -> Result<(), StateError> {
    log::amend_log(tx, id, |row| {
        row.given_name = name.name.to_string();
        row.entry.get_or_insert_default().added = true;
    })
}

/// The collections in whose logs the merge has an entry.
fn logged_by(
    tx: &Transaction<'_>,
    merge: &Merge,
    added: BTreeSet<CollectionId>,
) -> Result<Vec<CollectionId>, StateError> {
    let mut logged = added;
    logged.extend(merge.rearrangements.iter().map(|step| CollectionId(step.collection_id)));
    for part in &merge.parts {
        let id = tx.layer(part.target_layer())?.collection_id;
        if log::log_row(tx, id)?.is_some() {
            logged.insert(id);
        }
    }
    Ok(logged.into_iter().collect())
}
