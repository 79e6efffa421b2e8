//! Requests to the source of a pull, and their responses.
//!
//! The receiver asks for the manifest, and then for byte ranges on several streams. A request
//! shrinks as its bytes arrive, so a disconnect requeues only the rest. A chunk with a wrong CRC is
//! requested again. If it is wrong twice, the source must check its own copy, which distinguishes a
//! corrupt snapshot from a faulty network path.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::chunk_tracker::ChunkOutcome;
use super::disk::Purpose;
use super::machine::Context;
use super::pull::{Pull, Stop};
use super::source::{Connection, Unusable};
use super::{DiskOperation, Input, Output};
use crate::{ByteRange, ChunkHeader, Instant, Now, PullRequest, RefusalReason};

/// After this many complete but wrong responses for one chunk, the receiver asks the source to
/// check its copy of the part.
const BAD_ANSWERS_MAX: u8 = 2;
/// A source is dropped when it has confirmed a part this often although its responses do not match.
const WRONG_VERDICTS_MAX: u8 = 2;
const WRONG_MANIFESTS_MAX: u8 = 2;
/// After this many requests have broken without any data in between, the receiver replaces the
/// connection.
const BROKEN_REQUESTS_MAX: u8 = 8;
/// Backoff of all requests after one has failed on an open connection.
const PAUSE: Duration = Duration::from_millis(200);

/// Open requests on the current connection.
#[derive(Debug, Default)]
pub(super) struct Requests {
    manifest: Option<u64>,
    ranges: Vec<RangeRequest>,
    /// Requests to check a part, with the part and the wrong chunk.
    checks: BTreeMap<u64, (u32, u32)>,
    paused_until: Instant,
}

#[derive(Debug)]
struct RangeRequest {
    request: u64,
    /// Remaining ranges, in order; the first one shrinks as data arrives.
    ranges: VecDeque<ByteRange>,
    frame: Option<Frame>,
}

/// The chunk frame being received.
#[derive(Clone, Copy, Debug)]
struct Frame {
    header: ChunkHeader,
    /// Remaining bytes.
    left: u32,
    /// CRC32C of the bytes so far.
    crc32c: u32,
}

impl Requests {
    pub(super) fn is_empty(&self) -> bool {
        self.manifest.is_none() && self.ranges.is_empty() && self.checks.is_empty()
    }

    pub(super) fn paused_until(&self) -> Instant {
        self.paused_until
    }

    fn contains(&self, request: u64) -> bool {
        self.manifest == Some(request)
            || self.checks.contains_key(&request)
            || self.ranges.iter().any(|known| known.request == request)
    }
}

impl RangeRequest {
    /// Processes the next bytes. Returns their position, and at the end of a frame whether its CRC
    /// matches.
    fn receive(&mut self, bytes: &[u8]) -> Option<(ByteRange, Option<bool>)> {
        let frame = self.frame.as_mut()?;
        assert!(
            !bytes.is_empty() && bytes.len() <= frame.left as usize,
            "data past the end of its frame"
        );
        let front = self.ranges.front_mut().expect("a frame belongs to a range");
        let piece = ByteRange { bytes: bytes.len() as u64, ..*front };
        front.offset += piece.bytes;
        front.bytes -= piece.bytes;
        if front.bytes == 0 {
            self.ranges.pop_front();
        }
        frame.crc32c = crc32c::crc32c_append(frame.crc32c, bytes);
        frame.left -= bytes.len() as u32;
        let ended = self.frame.take_if(|frame| frame.left == 0);
        Some((piece, ended.map(|frame| frame.crc32c == frame.header.crc32c)))
    }
}

