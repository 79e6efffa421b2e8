//! Linearizable reads (ReadIndex). raft-rs confirms an index for each batch of reads, and the core
//! serves the batch once that index is applied.

use std::collections::{BTreeMap, BTreeSet};

use raft::ReadState;
use ratoon_model::types::{Code, Failure, Index};

use super::context::{Context, unavailable};
use super::pacing::UnderWay;
use super::progress::Progress;
use super::{Output, RequestId};

/// The maximum number of batches that wait for raft-rs concurrently.
const BATCHES_MAX: usize = 4;
/// A node without reads asks the leader at this interval whether its state is up to date.
const PROBE_MS: u64 = 1_000;
/// raft-rs may drop a read without an error. So a batch is issued again after this many ticks, then
/// after twice as many, up to `RETRY_DOUBLINGS_MAX` times.
const RETRY_TICKS: u64 = 6;
/// A new leader drops all reads until its first commit, and must get them again soon after that.
const RETRY_DOUBLINGS_MAX: usize = 2;
/// Client reads waiting for their index on one node.
const READS_WAITING_MAX: usize = 50_000;

#[derive(Default)]
pub(super) struct Reads {
    /// The reads that are not issued yet.
    queued: Vec<Read>,
    issued: Vec<Batch>,
    /// Number of contexts given to raft-rs since boot.
    contexts: u64,
    /// The reads that are confirmed at an index which is not applied yet.
    confirmed: BTreeMap<Index, Vec<Read>>,
    /// Total number of reads.
    count: usize,
    next_probe_ms: u64,
    /// See `caught_up_ms`.
    caught_up_ms: Option<u64>,
    /// The next value of `caught_up_ms`, which holds once this index is applied.
    catching_up: Option<(Index, u64)>,
}

struct Read {
    request_id: RequestId,
    since_ms: u64,
}

/// Reads issued to raft-rs together; none if the node only asks whether its state is up to date.
struct Batch {
    reads: Vec<Read>,
    begun_ms: u64,
    /// For a batch without reads, the time at which it is dropped; 0 for other batches.
    probe_ends_ms: u64,
    /// The context of each attempt. A response to any attempt confirms the batch, because on a slow
    /// network the response may arrive after a retry. Contexts are never reused: a late response to
    /// an old attempt does not prove that the leader still led when a newer attempt began.
    attempts: Vec<Vec<u8>>,
    retry_at_ms: u64,
}

impl Reads {
    pub fn add(&mut self, cx: &mut Context, request_id: RequestId) {
        if self.count >= READS_WAITING_MAX {
            let failure = Failure::new(Code::Overloaded, "too many reads are in progress");
            return cx.answer(request_id, Err(failure));
        }
        self.count += 1;
        self.queued.push(Read { request_id, since_ms: cx.now.monotonic_ms });
    }

    /// Issues all queued reads to raft-rs as one batch, and retries batches that raft-rs seems to
    /// have dropped.
    ///
    /// Call this only immediately before the next Ready is processed. On a follower it queues a
    /// message, and raft-rs panics if that message is still queued when it learns that a Ready was
    /// written.
    pub fn issue(&mut self, cx: &mut Context) {
        if cx.raw.raft.leader_id == 0 {
            return;
        }

        let mut issued = std::mem::take(&mut self.issued);
        let now_ms = cx.now.monotonic_ms;
        for batch in issued.iter_mut().filter(|batch| batch.retry_at_ms <= now_ms) {
            self.attempt(cx, batch);
        }
        self.issued = issued;

        let is_probe_due = self.next_probe_ms <= now_ms && self.issued.is_empty();
        if (self.queued.is_empty() && !is_probe_due) || self.issued.len() >= BATCHES_MAX {
            return;
        }

        let rounds = self
            .issued
            .iter()
            .map(|batch| UnderWay { requests: batch.reads.len(), begun_ms: batch.begun_ms });
        // Leave out overdue batches: a batch whose messages were lost would delay every later read.
        let under_way =
            rounds.filter(|round| now_ms < round.overdue_ms()).reduce(|earlier, next| UnderWay {
                requests: earlier.requests + next.requests,
                ..next
            });
        if under_way.is_some_and(|rounds| cx.pacing.holds(now_ms, self.queued.len(), rounds)) {
            return;
        }

        self.next_probe_ms = now_ms + PROBE_MS;
        let reads = std::mem::take(&mut self.queued);
        let probe_ends_ms = if reads.is_empty() { cx.refusal_deadline_ms() } else { 0 };
        let begun_ms = now_ms;
        let mut batch =
            Batch { reads, begun_ms, probe_ends_ms, attempts: Vec::new(), retry_at_ms: 0 };
        self.attempt(cx, &mut batch);
        self.issued.push(batch);
    }

