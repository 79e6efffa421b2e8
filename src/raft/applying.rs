//! Committed entries in flight to the state machine, with a limit on their bytes for backpressure.

use std::collections::VecDeque;

use ratoon_model::limits::COMMITTED_BYTES_PER_READY_MAX;
use ratoon_model::types::{Index, Instant, Term};

use super::Condition;
use super::context::Context;

pub(super) struct Applying {
    /// The generation of the state that entries are applied to.
    pub generation: u64,
    /// The last index sent to the state machine.
    pub last: Index,
    /// Index and term of an entry that is known to be committed: usually the last entry sent.
    pub committed: (Index, Term),
    /// Last index and bytes of each batch that is not applied yet, oldest first.
    batches: VecDeque<(Index, usize)>,
    bytes: usize,
    /// When the state machine began with the oldest batch.
    since: Instant,
}

impl Applying {
    pub fn new(generation: u64, applied: Index, committed: (Index, Term)) -> Self {
        Applying {
            generation,
            last: applied,
            committed,
            batches: VecDeque::new(),
            bytes: 0,
            since: Instant::ZERO,
        }
    }

    /// Whether to send no more entries for now.
    pub fn is_full(&self, cx: &Context) -> bool {
        cx.condition == Condition::Frozen || self.bytes as u64 >= 4 * COMMITTED_BYTES_PER_READY_MAX
    }

    /// Whether the state machine makes no progress, for example because the disk is full.
    pub fn is_hanging(&self, cx: &Context) -> bool {
        !self.batches.is_empty() && cx.is_hanging_since(self.since)
    }

    pub fn note_applying(&mut self, now: Instant, last: Index, bytes: usize) {
        if self.batches.is_empty() {
            self.since = now;
        }
        self.last = last;
        self.batches.push_back((last, bytes));
        self.bytes += bytes;
    }

    pub fn note_applied(&mut self, now: Instant, index: Index) {
        self.since = now;
        while self.batches.front().is_some_and(|(last, _)| *last <= index) {
            let (_, bytes) = self.batches.pop_front().expect("the queue has a first element");
            self.bytes -= bytes;
        }
    }
}
