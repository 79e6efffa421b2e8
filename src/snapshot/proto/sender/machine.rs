//! [`Sender`]: admits receivers, and schedules reads and sends for their requests.
//!
//! ```text
//! request ──► wait for a slot ──► read a chunk, check its CRC ──► send it in pieces
//!             (per receiver)      (one memory limit)              (one rate limit)
//! ```
//!
//! Streams take turns at both limits, so a fast receiver cannot starve a slow receiver. A *slot* is
//! the permission to be served; only a few receivers have one at a time. The sender remembers
//! nothing of a closed connection: resuming is the receiver's job.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::open_snapshots::Snapshots;
use super::sessions::Sessions;
use super::{FrameSpec, Input, OpenFailure, OpenSnapshot, Output, SenderOptions};
use crate::limits::{REQUESTS_PER_RECEIVER_MAX, SENDER_FRAMES_AHEAD_MAX};
use crate::{
    ByteRange, Instant, NodeId, PullRequest, PullResponse, RefusalReason, SnapshotId, Throttle,
};

/// Interval at which the source sends a waiting receiver its position in the queue.
const QUEUED_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Stream {
    connection: u64,
    snapshot: SnapshotId,
    work: Work,
    last_progress_at: Instant,
    queued_due_at: Instant,
}

#[derive(Debug)]
enum Work {
    Manifest,
    Ranges {
        /// Ranges that are not read yet.
        left: VecDeque<ByteRange>,
        /// See [`FrameSpec::block_bytes`].
        block_bytes: Option<u32>,
        /// Whether `RangesFollow` was sent, the response that precedes the frames.
        is_answered: bool,
        /// Buffered bytes of the frames being read or sent, oldest first.
        in_flight: VecDeque<u64>,
        /// Bytes of the oldest frame that wait for the rate limit.
        ready: Option<u64>,
    },
    CheckPart {
        part: u32,
    },
}

impl From<PullRequest> for Work {
    fn from(request: PullRequest) -> Work {
        let (ranges, block_bytes) = match request {
            PullRequest::Manifest { .. } => return Work::Manifest,
            PullRequest::Suspect { part, .. } => return Work::CheckPart { part },
            PullRequest::Ranges { ranges, .. } => (ranges, None),
            PullRequest::Sums { ranges, block_bytes, .. } => (ranges, Some(block_bytes)),
        };
        let in_flight = VecDeque::new();
        Work::Ranges {
            left: ranges.into(),
            block_bytes,
            is_answered: false,
            in_flight,
            ready: None,
        }
    }
}

#[derive(Debug)]
pub struct Sender {
    options: SenderOptions,
    throttle: Throttle,
    sessions: Sessions,
    streams: BTreeMap<u64, Stream>,
    /// Streams with ranges to read, taking turns.
    readers: VecDeque<u64>,
    /// Streams with a piece to send, taking turns.
    writers: VecDeque<u64>,
    snapshots: Snapshots,
    /// Whether a part is being checked. Only one check runs at a time, because a tiny request makes
    /// the source read a whole part.
    is_checking: bool,
    outputs: VecDeque<Output>,
    is_shutting_down: bool,
}

impl Sender {
    pub fn new(options: SenderOptions) -> Self {
        Sender {
            throttle: options.rate_limit.throttle(),
            options,
            sessions: Sessions::default(),
            streams: BTreeMap::new(),
            readers: VecDeque::new(),
            writers: VecDeque::new(),
            snapshots: Snapshots::default(),
            is_checking: false,
            outputs: VecDeque::new(),
            is_shutting_down: false,
        }
    }

