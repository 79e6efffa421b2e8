//! Chooses the source of a pull, and manages the connection to it.
//!
//! A broken connection costs no progress: unfinished requests are queued again, and the pull reconnects with
//! backoff. A source is dropped only if it lacks the snapshot or sends wrong bytes. If it stays unreachable
//! for a grace period, the pull switches to another offer, or asks for one. Time in which this node cannot
//! read, because it is paused or its disk is full, does not count against the source.

use std::collections::BTreeMap;

use super::machine::Context;
use super::pull::{Pull, Stop};
use super::{Event, Output, ReceiverOptions};
use crate::limits::{QUEUED_MAX, SOURCES_MAX};
use crate::timing::jittered;
use crate::{FailureKind, Instant, NodeId, Now, SnapshotSource, TransferState};

/// The current source and the connection to it.
#[derive(Debug)]
pub(super) struct SourceLink {
    sources: Vec<Candidate>,
    current: usize,
    pub(super) connection: Connection,
    /// Failures since the last progress. Each doubles the backoff before the next connection.
    failures: u32,
    /// When the source last sent data, or confirmed that it will serve the request.
    pub(super) last_progress_at: Instant,
    /// Start of the time in which nothing may be read, because of a pause or a full disk.
    blocked_since: Option<Instant>,
    pub(super) gone_since: Option<Instant>,
    /// The next connection continues an interrupted transfer.
    pub(super) was_cut: bool,
    pub(super) last_error: String,
    pub(super) queued_ahead: Option<u32>,
    /// When the source first made this pull wait, since its last data.
    pub(super) queued_since: Option<Instant>,
    wants_new_offer: bool,
    pub(super) complaints: Complaints,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Connection {
    /// Connect at this time.
    Waiting {
        until: Instant,
    },
    Connecting {
        attempt: u64,
    },
    Up {
        attempt: u64,
    },
    /// No source is usable: another offer is needed.
    Unavailable,
}

/// Errors of the current source.
#[derive(Debug, Default)]
pub(super) struct Complaints {
    pub(super) wrong_manifests: u8,
    /// Consecutive requests that broke before their first byte.
    pub(super) broken_requests: u8,
    /// By part and chunk: complete responses that did not match the CRC in the manifest.
    pub(super) bad_answers: BTreeMap<(u32, u32), u8>,
    /// How often the source confirmed that its part is good, although its responses did not match.
    pub(super) wrong_verdicts: u8,
}

#[derive(Debug)]
struct Candidate {
    source: SnapshotSource,
    unusable: Option<Unusable>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unusable {
    /// The source does not have the snapshot, but may get it.
    Missing,
    /// Its copy or its responses are wrong.
    Corrupt,
}

impl Candidate {
    /// Makes the source usable again if its only problem was that it did not have the snapshot.
    fn readmit_if_missing(&mut self) {
        self.unusable.take_if(|why| *why == Unusable::Missing);
    }
}

impl SourceLink {
    pub(super) fn new(now: Now, sources: &[SnapshotSource]) -> Self {
        let candidate =
            |source: &SnapshotSource| Candidate { source: source.clone(), unusable: None };
        SourceLink {
            sources: sources.iter().map(candidate).collect(),
            current: 0,
            connection: Connection::Waiting { until: now.instant },
            failures: 0,
            last_progress_at: now.instant,
            blocked_since: None,
            gone_since: None,
            was_cut: false,
            last_error: String::new(),
            queued_ahead: None,
            queued_since: None,
            wants_new_offer: false,
            complaints: Complaints::default(),
        }
    }

    /// Returns the current source; 0 if there is none.
    pub(super) fn node(&self) -> NodeId {
        self.sources.get(self.current).map_or(0, |candidate| candidate.source.node)
    }

    /// Adopts the addresses and sources of a newer offer.
    pub(super) fn renew(&mut self, now: Now, sources: &[SnapshotSource]) {
        for source in sources {
            let is_full = self.sources.len() >= SOURCES_MAX;
            match self.sources.iter_mut().find(|known| known.source.node == source.node) {
                Some(known) => {
                    known.source = source.clone();
                    known.readmit_if_missing();
                }
                None if is_full => {}
                None => self.sources.push(Candidate { source: source.clone(), unusable: None }),
            }
        }
        self.wants_new_offer = false;
        self.leave_unavailable(now);
    }

    fn leave_unavailable(&mut self, now: Now) {
        if self.connection == Connection::Unavailable {
            self.connection = Connection::Waiting { until: now.instant };
        }
    }

    /// Selects the next usable source, which may be the same one; false if there is none.
    fn select_next(&mut self) -> bool {
        let count = self.sources.len();
        let next = (1..=count)
            .map(|step| (self.current + step) % count)
            .find(|position| self.sources[*position].unusable.is_none());
        if next.is_some_and(|next| next != self.current) {
            self.complaints = Complaints::default();
        }
        self.current = next.unwrap_or(self.current);
        next.is_some()
    }

