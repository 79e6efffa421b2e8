//! The last entry of a merge. It makes all parts visible, moves their bases, and adds them to the
//! commit histories.

use ratoon_files::prefixes::{self, ROOT_COLLECTION};
use ratoon_model::proto::collection_from;
use ratoon_model::proto::internal::v1::LayerAt;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::proto::v1::{self, LogEntry};
use ratoon_model::types::{CollectionId, CollectionName, Scope};
use ratoon_store::collections::clones;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::history::{log, retention};
use ratoon_store::key::RetainedBy;
use ratoon_store::layers;
use ratoon_store::read::read_view::ReadView;
use ratoon_store::staging::window;
use ratoon_store::stored::{Commit, Retention};
use ratoon_store::tables::{APPLIED, RETENTIONS};
use ratoon_store::transaction::Transaction;
use ratoon_store::write::{self, Values};

use super::messages::{Merge, MergeAddition, MergePart};
use super::rearrange::{rearrange, recheck_rearrangements, record_arrangement, share_unwritten};
use crate::tables::{MERGE_BASES, MergeBase};

impl Merge {
    /// The names that the merge gives to added, restored and renamed collections.
    fn new_names(&self, target: &Scope) -> Result<Vec<CollectionName>, RequestError> {
        let added = self.additions.iter().map(|addition| &addition.from);
        let rearranged = self.rearrangements.iter().map(|step| &step.after);
        let mut names = Vec::new();
        for name in added.chain(rearranged).filter(|name| name.is_some()) {
            names.push(target.with_name(collection_from(name.clone())?.name));
        }
        Ok(names)
    }

    /// The entry for the commit history of one target.
    fn entry_for(
        &self,
        from: &Option<v1::CollectionName>,
        theirs: Option<LayerAt>,
        changed: u64,
    ) -> LogEntry {
        let from = from.clone();
        let from_index = theirs.map(|theirs| theirs.index);
        LogEntry { changed, from, from_index, ..self.entry.clone().unwrap_or_default() }
    }
}

/// Publishes a merge. `unstaged` has, for each part, the values that this entry writes.
pub(super) fn publish_merge(
    tx: &mut Transaction<'_>,
    merge: &mut Merge,
    unstaged: Vec<Values>,
) -> Result<(), RequestError> {
    let target: Scope = merge.status_mut().target.parse()?;
    recheck_rearrangements(tx, merge)?;
    share_unwritten(tx, merge)?;
    let mut changed = 0;
    let mut placed = merge.new_names(&target)?;
    for (part, values) in merge.parts.iter().zip(&unstaged) {
        let written = publish_part(tx, merge, part, values)?;
        let name = collection_from(part.target.clone())?;
        if written > 0 && name.name.as_str() == ROOT_COLLECTION {
            placed.push(name);
        }
        changed += written;
    }
    changed += rearrange(tx, merge)?;
    for addition in &merge.additions {
        changed += publish_addition(tx, merge, addition, &target)?;
    }
    record_arrangement(tx, merge, &target)?;
    prefixes::require_one_place_each(tx, &target.namespace, placed)?;
    merge.status_mut().changed = changed;
    Ok(release_sides(tx, merge)?)
}

/// Publishes one part, and returns the number of changed records.
fn publish_part(
    tx: &mut Transaction<'_>,
    merge: &Merge,
    part: &MergePart,
    values: &Values,
) -> Result<u64, RequestError> {
    let id = part.target_layer();
    let mut layer = tx.layer(id)?;

    // Nothing is lost by an import that only adds records, so it retains nothing. Only exact counts
    // can show that.
    let added = layer.staging.map(|staging| staging.records);
    let only_adds =
        merge.is_load() && !layer.counts.inexact && added == Some(part.changed.cast_signed());
    let was_readable = layer.closed_at.is_none();
    // This entry has not replaced that row yet.
    let previous = APPLIED.read(tx)?;
    let before = ReadView::of_layer(id, &layer, previous.index, previous.time);

    window::publish_staged(tx, id, &mut layer)?;
    let changed =
        part.changed + write::write_values(tx, id, &mut layer, values, u64::MAX)?.rows as u64;
    layers::put_layer(tx, id, &layer)?;

    if let Some(theirs) = part.theirs {
        move_base(tx, merge, layer.collection_id, theirs)?;
    }
    if changed > 0 {
        log::append_to_log(
            tx,
            layer.collection_id,
            merge.entry_for(&part.from, part.theirs, changed),
            (was_readable && !only_adds).then_some(before),
        )?;
    }
    Ok(changed)
}

