//! A single pull: state, counters and status.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::chunk_tracker::ChunkTracker;
use super::disk::{DiskWork, Purpose};
use super::machine::{Context, OnHold};
use super::requests::Requests;
use super::search::Searches;
use super::source::{Connection, SourceLink};
use super::{DiskOperation, Event, Input, may_follow};
use crate::manifest::Manifest;
use crate::timing::RateMeter;
use crate::{
    EmbeddedSnapshot, FailureKind, Instant, NodeId, Now, PullCounters, SnapshotOffer,
    SnapshotReference, TransferState, TransferStatus, UnixTime,
};

/// Interval of progress reports to the node.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Pull {
    pub(super) offer: SnapshotOffer,
    pub(super) state: TransferState,
    pub(super) manifest: Option<Arc<Manifest>>,
    /// The bytes of the manifest.
    pub(super) encoded: Option<Bytes>,
    /// Tracks the chunks, from the opening of the staging directory until the snapshot is durable.
    pub(super) tracker: Option<ChunkTracker>,
    /// Parts that came with the offer, until they are staged.
    pub(super) embedded: Option<Vec<Bytes>>,
    pub(super) source: SourceLink,
    pub(super) requests: Requests,
    pub(super) searches: Searches,
    pub(super) disk: DiskWork,
    pub(super) progress: Progress,
}

#[derive(Debug)]
pub(super) struct Progress {
    pub(super) counters: PullCounters,
    pub(super) rate: RateMeter,
    pub(super) finished_at: UnixTime,
    report_due_at: Instant,
    /// Bytes received and parts inspected at the last report.
    reported: (u64, u32),
}

/// Why a pull ends early.
#[derive(Debug)]
pub(super) enum Stop {
    /// The pull has failed. `remove` is true if the staged data cannot be reused.
    Failed { kind: FailureKind, reason: String, remove: bool },
    /// There is an offer of another snapshot, which is pulled instead.
    Replaced,
    /// The source is silent, so the pull is put on hold while the other offer is tried.
    Interrupted { silent_since: Instant },
    /// This pull was that trial, and has found too little to reuse. The earlier pull continues.
    Outdone(Box<OnHold>),
}

impl Pull {
    pub(super) fn new(now: Now, offer: SnapshotOffer, counters: PullCounters) -> Self {
        Pull {
            source: SourceLink::new(now, &offer.reference.sources),
            offer,
            state: TransferState::Offered,
            manifest: None,
            encoded: None,
            tracker: None,
            embedded: None,
            requests: Requests::default(),
            searches: Searches::default(),
            disk: DiskWork::default(),
            progress: Progress {
                counters,
                rate: RateMeter::default(),
                finished_at: UnixTime::ZERO,
                report_due_at: now.instant + PROGRESS_INTERVAL,
                reported: (0, 0),
            },
        }
    }

    pub(super) fn handle(
        &mut self,
        context: &mut Context,
        now: Now,
        input: Input,
    ) -> Result<(), Stop> {
        match input {
            Input::Connected { attempt } => self.handle_connected(now, attempt),
            Input::Disconnected { attempt, reason } => {
                self.handle_disconnected(context, now, attempt, reason);
            }
            Input::Disk { ticket, result } => self.handle_disk(context, now, ticket, result)?,
            Input::Stepped(id) => {
                if self.offer.reference.id == id && self.state == TransferState::Durable {
                    self.enter(TransferState::Stepped);
                }
            }
            Input::Rejected(id, reason) => {
                if self.offer.reference.id == id {
                    return Err(Stop::Failed { kind: FailureKind::Rejected, reason, remove: true });
                }
            }
            input => self.handle_response(context, now, input)?,
        }
        Ok(())
    }

    /// Handles a new offer of the same snapshot, perhaps from a new leader or with other sources.
    pub(super) fn renew_offer(&mut self, context: &mut Context, now: Now, offer: SnapshotOffer) {
        if self.state == TransferState::Durable {
            return self.report_durable(context);
        }
        // The record of the pull contains the reference, so it must stay within its limit.
        let renewed =
            SnapshotReference { sources: offer.reference.sources, ..self.offer.reference };
        if renewed.encode().is_ok() {
            self.source.renew(now, &renewed.sources);
            self.offer.message_bytes = offer.message_bytes;
            self.offer.reference = renewed;
        }
    }

    /// Uses data that came with the offer. If it does not match, the snapshot is pulled from the
    /// source.
    pub(super) fn use_embedded(&mut self, context: &mut Context, embedded: EmbeddedSnapshot) {
        if let Err(reason) = self.accept_manifest(context, embedded.manifest) {
            self.source.last_error = reason;
            return;
        }
        let parts = self.manifest.iter().flat_map(|manifest| &manifest.parts);
        if parts.map(|part| part.bytes).eq(embedded.parts.iter().map(|part| part.len() as u64)) {
            self.embedded = Some(embedded.parts);
        }
    }

