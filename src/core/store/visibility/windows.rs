//! Lets a merge write to a layer for many log entries, while clients keep writing to it.
//!
//! All rows of the merge have one stored version: the index at which the staging began. That entry writes
//! nothing else. Until an entry *publishes* the rows, readers skip this version. The indexes in between are
//! the *window* of the merge, and a later read of such an index still skips it. For example:
//!
//! | index | entry | versions of `a` | of `b` | readers see |
//! |---|---|---|---|---|
//! | 10 | the staging begins | 3 | 4 | 3 and 4 |
//! | 11 | `stage` writes `a` and `b` | 10, 3 | 10, 4 | 3 and 4 |
//! | 12 | a client writes `b` | 10, 3 | 12, 10, 4 | 3 and 12 |
//! | 13 | `unstage` rolls `b` back | 10, 3 | 12, 4 | 3 and 12 |
//! | 14 | `publish_staged` | 10, 3 | 12, 4 | 10 and 12 |
//!
//! Before it publishes, a merge unstages every key that a client has written in the window. So the versions of
//! a key become visible in their order. The GC horizon of a layer does not move while rows are staged.

use std::ops::Range;

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::types::{Index, LayerId};

use super::publications::complete_publication;
use super::watermarks::delete_staged;
use crate::store::change_log::{Changed, changes_from, first_version, version_floor};
use crate::store::error::{RequestError, StateError};
use crate::store::key::{RetainedBy, record_row};
use crate::store::read::lookup::Lookup;
use crate::store::read::merge_iterator::ScanBudget;
use crate::store::read::read_view::{BEFORE_EXPIRY, ReadView};
use crate::store::stored::{self, AtIndex, Layer, Record, Staging};
use crate::store::tables::{RETENTIONS, WINDOWS};
use crate::store::transaction::Transaction;
use crate::store::write::{self, SortedRecords};

/// From the staged version to the index that has published it. The window of a running merge has no
/// end.
pub type Window = Range<Index>;

/// The sizes of a staged value, and of the value that it will replace. None: there is no such value.
pub struct StagedRow {
    value_bytes: Option<usize>,
    replaced_bytes: Option<usize>,
    /// What the range deletions in the way count as work.
    range_bytes: usize,
}

impl StagedRow {
    /// What `unstage` reads for this row.
    pub fn read_bytes(&self) -> usize {
        self.value_bytes.unwrap_or(0) + self.replaced_bytes.unwrap_or(0) + self.range_bytes
    }
}

/// The first window whose rows were published at `from` or later.
pub fn next_window(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    from: Index,
) -> Result<Option<Window>, StateError> {
    if layer.changes.last_window_end < from {
        return Ok(None);
    }
    let later = WINDOWS.of(&id).starting_at(&from);
    Ok(later.first(view)?.map(|(end, start)| start.index..end))
}

/// The window that contains an index.
pub fn window_at(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
    index: Index,
) -> Result<Option<Window>, StateError> {
    let running = layer.staging.map(|staging| staging.version..Index::MAX);
    let next = next_window(view, id, layer, index.saturating_add(1))?.or(running);
    Ok(next.filter(|window| window.contains(&index)))
}

/// The windows that have ended, as far as a reader or garbage collection still needs them.
pub fn windows(view: &dyn View, id: LayerId, layer: &Layer) -> Result<Vec<Window>, StateError> {
    if layer.changes.last_window_end == 0 {
        return Ok(Vec::new());
    }
    WINDOWS.of(&id).rows(view).map(|row| row.map(|(end, start)| start.index..end)).collect()
}

fn staging_of(layer: &mut Layer) -> Result<&mut Staging, StateError> {
    layer
        .staging
        .as_mut()
        .ok_or_else(|| StateError::corrupt("the target of a merge stages nothing"))
}

/// These methods change the layer's row in memory. The caller stores it with `put_layer`.
pub fn begin_staging(tx: &Transaction<'_>, layer: &mut Layer, blocks_writers: bool) {
    layer.staging = Some(Staging { version: tx.index(), blocks_writers, ..Staging::default() });
}

