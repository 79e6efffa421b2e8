//! Decides which staged data a receiver can reuse.
//!
//! The receiver trusts the chunks that the pull record lists. They were synced before they were
//! listed, and the digest of their part will still be checked. It uses other chunks only if their
//! CRC matches. It keeps the beginning of a chunk, and checks it once the chunk is complete.
//!
//! A file from another directory is read completely before it is linked, because its name and inode
//! number do not prove what it contains. Of any other similar file, [`reuse`](crate::reuse) copies the
//! blocks that match.

use std::io;

use super::receiver::{
    DiskOperation, Finding, Origin, PartCheck, RecordedPart, StagedPrefix, StagedSnapshot,
};
use crate::manifest::{Manifest, Sums};
use crate::reuse::Ranges;
use crate::reuse::Reused;
use crate::reuse::Search;
use crate::reuse::copy_chunks;
use crate::{ChunkSet, Digest, PartialChunk};

/// The files of one staged snapshot, by the position of their part in the manifest.
pub trait StagedFiles {
    /// A file outside this snapshot.
    type Source;

    /// Creates the file if it does not exist, and extends it with zeros to the length of the part.
    fn extend(&mut self, part: u32) -> io::Result<()>;

    /// Fails with `StorageFull` if the disk is full.
    fn write_at(&mut self, part: u32, offset: u64, bytes: &[u8]) -> io::Result<()>;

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

    /// The bytes of `source` that are not holes.
    fn data_of(&mut self, source: &Self::Source) -> io::Result<Ranges>;

    /// Like `read_at`, for a file outside this snapshot.
    fn read_basis(
        &mut self,
        source: &Self::Source,
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<usize>;
}

/// A local file that may have a part, or some of its blocks.
#[derive(Clone, Debug)]
pub struct Basis<Source> {
    pub origin: Origin,
    pub source: Source,
    /// Whether it never changes, and may be equal to the part. It is then linked instead of copied.
    pub may_link: bool,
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
            DiskOperation::Inspect { .. }
            | DiskOperation::Search { .. }
            | DiskOperation::Verify { .. } => DiskQueue::Reads,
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

/// Finds existing data of a part, in its staged file and in `bases`. `block_bytes` is the smallest
/// unit of reuse.
pub fn inspect_part<F: StagedFiles>(
    files: &mut F,
    manifest: &Manifest,
    (part, block_bytes): (u32, u32),
    recorded: &RecordedPart,
    bases: &[Basis<F::Source>],
) -> io::Result<Finding> {
    let known = &manifest.parts[part as usize];
    if known.bytes == 0 {
        files.extend(part)?;
        return Ok(Finding::Verified(Origin::Here));
    }

    // A verified part is read again here, because nothing checks it later.
    if recorded.verified && files.sum(part).is_ok_and(|sums| sums.digest == known.digest) {
        return Ok(Finding::Verified(Origin::Here));
    }
    let read = files
        .length(part)
        .and_then(|length| inspect_staged(files, manifest, (part, block_bytes), length, recorded));
    let mut staged = match read {
        Ok(staged) => staged,
        Err(_) => {
            // There is no file, or it cannot be read. Start over.
            files.discard(part)?;
            inspect_staged(files, manifest, (part, block_bytes), 0, &RecordedPart::default())?
        }
    };

    for basis in bases.iter().filter(|basis| basis.may_link && !staged.chunks.is_full()) {
        if files.link_if_equal(part, &basis.source)? {
            return Ok(Finding::Verified(basis.origin));
        }
    }

    let mut reused = Reused::default();
    let data: Vec<Ranges> =
        bases.iter().map(|basis| files.data_of(&basis.source).unwrap_or_default()).collect();
    for (basis, data) in bases.iter().zip(&data) {
        match copy_chunks(files, manifest, part, (&basis.source, data), &mut staged.chunks) {
            // The other staged snapshots make room only after the inspection.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => break,
            copied => reused.add(basis.origin, copied?),
        }
    }

    let Staged { chunks, mut prefixes, patched } = staged;
    prefixes.retain(|prefix| !chunks.contains(prefix.chunk));
    let whole = (0..chunks.len()).filter(|chunk| chunks.contains(*chunk));
    let begun = prefixes.iter().map(|prefix| {
        let start = manifest.chunk_range(part, prefix.chunk).start;
        start..start + u64::from(prefix.bytes)
    });
    let present: Ranges =
        whole.map(|chunk| manifest.chunk_range(part, chunk)).chain(begun).collect();

    let missing = Ranges::from(0..known.bytes).without(&present);
    let unmatched = data.iter().map(|data| data.without(&present)).collect();
    let search = Search::new(part, block_bytes, (missing, patched.without(&present)), unmatched);
    Ok(Finding::Staged { chunks, prefixes, reused, search: search.map(Box::new) })
}

/// What the staged file has of its part.
struct Staged {
    chunks: ChunkSet,
    prefixes: Vec<StagedPrefix>,
    /// The chunks that have data after a hole. A search has filled them, and only another search can
    /// tell what is missing.
    patched: Ranges,
}

/// Reads a staged file of this `length`. A chunk of zeros needs no bytes, so it is always staged.
fn inspect_staged<F: StagedFiles>(
    files: &mut F,
    manifest: &Manifest,
    (part, block_bytes): (u32, u32),
    length: u64,
    recorded: &RecordedPart,
) -> io::Result<Staged> {
    let mut chunks = ChunkSet::new(manifest.chunks(part));
    let mut prefixes = Vec::new();
    let mut patched = Vec::new();
    let mut buffer = vec![0; manifest.chunk_bounds(part, 0).1 as usize];
    let of_zeros = (buffer.len(), crc32c::crc32c(&buffer));
    let mut needed_length = 0;

    for chunk in 0..chunks.len() {
        let range = manifest.chunk_range(part, chunk);
        let content = &mut buffer[..(range.end - range.start) as usize];
        let expected = manifest.chunk_crc32c(part, chunk);
        // A verified part with another digest is corrupt, and only the CRCs show where.
        let is_synced = !recorded.verified
            && (recorded.complete || recorded.chunks.as_ref().is_some_and(|c| c.contains(chunk)));
        let partial = recorded.partial.iter().find(|entry| entry.chunk == chunk);

        let is_staged = if is_synced && range.end <= length {
            true
        } else if range.start >= length && partial.is_none() {
            (content.len(), expected) == of_zeros
        } else {
            let filled = files.read_at(part, range.start, content)?;
            content[filled..].fill(0);
            let is_right = crc32c::crc32c(content) == expected;
            if let Some(mut prefix) = prefix(chunk, content, partial).filter(|_| !is_right) {
                let unrecorded = partial.map_or(0, |partial| partial.staged).min(prefix.bytes);
                if has_hole(content, unrecorded, block_bytes) {
                    prefix = StagedPrefix { bytes: 0, crc32c: 0, ..prefix };
                    patched.push(range.clone());
                }
                prefixes.push(prefix);
            }
            is_right
        };
        if is_staged {
            chunks.insert(chunk);
            needed_length = range.end;
        }
    }

    if needed_length > length {
        files.extend(part)?;
    }
    Ok(Staged { chunks, prefixes, patched: patched.into_iter().collect() })
}

/// Whether a block of zeros from `from` on is followed by data.
fn has_hole(content: &[u8], from: u32, block_bytes: u32) -> bool {
    let is_zero = |block: &[u8]| block.iter().all(|byte| *byte == 0);
    let blocks = content[from as usize..].chunks(block_bytes as usize);
    !blocks.skip_while(|block| !is_zero(block)).all(is_zero)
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
