//! Sets of bytes of a file.

use std::ops::Range;

/// A set of positions in a file, as sorted ranges that do not touch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ranges(Vec<Range<u64>>);

impl Ranges {
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().cloned()
    }

    /// The size of the set.
    pub fn bytes(&self) -> u64 {
        self.iter().map(|range| range.end - range.start).sum()
    }

    /// The parts of `range` that are not in the set, in order.
    pub fn gaps(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let first = self.0.partition_point(|own| own.end <= range.start);
        let mut gaps = Vec::new();
        let mut start = range.start;
        for own in self.0[first..].iter().take_while(|own| own.start < range.end) {
            gaps.push(start..own.start);
            start = own.end;
        }
        gaps.push(start..range.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    pub fn without(&self, other: &Ranges) -> Ranges {
        self.iter().flat_map(|range| other.gaps(range)).collect()
    }

    /// Up to `count` pieces of the set, evenly spread over it, each of at most `bytes`. They avoid
    /// its very beginning, where even unrelated files have the same header.
    pub fn sample(&self, count: u64, bytes: u64) -> Ranges {
        let stride = (self.bytes() / count).max(1);
        let mut pieces = Vec::new();
        let mut skip = stride.saturating_sub(bytes) / 2;
        for range in self.iter() {
            let mut start = range.start + skip;
            while start < range.end && (pieces.len() as u64) < count {
                pieces.push(start..range.end.min(start + bytes));
                start += stride;
            }
            skip = start.saturating_sub(range.end);
        }
        pieces.into_iter().collect()
    }
}

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Ranges {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        ranges.shrink_to_fit();
        Ranges(ranges)
    }
}

impl From<Range<u64>> for Ranges {
    fn from(range: Range<u64>) -> Ranges {
        std::iter::once(range).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Ranges> {
        let range = (0..60_u64, 0..9_u64).prop_map(|(start, bytes)| start..start + bytes);
        prop::collection::vec(range, 0..8).prop_map(Ranges::from_iter)
    }

    fn positions(ranges: &Ranges) -> BTreeSet<u64> {
        ranges.iter().flatten().collect()
    }

    proptest! {
        #[test]
        fn ranges_behave_like_sets(a in ranges(), b in ranges(), count in 1..9_u64) {
            prop_assert_eq!(a.bytes(), positions(&a).len() as u64);
            prop_assert_eq!(positions(&a.without(&b)), &positions(&a) - &positions(&b));

            let sample = a.sample(count, 1);
            prop_assert!(positions(&sample).is_subset(&positions(&a)));
            prop_assert_eq!(sample.bytes(), count.min(a.bytes()));
        }
    }
}
