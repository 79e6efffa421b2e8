//! [`Receiver`]: chooses the snapshot to pull, and handles the end of a pull.

use std::collections::VecDeque;

use bytes::Bytes;

use super::pull::{Pull, Stop};
use super::{
    DiskOperation, DiskResult, Event, Input, Output, ReceiverOptions, StagedSnapshot, may_follow,
};
use crate::limits::PULL_STREAMS_MAX;
use crate::manifest::{Manifest, ManifestError, decode_manifest};
use crate::timing::Random;
use crate::{
    ClusterId, FailureKind, Instant, Now, PullCounters, PullRequest, SnapshotId, SnapshotOffer,
    SnapshotReference, Throttle, TransferState, TransferStatus, UnixTime,
};

/// Runs one pull at a time, from the offer until the snapshot is durable.
#[derive(Debug)]
pub struct Receiver {
    context: Context,
    /// The current pull, or the last one since boot.
    pull: Option<Pull>,
    /// Status of the last pull before this boot.
    last: Option<TransferStatus>,
    /// Start of the time without a pull, if earlier pulls may have left staged data.
    leftovers_since: Option<Instant>,
}

/// State that all pulls share.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) options: ReceiverOptions,
    pub(super) random: Random,
    pub(super) throttle: Throttle,
    pub(super) paused: bool,
    pub(super) outputs: VecDeque<Output>,
    /// The newest offer of a snapshot other than the one being pulled.
    pub(super) alternative: Option<SnapshotOffer>,
    /// The earlier pull, while the current one is only a trial.
    pub(super) on_hold: Option<OnHold>,
    /// The snapshot of the last trial that has failed.
    pub(super) outdone: Option<SnapshotId>,
    /// The last snapshot whose planning has ended. It has all received data that is still of use:
    /// a pull that ends sooner has only copied local blocks.
    pub(super) planned: Option<SnapshotId>,
    last_id: u64,
}

/// A pull that was interrupted for a trial of another snapshot. Its staged data stays until that
/// snapshot is planned.
#[derive(Debug)]
pub(super) struct OnHold {
    offer: SnapshotOffer,
    encoded: Option<Bytes>,
    counters: PullCounters,
    pub(super) staged_bytes: u64,
    silent_since: Instant,
}

/// Says why a node of the cluster `ours` can never pull this snapshot.
pub fn check_offer(reference: &SnapshotReference, ours: ClusterId) -> Result<(), String> {
    if reference.cluster != ours {
        return Err(format!("it belongs to another cluster, {}", reference.cluster));
    }
    if reference.sources.is_empty() {
        return Err("the offer has no source".to_owned());
    }
    // The record of the pull contains the reference, so it must be encodable.
    reference.encode().map(drop).map_err(|error| error.to_string())
}

impl Context {
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn decode_manifest(
        &self,
        id: SnapshotId,
        encoded: &[u8],
    ) -> Result<Manifest, ManifestError> {
        let manifest = decode_manifest(id, encoded)?;
        (self.options.check_manifest)(&manifest)?;
        Ok(manifest)
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(super) fn request(&mut self, attempt: u64, body: PullRequest) -> u64 {
        let request = self.next_id();
        self.outputs.push_back(Output::Request { attempt, request, body });
        request
    }
}

impl Receiver {
    /// Creates a receiver. `last` is the saved status of the last finished pull.
    pub fn new(options: ReceiverOptions, last: Option<TransferStatus>, now: Now) -> Self {
        assert!((1..=PULL_STREAMS_MAX).contains(&options.streams));
        let context = Context {
            random: Random::new(options.seed),
            throttle: options.rate_limit.throttle(),
            paused: false,
            outputs: VecDeque::new(),
            alternative: None,
            on_hold: None,
            outdone: None,
            planned: None,
            last_id: 0,
            options,
        };
        Receiver { context, pull: None, last, leftovers_since: Some(now.instant) }
    }

    /// Returns the next output. After every input and timer, call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.context.outputs.pop_front()
    }

    pub fn handle(&mut self, now: Now, input: Input) {
        match input {
            Input::Offer(offer) => self.handle_offer(now, offer, Pull::has_nothing_to_lose),
            Input::Demand(offer) => self.handle_offer(now, offer, |pull, _| !pull.has_all_bytes()),
            Input::Resume(staged) => self.resume(now, *staged),
            Input::Limit(rate) => self.context.throttle.set_rate(now.instant, rate),
            Input::Pause(paused) => self.context.paused = paused,
            Input::Cancel => self.cancel(now),
            Input::GiveWay => self.give_way(now),
            Input::Installed(id) => self.complete(now, id, TransferState::Installed),
            Input::Superseded(id) => self.complete(now, id, TransferState::Superseded),
            Input::Disk { ticket, result: DiskResult::Full { .. } }
                if !self.active().is_some_and(|pull| pull.disk.is_pending(ticket)) =>
            {
                // The pull of this operation has ended, but the operation may block the operations
                // of the next pull.
                self.context.outputs.push_back(Output::DropDisk { ticket });
            }
            input => self.update(now, |pull, context| pull.handle(context, now, input)),
        }
        self.advance(now);
    }