    fn is_up(&self) -> bool {
        matches!(self.connection, Connection::Up { .. })
    }

    pub(super) fn note_progress(&mut self, now: Now) {
        self.last_progress_at = now.instant;
        self.gone_since = None;
        self.wants_new_offer = false;
        self.failures = 0;
        self.last_error.clear();
    }
}

impl Pull {
    pub(super) fn handle_connected(&mut self, now: Now, attempt: u64) {
        let source = &mut self.source;
        if source.connection != (Connection::Connecting { attempt }) {
            return;
        }
        source.connection = Connection::Up { attempt };
        source.last_progress_at = now.instant;
        source.queued_ahead = None;
        if std::mem::take(&mut source.was_cut) && self.staged_bytes() > 0 {
            self.note_resumed();
            self.disk.persist_soon = true;
        }
    }

    pub(super) fn handle_disconnected(
        &mut self,
        context: &mut Context,
        now: Now,
        attempt: u64,
        reason: String,
    ) {
        let was_up = self.source.connection == Connection::Up { attempt };
        if was_up || self.source.connection == (Connection::Connecting { attempt }) {
            self.source.was_cut |= was_up;
            self.drop_requests(context);
            self.reconnect(context, now, reason);
        }
    }

    /// Connects to the next usable source after a backoff.
    pub(super) fn reconnect(&mut self, context: &mut Context, now: Now, reason: String) {
        let source = &mut self.source;
        source.last_error = reason;
        source.gone_since.get_or_insert(now.instant);
        source.select_next();
        let ReceiverOptions { backoff_min, backoff_max, .. } = context.options;
        let pause = backoff_min.saturating_mul(2_u32.saturating_pow(source.failures));
        source.failures = source.failures.saturating_add(1);
        let until = now.instant + jittered(pause.min(backoff_max), &mut context.random);
        source.connection = Connection::Waiting { until };
    }

    /// Closes the connection, if there is one, and queues its unfinished requests again.
    pub(super) fn close_connection(&mut self, context: &mut Context) {
        self.drop_requests(context);
        let closed = Connection::Waiting { until: Instant::ZERO };
        if let Connection::Up { attempt } | Connection::Connecting { attempt } =
            std::mem::replace(&mut self.source.connection, closed)
        {
            context.outputs.push_back(Output::Disconnect { attempt });
        }
    }

    /// Drops the current source, and continues with another source or with another offer, or fails.
    pub(super) fn leave_source(
        &mut self,
        context: &mut Context,
        now: Now,
        why: Unusable,
        reason: String,
    ) -> Result<(), Stop> {
        self.close_connection(context);
        let source = &mut self.source;
        source.sources[source.current].unusable = Some(why);
        source.complaints = Complaints::default();
        if source.select_next() {
            source.last_error = reason;
            source.connection = Connection::Waiting { until: now.instant };
            return Ok(());
        }
        if context.alternative.is_some() {
            return Err(Stop::Replaced);
        }
        if source.sources.iter().all(|known| known.unusable == Some(Unusable::Corrupt)) {
            // The staged chunks matched their CRCs, so a newer snapshot may reuse the parts.
            let reason = format!("there is no other source: {reason}");
            return Err(Stop::Failed { kind: FailureKind::BadSource, reason, remove: false });
        }
        source.last_error = reason;
        source.gone_since.get_or_insert(now.instant);
        source.connection = Connection::Unavailable;
        self.request_new_offer(context, now);
        Ok(())
    }

    /// Keeps the place in the queue of the source. But a source may make the pull wait for ever, so the
    /// node hears of a long wait.
    pub(super) fn handle_queued(
        &mut self,
        context: &mut Context,
        now: Now,
        ahead: u32,
    ) -> Result<(), Stop> {
        self.source.note_progress(now);
        self.source.queued_ahead = Some(ahead);
        if *self.source.queued_since.get_or_insert(now.instant) + QUEUED_MAX > now.instant {
            return Ok(());
        }
        if context.alternative.is_some() {
            return Err(Stop::Replaced);
        }
        self.source.queued_since = None;
        self.request_new_offer(context, now);
        Ok(())
    }

    fn request_new_offer(&mut self, context: &mut Context, now: Now) {
        if !std::mem::replace(&mut self.source.wants_new_offer, true) {
            context.emit(Event::WantsNewOffer(Box::new(self.status(context, now))));
        }
    }

    // ---- Time.

    pub(super) fn source_timer(&self, context: &Context, now: Now) -> Option<Instant> {
        if !self.needs_source() {
            return None;
        }
        let source = &self.source;
        let options = &context.options;
        if let Some(since) = source.blocked_since {
            let is_open =
                matches!(source.connection, Connection::Up { .. } | Connection::Connecting { .. });
            return is_open.then_some(since + options.stall_timeout);
        }
        let stalls_at = source.last_progress_at + options.stall_timeout;
        let connection = match source.connection {
            Connection::Waiting { until } => Some(until),
            Connection::Connecting { .. } => Some(stalls_at),
            Connection::Up { .. } => {
                let resumes_at = self.requests.paused_until();
                Some(if resumes_at > now.instant { resumes_at.min(stalls_at) } else { stalls_at })
            }
            Connection::Unavailable => None,
        };
        let grace = source.gone_since.map(|since| since + options.grace);
        grace.into_iter().chain(connection).min()
    }

