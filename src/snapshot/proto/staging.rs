//! Decides which staged data a receiver can reuse.
//!
//! The receiver trusts the chunks that the pull record lists. They were synced before they were
//! listed, and the digest of their part will still be checked. It uses other chunks only if their
//! CRC matches. It keeps the beginning of a chunk, and checks it once the chunk is complete.
//!
//! A part from another directory is read completely before it is used, because its name and inode
//! number do not prove what it contains. Incomplete parts of another staged snapshot are moved to
//! the new snapshot, so that no byte is transferred twice.

use std::io;

use crate::Digest;
use crate::manifest::Manifest;
use crate::proto::{ChunkSet, PartialChunk};
use crate::store::Sums;

use super::receiver::{
    DiskOperation, Finding, Origin, PartCheck, RecordedPart, StagedPrefix, StagedSnapshot,
};

/// The files of one staged snapshot, by the position of their part in the manifest.
pub trait StagedFiles {
    /// A file outside this snapshot.
    type Source;

    fn create_empty(&mut self, part: u32) -> io::Result<()>;

    fn length(&mut self, part: u32) -> io::Result<u64>;

    /// Fills the buffer from `offset`. Returns the number of bytes read.
    fn read_at(&mut self, part: u32, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Computes the checksums of the whole file.
    fn sum(&mut self, part: u32) -> io::Result<Sums>;

    /// Removes the file, if it exists.
    fn discard(&mut self, part: u32) -> io::Result<()>;

    /// If `source` has the length and digest of the part, replaces the file by a hard link to
    /// `source` or a copy of it.
    fn link_if_equal(&mut self, part: u32, source: &Self::Source) -> io::Result<bool>;

    /// Moves `source` here, unless it is a hard link.
    fn take_over(&mut self, part: u32, source: &Self::Source) -> io::Result<bool>;
}

/// A queue of disk operations. The operations in one queue are executed in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DiskQueue {
    Writes,
    Syncs,
    Reads,
}

impl DiskQueue {
    pub const ALL: [DiskQueue; 3] = [DiskQueue::Writes, DiskQueue::Syncs, DiskQueue::Reads];
}

impl DiskOperation {
    pub fn queue(&self) -> DiskQueue {
        match self {
            DiskOperation::Persist { .. } => DiskQueue::Syncs,
            DiskOperation::Inspect { .. } | DiskOperation::Verify { .. } => DiskQueue::Reads,
            _ => DiskQueue::Writes,
        }
    }
}

impl StagedSnapshot {
    /// Ranks a staged snapshot: a durable snapshot comes first, then the one with the most bytes.
    /// The snapshot with the highest priority is resumed.
    pub fn priority(&self) -> (bool, u64) {
        let counters = &self.record.counters;
        (self.durable, counters.received.saturating_sub(counters.resent))
    }
}

/// Finds existing data of a part. `elsewhere`: other files that may contain the part or its
/// beginning.
pub fn inspect_part<F: StagedFiles>(
    files: &mut F,
    manifest: &Manifest,
    part: u32,
    recorded: &RecordedPart,
    elsewhere: &[(Origin, F::Source)],
) -> io::Result<Finding> {
    if manifest.parts[part as usize].bytes == 0 {
        files.create_empty(part)?;
        return Ok(Finding::Verified(Origin::Here));
    }

    let staged = match inspect_staged(files, manifest, part, recorded) {
        Ok(finding) => finding,
        Err(_) => {
            // There is no file, or it cannot be read. Start over.
            files.discard(part)?;
            let chunks = ChunkSet::new(manifest.chunks(part));
            Finding::Staged { origin: Origin::Here, chunks, prefixes: Vec::new() }
        }
    };
    let Finding::Staged { chunks, prefixes, .. } = &staged else { return Ok(staged) };
    if chunks.is_full() {
        return Ok(staged);
    }

    for (origin, source) in elsewhere {
        if files.link_if_equal(part, source)? {
            return Ok(Finding::Verified(*origin));
        }
    }

    if chunks.count() > 0 || !prefixes.is_empty() {
        return Ok(staged);
    }
    for (origin, source) in elsewhere {
        if *origin == Origin::OtherPartial && files.take_over(part, source)? {
            let found = inspect_staged(files, manifest, part, &RecordedPart::default())?;
            let Finding::Staged { chunks, prefixes, .. } = found else { return Ok(found) };
            return Ok(Finding::Staged { origin: *origin, chunks, prefixes });
        }
    }
    Ok(staged)
}

