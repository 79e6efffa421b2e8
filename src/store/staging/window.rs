//! Stages, publishes and discards the rows of a window. See `visibility/windows.rs`.

use bytes::Bytes;
use ratoon_model::kv::{Family, View};
use ratoon_model::types::LayerId;

use super::frozen::delete_staged;
use crate::change_log::{Changed, changes_from, first_version};
use crate::error::{RequestError, StateError};
use crate::key::record_row;
use crate::read::lookup::Lookup;
use crate::read::merge_iterator::ScanBudget;
use crate::read::read_view::{BEFORE_EXPIRY, ReadView};
use crate::stored::{self, AtIndex, Layer, Record, Staging};
use crate::tables::WINDOWS;
use crate::transaction::Transaction;
use crate::visibility::publications::complete_publication;
use crate::write::{self, SortedRecords};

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
    records.retain(|(key, ..)| written_by_clients.binary_search(key).is_err());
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
    for (key, ..) in records {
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
    let Some(((first, ..), (last, ..))) = records.first().zip(records.last()) else {
        return Ok(None);
    };
    let first = Bytes::copy_from_slice(first);
    let next = changes_from(tx, id, version, first).next().transpose()?;
    if next.is_none_or(|next| next.version > version || next.key > *last) {
        return Ok(None);
    }
    for (key, ..) in records {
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
    let row = record_row(id, key, version);
    let Some(stored) = tx.get(Family::Records, &row)? else { return Ok(None) };
    let value_bytes = match stored::decode_record(&stored)? {
        Record::Tombstone => None,
        Record::Value { value, .. } => Some(value.len()),
    };
    let before = ReadView::of_layer(id, layer, version - 1, BEFORE_EXPIRY);
    let mut lookup = Lookup::new(tx);
    let replaced = lookup.find_size(&before, key)?;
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
