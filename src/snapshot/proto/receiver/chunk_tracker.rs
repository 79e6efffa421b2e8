//! Tracks which bytes of a snapshot are staged, requested, or missing.
//!
//! A chunk is staged when its CRC matches the manifest and the disk has acknowledged its last byte.
//! A part is verified when its digest matches. After an interruption, the receiver requests only
//! the missing bytes of a chunk.
//!
//! A chunk is *patched* if a search has found some of its blocks. Its gaps arrive in any order, so its
//! CRC is not computed on the way. The check of the whole part covers it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::{Finding, PartCheck, StagedPrefix};
use crate::limits::RANGES_PER_REQUEST_MAX;
use crate::manifest::Manifest;
use crate::reuse::Ranges;
use crate::{ByteRange, ChunkSet, IncompletePart, PartialChunk};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The disk has not reported yet which chunks are staged.
    Uninspected,
    /// Some chunks are missing.
    Incomplete,
    /// All chunks are staged; the digest is not checked yet.
    Complete,
    Verifying,
    /// The digest matches.
    Verified,
}

#[derive(Debug)]
struct PartEntry {
    stage: Stage,
    /// Chunks whose CRC matched and whose bytes are on disk.
    staged: ChunkSet,
    /// Number of failed digest checks.
    mismatches: u8,
}

/// The received beginning of a chunk. All lengths are measured from the start of the chunk.
#[derive(Clone, Copy, Debug, Default)]
struct Partial {
    received: u32,
    /// Acknowledged by the disk.
    staged: u32,
    /// Received at any time, even if discarded later.
    delivered: u32,
    /// CRC32C of the received bytes.
    crc32c: u32,
    /// Incremented when the chunk is discarded, so that late acknowledgements are ignored.
    generation: u32,
    /// Whether the chunk's first bytes came from an earlier request than its last bytes.
    spans_requests: bool,
    /// If so, the lengths count bytes anywhere in the chunk.
    is_patched: bool,
}

/// A write that the disk has not acknowledged.
#[derive(Clone, Copy, Debug)]
struct Writing {
    ticket: u64,
    part: u32,
    chunk: u32,
    generation: u32,
    /// Bytes of the chunk that are staged after this write.
    end: u32,
    bytes: u32,
    /// The write completes a chunk whose CRC matched.
    completes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ChunkOutcome {
    Good,
    /// The chunk has the wrong CRC. `whole` is true if the current response of the source is
    /// certainly wrong, because it contains the whole chunk, or because the frame does not match
    /// its own CRC. If false, the bytes that were staged earlier may be wrong instead.
    Bad {
        whole: bool,
    },
}

#[derive(Debug)]
pub(super) struct ChunkTracker {
    manifest: Arc<Manifest>,
    parts: Vec<PartEntry>,
    uninspected: u32,
    verified: u32,
    /// Ranges to request, in order.
    wanted: VecDeque<ByteRange>,
    wanted_bytes: u64,
    /// Bad chunks, each to be requested separately.
    retries: VecDeque<ByteRange>,
    partial: BTreeMap<(u32, u32), Partial>,
    writing: VecDeque<Writing>,
    unwritten_bytes: u64,
    staged_bytes: u64,
    /// Parts that changed since the last pull record was written.
    dirty: BTreeSet<u32>,
    /// Bytes that were written since the last pull record.
    dirty_bytes: u64,
    to_verify: VecDeque<u32>,
}

impl ChunkTracker {
    pub(super) fn new(manifest: Arc<Manifest>) -> Self {
        let entry = |part: usize| PartEntry {
            stage: Stage::Uninspected,
            staged: ChunkSet::new(manifest.chunks(part as u32)),
            mismatches: 0,
        };
        ChunkTracker {
            parts: (0..manifest.parts.len()).map(entry).collect(),
            uninspected: manifest.parts.len() as u32,
            manifest,
            verified: 0,
            wanted: VecDeque::new(),
            wanted_bytes: 0,
            retries: VecDeque::new(),
            partial: BTreeMap::new(),
            writing: VecDeque::new(),
            unwritten_bytes: 0,
            staged_bytes: 0,
            dirty: BTreeSet::new(),
            dirty_bytes: 0,
            to_verify: VecDeque::new(),
        }
    }

    pub(super) fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// Returns the number of staged bytes, including the beginnings of incomplete chunks.
    pub(super) fn staged_bytes(&self) -> u64 {
        self.staged_bytes
    }

    /// Received bytes that the disk has not acknowledged.
    pub(super) fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes
    }