fn inspect_staged<F: StagedFiles>(
    files: &mut F,
    manifest: &Manifest,
    part: u32,
    recorded: &RecordedPart,
) -> io::Result<Finding> {
    let known = &manifest.parts[part as usize];
    let length = files.length(part)?;
    // A verified part is read again here, because nothing checks it later.
    if recorded.verified && length == known.bytes && files.sum(part)?.digest == known.digest {
        return Ok(Finding::Verified(Origin::Here));
    }

    let mut chunks = ChunkSet::new(manifest.chunks(part));
    let mut prefixes = Vec::new();
    let mut buffer = vec![0; manifest.chunk_bytes as usize];
    for chunk in 0..chunks.len() {
        let (offset, bytes) = manifest.chunk_bounds(part, chunk);
        // A verified part with another digest is corrupt, and only the CRCs show where.
        let is_synced = !recorded.verified
            && (recorded.complete || recorded.chunks.as_ref().is_some_and(|c| c.contains(chunk)));
        if is_synced && offset + u64::from(bytes) <= length {
            chunks.insert(chunk);
            continue;
        }

        let content = &mut buffer[..bytes as usize];
        let filled = files.read_at(part, offset, content)?;
        content[filled..].fill(0);
        if filled == content.len() && crc32c::crc32c(content) == manifest.chunk_crc32c(part, chunk)
        {
            chunks.insert(chunk);
            continue;
        }

        let partial = recorded.partial.iter().find(|entry| entry.chunk == chunk);
        prefixes.extend(prefix(chunk, content, partial));
    }
    Ok(Finding::Staged { origin: Origin::Here, chunks, prefixes })
}

/// The beginning of an incomplete chunk. It ends with the last byte that is not zero, because holes
/// read as zeros. If the pull record lists more bytes, these end with zeros that were received. If
/// the length is wrong, the CRC of the complete chunk will not match.
fn prefix(chunk: u32, content: &[u8], recorded: Option<&PartialChunk>) -> Option<StagedPrefix> {
    let extent = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u32 + 1);
    let (staged, delivered) = recorded.map_or((0, 0), |entry| (entry.staged, entry.delivered));
    let length = content.len() as u32;
    let delivered = delivered.max(extent).min(length);
    // A chunk that is complete but wrong starts over.
    let bytes = Some(staged.max(extent)).filter(|bytes| *bytes < length).unwrap_or(0);
    let crc32c = crc32c::crc32c(&content[..bytes as usize]);
    (delivered > 0).then_some(StagedPrefix { chunk, bytes, delivered, crc32c })
}

/// Reads a whole part. A part that cannot be read, or has the wrong length, is removed, and all its
/// chunks are reported bad.
pub fn check_part(
    files: &mut impl StagedFiles,
    manifest: &Manifest,
    part: u32,
) -> io::Result<PartCheck> {
    let known = &manifest.parts[part as usize];
    let sums = files.sum(part).ok().filter(|sums| sums.bytes == known.bytes);
    let Some(Sums { digest, chunk_crc32c, .. }) = sums else {
        files.discard(part)?;
        let bad_chunks = (0..manifest.chunks(part)).collect();
        return Ok(PartCheck { digest: Digest([0; 32]), bad_chunks });
    };
    let chunks = (0..).zip(chunk_crc32c.iter().zip(&known.chunk_crc32c));
    let bad_chunks = chunks.filter(|(_, (found, right))| found != right).map(|(chunk, _)| chunk);
    Ok(PartCheck { digest, bad_chunks: bad_chunks.collect() })
}
