//! Deltas within files: a receiver copies what it finds of a part in similar local files, and pulls
//! only the rest.
//!
//! As in rsync, a similar file is a *basis*. As in zsync, the receiver does the searching, and the
//! source only sends checksums. Each step handles what the steps before have left:
//!
//! | step | checksums | finds |
//! |---|---|---|
//! | chunks | the CRCs in the manifest | chunks at the same offset |
//! | probe | of a few blocks | nothing; it ends the search if the files are unrelated |
//! | coarse | of every 64 KiB: 0.02 % of the bytes | long runs, at any offset |
//! | fine | of every 4 KiB: 0.3 % of the bytes | the pages around each change, at any offset |
//!
//! No checksum here is trusted. The digest of the whole part decides, as for pulled bytes. After a
//! false match, the chunks with a wrong CRC are pulled, or else the whole part.

mod ranges;
mod shifted;
mod similar;
mod sums;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;

use self::shifted::Table;
use self::sums::Sum;
use crate::limits::{CHUNK_BYTES_MIN, MIB};
use crate::manifest::Manifest;
use crate::receiver::Origin;
use crate::staging::{Basis, StagedFiles};
use crate::{ByteRange, ChunkSet};

pub use ranges::Ranges;
pub use similar::similar_parts;
pub use sums::{SUM_BYTES, block_sums};

/// The chunks of a basis that are compared before all others.
const CHUNKS_SAMPLED: u64 = 8;
/// A search costs round trips, so it starts only if this many fine blocks are missing.
const BLOCKS_MIN: u64 = 64;
/// Up to this many fine blocks, a search has only its last round.
const BLOCKS_WITHOUT_PROBE: u64 = 512;
/// The most blocks of one round, which bounds its memory to about 15 MiB. Beyond 1 GiB, the blocks grow.
const BLOCKS_MAX: u64 = 1 << 18;
/// The fine blocks in a coarse one.
const COARSE_FACTOR: u64 = 16;
/// The places of a basis at which the probe looks for shifted content. It misses a basis that has a
/// fifth of the part in three cases of a hundred.
const PROBE_WINDOWS: u64 = 16;
/// A basis is not scanned if it is this many times smaller or larger than what is missing. Little
/// could be gained in the first case, and it would cost too much in the second.
const SIZE_RATIO_MAX: u64 = 64;
const READ_BYTES: u64 = MIB as u64;

/// The bytes that a pull has taken from local files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reused {
    pub bytes: u64,
    /// Those of them that an unfinished pull of another snapshot had received.
    pub of_other_pulls: u64,
}

impl Reused {
    pub(crate) fn add(&mut self, origin: Origin, bytes: u64) {
        self.bytes += if origin == Origin::Here { 0 } else { bytes };
        self.of_other_pulls += if origin == Origin::OtherPartial { bytes } else { 0 };
    }
}

/// Copies the chunks that `basis` has at the same offset, and adds them to `staged`. `data` is what
/// the basis has besides holes. Returns the bytes copied.
pub(crate) fn copy_chunks<F: StagedFiles>(
    files: &mut F,
    manifest: &Manifest,
    part: u32,
    (basis, data): (&F::Source, &Ranges),
    staged: &mut ChunkSet,
) -> io::Result<u64> {
    let is_candidate = |chunk: &u32| {
        let range = manifest.chunk_range(part, *chunk);
        !staged.contains(*chunk) && data.gaps(range.clone()) != [range]
    };
    let candidates: Vec<u32> = (0..staged.len()).filter(is_candidate).collect();

    let mut buffer = Vec::new();
    let mut copy = |chunk: u32| -> io::Result<u64> {
        let range = manifest.chunk_range(part, chunk);
        if staged.contains(chunk) {
            return Ok(0);
        }
        let content = read(files, basis, range.clone(), &mut buffer);
        let is_whole = content.len() as u64 == range.end - range.start;
        if !is_whole || crc32c::crc32c(content) != manifest.chunk_crc32c(part, chunk) {
            return Ok(0);
        }
        files.write_at(part, range.start, content)?;
        staged.insert(chunk);
        Ok(content.len() as u64)
    };

    let stride = candidates.len().div_ceil(CHUNKS_SAMPLED as usize).max(1);
    let sample = candidates.iter().skip(stride / 2).step_by(stride);
    let sampled: u64 = sample.map(|chunk| copy(*chunk)).sum::<io::Result<_>>()?;
    if sampled == 0 || stride == 1 {
        return Ok(sampled);
    }
    Ok(sampled + candidates.iter().map(|chunk| copy(*chunk)).sum::<io::Result<u64>>()?)
}