    pub(super) fn dirty_bytes(&self) -> u64 {
        self.dirty_bytes
    }

    /// Missing bytes that still have to be requested.
    pub(super) fn wanted_bytes(&self) -> u64 {
        self.wanted_bytes + self.retries.iter().map(|range| range.bytes).sum::<u64>()
    }

    pub(super) fn is_inspected(&self) -> bool {
        self.uninspected == 0
    }

    pub(super) fn is_verified(&self) -> bool {
        self.verified as usize == self.parts.len()
    }

    /// Records `finding`, the staged data that the disk has found for a part. If it has a search, the
    /// part counts as inspected only after `handle_searched`.
    pub(super) fn handle_inspected(&mut self, part: u32, finding: &Finding) {
        let entry = &mut self.parts[part as usize];
        assert_eq!(entry.stage, Stage::Uninspected, "part {part} was inspected twice");
        match finding {
            Finding::Verified(_) => {
                self.uninspected -= 1;
                entry.staged.fill();
                entry.stage = Stage::Verified;
                self.verified += 1;
                self.staged_bytes += self.manifest.parts[part as usize].bytes;
            }
            Finding::Staged { chunks, prefixes, reused, search } => {
                assert_eq!(chunks.len(), entry.staged.len(), "the manifest has other chunks");
                entry.stage = Stage::Incomplete;
                for chunk in (0..chunks.len()).filter(|chunk| chunks.contains(*chunk)) {
                    self.staged_bytes += u64::from(self.manifest.chunk_bounds(part, chunk).1);
                }
                entry.staged = chunks.clone();
                for prefix in prefixes {
                    self.enter_prefix(part, prefix);
                }
                if reused.bytes > 0 {
                    self.dirty.insert(part);
                }
                if search.is_none() {
                    self.handle_searched(part, &Ranges::default());
                }
            }
        }
    }

    /// Records the bytes that a search has put into a part, and queues all that are still missing.
    pub(super) fn handle_searched(&mut self, part: u32, found: &Ranges) {
        self.uninspected -= 1;
        let mut missing = Vec::new();
        for chunk in 0..self.manifest.chunks(part) {
            if self.parts[part as usize].staged.contains(chunk) {
                continue;
            }
            let whole = self.manifest.chunk_range(part, chunk);
            let kept = self.partial.get(&(part, chunk)).map_or(0, |partial| partial.received);
            let rest = whole.start + u64::from(kept)..whole.end;
            let gaps: Ranges = found.gaps(rest.clone()).into_iter().collect();
            missing.extend(gaps.iter());

            let found_bytes = rest.end - rest.start - gaps.bytes();
            if found_bytes == 0 {
                continue;
            }
            self.dirty.insert(part);
            self.staged_bytes += found_bytes;
            if gaps.bytes() == 0 {
                self.partial.remove(&(part, chunk));
                self.parts[part as usize].staged.insert(chunk);
            } else {
                let staged = kept + found_bytes as u32;
                let patched =
                    Partial { received: staged, staged, is_patched: true, ..Partial::default() };
                self.partial.insert((part, chunk), patched);
            }
        }

        for range in Ranges::from_iter(missing).iter() {
            let bytes = range.end - range.start;
            self.wanted_bytes += bytes;
            self.wanted.push_back(ByteRange { part, offset: range.start, bytes });
        }
        self.verify_if_complete(part);
    }

    fn enter_prefix(&mut self, part: u32, prefix: &StagedPrefix) {
        let (_, length) = self.manifest.chunk_bounds(part, prefix.chunk);
        assert!(
            prefix.bytes < length && prefix.delivered <= length,
            "a prefix is shorter than its chunk"
        );
        let partial = Partial {
            received: prefix.bytes,
            staged: prefix.bytes,
            delivered: prefix.delivered.max(prefix.bytes),
            crc32c: prefix.crc32c,
            generation: 0,
            spans_requests: prefix.bytes > 0,
            is_patched: false,
        };
        self.staged_bytes += u64::from(prefix.bytes);
        self.partial.insert((part, prefix.chunk), partial);
    }

