//! Range deletions in memory. For lookups, overlapping ones are split into segments.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use ratoon_model::types::Index;

use super::covers::RangeDeletion;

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
    pub fn new(all: &[RangeDeletion]) -> Self {
        let bounds = all.iter().flat_map(|range| range.end.iter().chain([&range.start]));
        let bounds: Vec<Bytes> = BTreeSet::from_iter(bounds).into_iter().cloned().collect();

        let mut deletions: Vec<_> =
            all.iter().map(|range| (range.index, segments_of(&bounds, range))).collect();
        deletions.sort_by_key(|(index, _)| Reverse(*index));

        let mut newest = vec![None; bounds.len() + 1];
        let mut uncovered = BTreeSet::from_iter(0..newest.len());
        for (index, covered) in deletions.iter().filter(|(_, covered)| !covered.is_empty()) {
            for segment in uncovered.extract_if(covered.clone(), |_| true) {
                newest[segment] = Some(*index);
            }
        }
        let cost_bytes = all.iter().map(RangeDeletion::cost_bytes).sum();
        RangeDeletionMap { bounds, deletions, newest, cost_bytes }
    }

    /// The index of the range deletion that has hidden a version of `key` first.
    pub fn first_after(&self, key: &[u8], version: Index) -> Option<Index> {
        let segment = segment_of(&self.bounds, key);
        self.newest.get(segment).copied().flatten().filter(|newest| *newest > version)?;

        let later =
            &self.deletions[..self.deletions.partition_point(|(index, _)| *index > version)];
        later.iter().rfind(|(_, covered)| covered.contains(&segment)).map(|(index, _)| *index)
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

            let later = all.iter().filter(|range| range.index > max_version && range.covers(&[key]));
            let first = later.map(|range| range.index).min();
            prop_assert_eq!(RangeDeletionMap::new(&all).first_after(&[key], max_version), first);
        }
    }
}