/// Reads what a basis has of a range. A basis that cannot be read has nothing.
fn read<'a, F: StagedFiles>(
    files: &mut F,
    basis: &F::Source,
    range: Range<u64>,
    buffer: &'a mut Vec<u8>,
) -> &'a [u8] {
    buffer.resize((range.end - range.start) as usize, 0);
    let filled = files.read_basis(basis, range.start, buffer).unwrap_or(0);
    &buffer[..filled]
}

/// The search for the missing blocks of one part. For each round, get the checksums of
/// [`frames`](Self::frames) from the source, and pass them to [`run`](Self::run).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Search {
    pub part: u32,
    /// The bytes that are in the staged file because of this search.
    pub found: Ranges,
    pub reused: Reused,
    /// The next round; `None` after the last.
    round: Option<Round>,
    fine_bytes: u64,
    missing: Ranges,
    /// For each basis, the data that has not matched yet.
    unmatched: Vec<Ranges>,
    /// Whether the staged file itself may have missing blocks, from a search before a restart.
    is_patched: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Round {
    Probe,
    Coarse,
    Fine,
}

/// A block of the part that this round has not found yet.
#[derive(Clone, Copy)]
struct Block {
    offset: u64,
    bytes: u32,
    sum: Sum,
}

impl Block {
    fn range(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.bytes)
    }
}

impl Search {
    /// Returns `None` if a search would not pay. `patched` are the missing chunks of which the staged
    /// file has some blocks.
    pub(crate) fn new(
        part: u32,
        fine_bytes: u32,
        (missing, patched): (Ranges, Ranges),
        unmatched: Vec<Ranges>,
    ) -> Option<Search> {
        let fine_bytes = u64::from(fine_bytes);
        let mut search = Search {
            part,
            found: Ranges::default(),
            reused: Reused::default(),
            round: Some(Round::Probe),
            fine_bytes,
            missing,
            unmatched,
            is_patched: patched.bytes() > 0,
        };
        if !search.has_basis() {
            search.missing = patched;
        }

        let bytes = search.missing.bytes();
        let is_too_small = bytes < BLOCKS_MIN * fine_bytes && !search.is_patched;
        if is_too_small || bytes > BLOCKS_MAX * u64::from(CHUNK_BYTES_MIN) {
            return None;
        }
        if bytes <= BLOCKS_WITHOUT_PROBE * fine_bytes {
            search.round = Some(Round::Fine);
        } else if search.is_patched {
            search.round = Some(Round::Coarse);
        }
        Some(search)
    }

    fn has_basis(&self) -> bool {
        let missing = self.missing.bytes();
        self.unmatched.iter().any(|data| data.bytes() * SIZE_RATIO_MAX >= missing)
    }

    pub fn is_done(&self) -> bool {
        self.round.is_none()
    }

    /// The length of the blocks of the next round.
    pub fn block_bytes(&self) -> u32 {
        let fine =
            self.missing.bytes().div_ceil(BLOCKS_MAX).next_power_of_two().max(self.fine_bytes);
        let bytes = match self.round {
            Some(Round::Probe) => self.fine_bytes,
            Some(Round::Coarse) => fine * COARSE_FACTOR,
            Some(Round::Fine) | None => fine,
        };
        bytes.min(u64::from(CHUNK_BYTES_MIN)) as u32
    }