    /// Returns the next output. After every input and timer, call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub fn slots_taken(&self) -> usize {
        self.sessions.slots_taken()
    }

    pub fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Connected { connection, receiver } => {
                self.handle_connected(now, connection, receiver);
            }
            Input::Closed { connection } => self.handle_closed(now, connection),
            Input::Request { connection, stream, request } => {
                self.handle_request(now, connection, stream, request);
            }
            Input::Opened { snapshot, result } => self.handle_opened(now, snapshot, result),
            Input::PieceReady { stream, bytes } => self.handle_piece_ready(now, stream, bytes),
            Input::FrameSent { stream } => self.handle_frame_sent(now, stream),
            Input::FrameFailed { stream, is_corrupt, reason } => {
                self.handle_frame_failed(now, stream, is_corrupt, &reason);
            }
            Input::StreamClosed { stream } => self.drop_stream(now, stream),
            Input::PartChecked { snapshot, part, result } => {
                self.handle_part_checked(now, snapshot, part, &result);
            }
            Input::Replaced { snapshot } => self.snapshots.end_quarantine(snapshot),
            Input::Limit(rate) => self.throttle.set_rate(now, rate),
            Input::Shutdown => self.handle_shutdown(now),
        }
        self.advance(now);
    }

    /// When to call `handle_timer`.
    pub fn next_timer(&self, now: Instant) -> Option<Instant> {
        let queued = self.waiting_streams().map(|(_, stream)| stream.queued_due_at);
        let stale = self
            .streams
            .values()
            .filter(|stream| stream.is_sending())
            .map(|stream| self.stale_at(stream));
        let throttled = (!self.writers.is_empty()).then(|| self.throttle.ready_at(now));
        let idle = self.sessions.next_timer();
        queued.chain(stale).chain(idle).chain(throttled.flatten()).min()
    }

    pub fn handle_timer(&mut self, now: Instant) {
        let stale: Vec<u64> = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.is_sending() && self.stale_at(stream) <= now)
            .map(|(id, _)| *id)
            .collect();
        for stream in stale {
            self.reset(now, stream);
        }
        self.sessions.free_idle_slots(now);
        self.sessions.free_wasted_slots(now);
        self.advance(now);
        self.report_queued(now);
    }

    // ---- Sessions and slots.

    fn handle_connected(&mut self, now: Instant, connection: u64, receiver: NodeId) {
        let older = self.sessions.iter().filter(|(_, session)| session.receiver == receiver);
        // An older connection of the same receiver is broken, although no error was reported yet.
        self.close_all(now, older.map(|(id, _)| id).collect());
        self.sessions.open(now, connection, receiver);
        if self.is_shutting_down {
            self.close_all(now, vec![connection]);
        }
    }

    fn close_all(&mut self, now: Instant, connections: Vec<u64>) {
        for connection in connections {
            self.handle_closed(now, connection);
            self.outputs.push_back(Output::Close { connection });
        }
    }

    fn handle_closed(&mut self, now: Instant, connection: u64) {
        let Some(session) = self.sessions.close(connection) else { return };
        for stream in session.streams {
            // Without the reset, the writer of the stream might wait for `SendPiece` forever.
            self.reset(now, stream);
        }
    }

    fn handle_shutdown(&mut self, now: Instant) {
        self.is_shutting_down = true;
        self.close_all(now, self.sessions.iter().map(|(id, _)| id).collect());
    }

    /// Streams whose receiver waits for a slot.
    fn waiting_streams(&self) -> impl Iterator<Item = (u64, &Stream)> {
        let waits = |stream: &Stream| {
            matches!(stream.work, Work::Ranges { is_answered: false, .. })
                && self.sessions.ahead(stream.connection).is_some()
        };
        self.streams.iter().map(|(id, stream)| (*id, stream)).filter(move |(_, s)| waits(s))
    }

    fn report_queued(&mut self, now: Instant) {
        let due = self.waiting_streams().filter(|(_, stream)| stream.queued_due_at <= now);
        let due: Vec<u64> = due.map(|(id, _)| id).collect();
        for id in due {
            let stream = self.streams.get_mut(&id).expect("it was listed");
            stream.queued_due_at = now + QUEUED_INTERVAL;
            let ahead = self.sessions.ahead(stream.connection).expect("the receiver waits");
            let response = PullResponse::Queued { ahead };
            self.outputs.push_back(Output::Respond { stream: id, response });
        }
    }

    // ---- Requests.

    fn handle_request(
        &mut self,
        now: Instant,
        connection: u64,
        stream: u64,
        request: Result<PullRequest, String>,
    ) {
        let Some(session) = self.sessions.get_mut(connection) else {
            return self.outputs.push_back(Output::Reset { stream });
        };
        if session.streams.len() >= REQUESTS_PER_RECEIVER_MAX {
            let message = format!("more than {REQUESTS_PER_RECEIVER_MAX} requests at once");
            return self.refuse(stream, RefusalReason::Malformed, message);
        }
        let request = match request {
            Ok(request) => request,
            Err(problem) => return self.refuse(stream, RefusalReason::Malformed, problem),
        };

        let snapshot = request.snapshot();
        let work = Work::from(request);
        if let Some(reason) = self.snapshots.quarantine_reason(snapshot).cloned() {
            return self.refuse(stream, RefusalReason::Quarantined, reason);
        }

        session.streams.insert(stream);
        session.snapshot = Some(snapshot);
        if matches!(work, Work::Ranges { .. }) {
            self.sessions.queue(connection);
        }
        let entry =
            Stream { connection, snapshot, work, last_progress_at: now, queued_due_at: now };
        self.streams.insert(stream, entry);

        if self.snapshots.begin_opening(snapshot) {
            self.outputs.push_back(Output::Open { snapshot });
        } else {
            self.begin_stream(now, stream);
        }

        self.sessions.admit(self.options.pulls_max);
        self.report_queued(now);
    }

    fn handle_opened(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
        result: Result<Arc<OpenSnapshot>, OpenFailure>,
    ) {
        let waiting = self.streams_of(snapshot);
        match result {
            Ok(open) => {
                self.snapshots.insert(snapshot, open);
                for stream in waiting {
                    self.begin_stream(now, stream);
                }
            }
            Err(failure) => {
                self.snapshots.remove(snapshot);
                let (reason, message) = match failure {
                    OpenFailure::Unknown => {
                        (RefusalReason::UnknownSnapshot, "the store does not have it".to_owned())
                    }
                    OpenFailure::Corrupt(message) => {
                        return self.quarantine(now, snapshot, message);
                    }
                    OpenFailure::Unreadable(message) => (RefusalReason::ReadFailed, message),
                };
                for stream in waiting {
                    self.refuse(stream, reason, message.clone());
                    self.drop_stream(now, stream);
                }
            }
        }
    }

    /// Validates a request against the manifest, which is known now, and starts to serve it.
    fn begin_stream(&mut self, now: Instant, id: u64) {
        let Some(stream) = self.streams.get(&id) else { return };
        let Some(open) = self.snapshots.get(stream.snapshot) else { return };
        let snapshot = stream.snapshot;
        let manifest = &open.manifest;
        let inside = |range: &ByteRange| {
            let part = manifest.parts.get(range.part as usize);
            let end = range.offset.checked_add(range.bytes);
            range.bytes > 0 && part.is_some_and(|part| end.is_some_and(|end| end <= part.bytes))
        };
        let problem = match &stream.work {
            Work::Manifest => {
                let response = PullResponse::ManifestFollows { bytes: open.encoded.len() as u64 };
                self.outputs.push_back(Output::Respond { stream: id, response });
                self.outputs.push_back(Output::SendManifest { stream: id, snapshot });
                self.outputs.push_back(Output::Finish { stream: id });
                return;
            }
            Work::Ranges { left, .. } => (!left.iter().all(inside)).then_some("a range"),
            Work::CheckPart { part } => {
                (*part as usize >= manifest.parts.len()).then_some("a part")
            }
        };
        if let Some(what) = problem {
            let message = format!("{what} lies outside the snapshot");
            self.refuse(id, RefusalReason::OutOfRange, message);
            self.drop_stream(now, id);
        }
    }

    // ---- Frames.

    /// Reads ahead as far as the memory limit allows.
    fn read_ahead(&mut self) {
        self.answer_admitted();

        let mut skipped = 0;
        while skipped < self.readers.len() {
            let id = self.readers.pop_front().expect("it is not empty");
            let in_flight_bytes = self.in_flight_bytes();
            let is_starving = !self.has_bytes_in_flight(id);
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            let Some(open) = self.snapshots.get(stream.snapshot) else { continue };
            let Work::Ranges { left, block_bytes, in_flight, .. } = &mut stream.work else {
                continue;
            };
            let Some(front) = left.front_mut() else { continue };

            let range = open.manifest.first_frame(*front);
            // A frame counts as a whole chunk, so that the limit also bounds the number of reads.
            let chunk = open.manifest.chunk_at(front.offset);
            let buffered = u64::from(open.manifest.chunk_bounds(front.part, chunk).1);
            let is_full = in_flight.len() >= SENDER_FRAMES_AHEAD_MAX
                || (!is_starving && in_flight_bytes + buffered > self.options.buffer_bytes_max);
            self.readers.push_back(id);
            if is_full {
                skipped += 1;
                continue;
            }

            skipped = 0;
            front.offset += range.bytes;
            front.bytes -= range.bytes;
            if front.bytes == 0 {
                left.pop_front();
            }
            in_flight.push_back(buffered);
            let snapshot = stream.snapshot;
            let frame = FrameSpec { range, block_bytes: *block_bytes };
            self.outputs.push_back(Output::ReadFrame { stream: id, snapshot, frame });
        }
    }

    /// Sends pieces as far as the rate limit allows. At a low rate the pieces are small, so that no
    /// receiver times out while others are served.
    fn send_ready(&mut self, now: Instant) {
        while self.throttle.ready_at(now).is_none() {
            let Some(id) = self.writers.pop_front() else { return };
            let piece_max = self.throttle.piece_bytes();
            let stream = self.streams.get_mut(&id).expect("a queued stream exists");
            let Work::Ranges { ready, .. } = &mut stream.work else {
                unreachable!("a queued stream sends ranges")
            };
            let bytes = ready.take().expect("a queued stream has bytes to send").min(piece_max);
            stream.last_progress_at = now;
            self.sessions.note_sent(stream.connection, bytes);
            self.throttle.take(now, bytes);
            self.outputs.push_back(Output::SendPiece { stream: id, bytes });
        }
    }

    fn handle_piece_ready(&mut self, now: Instant, id: u64, bytes: u64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Work::Ranges { in_flight, ready, .. } = &mut stream.work else { return };
        self.snapshots.note_read(stream.snapshot);
        if bytes == 0 || in_flight.is_empty() || ready.is_some() {
            return;
        }
        *ready = Some(bytes);
        self.writers.push_back(id);
        let connection = stream.connection;
        self.note_progress(now, connection);
    }

    /// Announces frames on the streams whose receiver has a slot, and starts to read them.
    fn answer_admitted(&mut self) {
        for (id, stream) in &mut self.streams {
            let Some(open) = self.snapshots.get(stream.snapshot) else { continue };
            let has_slot = self.sessions.get(stream.connection).is_some_and(|s| s.has_slot);
            let Work::Ranges { left, is_answered, .. } = &mut stream.work else { continue };
            if !has_slot || *is_answered {
                continue;
            }
            *is_answered = true;
            let frames_of = |range: &ByteRange| {
                let first = open.manifest.chunk_at(range.offset);
                u64::from(open.manifest.chunk_at(range.offset + range.bytes - 1) - first) + 1
            };
            let frames: u64 = left.iter().map(frames_of).sum();
            let frames = u32::try_from(frames).unwrap_or(u32::MAX);
            let response = PullResponse::RangesFollow { frames };
            self.outputs.push_back(Output::Respond { stream: *id, response });
            self.readers.push_back(*id);
        }
    }

    /// When to reset a stream if its receiver takes no data.
    fn stale_at(&self, stream: &Stream) -> Instant {
        let session = self.sessions.get(stream.connection);
        let taken_at = session.map_or(Instant::ZERO, |session| session.last_progress_at);
        stream.last_progress_at.max(taken_at) + self.options.stall_timeout
    }

    fn note_progress(&mut self, now: Instant, connection: u64) {
        if let Some(session) = self.sessions.get_mut(connection) {
            session.last_progress_at = now;
        }
    }

    /// Whether any stream to the same receiver has data in flight.
    fn has_bytes_in_flight(&self, id: u64) -> bool {
        let connection = self.streams.get(&id).map(|stream| stream.connection);
        self.streams.values().any(|stream| {
            Some(stream.connection) == connection
                && matches!(&stream.work, Work::Ranges { in_flight, .. } if !in_flight.is_empty())
        })
    }

    fn in_flight_bytes(&self) -> u64 {
        let of = |stream: &Stream| match &stream.work {
            Work::Ranges { in_flight, .. } => in_flight.iter().sum(),
            _ => 0,
        };
        self.streams.values().map(of).sum()
    }

    fn handle_frame_sent(&mut self, now: Instant, id: u64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Work::Ranges { left, in_flight, ready: None, .. } = &mut stream.work else { return };
        stream.last_progress_at = now;
        in_flight.pop_front();
        let connection = stream.connection;
        let is_done = left.is_empty() && in_flight.is_empty();
        self.note_progress(now, connection);
        if is_done {
            self.outputs.push_back(Output::Finish { stream: id });
            self.drop_stream(now, id);
        }
    }

    fn handle_frame_failed(&mut self, now: Instant, id: u64, is_corrupt: bool, reason: &str) {
        let Some(stream) = self.streams.get(&id) else { return };
        let snapshot = stream.snapshot;
        if is_corrupt {
            return self.quarantine(now, snapshot, reason.to_owned());
        }
        self.reset(now, id);
        if self.snapshots.note_read_failure(snapshot) {
            self.quarantine(now, snapshot, reason.to_owned());
        }
    }

    // ---- Corruption.

    fn begin_check(&mut self) {
        if self.is_checking {
            return;
        }
        let mut checks = self.streams.values().filter_map(|stream| match stream.work {
            Work::CheckPart { part } => Some((stream.snapshot, part)),
            _ => None,
        });
        if let Some((snapshot, part)) = checks.find(|(id, _)| self.snapshots.get(*id).is_some()) {
            self.is_checking = true;
            self.outputs.push_back(Output::CheckPart { snapshot, part });
        }
    }

    fn handle_part_checked(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
        part: u32,
        result: &Result<bool, String>,
    ) {
        self.is_checking = false;
        let asks = |stream: &Stream| matches!(stream.work, Work::CheckPart { part: asked } if asked == part);
        let waiting: Vec<u64> =
            self.streams_of(snapshot).into_iter().filter(|s| asks(&self.streams[s])).collect();
        for stream in waiting {
            match result {
                Ok(part_is_good) => {
                    let response = PullResponse::Verdict { part_is_good: *part_is_good };
                    self.outputs.push_back(Output::Respond { stream, response });
                    self.outputs.push_back(Output::Finish { stream });
                }
                Err(message) => self.refuse(stream, RefusalReason::ReadFailed, message.clone()),
            }
            self.drop_stream(now, stream);
        }
        if *result == Ok(false) {
            self.quarantine(now, snapshot, format!("part {part} has the wrong digest"));
        }
    }

    /// Stops serving a corrupt snapshot.
    fn quarantine(&mut self, now: Instant, snapshot: SnapshotId, reason: String) {
        self.snapshots.quarantine(snapshot, reason.clone());
        self.outputs.push_back(Output::Quarantined { snapshot, reason: reason.clone() });
        for id in self.streams_of(snapshot) {
            let is_answered =
                matches!(self.streams[&id].work, Work::Ranges { is_answered: true, .. });
            if is_answered {
                self.reset(now, id);
            } else {
                self.refuse(id, RefusalReason::Quarantined, reason.clone());
                self.drop_stream(now, id);
            }
        }
    }

    // ---- Small helpers.

    fn advance(&mut self, now: Instant) {
        self.sessions.admit(self.options.pulls_max);
        self.begin_check();
        self.read_ahead();
        self.send_ready(now);
        self.release_unused();
    }

    fn release_unused(&mut self) {
        let unused = self.snapshots.release_unused(|id| {
            self.streams.values().any(|stream| stream.snapshot == id)
                || self.sessions.iter().any(|(_, session)| session.snapshot == Some(id))
        });
        self.outputs.extend(unused.into_iter().map(|snapshot| Output::Release { snapshot }));
    }

    fn refuse(&mut self, stream: u64, reason: RefusalReason, message: String) {
        let response = PullResponse::Refused { reason, message };
        self.outputs.push_back(Output::Respond { stream, response });
        self.outputs.push_back(Output::Finish { stream });
    }

    fn reset(&mut self, now: Instant, stream: u64) {
        self.outputs.push_back(Output::Reset { stream });
        self.drop_stream(now, stream);
    }

    fn drop_stream(&mut self, now: Instant, id: u64) {
        self.readers.retain(|turn| *turn != id);
        self.writers.retain(|turn| *turn != id);
        let Some(stream) = self.streams.remove(&id) else { return };
        let Some(session) = self.sessions.get_mut(stream.connection) else { return };
        session.end_stream(now, id);
    }

    fn streams_of(&self, snapshot: SnapshotId) -> Vec<u64> {
        let of = self.streams.iter().filter(|(_, stream)| stream.snapshot == snapshot);
        of.map(|(id, _)| *id).collect()
    }
}

impl Stream {
    /// Whether the disk or the network is processing bytes of this stream. Bytes that wait for the
    /// rate limit do not count.
    fn is_sending(&self) -> bool {
        matches!(&self.work, Work::Ranges { in_flight, ready: None, .. } if !in_flight.is_empty())
    }
}