/// Adds a collection to the target. Returns the number of its records, which may be an
/// estimate.
fn publish_addition(
    tx: &mut Transaction<'_>,
    merge: &Merge,
    addition: &MergeAddition,
    target: &Scope,
) -> Result<u64, RequestError> {
    let from = collection_from(addition.from.clone())?;
    let theirs = addition.theirs.unwrap_or_default();
    let layer = tx.layer(theirs.layer())?;
    let at = commit_of(tx, merge, theirs)?;
    let read_view = ReadView::of_earlier(tx, theirs.layer(), &layer, at)?;
    let name = target.with_name(from.name.clone());
    let is_clone = merge.kind() == Kind::Update;
    let id = clones::adopt(tx, from, read_view, &name, is_clone)?;
    move_base(tx, merge, id, theirs)?;
    let records = layer.published_counts().records;
    log::append_to_log(tx, id, merge.entry_for(&addition.from, Some(theirs), records), None)?;
    Ok(records)
}

/// The index and the time of a side that the merge retains.
fn commit_of(tx: &Transaction<'_>, merge: &Merge, side: LayerAt) -> Result<Commit, StateError> {
    let key = (side.layer(), side.index, RetainedBy::Merge(merge.began_index()));
    RETENTIONS.require(tx, &key).map(|Retention { time }| Commit { index: side.index, time })
}

/// Makes the content that the target has received the base of the next merge or update.
fn move_base(
    tx: &mut Transaction<'_>,
    merge: &Merge,
    target: CollectionId,
    theirs: LayerAt,
) -> Result<(), StateError> {
    let from = tx.layer(theirs.layer())?.collection_id;
    let (clone, source_id, since) = match merge.kind() {
        Kind::Restore | Kind::Revert => return Ok(()),
        Kind::Update => (target, from, tx.index()),
        _ => (from, target, theirs.index),
    };
    let at = commit_of(tx, merge, theirs)?;
    set_merge_base(tx, clone, Some(MergeBase { source_id, layer: theirs.layer(), at, since }))
}

/// Replaces the base of a clone, and retains the new one instead of the old.
pub fn set_merge_base(
    tx: &mut Transaction<'_>,
    clone: CollectionId,
    new: Option<MergeBase>,
) -> Result<(), StateError> {
    let owner = RetainedBy::MergeBase(clone);
    if let Some(old) = MERGE_BASES.get(tx, &clone)? {
        retention::release(tx, old.layer, old.at.index, owner.clone())?;
        MERGE_BASES.delete(tx, &clone);
    }
    let Some(new) = new else { return Ok(()) };
    MERGE_BASES.put(tx, &clone, &new);
    retention::retain_readable(tx, new.layer, new.at, owner)
}

pub(super) fn release_sides(tx: &mut Transaction<'_>, merge: &Merge) -> Result<(), StateError> {
    let of_parts = merge.parts.iter().flat_map(|part| [part.theirs, part.base]);
    for side in of_parts.chain(merge.additions.iter().map(|addition| addition.theirs)).flatten() {
        retention::release(tx, side.layer(), side.index, RetainedBy::Merge(merge.began_index()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_names_the_other_side_if_there_is_one() {
        let from_index = |theirs| Merge::default().entry_for(&None, theirs, 1).from_index;
        assert_eq!([Some(LayerAt { layer: 1, index: 7 }), None].map(from_index), [Some(7), None]);
    }
}
