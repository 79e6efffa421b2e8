//! Range deletions of one layer.
//!
//! A range deletion hides older versions of the keys in its range, which includes the start but not
//! the end. A layer has a limited number of range deletions, so all are read at once. For lookups,
//! overlapping ones are split into segments.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use crate::codec::stored::LayerRef;
use crate::kv::View;
use crate::types::{Index, LayerId};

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

    pub fn covers(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.end.as_ref().is_none_or(|end| end[..] > *key)
    }
}

/// Maps keys to the newest range deletion that covers them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeDeletionMap {
    /// A segment begins at its key and ends before the next key. The value is the index of the
    /// newest range deletion that covers the segment.
    segments: BTreeMap<Bytes, Option<Index>>,
    /// What it cost to read the deletions, as the bytes of records that take as long.
    pub cost_bytes: u64,
}

impl RangeDeletionMap {
    /// Contains the range deletions that a reader of the layer sees.
    pub fn of(view: &dyn View, layer: &LayerRef) -> Result<RangeDeletionMap, StateError> {
        match layer.ranges {
            true => {
                Ok(RangeDeletionMap::new(RangeDeletion::all(view, layer.layer)?, layer.max_version))
            }
            false => Ok(RangeDeletionMap::default()),
        }
    }

    fn new(all: impl IntoIterator<Item = RangeDeletion>, max_version: Index) -> RangeDeletionMap {
        let mut begins: BTreeMap<Bytes, Vec<Index>> = BTreeMap::new();
        let mut ends: BTreeMap<Bytes, Vec<Index>> = BTreeMap::new();
        let mut cost_bytes = 0;
        let count = |range: &RangeDeletion| {
            cost_bytes += (ROW_COST_BYTES
                + range.start.len()
                + range.end.as_ref().map_or(0, Bytes::len)) as u64;
        };
        for range in all.into_iter().inspect(count).filter(|range| range.index <= max_version) {
            if let Some(end) = range.end {
                ends.entry(end).or_default().push(range.index);
            }
            begins.entry(range.start).or_default().push(range.index);
        }
        let bounds: BTreeSet<Bytes> = begins.keys().chain(ends.keys()).cloned().collect();
        let mut open = BTreeSet::new();
        let mut segments = BTreeMap::new();
        for bound in bounds {
            for index in ends.get(&bound).into_iter().flatten() {
                open.remove(index);
            }
            open.extend(begins.get(&bound).into_iter().flatten().copied());
            segments.insert(bound, open.last().copied());
        }
        RangeDeletionMap { segments, cost_bytes }
    }

    /// The index of the newest range deletion that covers `key`.
    pub fn over(&self, key: &[u8]) -> Option<Index> {
        let (_, index) =
            self.segments.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        *index
    }

    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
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
            prop_assert_eq!(RangeDeletionMap::new(all.clone(), max_version).over(&[key]), expected);
        }
    }
}
