//! Range deletions of one layer.
//!
//! A range deletion hides older versions of the keys in its range, which includes the start but not
//! the end. A layer has a limited number of range deletions, so all are read at once. For lookups,
//! overlapping ones are split into segments.
//!
//! A small request can name thousands of layers, so whatever reads several collections must neither keep all
//! their maps, nor load them without counting `cost_bytes`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use crate::codec::stored::LayerRef;
use crate::kv::View;
use crate::types::{Index, LayerId};

use super::read_view::ReadView;
use crate::state::error::StateError;
use crate::state::rows;

/// Reading a row takes about as long as reading this many more bytes.
pub const ROW_COST_BYTES: usize = 256;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeDeletion {
    pub start: Bytes,
    /// Exclusive; None: no upper bound.
    pub end: Option<Bytes>,
    pub index: Index,
}

impl RangeDeletion {
    /// The range deletions of a layer, by start.
    pub fn all(view: &dyn View, layer: LayerId) -> Result<Vec<RangeDeletion>, StateError> {
        let deletions = rows::ranges(layer).rows(view).map(|row| {
            let ((start, index), end) = row?;
            Ok(RangeDeletion { start, end: end.key.map(Bytes::from), index })
        });
        deletions.collect()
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

/// Maps keys to the range deletions of a layer that cover them. It serves the readers of all moments.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeDeletionMap {
    /// Ascending. Segment `n` has the keys with `n` bounds at or before them.
    bounds: Vec<Bytes>,
    /// The index and the segments of each deletion, the newest first.
    deletions: Vec<(Index, Range<usize>)>,
    /// For each segment, the newest deletion that covers it.
    newest: Vec<Option<Index>>,
    /// The sum of the deletions' costs.
    pub cost_bytes: u64,
}

impl RangeDeletionMap {
    /// Reads nothing if a reader of the layer is known to see no range deletion.
    pub fn of(view: &dyn View, layer: &LayerRef) -> Result<RangeDeletionMap, StateError> {
        match layer.ranges {
            true => Ok(RangeDeletionMap::new(RangeDeletion::all(view, layer.layer)?)),
            false => Ok(RangeDeletionMap::default()),
        }
    }

    fn new(all: Vec<RangeDeletion>) -> RangeDeletionMap {
        let bounds = all.iter().flat_map(|range| range.end.iter().chain([&range.start]));
        let bounds: Vec<Bytes> = BTreeSet::from_iter(bounds).into_iter().cloned().collect();
        let segments = bounds.len() + 1;
        let mut deletions = Vec::with_capacity(all.len());
        for range in &all {
            let end = range.end.as_ref().map_or(segments, |end| segment_of(&bounds, end));
            deletions.push((range.index, segment_of(&bounds, &range.start)..end));
        }
        deletions.sort_by_key(|(index, _)| Reverse(*index));
        let mut newest = vec![None; segments];
        for (index, covered) in deletions.iter().rev() {
            newest.get_mut(covered.clone()).unwrap_or_default().fill(Some(*index));
        }
        let cost_bytes = all.iter().map(RangeDeletion::cost_bytes).sum();
        RangeDeletionMap { bounds, deletions, newest, cost_bytes }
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

    pub fn is_empty(&self) -> bool {
        self.deletions.is_empty()
    }
}

fn segment_of(bounds: &[Bytes], key: &[u8]) -> usize {
    bounds.partition_point(|bound| bound[..] <= *key)
}

/// The range deletions that cover the keys of a batch. Each key may have another read view.
#[derive(Default)]
pub struct CoveredKeys {
    /// By the position of the key, and the layer.
    newest: BTreeMap<(usize, LayerId), Index>,
    pub cost_bytes: u64,
}

impl CoveredKeys {
    /// Reads each layer once, and holds one map at a time. The result is incomplete if its cost exceeds
    /// `cost_bytes_max`.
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
            let map = RangeDeletionMap::new(RangeDeletion::all(view, layer)?);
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
            prop_assert_eq!(RangeDeletionMap::new(all.clone()).over(&[key], max_version), expected);
        }
    }
}