    pub(super) fn handle_source_timer(
        &mut self,
        context: &mut Context,
        now: Now,
    ) -> Result<(), Stop> {
        if !self.needs_source() {
            return Ok(());
        }
        let stall_timeout = context.options.stall_timeout;
        if let Some(since) = self.source.blocked_since {
            if since + stall_timeout <= now.instant {
                // While this node cannot read, the source should serve others.
                self.source.was_cut |= self.source.is_up();
                self.close_connection(context);
            }
            return Ok(());
        }
        self.end_grace_period(context, now)?;
        self.begin_trial(context, now)?;
        if !self.awaits_source(context, now) {
            self.source.last_progress_at = now.instant;
        } else if self.source.last_progress_at + stall_timeout <= now.instant {
            self.source.was_cut |= self.source.is_up();
            self.close_connection(context);
            let reason = format!("no data for {} s", stall_timeout.as_millis().div_ceil(1000));
            self.reconnect(context, now, reason);
        }
        Ok(())
    }

    /// Whether the source is responsible for the current lack of data.
    fn awaits_source(&self, context: &Context, now: Now) -> bool {
        let may_read = || self.reads_at(context, now).is_some_and(|at| at <= now.instant);
        match self.source.connection {
            Connection::Connecting { .. } => true,
            Connection::Up { .. } => {
                (!self.requests.is_empty() || self.searches.has_requests())
                    && (self.tracker.is_none() || may_read())
            }
            Connection::Waiting { .. } | Connection::Unavailable => false,
        }
    }

    /// Tries the alternative offer once the source has been silent for `trial_after`.
    fn begin_trial(&self, context: &Context, now: Now) -> Result<(), Stop> {
        let Some((after, offer)) = context.options.trial_after.zip(context.alternative.as_ref())
        else {
            return Ok(());
        };
        let stalled_since =
            self.awaits_source(context, now).then_some(self.source.last_progress_at);
        let Some(silent_since) = self.source.gone_since.or(stalled_since) else { return Ok(()) };

        // During the planning, it is not known yet what a change would lose.
        let is_planned = self.state == TransferState::Pulling;
        if is_planned
            && silent_since + after <= now.instant
            && context.outdone != Some(offer.reference.id)
        {
            return Err(Stop::Interrupted { silent_since });
        }
        Ok(())
    }

    /// Switches to the alternative offer once the source has been unreachable for too long. Without
    /// an alternative, requests another offer and readmits the sources that did not have the
    /// snapshot, once per grace period.
    fn end_grace_period(&mut self, context: &mut Context, now: Now) -> Result<(), Stop> {
        let grace = context.options.grace;
        let is_over = |since: Instant| since + grace <= now.instant;
        if !self.source.gone_since.is_some_and(is_over) {
            return Ok(());
        }
        if context.alternative.is_some() {
            return Err(Stop::Replaced);
        }
        self.source.gone_since = Some(now.instant);
        self.source.wants_new_offer = false;
        self.source.sources.iter_mut().for_each(Candidate::readmit_if_missing);
        self.source.leave_unavailable(now);
        self.request_new_offer(context, now);
        Ok(())
    }

    /// Connects, and sends all requests that have become possible.
    pub(super) fn advance_source(&mut self, context: &mut Context, now: Now) {
        let is_blocked = context.paused || self.disk.is_full();
        let since = self.source.blocked_since.unwrap_or(now.instant);
        self.source.blocked_since = is_blocked.then_some(since);
        if is_blocked || !self.needs_source() {
            return;
        }
        match self.source.connection {
            Connection::Waiting { until } if until <= now.instant => {
                self.connect(context, now);
            }
            Connection::Up { attempt } if self.requests.paused_until() <= now.instant => {
                match self.state {
                    TransferState::Offered | TransferState::FetchingManifest => {
                        self.request_manifest(context, attempt);
                    }
                    TransferState::Planning => self.request_sums(context, now, attempt),
                    TransferState::Pulling => self.request_ranges(context, now, attempt),
                    _ => {}
                }
            }
            _ => {}
        }
    }

    fn connect(&mut self, context: &mut Context, now: Now) {
        let attempt = context.next_id();
        self.source.connection = Connection::Connecting { attempt };
        self.source.last_progress_at = now.instant;
        if self.state == TransferState::Offered {
            self.enter(TransferState::FetchingManifest);
        }
        let source = self.source.sources[self.source.current].source.clone();
        context.outputs.push_back(Output::Connect { attempt, source });
    }
}