impl Pull {
    pub(super) fn handle_response(
        &mut self,
        context: &mut Context,
        now: Now,
        input: Input,
    ) -> Result<(), Stop> {
        match input {
            Input::Receiving { request } if self.awaits(request) => {
                self.source.note_progress(now);
                Ok(())
            }
            Input::Queued { request, ahead } if self.awaits(request) => {
                self.handle_queued(context, now, ahead)
            }
            Input::Refused { request, reason, message } if self.awaits(request) => {
                self.handle_refused(context, now, request, reason, message)
            }
            Input::Manifest { request, bytes } if self.requests.manifest == Some(request) => {
                self.handle_manifest(context, now, bytes)
            }
            Input::Frame { request, header } if self.searches.contains(request) => {
                self.handle_sums_frame(context, now, request, header)
            }
            Input::Data { request, bytes, wire_bytes } if self.searches.contains(request) => {
                self.note_data(context, now, bytes.len() as u64, wire_bytes);
                self.handle_sums(context, request, &bytes);
                Ok(())
            }
            Input::Frame { request, header } => self.handle_frame(context, now, request, header),
            Input::Data { request, bytes, wire_bytes } => {
                self.handle_data(context, now, request, bytes, wire_bytes)
            }
            Input::Verdict { request, part_is_good } => {
                self.handle_verdict(context, now, request, part_is_good)
            }
            Input::RequestEnded { request, failure } if self.awaits(request) => {
                // Complete requests were already removed, so this request did not receive all its
                // data.
                let reason = failure.unwrap_or_else(|| "its answer ended early".to_owned());
                self.handle_broken_request(context, now, request, reason);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn awaits(&self, request: u64) -> bool {
        self.requests.contains(request) || self.searches.contains(request)
    }

    fn note_data(&mut self, context: &mut Context, now: Now, bytes: u64, wire_bytes: u64) {
        self.source.note_progress(now);
        self.source.queued_ahead = None;
        self.source.queued_since = None;
        self.source.complaints.broken_requests = 0;
        context.throttle.take(now.instant, wire_bytes);
        self.progress.rate.add(now.instant, bytes);
        self.progress.counters.received += bytes;
    }

    /// Removes all requests, and queues the ranges that they did not deliver.
    pub(super) fn drop_requests(&mut self, context: &mut Context) {
        self.source.queued_ahead = None;
        self.searches.drop_requests(context);
        let ranges = std::mem::take(&mut self.requests.ranges);
        let checks = std::mem::take(&mut self.requests.checks);
        let requests = ranges.iter().map(|range| range.request);
        let requests = requests.chain(checks.keys().copied()).chain(self.requests.manifest.take());
        context.outputs.extend(requests.map(|request| Output::Abandon { request }));
        if let Some(tracker) = &mut self.tracker {
            for range in ranges.into_iter().rev() {
                tracker.give_back(range.ranges);
            }
            for (part, chunk) in checks.into_values() {
                tracker.retry_chunk(part, chunk);
            }
        }
    }

    /// Handles a request that has failed on an open connection.
    fn handle_broken_request(
        &mut self,
        context: &mut Context,
        now: Now,
        request: u64,
        reason: String,
    ) {
        let requests = &mut self.requests;
        if let Some(position) = requests.ranges.iter().position(|known| known.request == request) {
            let broken = requests.ranges.remove(position);
            self.tracker().give_back(broken.ranges);
        } else if let Some((part, chunk)) = requests.checks.remove(&request) {
            self.tracker().retry_chunk(part, chunk);
        } else if !self.searches.forget(request) {
            requests.manifest = None;
        }
        self.requests.paused_until = now.instant + PAUSE;
        self.source.complaints.broken_requests += 1;
        if self.source.complaints.broken_requests < BROKEN_REQUESTS_MAX {
            self.source.last_error = reason;
            return;
        }
        self.source.complaints.broken_requests = 0;
        self.source.was_cut = true;
        self.close_connection(context);
        self.reconnect(context, now, reason);
    }

    fn handle_refused(
        &mut self,
        context: &mut Context,
        now: Now,
        request: u64,
        reason: RefusalReason,
        message: String,
    ) -> Result<(), Stop> {
        match reason {
            RefusalReason::UnknownSnapshot => {
                let reason = format!("it does not have the snapshot: {message}");
                return self.leave_source(context, now, Unusable::Missing, reason);
            }
            RefusalReason::Malformed if self.searches.contains(request) => {
                self.handle_sums_refused(context);
            }
            RefusalReason::Quarantined | RefusalReason::OutOfRange | RefusalReason::Malformed => {
                let reason = format!("it refused the request ({reason:?}): {message}");
                return self.leave_source(context, now, Unusable::Corrupt, reason);
            }
            RefusalReason::ShuttingDown => {
                self.close_connection(context);
                self.reconnect(context, now, "it is shutting down".to_owned());
            }
            RefusalReason::ReadFailed => self.handle_broken_request(context, now, request, message),
        }
        Ok(())
    }

    // ---- The manifest.

    pub(super) fn request_manifest(&mut self, context: &mut Context, attempt: u64) {
        if self.requests.manifest.is_none() {
            let snapshot = self.offer.reference.id;
            let request = context.request(attempt, PullRequest::Manifest { snapshot });
            self.requests.manifest = Some(request);
        }
    }

    fn handle_manifest(
        &mut self,
        context: &mut Context,
        now: Now,
        bytes: Bytes,
    ) -> Result<(), Stop> {
        self.requests.manifest = None;
        self.progress.counters.received += bytes.len() as u64;
        match self.accept_manifest(context, bytes) {
            Ok(()) => self.source.note_progress(now),
            Err(reason) => {
                self.source.complaints.wrong_manifests += 1;
                if self.source.complaints.wrong_manifests >= WRONG_MANIFESTS_MAX {
                    let reason = format!("wrong manifest: {reason}");
                    return self.leave_source(context, now, Unusable::Corrupt, reason);
                }
            }
        }
        Ok(())
    }

    // ---- Chunks.

    pub(super) fn request_ranges(&mut self, context: &mut Context, now: Now, attempt: u64) {
        let streams = context.options.streams;
        let smallest = context.options.run_bytes_min;
        let largest = context.options.run_bytes_max;
        let snapshot = self.offer.reference.id;
        while self.requests.ranges.len() < streams {
            // Requests get smaller towards the end, so that all streams finish at about the same
            // time.
            let share = self.tracker().wanted_bytes() / (2 * streams as u64);
            let ranges = self.tracker().take(share.clamp(smallest, largest));
            if ranges.is_empty() {
                return;
            }
            if self.requests.ranges.is_empty() {
                self.source.last_progress_at = now.instant;
            }
            let expected = ranges.iter().copied().collect();
            let request = context.request(attempt, PullRequest::Ranges { snapshot, ranges });
            self.requests.ranges.push(RangeRequest { request, ranges: expected, frame: None });
        }
    }

    fn handle_frame(
        &mut self,
        context: &mut Context,
        now: Now,
        request: u64,
        header: ChunkHeader,
    ) -> Result<(), Stop> {
        let mut known = self.requests.ranges.iter_mut();
        let Some(known) = known.find(|known| known.request == request) else { return Ok(()) };
        let tracker = self.tracker.as_mut().expect("a pull that receives bytes has a tracker");
        let expected = known.ranges.front().map(|range| tracker.manifest().first_frame(*range));
        let ChunkHeader { part, offset, bytes, .. } = header;
        let found = header.range();
        if known.frame.is_some() || expected != Some(found) {
            let reason = format!("it sent {found:?} instead of {expected:?}");
            return self.leave_source(context, now, Unusable::Corrupt, reason);
        }
        tracker.begin_frame(part, offset);
        known.frame = Some(Frame { header, left: bytes, crc32c: 0 });
        Ok(())
    }

    fn handle_data(
        &mut self,
        context: &mut Context,
        now: Now,
        request: u64,
        bytes: Bytes,
        wire_bytes: u64,
    ) -> Result<(), Stop> {
        let requests = &mut self.requests.ranges;
        let Some(position) = requests.iter().position(|known| known.request == request) else {
            return Ok(());
        };
        let Some((piece, frame_ended)) = requests[position].receive(&bytes) else { return Ok(()) };
        if requests[position].ranges.is_empty() {
            requests.swap_remove(position);
        }
        self.note_data(context, now, piece.bytes, wire_bytes);

        let snapshot = self.offer.reference.id;
        let ByteRange { part, offset, .. } = piece;
        let operation = DiskOperation::Write { snapshot, part, offset, bytes: bytes.clone() };
        let ticket = self.disk.start(context, Purpose::Write, operation);
        self.progress.counters.resent += self.tracker().receive(ticket, piece, &bytes);
        match frame_ended {
            Some(frame_is_good) => self.end_chunk(context, now, piece, frame_is_good),
            None => Ok(()),
        }
    }

    /// Checks the chunk that ends with `last`. A bad chunk is requested again; after the second
    /// complete but wrong response, the source first has to check its copy of the part.
    fn end_chunk(
        &mut self,
        context: &mut Context,
        now: Now,
        last: ByteRange,
        frame_is_good: bool,
    ) -> Result<(), Stop> {
        let part = last.part;
        let chunk = self.tracker().manifest().chunk_at(last.offset);
        let bad_answers = &mut self.source.complaints.bad_answers;
        let tracker = self.tracker.as_mut().expect("a pull that receives bytes has a tracker");
        let ChunkOutcome::Bad { whole } = tracker.end_chunk(part, chunk, frame_is_good) else {
            bad_answers.remove(&(part, chunk));
            return Ok(());
        };
        let answers = bad_answers.entry((part, chunk)).or_default();
        *answers += u8::from(whole);
        if *answers < BAD_ANSWERS_MAX {
            tracker.retry_chunk(part, chunk);
            return Ok(());
        }
        *answers = 0;
        let Connection::Up { attempt } = self.source.connection else {
            let reason = "two wrong answers".to_owned();
            return self.leave_source(context, now, Unusable::Corrupt, reason);
        };
        let snapshot = self.offer.reference.id;
        let request = context.request(attempt, PullRequest::Suspect { snapshot, part, chunk });
        self.requests.checks.insert(request, (part, chunk));
        Ok(())
    }

    fn handle_verdict(
        &mut self,
        context: &mut Context,
        now: Now,
        request: u64,
        part_is_good: bool,
    ) -> Result<(), Stop> {
        let Some((part, chunk)) = self.requests.checks.remove(&request) else { return Ok(()) };
        self.tracker().retry_chunk(part, chunk);
        self.source.complaints.wrong_verdicts += 1;
        let reason = if !part_is_good {
            format!("its part {part} is corrupt")
        } else if self.source.complaints.wrong_verdicts >= WRONG_VERDICTS_MAX {
            format!("it confirmed its part {part}, but its answers do not match")
        } else {
            self.source.note_progress(now);
            return Ok(());
        };
        self.leave_source(context, now, Unusable::Corrupt, reason)
    }
}
