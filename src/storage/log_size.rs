//! Size in bytes of the entries in the Raft log, counted in runs of indexes.
//!
//! RocksDB cannot report this: its sizes include deleted entries until a compaction removes them. A
//! counter per entry would use memory proportional to the log, so neighbouring entries share one.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use ratoon_model::types::Index;

/// Entries per counter.
const RUN_ENTRIES: u64 = 256;

/// Entry bytes by run. Exact at run boundaries, proportional inside a run.
#[derive(Debug, Default)]
pub struct LogSize {
    /// Entries and their bytes by run number (index / RUN_ENTRIES).
    runs: BTreeMap<u64, Run>,
    /// Total of all runs.
    bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Run {
    entries: u64,
    bytes: u64,
}

impl LogSize {
    /// Estimates the size of an existing log, by distributing `bytes` evenly over the entries
    /// `first ..= last`.
    pub fn estimated(first: Index, last: Index, bytes: u64) -> Self {
        let mut size = LogSize::default();
        let count = (last + 1).saturating_sub(first);
        if count == 0 {
            return size;
        }
        let bytes_each = bytes / count;
        for run in first / RUN_ENTRIES..=last / RUN_ENTRIES {
            let from = first.max(run * RUN_ENTRIES);
            let to = (last + 1).min((run + 1) * RUN_ENTRIES);
            let entries = to - from;
            size.runs.insert(run, Run { entries, bytes: entries * bytes_each });
            size.bytes += entries * bytes_each;
        }
        size
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts an appended entry.
    pub fn push(&mut self, index: Index, bytes: u64) {
        let run = self.runs.entry(index / RUN_ENTRIES).or_default();
        run.entries += 1;
        run.bytes += bytes;
        self.bytes += bytes;
    }

    /// Subtracts the truncated entries `from ..= last`, where `last` was the end of the log.
    pub fn truncate(&mut self, from: Index, last: Index) {
        let run = from / RUN_ENTRIES;
        self.drop_runs(run + 1..);
        self.shrink(run, last.min((run + 1) * RUN_ENTRIES - 1) + 1 - from);
    }

    /// Subtracts the compacted entries `first ..= to`, where `first` was the start of the log.
    pub fn compact(&mut self, first: Index, to: Index) {
        let run = to / RUN_ENTRIES;
        self.drop_runs(..run);
        self.shrink(run, to + 1 - first.max(run * RUN_ENTRIES));
    }

    fn drop_runs(&mut self, numbers: impl RangeBounds<u64>) {
        let bytes = &mut self.bytes;
        self.runs.retain(|number, run| {
            let gone = numbers.contains(number);
            *bytes -= if gone { run.bytes } else { 0 };
            !gone
        });
    }

    /// Subtracts `entries` from a run, at the average size of its entries.
    fn shrink(&mut self, number: u64, entries: u64) {
        let Some(run) = self.runs.get_mut(&number) else { return };
        let gone = entries.min(run.entries);
        let bytes = run.bytes * gone / run.entries;
        run.entries -= gone;
        run.bytes -= bytes;
        self.bytes -= bytes;
        if run.entries == 0 {
            self.runs.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn entries_of_one_size_are_counted_exactly(
            start in 0..2000u64,
            steps in prop::collection::vec((0..4u8, 1..700u64), 1..40)
        ) {
            let mut size = LogSize::default();
            let mut first = start + 1;
            let mut last = start;
            for (kind, amount) in steps {
                match kind {
                    0 | 1 => for _ in 0..amount {
                        last += 1;
                        size.push(last, 100);
                    },
                    2 if first <= last => {
                        let from = first.max((last + 1).saturating_sub(amount));
                        size.truncate(from, last);
                        last = from - 1;
                    }
                    3 if first <= last => {
                        let to = last.min(first + amount - 1);
                        size.compact(first, to);
                        first = to + 1;
                    }
                    _ => {}
                }
                prop_assert_eq!(size.bytes(), (last + 1 - first) * 100);
            }
            let estimated = LogSize::estimated(first, last, size.bytes());
            prop_assert_eq!(estimated.bytes(), size.bytes());
        }
    }
}
