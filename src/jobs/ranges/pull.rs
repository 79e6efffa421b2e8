//! One attempt to finish a plan. All its parts run in one task, so they interleave only where they wait.
//!
//! Two sources must agree on an outline, and each range is checked against that outline. So one
//! source with a wrong row cannot corrupt the receiver. If only one source responds, the pin of the
//! receiver still marks it as uncompared until the next scrub, as after any snapshot.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{Either, join_all, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use ratoon_api::fault::{self, Point};
use ratoon_model::kv::{Batch, KvError};
use ratoon_model::proto::internal::v1::range_call::Kind;
use ratoon_model::proto::internal::v1::{
    OutlineCall, RangeAnswer, RangeCall, RowRange, SourceView,
};
use ratoon_model::proto::v1::ScrubRequest;
use ratoon_model::storage::StagedState;
use ratoon_model::types::{Code, Command, Failure, Instant, NodeId, ScrubCommand};
use ratoon_raft::Input;
use ratoon_replica::health::VIEW_IDLE;
use slog::error;

use super::fill::{Fault, Filled};
use super::plan::{Plan, STREAMS_MAX, Work};
use super::progress::Progress;
use super::{Stop, views};
use crate::host::{Host, Signal};

const TICK: Duration = Duration::from_millis(200);
/// Interval of the reports that renew the lease and the pin at the leader.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The flush interval: a kill loses the ranges that were finished within this time.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// How long an outline waits for a second source.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Pull<'a> {
    pub host: &'a Arc<dyn Host>,
    pub view: SourceView,
    pub staged: &'a dyn StagedState,
    pub plan: &'a Mutex<Plan>,
    pub progress: &'a Mutex<Progress>,
    /// Raised when the plan has changed.
    pub changed: Signal,
    pub has_unflushed_rows: AtomicBool,
}

