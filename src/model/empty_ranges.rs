//! A node's memory of the key ranges in which a scan has passed many rows, and found no record.
//!
//! `store/read/shortcuts.rs` fills it, and checks each range against the change log before it
//! trusts it. Forgetting a range costs only time.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::limits::MIB;
use crate::types::{Index, LayerId, RunningTime};

const BYTES_MAX: usize = MIB;
/// The memory that a range takes besides its bounds.
const RANGE_OVERHEAD_BYTES: usize = 192;
/// A split keeps this many pieces at each end of a range.
const PIECES_AT_EACH_END: usize = 32;
/// A range that is split this often between two uses is where the writers are, not the readers.
const SPLITS_MAX: u8 = 8;

/// Keys among which the readers of a layer find no record.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EmptyRange {
    pub start: Bytes,
    /// The exclusive end; None: no upper bound.
    pub end: Option<Bytes>,
    /// It may have had records before this index.
    pub since: Index,
    /// It may have got records after this index.
    pub checked_to: Index,
    /// It is empty only for readers by whose time these have passed.
    pub deadlines: Deadlines,
    /// About how many rows a scan would have to pass.
    pub rows: usize,
}

/// Stands for any number of deadlines: all have passed if these have.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Deadlines(pub Vec<RunningTime>);

impl Deadlines {
    pub fn add(&mut self, deadline: RunningTime) {
        // Two deadlines are comparable only if the time of day made no step between their writes.
        let is_comparable =
            |known: &&mut RunningTime| known.assumed_ahead_ms == deadline.assumed_ahead_ms;
        match self.0.iter_mut().rev().find(is_comparable) {
            Some(known) => known.ms = known.ms.max(deadline.ms),
            None => self.0.push(deadline),
        }
    }
}

impl EmptyRange {
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.ends_after(key)
    }

    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| **end > *key)
    }

    /// Adds a range that overlaps or touches this one.
    pub fn absorb(&mut self, other: &EmptyRange) {
        self.start = (&self.start).min(&other.start).clone();
        self.end = self.end.take().zip(other.end.clone()).map(|(one, other)| one.max(other));
        self.since = self.since.max(other.since);
        self.checked_to = self.checked_to.min(other.checked_to);
        self.rows = self.rows.max(other.rows);
        other.deadlines.0.iter().for_each(|deadline| self.deadlines.add(*deadline));
    }

    /// What remains of it around these sorted keys, or its outermost pieces if there are many.
    pub fn without(&self, keys: &[Bytes]) -> Vec<EmptyRange> {
        let keys = self.among(keys);
        let piece = |number: usize| EmptyRange {
            start: match number.checked_sub(1) {
                Some(previous) => [&keys[previous][..], &[0]].concat().into(),
                None => self.start.clone(),
            },
            end: keys.get(number).or(self.end.as_ref()).cloned(),
            ..self.clone()
        };
        let is_outermost = |number: &usize| (*number).min(keys.len() - number) < PIECES_AT_EACH_END;
        let pieces = (0..=keys.len()).filter(is_outermost).map(piece);
        pieces.filter(|piece| piece.ends_after(&piece.start)).collect()
    }

    /// Those of the sorted keys that it contains.
    fn among<'k>(&self, keys: &'k [Bytes]) -> &'k [Bytes] {
        let keys = &keys[keys.partition_point(|key| *key < self.start)..];
        &keys[..keys.partition_point(|key| self.ends_after(key))]
    }

    fn bytes(&self) -> usize {
        let bounds = self.start.len() + self.end.as_ref().map_or(0, Bytes::len);
        RANGE_OVERHEAD_BYTES + bounds + size_of_val(&self.deadlines.0[..])
    }
}

pub struct EmptyRanges {
    /// The number of rows from which a range is worth remembering.
    pub rows_min: usize,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The ranges of a layer do not overlap.
    by_start: BTreeMap<(LayerId, Bytes), Entry>,
    bytes: usize,
    /// Counts the uses.
    clock: u64,
}

struct Entry {
    range: EmptyRange,
    used_at: u64,
    splits: u8,
}

impl EmptyRanges {
    pub fn new(rows_min: usize) -> EmptyRanges {
        EmptyRanges { rows_min, known: Mutex::default() }
    }

    /// The last range of a layer that starts before the bound.
    pub fn last_before(&self, layer: LayerId, bound: Bound<&Bytes>) -> Option<EmptyRange> {
        let end = match bound {
            Bound::Unbounded => Bound::Excluded((layer.next(), Bytes::new())),
            bound => bound.map(|key| (layer, key.clone())),
        };
        let mut known = self.known.lock();
        known.clock += 1;
        let now = known.clock;

        let ((found, _), entry) = known.by_start.range_mut((Bound::Unbounded, end)).next_back()?;
        if *found != layer {
            return None;
        }
        entry.used_at = now;
        entry.splits = 0;
        Some(entry.range.clone())
    }

