//! Decides when to flush the state and how far to compact the Raft log.
//!
//! The log is the write-ahead log (WAL) of the state, so compaction deletes only entries whose
//! effects are flushed. It also keeps pinned entries. As long as the log is smaller than its hard
//! budget, compaction keeps the entries that a live follower lacks: they are cheaper than a
//! snapshot. `catch_up.rs` extends that to absent members and to larger states.

use std::collections::VecDeque;

use ratoon_model::log::LogStart;
use ratoon_model::types::{Index, Term};

use super::config::raft_error;
use super::context::Context;
use super::log_writes::LogWrites;
use super::{Answer, Condition, Halt, Output, RequestId};

pub(super) struct Compaction {
    /// The index up to which the state is durable.
    pub flushed: Index,
    /// The index up to which the entries are in all backups.
    pub backed_up: Index,
    pub log_bytes: u64,
    pub state_bytes: u64,
    /// The number of compactions that `log_bytes` does not reflect yet. On a slow disk, several may
    /// be queued.
    running: usize,
    /// Last index and bytes of each group of entries that are applied or being applied, but not
    /// flushed; oldest first.
    unflushed: VecDeque<(Index, u64)>,
    is_flushing: bool,
    /// Clients that wait for a compaction, each with the index up to which the state must first be
    /// flushed.
    requests: Vec<(RequestId, Index)>,
    pub is_due: bool,
}

/// The indexes after which entries are still needed.
pub(super) struct Needed {
    pub by_snapshots: Index,
    pub by_followers: Index,
    pub for_catch_up: Index,
}

impl Compaction {
    pub fn new(applied: Index, log_bytes: u64, state_bytes: u64) -> Self {
        Compaction {
            flushed: applied,
            backed_up: Index::MAX,
            log_bytes,
            state_bytes,
            running: 0,
            unflushed: VecDeque::new(),
            is_flushing: false,
            requests: Vec::new(),
            is_due: false,
        }
    }

    /// Records that the entries up to `last` were sent to the state machine.
    pub fn note_applying(&mut self, last: Index, bytes: u64, flush_bytes: u64) {
        // A group takes entries until it reaches this share of `flush_bytes`, so there are few
        // groups.
        match self.unflushed.back_mut() {
            Some(newest) if newest.1 < flush_bytes / 16 => *newest = (last, newest.1 + bytes),
            _ => self.unflushed.push_back((last, bytes)),
        }
    }

    /// Bytes that a flush would make durable: applied entries only.
    fn flushable_bytes(&self, applied: Index) -> u64 {
        let applied = self.unflushed.iter().take_while(|(last, _)| *last <= applied);
        applied.map(|(_, bytes)| bytes).sum()
    }

    pub fn tick(&mut self, cx: &mut Context) {
        self.is_due = true;
        if self.flushable_bytes(cx.applied()) >= cx.config.flush_bytes {
            self.flush(cx);
        }
    }

    fn flush(&mut self, cx: &mut Context) {
        if cx.condition != Condition::Frozen && !self.is_flushing {
            self.is_flushing = true;
            cx.outputs.push_back(Output::FlushState { beyond: self.flushed });
        }
    }

    /// Records that the state is durable up to `index`. More entries may have been applied since
    /// the flush began.
    pub fn note_flushed(&mut self, index: Index, state_bytes: u64) {
        self.is_flushing = false;
        self.state_bytes = state_bytes;
        self.flushed = self.flushed.max(index);
        while self.unflushed.front().is_some_and(|(last, _)| *last <= self.flushed) {
            self.unflushed.pop_front();
        }
        self.is_due = true;
    }

    pub fn note_installed(&mut self, index: Index) {
        self.flushed = index;
        self.unflushed.clear();
    }

    pub fn note_log_reset(&mut self) {
        self.log_bytes = 0;
        self.running = 0;
    }

    pub fn note_compacted(&mut self, log_bytes: u64) {
        self.log_bytes = log_bytes;
        self.running = self.running.saturating_sub(1);
    }

