//! The log of a collection, which `ratoon log` shows: who has merged, imported, deleted, dropped or
//! restored what, and why. `read/log.rs` adds the tags.
//!
//! A revert compares the content before an entry with the content after it. An entry that has
//! replaced records retains both for the collection's `undo_period`. A deletion or a drop retains nothing,
//! so it can be reverted as long as the history lasts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use ratoon_model::proto::internal::v1::LogRow;
use ratoon_model::proto::v1::LogEntry;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_model::types::{Capability, CollectionId, Index, Note, UnixTime};

use super::retention::{release, retain_readable};
use crate::commits::last_of_age;
use crate::deadlines::{self, deadline_of};
use crate::error::StateError;
use crate::history::retention::current_read_view;
use crate::key::{Expiring, RetainedBy};
use crate::read::read_view::ReadView;
use crate::stored::{Commit, Layer};
use crate::tables::LOG;
use crate::transaction::Transaction;

/// The entries beyond the history among which each new entry looks for outdated deletions.
const PRUNED_ENTRIES_MAX: usize = 16;
/// Entries in the commit history of one collection, not counting its tags. A new entry beyond this
/// evicts the oldest.
pub const LOG_ENTRIES_MAX: u64 = 10_000;

/// Counts all records of a layer as changed by an entry.
pub fn count_all(entry: &mut LogEntry, layer: &Layer) {
    let counts = layer.published_counts();
    entry.changed = counts.records;
    entry.is_estimate = counts.inexact;
}

/// Builds the fields of an entry of the commit history that come from the command.
pub fn log_entry(tx: &Transaction<'_>, kind: Kind, Note { author, message }: Note) -> LogEntry {
    let client = tx.client_name().to_owned();
    LogEntry { kind: kind.into(), client, author, message, ..LogEntry::default() }
}

/// Logs the drop of each of these collections.
pub(crate) fn log_drops(
    tx: &mut Transaction<'_>,
    dropped: &[CollectionId],
) -> Result<(), StateError> {
    let mut by_namespace = BTreeMap::<String, Vec<CollectionId>>::new();
    for &id in dropped {
        let descriptor = tx.descriptor(id)?;
        let mut entry = LogEntry { dropped: true, ..log_entry(tx, Kind::Drop, Note::default()) };
        count_all(&mut entry, &tx.layer(descriptor.layer)?);
        append_to_log(tx, id, entry, None)?;
        by_namespace.entry(descriptor.namespace).or_default().push(id);
    }
    by_namespace.values().try_for_each(|ids| count_siblings(tx, ids))
}

/// Stores in each of these collections' new entry how many others have one, too. A log is deleted
/// with its collection, so a revert needs this count to notice that a part of the change is missing.
pub fn count_siblings(tx: &mut Transaction<'_>, logged: &[CollectionId]) -> Result<(), StateError> {
    let siblings = logged.len().saturating_sub(1) as u64;
    logged.iter().try_for_each(|id| amend_log(tx, *id, |row| row.siblings = siblings))
}

/// What this entry has added to the log of a collection.
pub fn log_row(
    tx: &Transaction<'_>,
    collection_id: CollectionId,
) -> Result<Option<LogRow>, StateError> {
    LOG.get(tx, &(collection_id, Reverse(tx.index())))
}

pub fn amend_log(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    amend: impl FnOnce(&mut LogRow),
) -> Result<(), StateError> {
    let row = log_row(tx, collection_id)?;
    let mut row = row.ok_or_else(|| StateError::corrupt("a change is not logged"))?;
    amend(&mut row);
    LOG.put(tx, &(collection_id, Reverse(tx.index())), &row);
    Ok(())
}

/// Logs a change that this entry completes. `before`: the readable content that it has replaced.
pub fn append_to_log(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    entry: LogEntry,
    before: Option<ReadView>,
) -> Result<(), StateError> {
    let index = tx.index();
    let unix_ms = tx.time().unix.as_millis();
    let after = current_read_view(tx, collection_id)?;
    let undo_period = tx.layer(after.layers[0].layer)?.settings.undo();
    let before = if undo_period.is_zero() { None } else { before };
    let undo_index = before.as_ref().map(|before| before.index);

    let mut retained = Vec::new();
    if let Some(before) = before {
        for side in [before, after] {
            let top = side.top();
            let at = Commit { index: top.index, time: side.time };
            retain_readable(tx, top.layer(), at, RetainedBy::Log(index))?;
            retained.push(top);
        }
        deadlines::set_deadline(tx, Expiring::Undo(collection_id, index), Some(undo_period))?;
    }

    let Remaining { count: sequence, floor } = make_room_in_log(tx, collection_id, entry.kind())?;
    let floor = if tx.state.has(Capability::FloorOfLog) { floor } else { 0 };
    let entry = Some(LogEntry { index, unix_ms, undo_index, ..entry });
    let row = LogRow { entry, sequence, retained, floor, ..LogRow::default() };
    LOG.put(tx, &(collection_id, Reverse(index)), &row);
    Ok(())
}

/// The entries of a log.
struct Remaining {
    count: u64,
    /// None has a lower index. Searches stop there, because RocksDB would pass every evicted entry
    /// that it has not compacted yet.
    floor: Index,
}

