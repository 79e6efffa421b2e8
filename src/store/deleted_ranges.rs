//! Adds and removes the range deletions of a layer, and keeps their index (see `read/covers.rs`).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use ratoon_model::kv::Family;
use ratoon_model::limits::{KIB, MIB};
use ratoon_model::types::{Capability, FeatureLevel, LayerId};

use crate::error::{RequestError, StateError, limit_reached};
use crate::key::UserKey;
use crate::read::covers::{RangeDeletion, Segment};
use crate::stored::{Cover, Layer, RangeBounds, RangeEnd};
use crate::tables::{COVERS, RANGE_BOUNDS, RANGES};
use crate::transaction::Transaction;

/// The limits of the range deletions of one layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RangeLimits {
    pub count: u64,
    /// The total size of their start and end keys.
    pub bounds_bytes: usize,
}

impl RangeLimits {
    pub const INDEXED: RangeLimits = RangeLimits { count: 1_000_000, bounds_bytes: 64 * MIB };
    /// Without an index, every reader of a layer loads all of them.
    pub const UNINDEXED: RangeLimits = RangeLimits { count: 1_000, bounds_bytes: 256 * KIB };

    pub fn at(level: FeatureLevel) -> RangeLimits {
        if Capability::IndexedRangeDeletions.is_in(level) { Self::INDEXED } else { Self::UNINDEXED }
    }
}

/// Stores the range deletion of this entry. The caller counts it in the layer's row.
pub fn add(
    tx: &mut Transaction<'_>,
    id: LayerId,
    layer: &Layer,
    deletion: &RangeDeletion,
) -> Result<(), RequestError> {
    let hint = "delete all records, or wait: garbage collection removes deleted ranges \
        that are older than the history, unless a tag or a clone needs them; \
        if the collection is itself a clone, materialize it first";
    let limits = RangeLimits::at(tx.state.feature_level());
    if layer.stored.ranges >= limits.count {
        let what = "deleted ranges in one collection";
        return Err(limit_reached(what, limits.count).hint(hint).into());
    }

    // Sum up the bounds.
    let indexed = RANGE_BOUNDS.get(tx, &id)?;
    let mut unindexed = if indexed.is_some() { Vec::new() } else { RangeDeletion::all(tx, id)? };
    tx.count_metadata(unindexed.iter().map(RangeDeletion::cost_bytes).sum());
    unindexed.push(deletion.clone());
    let bytes = indexed.unwrap_or_default().bytes + bounds_bytes(&unindexed);
    if bytes > limits.bounds_bytes as u64 {
        let what = "bytes in the bounds of one collection's deleted ranges";
        return Err(limit_reached(what, limits.bounds_bytes as u64).hint(hint).into());
    }

    let end = RangeEnd { key: deletion.end.as_deref().map(<[u8]>::to_vec) };
    RANGES.put(tx, &(id, UserKey(deletion.start.clone()), Reverse(deletion.index)), &end);

    // The first deletion after an upgrade also indexes the earlier ones.
    if tx.state.has(Capability::IndexedRangeDeletions) {
        RANGE_BOUNDS.put(tx, &id, &RangeBounds { bytes });
        unindexed.sort_by_key(|deletion| deletion.index);
        unindexed.iter().try_for_each(|deletion| cover(tx, id, deletion))?;
    }
    Ok(())
}

/// Puts a deletion on top of the covers in its range.
fn cover(
    tx: &mut Transaction<'_>,
    id: LayerId,
    deletion: &RangeDeletion,
) -> Result<(), StateError> {
    let mut reach = deletion.start.to_vec();
    for (start, old) in covers_within(tx, id, &deletion.start, deletion.end.as_ref())? {
        tx.count_metadata(deletion.cost_bytes());
        reach = reach.min(old.reach.clone());

        // Only what sticks out at either end remains of the old cover.
        if let Some(end) = &deletion.end
            && old.end.as_ref().is_none_or(|old_end| **old_end > **end)
        {
            COVERS.put(tx, &(id, end.clone()), &old);
        }
        if start < deletion.start {
            COVERS.put(tx, &(id, start), &Cover { end: Some(deletion.start.to_vec()), ..old });
        } else {
            COVERS.delete(tx, &(id, start));
        }
    }

    let end = deletion.end.as_deref().map(<[u8]>::to_vec);
    COVERS.put(tx, &(id, deletion.start.clone()), &Cover { end, newest: deletion.index, reach });
    Ok(())
}

/// Removes range deletions that hide nothing any more.
pub fn remove(
    tx: &mut Transaction<'_>,
    id: LayerId,
    deletions: &[RangeDeletion],
) -> Result<(), StateError> {
    for RangeDeletion { start, index, .. } in deletions {
        let key = RANGES.encode_key(&(id, UserKey(start.clone()), Reverse(*index)));
        tx.rows.single_delete(Family::Ranges, key);
    }
    let Some(first) = deletions.iter().map(|deletion| &deletion.start).min() else { return Ok(()) };
    let Some(bounds) = RANGE_BOUNDS.get(tx, &id)? else { return Ok(()) };

    // Remove their covers. The deletions below these are older, so they hide nothing there, either.
    let indexes: BTreeSet<_> = deletions.iter().map(|deletion| deletion.index).collect();
    let end =
        deletions.iter().try_fold(first, |last, deletion| Some(last.max(deletion.end.as_ref()?)));
    for (start, cover) in covers_within(tx, id, first, end)? {
        if indexes.contains(&cover.newest) {
            COVERS.delete(tx, &(id, start));
        }
    }

    // Every range deletion has a start or an end.
    match bounds.bytes.saturating_sub(bounds_bytes(deletions)) {
        0 => RANGE_BOUNDS.delete(tx, &id),
        bytes => RANGE_BOUNDS.put(tx, &id, &RangeBounds { bytes }),
    }
    Ok(())
}

/// The covers that overlap a range, each with its start.
fn covers_within(
    tx: &Transaction<'_>,
    id: LayerId,
    start: &Bytes,
    end: Option<&Bytes>,
) -> Result<Vec<(Bytes, Cover)>, StateError> {
    let mut covers = COVERS.of(&id).starting_at(&Segment::at(tx, id, start)?.start);
    if let Some(end) = end {
        covers = covers.before(end);
    }
    covers.all(tx)
}

fn bounds_bytes(deletions: &[RangeDeletion]) -> u64 {
    deletions.iter().map(|deletion| deletion.bounds_bytes() as u64).sum()
}
