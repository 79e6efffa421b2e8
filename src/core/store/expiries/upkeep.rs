//! Keeps the expiry index in sync with the versions of a layer.

use ratoon_model::kv::View;
use ratoon_model::limits::GARBAGE_STEP_ROWS_MAX;
use ratoon_model::types::{Index, LayerId, RunningTime};

use super::{ExpiryKey, ExpiryTable, LayerClock, set_back_at, trimmed_to};
use crate::store::change_log::change_bytes;
use crate::store::error::StateError;
use crate::store::gc::rules::{GcDecision, KeyVersions};
use crate::store::read::range_deletions::RangeDeletion;
use crate::store::stored::{AtIndex, Commit, Layer, Record};
use crate::store::tables::{COLLECTED_EXPIRIES, TIME_SET_BACKS, TRIMMED_EXPIRIES};
use crate::store::transaction::Transaction;
use crate::store::visibility::{oldest_readable, published_at, window_at};

/// The lowest index up to which `trim_expiries` would delete a row.
pub fn first_to_trim(
    view: &dyn View,
    id: LayerId,
    layer: &Layer,
) -> Result<Option<Index>, StateError> {
    if !layer.stored.has_expiry {
        return Ok(None);
    }
    Ok(collected(view, id).next().transpose()?.map(|(_, index)| index))
}

/// The methods that get a layer's row change it in memory, and the caller stores it.
/// Adds a version to the expiry index if it has an expiry. Call it for each version that is
/// stored.
pub fn index_expiry(
    tx: &mut Transaction<'_>,
    id: LayerId,
    key: &[u8],
    version: Index,
    record: &Record<'_>,
) {
    if let Record::Value { expires: Some(deadline), .. } = record {
        put_expiry(tx, ExpiryKey::stored(id, key, version, *deadline));
    }
}

/// Removes a version from the expiry index. Call it for a version that is deleted before any
/// reader has seen it.
pub fn unindex_expiry(
    tx: &mut Transaction<'_>,
    id: LayerId,
    key: &[u8],
    version: Index,
    record: &Record<'_>,
) {
    if let Record::Value { expires: Some(deadline), .. } = record {
        ExpiryKey::stored(id, key, version, *deadline).delete(tx);
    }
}

pub fn put_expiry(tx: &mut Transaction<'_>, row: ExpiryKey) {
    row.put(tx, 0);
}

/// Updates the expiry index according to the decisions of one step of garbage collection.
pub fn collect_expiries(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    keys: &[KeyVersions],
    decisions: &[Vec<GcDecision>],
    deletions: &[RangeDeletion],
) -> Result<(), StateError> {
    if !layer.stored.has_expiry {
        return Ok(());
    }

    let horizon = oldest_readable(tx, id, layer)?;
    for (key, decisions) in keys.iter().zip(decisions) {
        for (position, version) in key.versions.iter().enumerate() {
            let Some(deadline) = version.expires else { continue };
            let row = ExpiryKey::stored(id, &key.key, version.index, deadline);
            let clock = LayerClock { view: tx, id, layer };
            let replaced = || replaced_at(clock, key, position, deletions);

            if decisions[position] != GcDecision::Delete {
                let outlives_successor = decisions[position] == GcDecision::Pinned
                    && decisions[..position]
                        .last()
                        .map_or(key.newer.is_some(), |newer| *newer == GcDecision::Delete);
                if outlives_successor && row.value(clock.view)?.is_none() {
                    let index = replaced()?.unwrap_or(0);
                    row.put(tx, index);
                }
                continue;
            }

            let has_feed = version.index > layer.copies_to() && !layer.is_out_of_history();
            let expired = if has_feed { expired_by(clock, &row, horizon, replaced)? } else { None };
            row.delete(tx);
            if let Some(index) = expired {
                layer.changes.bytes += change_bytes(&key.key);
                let row = ExpiryKey { table: ExpiryTable::Collected, ..row };
                row.put(tx, index);
            }
        }
    }
    Ok(())
}

/// Deletes the first collected expiries that happened up to an index. Returns the new
/// `trimmed_to`, unless there were none.
pub fn trim_expiries(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    to: Index,
) -> Result<Option<Index>, StateError> {
    let mut obsolete = Vec::new();
    let mut index = trimmed_to(tx, id)?;
    for row in collected(tx, id).take(GARBAGE_STEP_ROWS_MAX) {
        let (row, expired) = row?;
        if expired > to {
            break;
        }
        index = index.max(expired);
        obsolete.push(row);
    }
    if obsolete.is_empty() {
        return Ok(None);
    }
    for row in obsolete {
        layer.changes.bytes = layer.changes.bytes.saturating_sub(change_bytes(&row.key));
        row.delete(tx);
    }
    TRIMMED_EXPIRIES.put(tx, &id, &AtIndex { index });
    Ok(Some(index))
}

/// Deletes the bookkeeping rows of a layer's expiry index. Call it when the layer is removed;
/// both tables are empty by then.
pub fn remove_expiry_index(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
) -> Result<(), StateError> {
    if layer.stored.has_expiry {
        TRIMMED_EXPIRIES.delete(tx, &id);
    }
    if set_back_at(tx, id)? > 0 {
        TIME_SET_BACKS.delete(tx, &id);
    }
    Ok(())
}

/// An index by which a version that is being collected had expired. None: it was replaced in time.
fn expired_by(
    clock: LayerClock<'_>,
    row: &ExpiryKey,
    horizon: Commit,
    replaced_at: impl FnOnce() -> Result<Option<Index>, StateError>,
) -> Result<Option<Index>, StateError> {
    let deadline = row.deadline(RunningTime::default());
    let by_horizon = deadline.has_passed(horizon.time).then_some(horizon.index);
    // Only the time of a mirror can go back.
    let was_frozen = clock.layer.changes.first_watermark > 0;
    if by_horizon.is_none() && !was_frozen {
        return Ok(None);
    }
    let Some(replaced) = replaced_at()?.filter(|index| *index <= horizon.index) else {
        return Ok(by_horizon);
    };
    let replaced = row.value(clock.view)?.unwrap_or(replaced);
    if clock.has_passed(deadline, replaced)? {
        return Ok(Some(replaced));
    }
    // A promotion deletes the expired records in the same entry that sets the time back.
    Ok((was_frozen && clock.has_passed(deadline, replaced - 1)?).then_some(replaced - 1))
}

/// The index from which a later write hides the version at `position`.
fn replaced_at(
    LayerClock { view, id, layer }: LayerClock<'_>,
    key: &KeyVersions,
    position: usize,
    deletions: &[RangeDeletion],
) -> Result<Option<Index>, StateError> {
    let version = key.versions[position].index;
    let deleted_at = deletions
        .iter()
        .filter(|deletion| deletion.index > version && deletion.covers(&key.key))
        .map(|deletion| deletion.index);
    let newer = key.versions[..position].last().map(|newer| newer.index).or(key.newer);
    let Some(newer) = newer else { return Ok(deleted_at.min()) };
    let overwritten_at = match window_at(view, id, layer, newer)? {
        Some(window) if window.start == newer => Some(window.end),
        _ => published_at(view, id, layer, newer)?,
    };
    Ok(deleted_at.chain(overwritten_at).min())
}

fn collected(
    view: &dyn View,
    id: LayerId,
) -> impl Iterator<Item = Result<(ExpiryKey, Index), StateError>> {
    ExpiryTable::Collected.range(id).map(view, |row, value| {
        let key = ExpiryKey::decode(row)?;
        let AtIndex { index } = COLLECTED_EXPIRIES.decode_value(value)?;
        Ok((key, index))
    })
}
