//! The range deletions (range tombstones) of one layer.
//!
//! A range deletion hides older versions of the keys in its range, which includes the start but not
//! the end. A layer has a limited number of range deletions, so all are read together. For lookups,
//! overlapping ones are split into segments.
//!
//! A small request can name thousands of layers, so whatever reads several collections must neither keep all
//! their maps, nor load them without counting `cost_bytes`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId};

use super::read_view::ReadView;
use crate::error::StateError;
use crate::key::UserKey;
use crate::stored::LayerRef;
use crate::tables::RANGES;

/// The cost of reading a row, beyond its size: it takes about as long as reading this many bytes.
pub const ROW_COST_BYTES: usize = 256;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeDeletion {
    pub start: Bytes,
    /// The exclusive end; None: no upper bound.
    pub end: Option<Bytes>,
    pub index: Index,
}

impl RangeDeletion {
    /// The range deletions of a layer, by start.
    pub fn each(
        view: &dyn View,
        layer: LayerId,
    ) -> impl Iterator<Item = Result<RangeDeletion, StateError>> {
        RANGES.of(&layer).rows(view).map(|row| {
            let ((UserKey(start), Reverse(index)), end) = row?;
            Ok(RangeDeletion { start, end: end.key.map(Bytes::from), index })
        })
    }

    /// Loads all range deletions of a layer.
    pub fn all(view: &dyn View, layer: LayerId) -> Result<Vec<RangeDeletion>, StateError> {
        RangeDeletion::each(view, layer).collect()
    }

    pub fn bounds_bytes(&self) -> usize {
        self.start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }

    /// What it costs to read it, as the bytes of records that take as long. It needs no more memory than that.
    pub fn cost_bytes(&self) -> u64 {
        (ROW_COST_BYTES + self.bounds_bytes()) as u64
    }

    pub fn covers(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.end.as_ref().is_none_or(|end| end[..] > *key)
    }
}

/// Maps keys to the range deletions of a layer that cover them. It serves the readers of all
/// revisions.
#[derive(Default)]
pub struct RangeDeletionMap {
    /// The bounds of the deletions, ascending. Segment `n` has the keys with `n` bounds at or
    /// before them.
    bounds: Vec<Bytes>,
    /// The index and the segments of each deletion, the newest first.
    deletions: Vec<(Index, Range<usize>)>,
    /// For each segment, the newest deletion that covers it.
    newest: Vec<Option<Index>>,
    /// The sum of the deletions' costs.
    pub cost_bytes: u64,
}

impl RangeDeletionMap {
    /// Loads the map of a layer. Reads nothing if a reader of the layer is known to see no range
    /// deletion.
    pub fn of(view: &dyn View, layer: &LayerRef) -> Result<Self, StateError> {
        if !layer.ranges {
            return Ok(RangeDeletionMap::default());
        }
        Ok(RangeDeletionMap::new(&RangeDeletion::all(view, layer.layer)?))
    }

    fn new(all: &[RangeDeletion]) -> Self {
        let bounds = all.iter().flat_map(|range| range.end.iter().chain([&range.start]));
        let bounds: Vec<Bytes> = BTreeSet::from_iter(bounds).into_iter().cloned().collect();

        let mut deletions: Vec<_> =
            all.iter().map(|range| (range.index, segments_of(&bounds, range))).collect();
        deletions.sort_by_key(|(index, _)| Reverse(*index));

        let mut newest = vec![None; bounds.len() + 1];
        for (index, covered) in deletions.iter().rev() {
            newest.get_mut(covered.clone()).unwrap_or_default().fill(Some(*index));
        }
        let cost_bytes = all.iter().map(RangeDeletion::cost_bytes).sum();
        RangeDeletionMap { bounds, deletions, newest, cost_bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.deletions.is_empty()
    }

    /// The index of the newest range deletion up to `max_version` that covers `key`.
    pub fn over(&self, key: &[u8], max_version: Index) -> Option<Index> {
        let segment = segment_of(&self.bounds, key);
        let newest = self.newest.get(segment).copied().flatten()?;
        if newest <= max_version {
            return Some(newest);
        }
        let first_seen = self.deletions.partition_point(|(index, _)| *index > max_version);
        let mut seen = self.deletions[first_seen..].iter();
        seen.find(|(_, covered)| covered.contains(&segment)).map(|(index, _)| *index)
    }
}

fn segments_of(bounds: &[Bytes], deletion: &RangeDeletion) -> Range<usize> {
    let end = deletion.end.as_ref().map_or(bounds.len() + 1, |end| segment_of(bounds, end));
    segment_of(bounds, &deletion.start)..end
}

fn segment_of(bounds: &[Bytes], key: &[u8]) -> usize {
    bounds.partition_point(|bound| bound[..] <= *key)
}

/// The range deletions that cover the keys of a batch. Each key may have another read view.
#[derive(Default)]
pub struct CoveredKeys {
    /// The index of the newest covering deletion, by the position of the key and the layer.
    newest: BTreeMap<(usize, LayerId), Index>,
    pub cost_bytes: u64,
}

impl CoveredKeys {
    /// Finds the range deletions over these keys. It reads each layer once, and holds one map at a
    /// time. The result is incomplete if its cost exceeds `cost_bytes_max`.
    pub fn find<'k>(
        view: &dyn View,
        keys: impl Iterator<Item = (&'k ReadView, &'k [u8])>,
        cost_bytes_max: u64,
    ) -> Result<CoveredKeys, StateError> {
        let mut by_layer = BTreeMap::<LayerId, Vec<_>>::new();
        for (position, (read_view, key)) in keys.enumerate() {
            for layer in read_view.layers.iter().filter(|layer| layer.ranges) {
                by_layer.entry(layer.layer).or_default().push((position, key, layer.max_version));
            }
        }
        let mut covered = CoveredKeys::default();
        for (layer, keys) in by_layer {
            let map = RangeDeletionMap::new(&RangeDeletion::all(view, layer)?);
            covered.cost_bytes += map.cost_bytes;
            if covered.cost_bytes > cost_bytes_max {
                break;
            }
            for (position, key, max_version) in keys {
                if let Some(index) = map.over(key, max_version) {
                    covered.newest.insert((position, layer), index);
                }
            }
        }
        Ok(covered)
    }

    /// The newest range deletion of a layer that covers the key at this position.
    pub fn over(&self, position: usize, layer: LayerId) -> Option<Index> {
        self.newest.get(&(position, layer)).copied()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_newest_of_overlapping_deletions_is_found(
            ranges in prop::collection::vec((0..8_u8, prop::option::of(0..9_u8)), 0..12),
            key in 0..9_u8,
            max_version in 0..14_u64,
        ) {
            let all = ranges.iter().zip(1..).map(|((start, end), index)| RangeDeletion {
                start: Bytes::from(vec![*start]),
                end: end.map(|end| Bytes::from(vec![end])),
                index,
            });
            let all: Vec<RangeDeletion> =
                all.filter(|range| range.end.as_ref().is_none_or(|end| *end > range.start)).collect();
            let covers = |range: &&RangeDeletion| {
                range.index <= max_version
                    && range.start[..] <= [key][..]
                    && range.end.as_ref().is_none_or(|end| end[..] > [key][..])
            };
            let expected = all.iter().filter(covers).map(|range| range.index).max();
            prop_assert_eq!(RangeDeletionMap::new(&all).over(&[key], max_version), expected);
        }
    }
}