    /// Continues with data that was staged before a restart.
    pub(super) fn resume(
        &mut self,
        context: &mut Context,
        encoded: Bytes,
        durable: bool,
    ) -> Result<(), Stop> {
        if !durable {
            // A corrupt manifest is requested again.
            if let Err(reason) = self.accept_manifest(context, encoded) {
                self.source.last_error = reason;
            }
            return Ok(());
        }
        let manifest =
            context.decode_manifest(self.offer.reference.id, &encoded).map_err(|error| {
                let reason = format!("its stored manifest is corrupt: {error}");
                Stop::Failed { kind: FailureKind::Disk, reason, remove: true }
            })?;
        self.manifest = Some(Arc::new(manifest));
        self.enter(TransferState::Durable);
        self.report_durable(context);
        Ok(())
    }

    pub(super) fn report_durable(&self, context: &mut Context) {
        let manifest = self.manifest.clone().expect("a durable snapshot has a manifest");
        context.emit(Event::Durable { id: self.offer.reference.id, manifest });
    }

    /// Stores the manifest and opens the staging directory. Err: it is not the offered manifest.
    pub(super) fn accept_manifest(
        &mut self,
        context: &mut Context,
        encoded: Bytes,
    ) -> Result<(), String> {
        let reference = &self.offer.reference;
        let id = reference.id;
        let manifest = context.decode_manifest(id, &encoded).map_err(|error| error.to_string())?;
        let offered = (reference.cluster, self.offer.index, reference.total_bytes);
        let found = (manifest.cluster, manifest.index, manifest.total_bytes());
        if offered != found || reference.parts as usize != manifest.parts.len() {
            return Err(format!("the manifest says {found:?}, but the offer said {offered:?}"));
        }
        let manifest = Arc::new(manifest);
        self.enter(TransferState::Planning);
        self.manifest = Some(Arc::clone(&manifest));
        self.encoded = Some(encoded.clone());

        // Otherwise, each pull that ends during its planning would leave another copy of the state.
        let keep = context.planned.into_iter().chain([id]).collect();
        self.disk.start(context, Purpose::Other, DiskOperation::RemoveOthers { keep });
        let operation = DiskOperation::Open { snapshot: id, encoded, manifest };
        self.disk.start(context, Purpose::Open, operation);
        Ok(())
    }

    /// Ends the pull in a final state. Its staged data is removed, or kept because its parts may be
    /// reused.
    pub(super) fn end(
        &mut self,
        context: &mut Context,
        now: Now,
        state: TransferState,
        remove: bool,
    ) {
        self.close_connection(context);
        self.enter(state);
        self.progress.finished_at = now.unix;
        self.disk.forget_pending(context);

        let snapshot = self.offer.reference.id;
        if remove {
            self.disk.start(context, Purpose::Other, DiskOperation::Remove { snapshot });
        } else if self.tracker.is_some() && context.planned == Some(snapshot) {
            // Only the planned snapshot has a record, so that a restart finds that one.
            self.persist(context, Purpose::Other);
        }
    }

    // ---- Time.

    pub(super) fn next_timer(&self, context: &Context, now: Now) -> Option<Instant> {
        let timers = [
            Some(self.progress.report_due_at),
            self.disk.next_timer(),
            self.source_timer(context, now),
        ];
        timers.into_iter().flatten().min()
    }

    pub(super) fn handle_timer(&mut self, context: &mut Context, now: Now) -> Result<(), Stop> {
        self.disk.retry_full(context, now);
        self.handle_source_timer(context, now)?;
        if self.progress.report_due_at <= now.instant {
            self.progress.report_due_at = now.instant + PROGRESS_INTERVAL;
            if self.is_alive(context, now) {
                context.emit(Event::Progress(Box::new(self.status(context, now))));
            }
        }
        Ok(())
    }

    /// Whether to report progress. A report renews the lease and the pins, so a stalled pull must
    /// not report, for example while its disk is full. A pull that waits for its turn at the source
    /// or for the rate limit is not stalled.
    fn is_alive(&mut self, context: &Context, now: Now) -> bool {
        let done = (self.progress.counters.received, self.disk.next_inspect);
        let has_moved = std::mem::replace(&mut self.progress.reported, done) != done;
        // At a low rate limit, the next read may be far in the future.
        let waits_for_rate = context.throttle.ready_at(now.instant).is_some();
        let is_searching = self.disk.count(Purpose::Search) > 0;
        has_moved
            || is_searching
            || self.has_all_bytes()
            || self.source.queued_ahead.is_some()
            || waits_for_rate
    }

    /// See `Receiver::reads_at`.
    pub(super) fn reads_at(&self, context: &Context, now: Now) -> Option<Instant> {
        let unwritten = self.tracker.as_ref().map_or(0, ChunkTracker::unwritten_bytes);
        if context.paused || self.disk.is_full() || unwritten >= self.unwritten_max(context) {
            return None;
        }
        Some(context.throttle.ready_at(now.instant).unwrap_or(now.instant))
    }