    /// Removes and returns the ranges for the next request. This is either a single bad chunk, or
    /// about `bytes` bytes, rounded up to the end of a chunk.
    pub(super) fn take(&mut self, bytes: u64) -> Vec<ByteRange> {
        if let Some(range) = self.retries.pop_front() {
            return vec![range];
        }
        let mut taken = Vec::new();
        let mut left = bytes.max(1);
        while left > 0 && taken.len() < RANGES_PER_REQUEST_MAX {
            let Some(mut range) = self.wanted.pop_front() else { break };
            self.wanted_bytes -= range.bytes;
            if range.bytes > left {
                let chunk_bytes = u64::from(self.manifest.chunk_bytes);
                let end = (range.offset + left).div_ceil(chunk_bytes) * chunk_bytes;
                let bytes = range.bytes.min(end - range.offset);
                if bytes < range.bytes {
                    let rest = ByteRange {
                        part: range.part,
                        offset: range.offset + bytes,
                        bytes: range.bytes - bytes,
                    };
                    self.wanted_bytes += rest.bytes;
                    self.wanted.push_front(rest);
                    range.bytes = bytes;
                }
            }
            left = left.saturating_sub(range.bytes);
            taken.push(range);
        }
        taken
    }

    /// Puts ranges that a request did not deliver back at the front of the queue.
    pub(super) fn give_back(&mut self, ranges: VecDeque<ByteRange>) {
        for range in ranges.into_iter().rev().filter(|range| range.bytes > 0) {
            self.wanted_bytes += range.bytes;
            self.wanted.push_front(range);
        }
    }

    /// Processes received bytes. They must continue a chunk or fill a gap, and must not go past its end. Returns
    /// how many of them had already been received before.
    pub(super) fn receive(&mut self, ticket: u64, range: ByteRange, bytes: &[u8]) -> u64 {
        assert_eq!(range.bytes, bytes.len() as u64);
        let chunk = self.manifest.chunk_at(range.offset);
        let (offset, length) = self.manifest.chunk_bounds(range.part, chunk);
        let partial = self.partial.entry((range.part, chunk)).or_default();
        let start =
            if partial.is_patched { partial.received } else { (range.offset - offset) as u32 };
        assert_eq!(start, partial.received, "bytes of a chunk came out of order");
        let end = start + bytes.len() as u32;
        assert!(end <= length, "bytes past the end of their chunk");
        let resent = partial.delivered.min(end).saturating_sub(start);
        partial.crc32c = crc32c::crc32c_append(partial.crc32c, bytes);
        partial.received = end;
        partial.delivered = partial.delivered.max(end);
        self.unwritten_bytes += range.bytes;
        self.writing.push_back(Writing {
            ticket,
            part: range.part,
            chunk,
            generation: partial.generation,
            end,
            bytes: bytes.len() as u32,
            completes: false,
        });
        u64::from(resent)
    }

    /// Checks a chunk after the last byte of a frame. `frame_is_good`: the CRC in the frame matched its bytes.
    pub(super) fn end_chunk(&mut self, part: u32, chunk: u32, frame_is_good: bool) -> ChunkOutcome {
        let (_, length) = self.manifest.chunk_bounds(part, chunk);
        let partial = self.partial[&(part, chunk)];
        if partial.is_patched && partial.received < length {
            return ChunkOutcome::Good;
        }
        assert_eq!(partial.received, length, "a chunk is checked before its end");
        let is_right = frame_is_good && partial.crc32c == self.manifest.chunk_crc32c(part, chunk);
        if is_right || partial.is_patched {
            let last =
                self.writing.back_mut().expect("the last bytes were just queued for the disk");
            assert_eq!((last.part, last.chunk), (part, chunk));
            last.completes = true;
            return ChunkOutcome::Good;
        }
        self.discard_chunk(part, chunk);
        ChunkOutcome::Bad { whole: !partial.spans_requests || !frame_is_good }
    }

    /// Notes that the next bytes of a chunk arrive in a new frame.
    pub(super) fn begin_frame(&mut self, part: u32, offset: u64) {
        let chunk = self.manifest.chunk_at(offset);
        if let Some(partial) = self.partial.get_mut(&(part, chunk)) {
            partial.spans_requests = partial.received > 0;
        }
    }

    /// Discards the beginning of a chunk, but remembers that it was received.
    fn discard_chunk(&mut self, part: u32, chunk: u32) {
        if let Some(partial) = self.partial.get_mut(&(part, chunk)) {
            self.staged_bytes -= u64::from(partial.staged);
            *partial = Partial {
                delivered: partial.delivered,
                generation: partial.generation + 1,
                ..Partial::default()
            };
        }
    }

    /// Requests a chunk again, separately and before anything else.
    pub(super) fn retry_chunk(&mut self, part: u32, chunk: u32) {
        let (offset, length) = self.manifest.chunk_bounds(part, chunk);
        self.retries.push_back(ByteRange { part, offset, bytes: u64::from(length) });
    }