/// Writes records where readers do not see them yet, and counts them. Leaves out the keys that a client
/// has written in the window. Each key may be passed once. Fails as `write_records` does.
pub fn stage(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    mut records: SortedRecords<'_>,
    read_bytes_max: u64,
) -> Result<u64, RequestError> {
    let written_by_clients = written_in_window(tx, id, layer, &records)?;
    records.retain(|(key, _)| written_by_clients.binary_search(key).is_err());
    let published = layer.counts;
    let written = write::write_records(tx, id, layer, records, read_bytes_max)?;
    let merged = std::mem::replace(&mut layer.counts, published);
    let staging = staging_of(layer)?;
    staging.records += merged.records.cast_signed() - published.records.cast_signed();
    staging.bytes += merged.bytes.cast_signed() - published.bytes.cast_signed();
    Ok(written.rows as u64)
}

/// Returns the keys of `records` that a client has written since the staging began.
pub fn written_in_window<'v>(
    tx: &Transaction<'_>,
    id: LayerId,
    layer: &Layer,
    records: &SortedRecords<'v>,
) -> Result<Vec<&'v [u8]>, StateError> {
    let mut written = Vec::new();
    let Some(Staging { version, .. }) = layer.staging else { return Ok(written) };
    if first_version(tx, id, version + 1)?.is_none() {
        return Ok(written);
    }
    let newest = ReadView::of_layer(id, layer, tx.index(), tx.time());
    let mut lookup = Lookup::new(tx);
    for (key, _) in records {
        if lookup.own_version(&newest, key)?.is_some_and(|(own, _)| own > version) {
            written.push(*key);
        }
    }
    Ok(written)
}