    /// Remembers a range, joined with those that it overlaps. It is ignored if one of them is of a
    /// later index.
    pub fn remember(&self, layer: LayerId, mut range: EmptyRange) {
        let mut known = self.known.lock();
        let overlapped = known.overlapping(layer, &range);
        if overlapped.iter().any(|key| known.by_start[key].range.since > range.since) {
            return;
        }

        // Those within the new range add nothing to it.
        for old in overlapped.iter().filter_map(|key| known.remove(key)) {
            let ends_later = range.end.as_ref().is_some_and(|end| old.range.ends_after(end));
            if old.range.start < range.start || ends_later {
                range.absorb(&old.range);
            }
        }

        let used_at = known.clock;
        known.insert(layer, Entry { range, used_at, splits: 0 });
        known.evict();
    }

    /// Forgets the ranges that overlap this one.
    pub fn forget(&self, layer: LayerId, range: &EmptyRange) {
        let mut known = self.known.lock();
        for key in known.overlapping(layer, range) {
            known.remove(&key);
        }
    }

    /// Notes that a layer has got records with only these sorted keys after `from`, up to `to`.
    pub fn advance(&self, layer: LayerId, from: Index, to: Index, keys: &[Bytes]) {
        let mut known = self.known.lock();
        let mut hit = Vec::new();
        for (key, entry) in
            known.by_start.range_mut((layer, Bytes::new())..(layer.next(), Bytes::new()))
        {
            if (from..to).contains(&entry.range.checked_to) {
                entry.range.checked_to = to;
                hit.extend((!entry.range.among(keys).is_empty()).then(|| key.clone()));
            }
        }

        for key in hit {
            let Some(old) = known.remove(&key).filter(|old| old.splits < SPLITS_MAX) else {
                continue;
            };
            for range in old.range.without(keys) {
                known.insert(layer, Entry { range, used_at: old.used_at, splits: old.splits + 1 });
            }
        }
        known.evict();
    }
}

impl Known {
    fn overlapping(&self, layer: LayerId, range: &EmptyRange) -> Vec<(LayerId, Bytes)> {
        let start = (layer, range.start.clone());
        let before = self.by_start.range((layer, Bytes::new())..start.clone()).next_back();
        let before = before.filter(|(_, entry)| entry.range.ends_after(&range.start));
        let within = self
            .by_start
            .range(start..)
            .take_while(|((of, key), _)| *of == layer && range.ends_after(key));
        before.into_iter().chain(within).map(|(key, _)| key.clone()).collect()
    }

    fn insert(&mut self, layer: LayerId, entry: Entry) {
        self.bytes += entry.range.bytes();
        self.by_start.insert((layer, entry.range.start.clone()), entry);
    }

    fn remove(&mut self, key: &(LayerId, Bytes)) -> Option<Entry> {
        self.by_start.remove(key).inspect(|entry| self.bytes -= entry.range.bytes())
    }

    /// If the memory is full, drops the half of the ranges that has not been used for longest.
    fn evict(&mut self) {
        if self.bytes <= BYTES_MAX {
            return;
        }
        let mut by_use: Vec<_> =
            self.by_start.iter().map(|(key, entry)| (entry.used_at, key.clone())).collect();
        by_use.sort_unstable();
        for (_, key) in &by_use[..by_use.len().div_ceil(2)] {
            self.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYER: LayerId = LayerId(1);

    fn range(start: &'static str, end: &'static str, index: Index) -> EmptyRange {
        let end = Some(end.into());
        EmptyRange {
            start: start.into(),
            end,
            since: index,
            checked_to: index,
            ..EmptyRange::default()
        }
    }

    fn at(ranges: &EmptyRanges, key: &'static str) -> Option<EmptyRange> {
        ranges
            .last_before(LAYER, Bound::Included(&key.into()))
            .filter(|range| range.contains(key.as_bytes()))
    }

    #[test]
    fn a_put_splits_a_range_that_was_checked_up_to_the_changes() {
        let ranges = EmptyRanges::new(1);
        ranges.remember(LAYER, range("a", "f", 5));
        ranges.remember(LAYER, range("g", "k", 2));
        ranges.advance(LAYER, 5, 9, &["c".into(), "h".into()]);

        assert_eq!(at(&ranges, "b"), Some(EmptyRange { checked_to: 9, ..range("a", "c", 5) }));
        assert_eq!(at(&ranges, "c"), None);
        assert_eq!(at(&ranges, "d"), Some(EmptyRange { checked_to: 9, ..range("c\0", "f", 5) }));
        assert_eq!(at(&ranges, "h"), Some(range("g", "k", 2)));
    }

    #[test]
    fn joined_ranges_claim_only_what_holds_for_both() {
        let ranges = EmptyRanges::new(1);
        ranges.remember(LAYER, range("a", "f", 5));
        ranges.remember(LAYER, range("c", "k", 8));
        ranges.remember(LAYER, range("b", "z", 3));
        assert_eq!(at(&ranges, "b"), Some(EmptyRange { checked_to: 5, ..range("a", "k", 8) }));
    }

    #[test]
    fn a_full_memory_keeps_the_range_that_is_in_use() {
        let ranges = EmptyRanges::new(1);
        ranges.remember(LAYER, range("a", "b", 1));
        for layer in 2..20_000 {
            ranges.remember(LayerId(layer), range("a", "b", 1));
            assert!(at(&ranges, "a").is_some());
        }
        assert!(ranges.known.lock().bytes <= BYTES_MAX);
    }
}