impl Pull<'_> {
    /// Runs the attempt. Succeeds when the staged state equals the view, and is durable.
    pub async fn run(&self) -> Result<(), Stop> {
        // Only the first of these futures can complete without a failure.
        let mut parts: FuturesUnordered<_> =
            [self.supervise().boxed(), self.outline().boxed(), self.keep_views().boxed()]
                .into_iter()
                .collect();
        let sources = self.plan.lock().sources();
        for _ in 0..self.streams_of_each(sources.len()) {
            parts.extend(sources.iter().map(|source| self.work(*source).boxed()));
        }
        let result = parts.next().await.expect("there are parts");
        self.flush()?;
        result
    }

    /// Returns how many streams each source may use. Streams take turns under the rate limit of
    /// this node, so many streams would all finish late, and a kill would lose all their ranges.
    /// Together, the streams therefore ask for at most what arrives in one second.
    fn streams_of_each(&self, sources: usize) -> u64 {
        let round_bytes = self.host.options().ranges.range_bytes * sources.max(1) as u64;
        match self.host.bulk_rate() {
            0 => STREAMS_MAX as u64,
            rate => (rate / round_bytes).clamp(1, STREAMS_MAX as u64),
        }
    }

    async fn supervise(&self) -> Result<(), Stop> {
        let mut report_due = Instant::ZERO;
        let mut flush_due = self.host.instant() + FLUSH_INTERVAL;
        loop {
            let changed = self.changed.next();
            let now = self.host.instant();
            self.progress.lock().follow(&self.plan.lock(), now);
            self.progress.lock().publish(self.host);
            if self.plan.lock().is_done() {
                return Ok(());
            }
            let is_stalled = self.progress.lock().is_stalled(now);
            if is_stalled && let Some(outage) = self.plan.lock().outage() {
                return Err(Stop::Retry(Failure::new(Code::Unavailable, outage)));
            }
            if !is_stalled && report_due <= now {
                report_due = now + REPORT_INTERVAL;
                self.report();
            }
            if flush_due <= now {
                self.flush()?;
                flush_due = self.host.instant() + FLUSH_INTERVAL;
            }
            if self.plan.lock().take_over(now) {
                self.changed.raise();
            }
            select(changed, self.host.sleep(TICK)).await;
        }
    }

    fn report(&self) {
        let SourceView { index, .. } = self.view;
        let (id, source) = (self.view.snapshot_id(), self.host.id());
        self.host.report(Input::Pulling { id, index, source, wants_new_offer: false });
    }

    pub(super) fn write(&self, batch: &Batch) -> Result<(), KvError> {
        if batch.is_empty() {
            return Ok(());
        }
        self.has_unflushed_rows.store(true, Ordering::Relaxed);
        self.staged.write(batch)?;
        fault::point(Point::RangesWritten);
        self.progress.lock().note_work(self.host.instant());
        Ok(())
    }

    fn flush(&self) -> Result<(), KvError> {
        if self.has_unflushed_rows.swap(false, Ordering::Relaxed) {
            self.staged.flush()?;
            fault::point(Point::RangesFlushed);
        }
        let mut progress = self.progress.lock();
        progress.note_durable(&self.plan.lock(), self.host.instant());
        progress.save(self.host);
        Ok(())
    }

    pub(super) async fn call(&self, source: NodeId, kind: Kind) -> Result<RangeAnswer, Failure> {
        let call = RangeCall { view: Some(self.view), kind: Some(kind), is_voted: false };
        let on_arrival =
            |bytes| self.progress.lock().note_arrival(self.host.instant(), bytes as u64);
        let answer = self.host.read_ranges(source, &call, &on_arrival).await?;
        self.plan.lock().note_answer(source);
        self.progress.lock().note_answer(answer.encoded_len() as u64);
        Ok(answer)
    }

    fn note_failure(&self, source: NodeId, failure: Failure) {
        self.plan.lock().note_failure(source, failure, self.host.instant());
    }

    /// Waits until `find` returns something. That may happen just because time passes.
    async fn until<T>(&self, find: impl Fn(&mut Plan) -> Option<T>) -> T {
        loop {
            let changed = self.changed.next();
            if let Some(found) = find(&mut self.plan.lock()) {
                return found;
            }
            select(changed, self.host.sleep(TICK)).await;
        }
    }

    /// Runs one stream to a source, which fills one range after the other.
    async fn work(&self, source: NodeId) -> Result<(), Stop> {
        loop {
            let work = self.until(|plan| plan.take(source, self.host.instant())).await;
            let result = {
                // `select` polls this future first, so a range that was taken over gets no further
                // write.
                let taken_over = self.until(|plan| plan.is_taken_over(&work).then_some(()));
                match select(pin!(taken_over), pin!(self.fill(source, &work))).await {
                    Either::Left(_) => continue,
                    Either::Right((result, _)) => result,
                }
            };
            self.end_work(source, work, result).await?;
            self.changed.raise();
            // A range that is equal waits for nothing, and would starve the other parts.
            self.host.sleep(Duration::ZERO).await;
        }
    }

    async fn end_work(
        &self,
        source: NodeId,
        mut work: Work,
        result: Result<Filled, Fault>,
    ) -> Result<(), Stop> {
        match result {
            Ok(filled) => {
                let now = self.host.instant();
                self.plan.lock().finish(&work, filled, now);
                self.progress.lock().note_work(now);
            }
            Err(Fault::Staging(error)) => return Err(error.into()),
            Err(Fault::Source(failure)) => {
                self.plan.lock().put_back(work);
                self.note_failure(source, failure);
            }
            // Two fingerprints may have collided.
            Err(Fault::Mismatch) if !work.wants_all_rows => {
                work.wants_all_rows = true;
                self.plan.lock().put_back(work);
            }
            Err(Fault::Mismatch) => {
                let is_outvoted = work.is_confirmed;
                self.plan.lock().put_back(work);
                self.note_difference(is_outvoted.then_some(source)).await?;
            }
        }
        Ok(())
    }

    /// Starts a scrub, because members have different rows, and the wrong rows must be found and
    /// repaired. The pull goes on only if it knows which member is wrong, and if no other member
    /// is.
    async fn note_difference(&self, outvoted: Option<NodeId>) -> Result<(), Stop> {
        let message = format!("the members have different rows at index {}", self.view.index);
        error!(self.host.logger(), "{message}"; "outvoted" => outvoted.map(|node| node.0));
        outvoted.into_iter().for_each(|node| self.plan.lock().note_wrong(node));
        let scrub = ScrubCommand::Start(ScrubRequest { collection: String::new(), now: true });
        // If the scrub cannot be started, the next cycle of scrubs finds the difference.
        let _started = self.host.propose(Command::from(scrub)).await;
        let is_only_wrong_source = outvoted.is_some() && self.plan.lock().wrong_sources.len() == 1;
        if !is_only_wrong_source {
            return Err(Stop::GiveUp(Failure::new(Code::Diverged, message)));
        }
        Ok(())
    }

    async fn outline(&self) -> Result<(), Stop> {
        loop {
            let rest = self.until(|plan| plan.unoutlined.clone().filter(|_| plan.has_room())).await;
            let mut answers = self.ask_for_outline(rest).await;
            let Some((_, last)) = answers.pop() else {
                self.host.sleep(TICK).await;
                continue;
            };
            let (agreeing, dissenting): (Vec<_>, Vec<_>) =
                answers.iter().partition(|(_, other)| other.outline == last.outline);
            let is_confirmed = !agreeing.is_empty();
            for (node, _) in dissenting {
                self.note_difference(is_confirmed.then_some(*node)).await?;
            }
            let mut plan = self.plan.lock();
            plan.rest_bytes = last.rest_bytes;
            if last.outline.is_empty() || !plan.add_outline(last.outline, is_confirmed) {
                return Err(Stop::GiveUp(Failure::new(Code::Corrupt, "an outline is malformed")));
            }
            self.changed.raise();
        }
    }

    /// Asks sources until the last response agrees with an earlier response, or no source is left.
    async fn ask_for_outline(&self, rest: RowRange) -> Vec<(NodeId, RangeAnswer)> {
        let call =
            OutlineCall { rest: Some(rest), range_bytes: self.host.options().ranges.range_bytes };
        let ask = |source| {
            self.call(source, Kind::Outline(call.clone())).map(move |result| (source, result))
        };

        let mut unasked = self.plan.lock().sources().into_iter();
        let mut calls: FuturesUnordered<_> = unasked.by_ref().take(2).map(ask).collect();
        let mut answers: Vec<(NodeId, RangeAnswer)> = Vec::new();
        loop {
            let next = match select(calls.next(), self.host.sleep(CONFIRMATION_TIMEOUT)).await {
                Either::Left((None, _)) => return answers,
                Either::Left((next, _)) => next,
                Either::Right(_) if unasked.len() == 0 && !answers.is_empty() => {
                    return answers;
                }
                Either::Right(_) => None,
            };

            match next {
                Some((source, Ok(answer))) => {
                    let is_confirmed =
                        answers.iter().any(|(_, earlier)| earlier.outline == answer.outline);
                    answers.push((source, answer));
                    if is_confirmed {
                        return answers;
                    }
                    if !calls.is_empty() {
                        continue;
                    }
                }
                Some((source, Err(failure))) => self.note_failure(source, failure),
                None => {}
            }

            calls.extend(unasked.next().map(ask));
        }
    }

    /// Keeps the views of the sources from expiring: a source gets no call while all ranges are
    /// equal, or while one response takes minutes.
    async fn keep_views(&self) -> Result<(), Stop> {
        loop {
            self.host.sleep(VIEW_IDLE / 4).await;
            let sources = self.plan.lock().sources();
            // The next call for a range hits the same failure.
            join_all(sources.into_iter().map(|node| views::touch(self.host, node, self.view)))
                .await;
        }
    }
}