/// Evicts an entry if the log is full. Any writer can import, so an import evicts another import if
/// there is one, and not the entry of an owner.
fn make_room_in_log(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    kind: Kind,
) -> Result<Remaining, StateError> {
    let Some((_, newest)) = LOG.of(&collection_id).first(tx)? else {
        return Ok(Remaining { count: 0, floor: 0 });
    };
    let stored = Remaining { count: newest.sequence + 1, floor: newest.floor };
    let Remaining { count, floor } = prune_deletions(tx, collection_id, stored)?;
    if count < LOG_ENTRIES_MAX {
        return Ok(Remaining { count, floor });
    }

    // Evict one.
    let oldest = LOG.of(&collection_id).up_to(&Reverse(floor)).last(tx)?;
    let oldest = oldest.map(|(Reverse(index), _)| index);
    let import = if kind == Kind::Import { oldest_import(tx, collection_id, floor)? } else { None };
    if let Some(index) = import.or(oldest) {
        remove_from_log(tx, collection_id, index)?;
    }
    Ok(Remaining { count: count - 1, floor: oldest.unwrap_or(floor) })
}

/// Removes deletions that can no longer be reverted. Applications delete ranges routinely, which must
/// neither displace other entries nor use up a quota.
fn prune_deletions(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    mut remaining: Remaining,
) -> Result<Remaining, StateError> {
    let history = tx.layer(tx.descriptor(collection_id)?.layer)?.settings.history();
    let horizon = last_of_age(tx, tx.time(), history)?;
    let Some(Commit { index: horizon, .. }) = horizon.filter(|it| it.index >= remaining.floor)
    else {
        return Ok(remaining);
    };
    let past =
        LOG.of(&collection_id).starting_at(&Reverse(horizon)).up_to(&Reverse(remaining.floor));
    let past = past.rows(tx).take(PRUNED_ENTRIES_MAX).collect::<Result<Vec<_>, _>>()?;
    let has_seen_all = past.len() < PRUNED_ENTRIES_MAX;

    // They come from the newest to the oldest.
    let mut oldest_kept = horizon;
    for (Reverse(index), row) in past {
        if row.entry.unwrap_or_default().kind() == Kind::Delete {
            LOG.delete(tx, &(collection_id, Reverse(index)));
            remaining.count = remaining.count.saturating_sub(1);
        } else {
            oldest_kept = index;
        }
    }
    if has_seen_all {
        remaining.floor = oldest_kept;
    }
    Ok(remaining)
}

fn oldest_import(
    tx: &Transaction<'_>,
    collection_id: CollectionId,
    floor: Index,
) -> Result<Option<Index>, StateError> {
    let mut log = LOG.of(&collection_id).up_to(&Reverse(floor));
    while let Some((Reverse(index), row)) = log.last(tx)? {
        tx.work_bytes.add(row.encoded_len());
        if row.entry.is_some_and(|entry| entry.kind() == Kind::Import) {
            return Ok(Some(index));
        }
        log = log.up_to(&Reverse(index + 1));
    }
    Ok(None)
}

fn remove_from_log(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    index: Index,
) -> Result<(), StateError> {
    end_undo(tx, collection_id, index)?;
    LOG.delete(tx, &(collection_id, Reverse(index)));
    Ok(())
}

/// Deletes the commit history of a collection whose last layer is being removed.
pub fn clear_log(tx: &mut Transaction<'_>, collection_id: CollectionId) -> Result<(), StateError> {
    let all = LOG.of(&collection_id).all(tx)?;
    all.into_iter().try_for_each(|(Reverse(index), _)| remove_from_log(tx, collection_id, index))
}

/// Releases the content that an entry of the commit history retains. The entry itself stays.
pub fn end_undo(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    index: Index,
) -> Result<(), StateError> {
    deadlines::set_deadline(tx, Expiring::Undo(collection_id, index), None)?;
    let key = (collection_id, Reverse(index));
    let Some(mut row) = LOG.get(tx, &key)? else {
        return Ok(());
    };
    for side in std::mem::take(&mut row.retained) {
        release(tx, side.layer(), side.index, RetainedBy::Log(index))?;
    }
    row.entry.get_or_insert_default().undo_index = None;
    LOG.put(tx, &key, &row);
    Ok(())
}

/// Limits what entries retain to this age, so that an operator who needs the space gets it
/// without a wait.
pub(crate) fn shorten_undo(
    tx: &mut Transaction<'_>,
    collection_id: CollectionId,
    undo_period: Duration,
) -> Result<(), StateError> {
    let now = tx.time();
    for (Reverse(index), row) in LOG.of(&collection_id).all(tx)? {
        let owner = Expiring::Undo(collection_id, index);
        let Some(end) = deadline_of(tx, &owner)? else { continue };
        let entry = row.entry.unwrap_or_default();
        let undo_end = UnixTime::from_millis(entry.unix_ms) + undo_period;
        if undo_end < end.unix_at(now) {
            deadlines::set_deadline(tx, owner, Some(undo_end - now.unix))?;
        }
    }
    Ok(())
}
