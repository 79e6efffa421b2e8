//! The invariants of a Raft log, for every implementation.
//!
//! A caller that violates an invariant would lose entries, so the checks are assertions, also in
//! release builds.

use crate::limits::ENTRY_BYTES_MAX;
use crate::log::{HardState, LogStart, LogWrite};
use crate::types::Index;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogBounds {
    /// The entry before the first.
    pub start: LogStart,
    /// Index of the last entry; `start.index` if there is none.
    pub last: Index,
    pub hard_state: HardState,
}

impl LogBounds {
    pub fn empty(start: LogStart, hard_state: HardState) -> Self {
        assert!(
            hard_state.commit == start.index,
            "an empty log must be committed exactly up to its start: {hard_state:?}, {start:?}"
        );
        LogBounds { start, last: start.index, hard_state }
    }

    /// The bounds after `writes`, in order.
    pub fn after_writes(mut self, writes: &[LogWrite]) -> Self {
        for write in writes {
            self.after_entries(write);
            if let Some(hard_state) = write.hard_state {
                assert!(
                    hard_state.term >= self.hard_state.term
                        && hard_state.commit >= self.hard_state.commit,
                    "term and commit index must not decrease: from {:?} to {hard_state:?}",
                    self.hard_state
                );
                assert!(
                    hard_state.term > self.hard_state.term
                        || self.hard_state.vote == 0
                        || hard_state.vote == self.hard_state.vote,
                    "a node votes only once per term: from {:?} to {hard_state:?}",
                    self.hard_state
                );
                self.hard_state = hard_state;
            }
        }
        assert!(
            self.hard_state.commit <= self.last,
            "committed entries must be in the log: {self:?}"
        );
        self
    }

    fn after_entries(&mut self, write: &LogWrite) {
        let Some(first) = write.entries.first() else { return };
        assert!(
            first.index > self.start.index && first.index <= self.last + 1,
            "entries from {} leave a gap after {self:?}",
            first.index
        );
        assert!(
            first.index > self.hard_state.commit,
            "entries from {} would replace committed ones in {self:?}",
            first.index
        );
        for (entry, expected) in write.entries.iter().zip(first.index..) {
            assert!(entry.index == expected, "entry {} instead of {expected}", entry.index);
            assert!(
                entry.bytes.len() <= ENTRY_BYTES_MAX,
                "entry {} has {} bytes; proposals are bounded before they become entries",
                entry.index,
                entry.bytes.len()
            );
        }
        self.last = first.index + write.entries.len() as u64 - 1;
    }

    /// The bounds after a compaction up to `start`. That entry is applied, so it is committed, even
    /// if the commit index in the hard state is still lower.
    pub fn after_compaction(mut self, start: LogStart) -> Self {
        assert!(
            self.start.index <= start.index && start.index <= self.last,
            "the log cannot be compacted to {start:?}: {self:?}"
        );
        self.start = start;
        self.hard_state.commit = self.hard_state.commit.max(start.index);
        self
    }

    /// The bounds after a snapshot has replaced all entries.
    pub fn after_reset(self, start: LogStart, hard_state: HardState) -> Self {
        assert!(
            start.index >= self.start.index && hard_state.term >= self.hard_state.term,
            "a snapshot must not move the log back: from {self:?} to {start:?}, {hard_state:?}"
        );
        LogBounds::empty(start, hard_state)
    }
}