/// The first of these keys that has a staged row.
pub fn first_staged<'v>(
    tx: &Transaction<'_>,
    id: LayerId,
    layer: &Layer,
    records: &SortedRecords<'v>,
) -> Result<Option<&'v [u8]>, StateError> {
    let Some(Staging { version, .. }) = layer.staging else { return Ok(None) };
    let Some(((first, _), (last, _))) = records.first().zip(records.last()) else {
        return Ok(None);
    };
    let first = Bytes::copy_from_slice(first);
    let next = changes_from(tx, id, version, first).next().transpose()?;
    if next.is_none_or(|next| next.version > version || next.key > *last) {
        return Ok(None);
    }
    for (key, _) in records {
        if tx.get(Family::Records, &record_row(id, key, version))?.is_some() {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Measures the staged row of a key; None if the key has no staged row.
pub fn staged_row(
    tx: &Transaction<'_>,
    id: LayerId,
    layer: &Layer,
    key: &Bytes,
) -> Result<Option<StagedRow>, StateError> {
    let Some(Staging { version, .. }) = layer.staging else { return Ok(None) };
    let row = record_row(id, &key, version);
    let Some(stored) = tx.get(Family::Records, &row)? else { return Ok(None) };
    let value_bytes = match stored::decode_record(&stored)? {
        Record::Tombstone => None,
        Record::Value { value, .. } => Some(value.len()),
    };
    let before = ReadView::of_layer(id, layer, version - 1, BEFORE_EXPIRY);
    let mut lookup = Lookup::new(tx);
    let replaced = lookup.find(&before, key, |_, value| value.len())?;
    let range_bytes = tx.count_metadata(lookup.range_bytes) as usize;
    Ok(Some(StagedRow { value_bytes, replaced_bytes: replaced.map(|old| old.taken), range_bytes }))
}

/// Deletes the staged row of a key. Returns false if the key has none.
pub fn unstage(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    key: &Bytes,
) -> Result<bool, StateError> {
    let Some(row) = staged_row(tx, id, layer, key)? else { return Ok(false) };
    let staging = staging_of(layer)?;
    for (value_bytes, sign) in [(row.value_bytes, -1), (row.replaced_bytes, 1)] {
        if let Some(value_bytes) = value_bytes {
            staging.records += sign;
            staging.bytes += sign * (key.len() + value_bytes) as i64;
        }
    }
    let version = staging.version;
    delete_staged(tx, id, layer, key.clone(), version)?;
    Ok(true)
}

/// Deletes the staged rows from a key on, as far as the budget reaches. Returns the key at
/// which to continue. After the last row, the staging may end or restart.
pub fn discard_staged_rows(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    from: Bytes,
    budget: &mut ScanBudget,
) -> Result<Option<Bytes>, StateError> {
    let version = staging_of(layer)?.version;
    let changes = changes_from(tx, id, version, from);
    let changes: Vec<_> = changes.take(budget.rows + 1).collect::<Result<_, _>>()?;
    for Changed { key, .. } in changes.into_iter().take_while(|next| next.version == version) {
        if budget.is_spent() {
            return Ok(Some(key));
        }
        let bytes = delete_staged(tx, id, layer, key, version)?;
        *budget = budget.minus(ScanBudget { rows: 1, bytes });
    }
    Ok(None)
}

/// Makes the staged rows visible from this entry on.
pub fn publish_staged(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
) -> Result<(), StateError> {
    let Some(Staging { version, records, bytes, .. }) = layer.staging else {
        return Ok(());
    };
    complete_publication(tx, id, layer)?;
    layer.staging = None;
    layer.counts.records = layer.counts.records.saturating_add_signed(records);
    layer.counts.bytes = layer.counts.bytes.saturating_add_signed(bytes);
    if first_version(tx, id, version)? == Some(version) {
        layer.changes.last_window_end = tx.index();
        WINDOWS.put(tx, &(id, tx.index()), &AtIndex { index: version });
    }
    Ok(())
}

/// Deletes the windows that no reader can ask for: they have left the history and the feed, and
/// nothing retains an index within them.
pub fn trim_windows(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
) -> Result<(), StateError> {
    let all = windows(tx, id, layer)?;
    if all.is_empty() {
        return Ok(());
    }
    let first_change = first_version(tx, id, version_floor(layer))?;
    let passed = first_change.unwrap_or(Index::MAX).min(layer.gc_horizon.index);
    for Range { start, end } in all.into_iter().take_while(|window| window.end <= passed) {
        let from = (start, RetainedBy::Layer(0));
        let retained = RETENTIONS.of(&id).starting_at(&from).first(tx)?;
        if retained.is_none_or(|((index, _), _)| index >= end) {
            WINDOWS.delete(tx, &(id, end));
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::store::catalog;
    use crate::store::testing::*;
    use crate::store::visibility::next_change;

    /// A merge has staged one of its three rows in `c`. Also returns the index at which it began.
    fn with_running_merge() -> (Replica, Index) {
        let mut replica = Replica::with_history(60_000);
        replica.run(clone_now("c", "d")).unwrap();
        replica.edit("d", "a=1 b=1 c=1");
        let began =
            replica.begin_merge(Command::merge_clone(collection("d"), OnConflict::Refuse, 1));
        replica.advance_merge(began, 1);
        (replica, began)
    }

    #[test]
    fn staged_rows_count_as_a_change_at_the_end_of_their_window() {
        let (mut replica, began) = with_running_merge();
        let written = replica.put("x", "1");
        replica.finish_merge(began).unwrap();
        let view = replica.view();
        let id = replica.layer_of("c");
        let layer = catalog::layer(&view, id).unwrap();
        let window = window_at(&view, id, &layer, written).unwrap().unwrap();
        assert_eq!(
            (window.start, window_at(&view, id, &layer, window.end).unwrap()),
            (began, None)
        );
        let next = |from| next_change(&view, id, &layer, from).unwrap();
        assert_eq!(
            [began, written + 1, window.end + 1].map(next),
            [Some(written), Some(window.end), None]
        );
    }

    #[test]
    fn trimming_leaves_no_change_below_the_floor_although_a_window_is_trimmed_in_parts() {
        let (mut replica, began) = with_running_merge();
        let during = ["x", "y"].map(|key| replica.put(key, "1"));
        replica.finish_merge(began).unwrap();
        let after = ["x", "y"].map(|key| replica.put(key, "2"));
        replica.clock_ms += 120_000;
        let id = replica.layer_of("c");
        let versions = [began, during[0], during[1], after[0], after[1]];
        let trim_to = |version| {
            replica.run(trim_changes(id, version)).unwrap();
            let view = replica.view();
            let floor = version_floor(&catalog::layer(&view, id).unwrap());
            let oldest = first_version(&view, id, 0).unwrap();
            assert!(oldest.is_none_or(|oldest| oldest > version && oldest >= floor), "{oldest:?}");
            floor
        };
        assert_eq!(versions.map(trim_to), [0, 0, 0, after[0], after[1]]);
    }
}