    pub fn is_running(&self) -> bool {
        self.running > 0
    }

    /// Registers a client's request to compact as far as possible, regardless of the budgets.
    pub fn request(&mut self, cx: &mut Context, request_id: RequestId) {
        self.requests.push((request_id, cx.applied()));
        self.is_due = true;
        if self.flushed < cx.applied() {
            self.flush(cx);
        }
    }

    /// Deletes the log entries that are no longer needed.
    pub fn run(
        &mut self,
        cx: &mut Context,
        writes: &mut LogWrites,
        needed: &Needed,
    ) -> Result<(), Halt> {
        self.is_due = false;
        let flushed = self.flushed;
        let ready = self.requests.extract_if(.., |(_, index)| *index <= flushed);
        let ready: Vec<_> = ready.map(|(request_id, _)| request_id).collect();
        if !self.requests.is_empty() && flushed < cx.applied() {
            self.flush(cx);
        }
        if let Some(index) = self.limit(cx, !ready.is_empty(), needed) {
            let term = raft::Storage::term(cx.raw.store(), index)
                .map_err(|e| raft_error("reading the term of the log's new start", e))?;
            let start = LogStart { index, term: Term(term) };
            writes.persist_commit(cx, index);
            cx.raw.mut_store().compact(start);
            self.running += 1;
            cx.outputs.push_back(Output::CompactLog { start });
        }
        let start = cx.log_start();
        for request_id in ready {
            cx.answer(request_id, Ok(Answer::Compacted(start)));
        }
        Ok(())
    }

    /// The last entry that may be deleted; `None` if there is nothing to delete.
    fn limit(&self, cx: &Context, is_requested: bool, needed: &Needed) -> Option<Index> {
        let start = cx.log_start();
        let applied = cx.applied();
        let config = &cx.config;
        let mut limit = self.flushed.min(applied).min(needed.by_snapshots);
        if !is_requested {
            if self.log_bytes <= config.log_bytes_soft {
                return None;
            }
            // Keep about half of the soft budget, so that a restarted follower needs no snapshot.
            let share = (config.log_bytes_soft / 2) as f64 / self.log_bytes as f64;
            limit = limit.min(applied - ((applied - start) as f64 * share) as u64);
            limit = limit.min(needed.for_catch_up);
        }
        if self.log_bytes < config.log_bytes_hard {
            limit = limit.min(needed.by_followers).min(self.backed_up);
        }
        (limit > start).then_some(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_after_a_flush_began_need_another_flush() {
        let mut compaction = Compaction::new(0, 0, 0);
        compaction.note_applying(5, 100, 160);
        // The flush begins here; more entries arrive before it ends.
        compaction.note_applying(9, 70, 160);
        assert_eq!(compaction.flushable_bytes(9), 170);
        assert_eq!(compaction.flushable_bytes(5), 100);
        compaction.note_flushed(5, 0);
        assert_eq!(compaction.flushable_bytes(9), 70);
        compaction.note_flushed(9, 0);
        assert_eq!((compaction.flushed, compaction.flushable_bytes(9)), (9, 0));
    }

    #[test]
    fn the_size_of_the_log_is_outdated_until_the_last_compaction_has_ended() {
        let mut compaction = Compaction { running: 2, ..Compaction::new(0, 900, 0) };
        compaction.note_compacted(600);
        assert!(compaction.is_running());
        compaction.note_compacted(100);
        assert!(!compaction.is_running());
    }

    #[test]
    fn many_small_writes_are_tracked_in_few_groups() {
        let mut compaction = Compaction::new(0, 0, 0);
        (1..=10_000).for_each(|index| compaction.note_applying(index, 10, 1_600));
        assert_eq!(compaction.flushable_bytes(10_000), 100_000);
        assert!(compaction.unflushed.len() <= 1_000, "{}", compaction.unflushed.len());
    }
}
