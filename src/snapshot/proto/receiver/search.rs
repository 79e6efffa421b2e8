//! Drives the [searches](crate::reuse) of a pull while it plans. A round of a search gets its checksums
//! from the source, and is then a disk operation.

use std::collections::VecDeque;

use bytes::Bytes;

use super::disk::Purpose;
use super::machine::Context;
use super::pull::{Pull, Stop};
use super::source::Unusable;
use super::{DiskOperation, Output};
use crate::limits::RANGES_PER_REQUEST_MAX;
use crate::reuse::{SUM_BYTES, Search};
use crate::{ByteRange, ChunkHeader, Now, PullRequest};

/// The rounds that hold checksums at the same time.
const ROUNDS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Searches {
    /// Those that wait for their next round.
    waiting: VecDeque<Search>,
    fetching: Vec<Round>,
    /// Whether the source has refused to send checksums, as a bucket does.
    is_refused: bool,
}

/// A round whose checksums are being fetched.
#[derive(Debug)]
struct Round {
    search: Search,
    block_bytes: u32,
    /// The frames whose checksums have not arrived.
    frames: VecDeque<ByteRange>,
    sums: Vec<u8>,
    request: Option<Request>,
}

#[derive(Debug)]
struct Request {
    id: u64,
    frames_left: usize,
    /// The frame that is arriving.
    frame: Option<(ChunkHeader, Vec<u8>)>,
}

impl Searches {
    pub(super) fn has_requests(&self) -> bool {
        self.fetching.iter().any(|round| round.request.is_some())
    }

    pub(super) fn contains(&self, request: u64) -> bool {
        self.position(request).is_some()
    }

    fn position(&self, request: u64) -> Option<usize> {
        let has = |round: &Round| round.request.as_ref().is_some_and(|own| own.id == request);
        self.fetching.iter().position(has)
    }

    /// Forgets a request, if it is one of these. Its remaining frames are requested again.
    pub(super) fn forget(&mut self, request: u64) -> bool {
        self.position(request).map(|position| self.fetching[position].request = None).is_some()
    }

    pub(super) fn drop_requests(&mut self, context: &mut Context) {
        let requests = self.fetching.iter_mut().filter_map(|round| round.request.take());
        context.outputs.extend(requests.map(|request| Output::Abandon { request: request.id }));
    }
}

impl Pull {
    /// Queues the next round of a search, or ends it.
    pub(super) fn continue_search(&mut self, search: Search) {
        if search.is_done() || self.searches.is_refused || self.embedded.is_some() {
            self.tracker().handle_searched(search.part, &search.found);
            self.note_reused(search.reused);
        } else {
            self.searches.waiting.push_back(search);
        }
    }

    pub(super) fn request_sums(&mut self, context: &mut Context, now: Now, attempt: u64) {
        let Some(manifest) = self.manifest.clone() else { return };
        let running = self.disk.count(Purpose::Search);
        while self.searches.fetching.len() + running < ROUNDS_MAX
            && let Some(search) = self.searches.waiting.pop_front()
        {
            self.searches.fetching.push(Round {
                block_bytes: search.block_bytes(),
                frames: search.frames(&manifest).into(),
                sums: Vec::new(),
                request: None,
                search,
            });
        }

        if !self.searches.has_requests() && !self.searches.fetching.is_empty() {
            self.source.last_progress_at = now.instant;
        }
        let snapshot = self.offer.reference.id;
        for round in self.searches.fetching.iter_mut().filter(|round| round.request.is_none()) {
            let ranges: Vec<_> =
                round.frames.iter().take(RANGES_PER_REQUEST_MAX).copied().collect();
            let frames_left = ranges.len();
            let body = PullRequest::Sums { snapshot, block_bytes: round.block_bytes, ranges };
            let id = context.request(attempt, body);
            round.request = Some(Request { id, frames_left, frame: None });
        }
    }

    /// Ends all searches with what they have found.
    pub(super) fn handle_sums_refused(&mut self, context: &mut Context) {
        self.searches.drop_requests(context);
        let refused = Searches { is_refused: true, ..Searches::default() };
        let Searches { waiting, fetching, .. } = std::mem::replace(&mut self.searches, refused);
        for search in waiting.into_iter().chain(fetching.into_iter().map(|round| round.search)) {
            self.continue_search(search);
        }
    }

    pub(super) fn handle_sums_frame(
        &mut self,
        context: &mut Context,
        now: Now,
        request: u64,
        header: ChunkHeader,
    ) -> Result<(), Stop> {
        let Some(position) = self.searches.position(request) else { return Ok(()) };
        let Round { frames, block_bytes, request: Some(request), .. } =
            &mut self.searches.fetching[position]
        else {
            return Ok(());
        };

        let bytes = frames[0].bytes.div_ceil(u64::from(*block_bytes)) * SUM_BYTES as u64;
        let expected = ByteRange { bytes, ..frames[0] };
        if request.frame.is_some() || header.range() != expected {
            let reason = format!("it sent checksums {:?} instead of {expected:?}", header.range());
            return self.leave_source(context, now, Unusable::Corrupt, reason);
        }
        request.frame = Some((header, Vec::new()));
        Ok(())
    }

    pub(super) fn handle_sums(&mut self, context: &mut Context, id: u64, bytes: &[u8]) {
        let Some(position) = self.searches.position(id) else { return };
        let round = &mut self.searches.fetching[position];
        let Some(Request { frames_left, frame, .. }) = &mut round.request else { return };
        if let Some((_, sums)) = frame {
            sums.extend(bytes);
        }
        let is_complete =
            |(header, sums): &mut (ChunkHeader, Vec<u8>)| sums.len() >= header.bytes as usize;
        let Some((header, sums)) = frame.take_if(is_complete) else { return };

        if crc32c::crc32c(&sums) != header.crc32c {
            // The pull works without checksums, and its other checks tell what is wrong.
            return self.handle_sums_refused(context);
        }
        round.sums.extend(sums);
        round.frames.pop_front();
        *frames_left -= 1;
        if *frames_left == 0 {
            round.request = None;
        }

        if round.frames.is_empty() {
            let Round { search, sums, .. } = self.searches.fetching.swap_remove(position);
            let snapshot = self.offer.reference.id;
            let sums = Bytes::from(sums);
            let operation = DiskOperation::Search { snapshot, search: Box::new(search), sums };
            self.disk.start(context, Purpose::Search, operation);
        }
    }
}