    /// When to call `handle_timer`, by the monotonic clock.
    pub fn next_timer(&self, now: Now) -> Option<Instant> {
        match self.active() {
            Some(pull) => pull.next_timer(&self.context, now),
            None => {
                self.leftovers_since.map(|since| since + self.context.options.leftovers_kept_for)
            }
        }
    }

    pub fn handle_timer(&mut self, now: Now) {
        if self.active().is_none() {
            return self.remove_leftovers(now);
        }
        self.update(now, |pull, context| pull.handle_timer(context, now));
        self.advance(now);
    }

    /// Removes staged data that belongs to no pull, once it is old enough. It is kept for a while,
    /// because the next offer may share parts.
    fn remove_leftovers(&mut self, now: Now) {
        let leftovers_kept_for = self.context.options.leftovers_kept_for;
        let is_due = |since: &mut Instant| *since + leftovers_kept_for <= now.instant;
        if self.leftovers_since.take_if(is_due).is_some() {
            let ticket = self.context.next_id();
            let operation = DiskOperation::RemoveOthers { keep: Vec::new() };
            self.context.outputs.push_back(Output::Disk { ticket, operation });
        }
    }

    /// When to read from the streams. A time that is not in the future means now. None means that
    /// nothing may be read before the next input. Reading too early is safe, but exceeds the rate
    /// and memory limits.
    pub fn reads_at(&self, now: Now) -> Option<Instant> {
        match self.active() {
            Some(pull) => pull.reads_at(&self.context, now),
            None => Some(now.instant),
        }
    }

    /// The status of the current pull, or of the last one.
    pub fn status(&self, now: Now) -> Option<TransferStatus> {
        match &self.pull {
            Some(pull) => Some(pull.status(&self.context, now)),
            None => self.last.clone(),
        }
    }

    /// Handles an offer. `is_replaced` decides whether a running pull of another snapshot ends
    /// immediately.
    fn handle_offer(
        &mut self,
        now: Now,
        offer: SnapshotOffer,
        is_replaced: fn(&Pull, &SnapshotOffer) -> bool,
    ) {
        let id = offer.reference.id;
        if let Err(reason) = check_offer(&offer.reference, self.context.options.cluster) {
            let kind = FailureKind::InvalidOffer;
            return self.context.emit(Event::Failed { id, index: offer.index, kind, reason });
        }
        let Some(pull) = self.pull.as_mut().filter(|pull| !pull.state.is_final()) else {
            return self.begin(now, offer, PullCounters::default());
        };
        if pull.offer.reference.id == id {
            return pull.renew_offer(&mut self.context, now, offer);
        }
        let is_replaced = is_replaced(pull, &offer);
        if is_replaced {
            self.context.on_hold = None;
        }
        self.context.alternative = Some(offer);
        if is_replaced {
            self.stop(now, Stop::Replaced);
        }
    }

    fn begin(&mut self, now: Now, mut offer: SnapshotOffer, mut counters: PullCounters) {
        if counters.started_at == UnixTime::ZERO {
            counters.started_at = now.unix;
        }
        let embedded = offer.embedded.take();
        let pull = self.pull.insert(Pull::new(now, offer, counters));
        if let Some(embedded) = embedded {
            pull.use_embedded(&mut self.context, embedded);
        }
    }

    /// Resumes a pull that was interrupted by a restart. If the pull had already ended, this does
    /// nothing, but later pulls can reuse the staged parts.
    fn resume(&mut self, now: Now, staged: StagedSnapshot) {
        let record = &staged.record;
        if self.active().is_some() || record.reference.cluster != self.context.options.cluster {
            return;
        }
        self.context.planned = Some(record.reference.id);
        if record.state.is_final() {
            return;
        }

        let reference = record.reference.clone();
        let index = record.index;
        let message_bytes = record.message_bytes;
        let offer = SnapshotOffer { reference, index, message_bytes, embedded: None };
        self.begin(now, offer, record.counters);
        if let Some(encoded) = staged.manifest {
            self.update(now, |pull, context| pull.resume(context, encoded, staged.durable));
        }
    }