    /// The ranges whose checksums the next round needs. Each lies within one chunk, and is divided
    /// into blocks from its beginning.
    pub fn frames(&self, manifest: &Manifest) -> Vec<ByteRange> {
        let wanted = match self.round {
            Some(Round::Probe) => {
                // Whole pages, because those of a database may move one by one.
                let part_bytes = manifest.parts[self.part as usize].bytes;
                let places = self.missing.sample(self.probe_blocks(), self.fine_bytes);
                let starts = places.iter().map(|place| place.start - place.start % self.fine_bytes);
                &starts.map(|start| start..part_bytes.min(start + self.fine_bytes)).collect()
            }
            _ => &self.missing,
        };
        let mut frames = Vec::new();
        for Range { mut start, end } in wanted.iter() {
            while start < end {
                let rest = ByteRange { part: self.part, offset: start, bytes: end - start };
                let frame = manifest.first_frame(rest);
                start += frame.bytes;
                frames.push(frame);
            }
        }
        frames
    }

    /// More blocks cost the source more reads, and fewer make the receiver scan more. The square root
    /// balances the two: 1,024 blocks for 1 GiB.
    fn probe_blocks(&self) -> u64 {
        (4 * self.missing.bytes() / self.fine_bytes).isqrt()
    }

    /// Runs a round: looks for the blocks with these checksums, and copies them into the staged file.
    /// `bases` are those with which the part was inspected.
    ///
    /// A full disk ends the search, because the other staged snapshots make room only after it.
    pub fn run<F: StagedFiles>(
        &mut self,
        files: &mut F,
        manifest: &Manifest,
        sums: &[u8],
        bases: &[Basis<F::Source>],
    ) -> io::Result<()> {
        match self.run_round(files, manifest, sums, bases) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => self.round = None,
            result => result?,
        }
        Ok(())
    }

    fn run_round<F: StagedFiles>(
        &mut self,
        files: &mut F,
        manifest: &Manifest,
        sums: &[u8],
        bases: &[Basis<F::Source>],
    ) -> io::Result<()> {
        let block_bytes = self.block_bytes();
        let blocks = blocks_of(&self.frames(manifest), block_bytes, sums);
        let is_probe = self.round == Some(Round::Probe);
        let mut pass = Pass { files, manifest, part: self.part, block_bytes, blocks, is_probe };
        let bases = &bases[..bases.len().min(self.unmatched.len())];
        if is_probe {
            self.round = self.probe(&mut pass, bases)?.then_some(Round::Coarse);
            return Ok(());
        }

        if self.is_patched {
            self.note_found_in_place(Origin::Here, &pass.match_in_place(None)?);
        }
        for basis in bases {
            self.note_found_in_place(basis.origin, &pass.match_in_place(Some(&basis.source))?);
        }
        for (position, basis) in bases.iter().enumerate() {
            let unmatched = &mut self.unmatched[position];
            if unmatched.bytes() <= self.missing.bytes() * SIZE_RATIO_MAX {
                let (found, matched) = pass.match_shifted(&basis.source, unmatched)?;
                *unmatched = unmatched.without(&matched);
                self.note_found(basis.origin, &found);
            }
        }

        let may_gain = self.missing.bytes() > 0 && (self.is_patched || self.has_basis());
        self.round = (self.round == Some(Round::Coarse) && may_gain).then_some(Round::Fine);
        Ok(())
    }

    /// Whether a basis is similar enough to be searched.
    fn probe<F: StagedFiles>(
        &self,
        pass: &mut Pass<'_, F>,
        bases: &[Basis<F::Source>],
    ) -> io::Result<bool> {
        // A window of this length contains a sampled block, wherever its content lies in the part.
        let window_bytes = self.missing.bytes() / self.probe_blocks() + self.fine_bytes;
        let enough_bytes = self.probe_blocks() * self.fine_bytes / SIZE_RATIO_MAX;
        for (basis, unmatched) in bases.iter().zip(&self.unmatched) {
            if pass.match_in_place(Some(&basis.source))?.bytes() > enough_bytes {
                return Ok(true);
            }
            let windows = unmatched.sample(PROBE_WINDOWS, window_bytes);
            let (found, _) = pass.match_shifted(&basis.source, &windows)?;
            if found.bytes() > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Bases resemble each other, so none of them is scanned at a place that one has matched.
    fn note_found_in_place(&mut self, origin: Origin, found: &Ranges) {
        for unmatched in &mut self.unmatched {
            *unmatched = unmatched.without(found);
        }
        self.note_found(origin, found);
    }

    fn note_found(&mut self, origin: Origin, found: &Ranges) {
        self.missing = self.missing.without(found);
        self.found = self.found.iter().chain(found.iter()).collect();
        self.reused.add(origin, found.bytes());
    }
}

fn blocks_of(frames: &[ByteRange], block_bytes: u32, sums: &[u8]) -> Vec<Block> {
    let places = frames.iter().flat_map(|frame| {
        let end = frame.offset + frame.bytes;
        let offsets = (frame.offset..end).step_by(block_bytes as usize);
        offsets.map(move |offset| (offset, (end - offset).min(u64::from(block_bytes)) as u32))
    });
    let sums = sums.as_chunks().0.iter().map(Sum::decode);
    places.zip(sums).map(|((offset, bytes), sum)| Block { offset, bytes, sum }).collect()
}

/// One round over the files.
struct Pass<'a, F> {
    files: &'a mut F,
    manifest: &'a Manifest,
    part: u32,
    block_bytes: u32,
    /// The blocks that are still missing, in order.
    blocks: Vec<Block>,
    /// A probe copies nothing.
    is_probe: bool,
}