    /// Maximum of received bytes that wait for the disk: up to half a chunk per stream. The queue
    /// between the network and the receiver may hold the other half. A crash loses both.
    pub(super) fn unwritten_max(&self, context: &Context) -> u64 {
        self.manifest.as_ref().map_or(u64::MAX, |manifest| {
            let half = u64::from(manifest.chunk_bytes) * context.options.streams as u64 / 2;
            half.min(context.options.unwritten_bytes_max)
        })
    }

    // ---- Status.

    pub(super) fn status(&self, context: &Context, now: Now) -> TransferStatus {
        let reference = &self.offer.reference;
        let counters = &self.progress.counters;
        let is_whole = matches!(
            self.state,
            TransferState::Durable | TransferState::Stepped | TransferState::Installed
        );
        TransferStatus {
            snapshot: reference.id,
            index: self.offer.index,
            receiver: context.options.receiver,
            source: self.source.node(),
            state: self.state.clone(),
            total_bytes: reference.total_bytes,
            done_bytes: if is_whole { reference.total_bytes } else { self.staged_bytes() },
            bytes_per_second: self.progress.rate.bytes_per_second(now.instant),
            resumed_from_bytes: counters.resumed_from,
            resumes: counters.resumes,
            resent_bytes: counters.resent,
            discarded_bytes: counters.discarded,
            reused_bytes: counters.reused,
            received_bytes: counters.received,
            stall_reason: self.stall_reason(context, now),
            message_bytes: self.offer.message_bytes,
            started_at: counters.started_at,
            finished_at: self.progress.finished_at,
        }
    }

    fn stall_reason(&self, context: &Context, now: Now) -> String {
        if self.state.is_final() {
            return String::new();
        }
        if let Some(reason) = self.disk.full_reason() {
            return format!("disk full: {reason}");
        }
        if !self.needs_source() {
            return String::new();
        }
        if context.paused {
            return "paused".to_owned();
        }

        let node: NodeId = self.source.node();
        let error = &self.source.last_error;
        match self.source.connection {
            Connection::Unavailable => format!("no source can serve the snapshot: {error}"),
            Connection::Up { .. } => match self.source.queued_ahead {
                Some(ahead) => {
                    format!("waiting for source {node}, which serves {ahead} other receivers first")
                }
                None => {
                    let silence = now.instant - self.source.last_progress_at;
                    if silence < Duration::from_secs(2) {
                        return String::new();
                    }
                    format!("no data from source {node} for {} s", silence.as_secs())
                }
            },
            _ if error.is_empty() => format!("connecting to source {node}"),
            _ => format!("source {node} is unreachable: {error}"),
        }
    }

    // ---- State.

    pub(super) fn enter(&mut self, state: TransferState) {
        let from = self.state.name();
        let to = state.name();
        assert!(may_follow(&self.state, &state), "{to} cannot follow {from}");
        self.state = state;
    }

    pub(super) fn staged_bytes(&self) -> u64 {
        self.tracker.as_ref().map_or(0, ChunkTracker::staged_bytes)
    }

    /// Missing bytes that still have to be requested.
    fn wanted_bytes(&self) -> u64 {
        self.tracker.as_ref().map_or(0, ChunkTracker::wanted_bytes)
    }

    /// Counts a resumption of the pull after an interruption.
    pub(super) fn note_resumed(&mut self) {
        self.progress.counters.resumes += 1;
        self.progress.counters.resumed_from = self.staged_bytes();
    }

    /// Whether bytes may still be missing. To save time, the pull already connects while it plans.
    pub(super) fn needs_source(&self) -> bool {
        match self.state {
            TransferState::Offered | TransferState::FetchingManifest => true,
            TransferState::Planning | TransferState::Pulling if self.embedded.is_some() => false,
            TransferState::Planning => true,
            TransferState::Pulling => !self.requests.is_empty() || self.wanted_bytes() > 0,
            _ => false,
        }
    }

    pub(super) fn has_all_bytes(&self) -> bool {
        !self.needs_source() && !self.state.is_final()
    }

    /// Whether to switch to a newer snapshot immediately, because no progress would be lost. That
    /// is so in any of these cases:
    ///
    /// - No source can serve this snapshot.
    /// - The source is unreachable, and the pull has no manifest yet.
    /// - Nothing is staged, and the disk is too small or the source makes the pull wait.
    pub(super) fn has_nothing_to_lose(&self, other: &SnapshotOffer) -> bool {
        let may_fit = other.reference.total_bytes < self.offer.reference.total_bytes;
        let is_elsewhere =
            other.reference.sources.iter().all(|source| source.node != self.source.node());
        let waits = (self.disk.is_full() && may_fit)
            || (self.source.queued_ahead.is_some() && is_elsewhere);
        let has_begun =
            !matches!(self.state, TransferState::Offered | TransferState::FetchingManifest);
        let is_stuck = matches!(self.source.connection, Connection::Unavailable)
            || (self.source.gone_since.is_some() && !has_begun)
            || (waits && self.staged_bytes() == 0);
        is_stuck && !self.has_all_bytes()
    }

    pub(super) fn tracker(&mut self) -> &mut ChunkTracker {
        self.tracker.as_mut().expect("a pull that receives bytes has a tracker")
    }
}