    fn attempt(&mut self, cx: &mut Context, batch: &mut Batch) {
        self.contexts += 1;
        // The numbers restart with each boot, so the context includes the boot.
        let context = [cx.config.node.0, cx.config.boot, self.contexts];
        let context: Vec<u8> = context.iter().flat_map(|number| number.to_be_bytes()).collect();
        let pause_ms =
            (RETRY_TICKS * cx.config.tick_ms) << batch.attempts.len().min(RETRY_DOUBLINGS_MAX);
        batch.retry_at_ms = cx.now.monotonic_ms + pause_ms;
        batch.attempts.push(context.clone());
        cx.raw.read_index(context);
    }

    /// Takes the index that raft-rs has confirmed for each batch.
    pub fn confirm(&mut self, cx: &mut Context, states: Vec<ReadState>) {
        for state in states {
            let is_confirmed = |batch: &mut Batch| batch.attempts.contains(&state.request_ctx);
            for batch in self.issued.extract_if(.., is_confirmed) {
                cx.pacing.note_round(batch.begun_ms, cx.now.monotonic_ms);
                self.catching_up.get_or_insert((state.index, batch.begun_ms));
                self.confirmed.entry(state.index).or_default().extend(batch.reads);
            }
        }
        self.serve(cx);
    }

    /// Serves the reads whose index is applied.
    pub fn serve(&mut self, cx: &mut Context) {
        let index = cx.applied();
        if let Some((_, begun_ms)) = self.catching_up.take_if(|(needed, _)| *needed <= index) {
            self.caught_up_ms = Some(begun_ms);
        }
        for (_, reads) in self.confirmed.extract_if(..=index, |_, _| true) {
            self.count -= reads.len();
            let ready = |read: Read| Output::ReadReady { request_id: read.request_id, index };
            cx.outputs.extend(reads.into_iter().map(ready));
        }
    }

    /// Issues all batches again, because their leader was replaced.
    pub fn reissue(&mut self) {
        self.next_probe_ms = 0;
        let lost = std::mem::take(&mut self.issued);
        self.queued.extend(lost.into_iter().flat_map(|batch| batch.reads));
    }

    /// Fails reads that wait in vain, or that nobody waits for; all reads if there can be no leader.
    pub fn expire(
        &mut self,
        cx: &mut Context,
        progress: &Progress,
        cancelled: &BTreeSet<RequestId>,
        lost_quorum: Option<&Failure>,
    ) {
        let now_ms = if lost_quorum.is_some() { u64::MAX } else { cx.now.monotonic_ms };
        let timeout_ms = cx.outlasting_failover(cx.refusal_ms());
        let mut expire = |reads: &mut Vec<Read>, expected_ms: &dyn Fn(u64) -> u64| {
            let is_over = |read: &mut Read| {
                now_ms >= expected_ms(read.since_ms) + timeout_ms
                    || cancelled.contains(&read.request_id)
            };
            for read in reads.extract_if(.., is_over) {
                self.count -= 1;
                let late = || unavailable("this node could not serve the read in time");
                cx.answer(read.request_id, Err(lost_quorum.cloned().unwrap_or_else(late)));
            }
        };

        let issued = self.issued.iter_mut().map(|batch| &mut batch.reads);
        for reads in issued.chain([&mut self.queued]) {
            expire(reads, &|since_ms| progress.expected_ms(since_ms, 0));
        }
        // The quorum has answered, so only this node lags, and another one could serve the read.
        for reads in self.confirmed.values_mut() {
            expire(reads, &|since_ms| progress.settled_ms(since_ms));
        }

        self.confirmed.retain(|_, reads| !reads.is_empty());
        self.issued.retain(|batch| !batch.reads.is_empty() || batch.probe_ends_ms > now_ms);
    }

    /// Whether a leader has confirmed any read of this process.
    pub fn was_ever_confirmed(&self) -> bool {
        self.caught_up_ms.is_some() || self.catching_up.is_some()
    }

    /// The last time at which the state contained everything that was committed. Only a leader with
    /// a quorum can confirm that.
    pub fn caught_up_ms(&self) -> Option<u64> {
        self.caught_up_ms
    }
}