impl<F: StagedFiles> Pass<'_, F> {
    /// Finds the blocks that a basis has at the same offset, or that the staged file has already.
    fn match_in_place(&mut self, basis: Option<&F::Source>) -> io::Result<Ranges> {
        let digest = &self.manifest.parts[self.part as usize].digest;
        let is_same_read = |a: &Block, b: &Block| {
            a.range().end == b.offset && a.offset / READ_BYTES == b.offset / READ_BYTES
        };
        let mut found = Vec::new();
        let mut buffer = Vec::new();
        for run in self.blocks.chunk_by(is_same_read) {
            let start = run[0].offset;
            let end = run[run.len() - 1].range().end;
            let content = match basis {
                Some(basis) => read(self.files, basis, start..end, &mut buffer),
                None => {
                    buffer.resize((end - start) as usize, 0);
                    let filled = self.files.read_at(self.part, start, &mut buffer)?;
                    &buffer[..filled]
                }
            };

            let at =
                |range: Range<u64>| (range.start - start) as usize..(range.end - start) as usize;
            let is_equal = |block: &&Block| {
                content.get(at(block.range())).is_some_and(|local| block.sum.matches(digest, local))
            };
            let equal: Ranges = run.iter().filter(is_equal).map(Block::range).collect();
            for range in equal.iter().filter(|_| basis.is_some() && !self.is_probe) {
                self.files.write_at(self.part, range.start, &content[at(range)])?;
            }
            found.extend(equal.iter());
        }
        Ok(self.remove(found))
    }

    /// Finds blocks anywhere in the `ranges` of a basis. Returns where they are in the part, and where
    /// in the basis.
    fn match_shifted(
        &mut self,
        basis: &F::Source,
        ranges: &Ranges,
    ) -> io::Result<(Ranges, Ranges)> {
        let block_bytes = u64::from(self.block_bytes);
        let digest = self.manifest.parts[self.part as usize].digest;
        let whole = self.blocks.iter().filter(|block| block.bytes == self.block_bytes);
        let whole = whole.map(|block| (block.sum, block.offset));
        let mut table = Table::new(digest, self.block_bytes as usize, whole);

        let mut found = Vec::new();
        let mut matched = Vec::new();
        let mut buffer = Vec::new();
        for Range { mut start, end } in ranges.iter() {
            while found.len() < self.blocks.len() {
                let wanted = start..end.min(start + READ_BYTES + block_bytes);
                let content = read(self.files, basis, wanted, &mut buffer);
                if (content.len() as u64) < block_bytes {
                    break;
                }

                let (matches, scanned) = table.scan(content);
                for shifted::Match { window, offset } in matches {
                    matched.push(start + window.start as u64..start + window.end as u64);
                    found.push(offset..offset + block_bytes);
                    if !self.is_probe {
                        self.files.write_at(self.part, offset, &content[window])?;
                    }
                }
                start += scanned as u64;
            }
        }
        Ok((self.remove(found), matched.into_iter().collect()))
    }

    fn remove(&mut self, found: Vec<Range<u64>>) -> Ranges {
        let found: Ranges = found.into_iter().collect();
        self.blocks.retain(|block| !found.gaps(block.range()).is_empty());
        found
    }
}