    fn cancel(&mut self, now: Now) {
        self.context.alternative = None;
        self.update(now, |pull, _| {
            if pull.state == TransferState::Stepped {
                // raft-rs has already accepted the snapshot, so it is too late to cancel.
                return Ok(());
            }
            pull.progress.counters.discarded += pull.staged_bytes();
            let reason = "cancelled by an operator".to_owned();
            Err(Stop::Failed { kind: FailureKind::Cancelled, reason, remove: true })
        });
    }

    fn give_way(&mut self, now: Now) {
        if let Some(pull) = self.active().filter(|pull| !pull.has_all_bytes()) {
            self.complete(now, pull.offer.reference.id, TransferState::Superseded);
        }
    }

    /// Ends the pull because the node has installed the snapshot or does not need it. Another offer
    /// is then not needed either.
    fn complete(&mut self, now: Now, id: SnapshotId, state: TransferState) {
        let Some(pull) = self.active() else { return };
        if pull.offer.reference.id == id && may_follow(&pull.state, &state) {
            self.context.alternative = None;
            self.end(now, state, true);
        }
    }

    fn stop(&mut self, now: Now, stop: Stop) {
        let Some(pull) = &self.pull else { return };
        match stop {
            Stop::Failed { kind, reason, remove } => {
                let id = pull.offer.reference.id;
                let index = pull.offer.index;
                self.end(now, TransferState::Failed(reason.clone()), remove);
                self.context.emit(Event::Failed { id, index, kind, reason });
                if let Some(offer) = self.context.alternative.take() {
                    self.begin(now, offer, PullCounters::default());
                }
            }
            Stop::Replaced => self.switch(now),
            Stop::Interrupted { silent_since } => {
                self.context.on_hold = Some(OnHold {
                    offer: pull.offer.clone(),
                    encoded: pull.encoded.clone(),
                    counters: pull.progress.counters,
                    staged_bytes: pull.staged_bytes(),
                    silent_since,
                });
                self.switch(now);
            }
            Stop::Outdone(earlier) => self.return_to(now, *earlier),
        }
    }

    /// Changes to the alternative offer, which reuses what it can of the staged data.
    fn switch(&mut self, now: Now) {
        let Some(pull) = &mut self.pull else { return };
        let mut counters = pull.progress.counters;
        counters.discarded += pull.staged_bytes();
        pull.end(&mut self.context, now, TransferState::Superseded, false);
        let offer = self.context.alternative.take().expect("there is an alternative offer");
        self.begin(now, offer, counters);
    }

    /// Ends a trial. Its snapshot is the alternative again, for the end of the grace period.
    fn return_to(&mut self, now: Now, earlier: OnHold) {
        let Some(trial) = &mut self.pull else { return };
        trial.end(&mut self.context, now, TransferState::Superseded, true);
        self.context.outdone = Some(trial.offer.reference.id);
        self.context.alternative.get_or_insert_with(|| trial.offer.clone());

        let received = trial.progress.counters.received;
        self.begin(now, earlier.offer, PullCounters { received, ..earlier.counters });
        self.update(now, |pull, context| {
            pull.source.gone_since = Some(earlier.silent_since);
            earlier.encoded.map_or(Ok(()), |encoded| pull.resume(context, encoded, false))
        });
    }

    /// Ends the pull and saves its status.
    fn end(&mut self, now: Now, state: TransferState, remove: bool) {
        let Some(pull) = &mut self.pull else { return };
        pull.end(&mut self.context, now, state, remove);
        self.context.on_hold = None;
        let status = TransferStatus { bytes_per_second: 0, ..pull.status(&self.context, now) };
        let ticket = self.context.next_id();
        let operation = DiskOperation::SaveStatus(Box::new(status));
        self.context.outputs.push_back(Output::Disk { ticket, operation });
        self.leftovers_since = Some(now.instant);
    }

    fn active(&self) -> Option<&Pull> {
        self.pull.as_ref().filter(|pull| !pull.state.is_final())
    }

    /// Runs `change` on the current pull, if there is one, and ends the pull if it returns an
    /// error.
    fn update(
        &mut self,
        now: Now,
        change: impl FnOnce(&mut Pull, &mut Context) -> Result<(), Stop>,
    ) {
        let Some(pull) = self.pull.as_mut().filter(|pull| !pull.state.is_final()) else { return };
        if let Err(stop) = change(pull, &mut self.context) {
            self.stop(now, stop);
        }
    }

    /// Starts all operations that have become possible.
    fn advance(&mut self, now: Now) {
        self.update(now, |pull, context| {
            pull.advance_disk(context, now)?;
            pull.advance_source(context, now);
            Ok(())
        });
    }
}