    /// Handles the disk's acknowledgement of a write.
    pub(super) fn handle_written(&mut self, ticket: u64) {
        let writing = self.writing.pop_front().expect("every acknowledgement has a write");
        assert_eq!(writing.ticket, ticket, "the disk acknowledges writes in order");
        self.unwritten_bytes -= u64::from(writing.bytes);
        let key = (writing.part, writing.chunk);
        let Some(partial) = self.partial.get_mut(&key) else { return };
        if partial.generation != writing.generation {
            return;
        }
        self.dirty.insert(writing.part);
        self.dirty_bytes += u64::from(writing.bytes);
        self.staged_bytes += u64::from(writing.end - partial.staged);
        partial.staged = writing.end;
        if writing.completes {
            self.partial.remove(&key);
            self.parts[writing.part as usize].staged.insert(writing.chunk);
            self.verify_if_complete(writing.part);
        }
    }

    fn verify_if_complete(&mut self, part: u32) {
        let entry = &mut self.parts[part as usize];
        if entry.stage == Stage::Incomplete && entry.staged.is_full() {
            entry.stage = Stage::Complete;
            self.to_verify.push_back(part);
        }
    }

    /// The next part whose digest must be checked.
    pub(super) fn take_to_verify(&mut self) -> Option<u32> {
        let part = self.to_verify.pop_front()?;
        self.parts[part as usize].stage = Stage::Verifying;
        Some(part)
    }

    /// Handles the result of a digest check. Returns 0 if the digest matches, and otherwise how
    /// often the check of this part has failed.
    pub(super) fn handle_checked(&mut self, part: u32, check: &PartCheck) -> u8 {
        assert_eq!(self.parts[part as usize].stage, Stage::Verifying);
        // A manifest may lie about the CRCs of a part that a search has found. No reader would accept it.
        if check.digest == self.manifest.parts[part as usize].digest && check.bad_chunks.is_empty()
        {
            self.parts[part as usize].stage = Stage::Verified;
            self.verified += 1;
            // The next pull record must list the part as verified.
            self.dirty.insert(part);
            return 0;
        }
        // If every chunk matches but the digest does not, no chunk can be trusted.
        let all_are_bad = check.bad_chunks.is_empty();
        let is_bad = |chunk: &u32| all_are_bad || check.bad_chunks.contains(chunk);
        for chunk in (0..self.manifest.chunks(part)).filter(is_bad) {
            let (_, length) = self.manifest.chunk_bounds(part, chunk);
            assert!(self.parts[part as usize].staged.remove(chunk));
            self.staged_bytes -= u64::from(length);
            self.partial.insert((part, chunk), Partial { delivered: length, ..Partial::default() });
            self.retry_chunk(part, chunk);
        }
        let entry = &mut self.parts[part as usize];
        entry.stage = Stage::Incomplete;
        entry.mismatches += 1;
        entry.mismatches
    }

    /// Parts that must be synced before the next pull record is written.
    pub(super) fn take_dirty(&mut self) -> Vec<u32> {
        self.dirty_bytes = 0;
        std::mem::take(&mut self.dirty).into_iter().collect()
    }

    /// Whether the next pull record would differ from the last one.
    pub(super) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// The complete, the verified and the incomplete parts, as the pull record lists them.
    pub(super) fn staged_parts(&self) -> (ChunkSet, ChunkSet, Vec<IncompletePart>) {
        let mut complete = ChunkSet::new(self.parts.len() as u32);
        let mut verified = ChunkSet::new(self.parts.len() as u32);
        let mut incomplete = Vec::new();
        for (part, entry) in (0..).zip(&self.parts) {
            if entry.stage == Stage::Verified {
                verified.insert(part);
            }
            if entry.stage != Stage::Uninspected && entry.staged.is_full() {
                complete.insert(part);
            } else if entry.staged.count() > 0 {
                incomplete.push(IncompletePart { part, chunks: entry.staged.clone() });
            }
        }
        (complete, verified, incomplete)
    }

    /// Chunks that are not staged, although some of their bytes were received.
    pub(super) fn partial_chunks(&self) -> Vec<PartialChunk> {
        let begun =
            self.partial.iter().filter(|(_, partial)| partial.delivered > 0 && !partial.is_patched);
        let describe = |(&(part, chunk), partial): (&(u32, u32), &Partial)| PartialChunk {
            part,
            chunk,
            staged: partial.staged,
            delivered: partial.delivered,
        };
        begun.map(describe).collect()
    }
}
