//! Updates the expiry index for the versions that a pass deletes.

use ratoon_model::types::{Index, LayerId, RunningTime};

use super::rules::{GcDecision, KeyVersions};
use crate::change_log::change_bytes;
use crate::error::StateError;
use crate::expiries::{ExpiryKey, ExpiryTable, LayerClock};
use crate::read::deletion_map::RangeDeletionMap;
use crate::stored::{Commit, Layer};
use crate::transaction::Transaction;
use crate::visibility::{oldest_readable, published_at, window_at};

/// Updates the expiry index according to the decisions of one step of garbage collection.
pub fn collect_expiries(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &mut Layer,
    keys: &[KeyVersions],
    decisions: &[Vec<GcDecision>],
    deletions: &RangeDeletionMap,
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
    deletions: &RangeDeletionMap,
) -> Result<Option<Index>, StateError> {
    let version = key.versions[position].index;
    let deleted_at = deletions.first_after(&key.key, version);
    let newer = key.versions[..position].last().map(|newer| newer.index).or(key.newer);
    let Some(newer) = newer else { return Ok(deleted_at) };
    let overwritten_at = match window_at(view, id, layer, newer)? {
        Some(window) if window.start == newer => Some(window.end),
        _ => published_at(view, id, layer, newer)?,
    };
    Ok(deleted_at.into_iter().chain(overwritten_at).min())
}
