//! Linearizable reads (ReadIndex). raft-rs confirms an index for each batch of reads, and the core
//! serves the batch once that index is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::ReadState;
use ratoon_model::types::{Code, Failure, Index, Instant};

use super::context::{Context, unavailable};
use super::pacing::UnderWay;
use super::progress::Progress;
use super::{Output, RequestId};

/// The maximum number of batches that wait for raft-rs concurrently.
const BATCHES_MAX: usize = 4;
/// A node without reads asks the leader at this interval whether its state is up to date.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// raft-rs may drop a read without an error. So a batch is issued again after this many ticks, then
/// after twice as many, up to `RETRY_DOUBLINGS_MAX` times.
const RETRY_TICKS: u32 = 6;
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
    next_probe_at: Instant,
    /// See `caught_up_at`.
    caught_up_at: Option<Instant>,
    /// The next value of `caught_up_at`, which holds once this index is applied.
    catching_up: Option<(Index, Instant)>,
}

struct Read {
    request_id: RequestId,
    since: Instant,
}

/// Reads issued to raft-rs together; none if the node only asks whether its state is up to date.
struct Batch {
    reads: Vec<Read>,
    begun_at: Instant,
    /// For a batch without reads, the time at which it is dropped.
    probe_ends_at: Option<Instant>,
    /// The context of each attempt. A response to any attempt confirms the batch, because on a slow
    /// network the response may arrive after a retry. Contexts are never reused: a late response to
    /// an old attempt does not prove that the leader still led when a newer attempt began.
    attempts: Vec<Vec<u8>>,
    retry_at: Instant,
}

impl Reads {
    pub fn add(&mut self, cx: &mut Context, request_id: RequestId) {
        if self.count >= READS_WAITING_MAX {
            let failure = Failure::new(Code::Overloaded, "too many reads are in progress");
            return cx.answer(request_id, Err(failure));
        }
        self.count += 1;
        self.queued.push(Read { request_id, since: cx.now.instant });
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
        let now = cx.now.instant;
        for batch in issued.iter_mut().filter(|batch| batch.retry_at <= now) {
            self.attempt(cx, batch);
        }
        self.issued = issued;

        let is_probe_due = self.next_probe_at <= now && self.issued.is_empty();
        if (self.queued.is_empty() && !is_probe_due) || self.issued.len() >= BATCHES_MAX {
            return;
        }

        let rounds = self
            .issued
            .iter()
            .map(|batch| UnderWay { requests: batch.reads.len(), begun_at: batch.begun_at });
        // Leave out overdue batches: a batch whose messages were lost would delay every later read.
        let under_way = rounds.filter(|round| now < round.overdue_at()).reduce(|earlier, next| {
            UnderWay { requests: earlier.requests + next.requests, ..next }
        });
        if under_way.is_some_and(|rounds| cx.pacing.holds(now, self.queued.len(), rounds)) {
            return;
        }

        self.next_probe_at = now + PROBE_INTERVAL;
        let reads = std::mem::take(&mut self.queued);
        let probe_ends_at = reads.is_empty().then(|| cx.refusal_deadline());
        let begun_at = now;
        let mut batch =
            Batch { reads, begun_at, probe_ends_at, attempts: Vec::new(), retry_at: Instant::ZERO };
        self.attempt(cx, &mut batch);
        self.issued.push(batch);
    }

    fn attempt(&mut self, cx: &mut Context, batch: &mut Batch) {
        self.contexts += 1;
        // The numbers restart with each boot, so the context includes the boot.
        let context = [cx.config.node.0, cx.config.boot, self.contexts];
        let context: Vec<u8> = context.iter().flat_map(|number| number.to_be_bytes()).collect();
        let pause_ticks = RETRY_TICKS << batch.attempts.len().min(RETRY_DOUBLINGS_MAX);
        batch.retry_at = cx.now.instant + pause_ticks * cx.config.tick;
        batch.attempts.push(context.clone());
        cx.raw.read_index(context);
    }

    /// Takes the index that raft-rs has confirmed for each batch.
    pub fn confirm(&mut self, cx: &mut Context, states: Vec<ReadState>) {
        for state in states {
            let is_confirmed = |batch: &mut Batch| batch.attempts.contains(&state.request_ctx);
            for batch in self.issued.extract_if(.., is_confirmed) {
                cx.pacing.note_round(batch.begun_at, cx.now.instant);
                self.catching_up.get_or_insert((state.index, batch.begun_at));
                self.confirmed.entry(state.index).or_default().extend(batch.reads);
            }
        }
        self.serve(cx);
    }

    /// Serves the reads whose index is applied.
    pub fn serve(&mut self, cx: &mut Context) {
        let index = cx.applied();
        if let Some((_, begun_at)) = self.catching_up.take_if(|(needed, _)| *needed <= index) {
            self.caught_up_at = Some(begun_at);
        }
        for (_, reads) in self.confirmed.extract_if(..=index, |_, _| true) {
            self.count -= reads.len();
            let ready = |read: Read| Output::ReadReady { request_id: read.request_id, index };
            cx.outputs.extend(reads.into_iter().map(ready));
        }
    }

    /// Issues all batches again, because their leader was replaced.
    pub fn reissue(&mut self) {
        self.next_probe_at = Instant::ZERO;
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
        let now = if lost_quorum.is_some() { Instant::MAX } else { cx.now.instant };
        let timeout = cx.outlasting_failover(cx.refusal_timeout());
        let mut expire = |reads: &mut Vec<Read>, expected_at: &dyn Fn(Instant) -> Instant| {
            let is_over = |read: &mut Read| {
                now >= expected_at(read.since) + timeout || cancelled.contains(&read.request_id)
            };
            for read in reads.extract_if(.., is_over) {
                self.count -= 1;
                let late = || unavailable("this node could not serve the read in time");
                cx.answer(read.request_id, Err(lost_quorum.cloned().unwrap_or_else(late)));
            }
        };

        let issued = self.issued.iter_mut().map(|batch| &mut batch.reads);
        for reads in issued.chain([&mut self.queued]) {
            expire(reads, &|since| progress.expected_at(since, 0));
        }
        // The quorum has answered, so only this node lags, and another one could serve the read.
        for reads in self.confirmed.values_mut() {
            expire(reads, &|since| progress.settled_at(since));
        }

        self.confirmed.retain(|_, reads| !reads.is_empty());
        self.issued.retain(|batch| {
            !batch.reads.is_empty() || batch.probe_ends_at.is_some_and(|end| end > now)
        });
    }

    /// Whether a leader has confirmed any read of this process.
    pub fn was_ever_confirmed(&self) -> bool {
        self.caught_up_at.is_some() || self.catching_up.is_some()
    }

    /// The last time at which the state contained everything that was committed. Only a leader with
    /// a quorum can confirm that.
    pub fn caught_up_at(&self) -> Option<Instant> {
        self.caught_up_at
    }
}
