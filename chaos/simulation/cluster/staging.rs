//! The staging area of a machine: files being pulled, with a page cache above the synced blocks.
//!
//! The page cache survives when a process is killed. A power loss may revert any unsynced block.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ratoon_history::random::Random;
use ratoon_model::types::{NodeId, SnapshotId};
use ratoon_snapshot_proto::manifest::{Manifest, Sums, sum_bytes};
use ratoon_snapshot_proto::receiver::{DiskOperation, DiskResult, Finding, Origin, StagedSnapshot};
use ratoon_snapshot_proto::reuse::{Ranges, similar_parts};
use ratoon_snapshot_proto::staging::{Basis, StagedFiles, check_part, inspect_part};
use ratoon_snapshot_proto::{Digest, PullRecord, TransferState, TransferStatus};

use super::Cluster;
use super::machine::{Disk, Stored};
use crate::checks::resent::ChunkId;

/// A power loss reverts whole blocks of this many bytes.
const BLOCK_BYTES: usize = 64;

#[derive(Default)]
pub struct Staging {
    pulls: BTreeMap<SnapshotId, Pull>,
    /// Result of the last pull.
    pub last: Option<TransferStatus>,
}

struct Pull {
    encoded: Bytes,
    manifest: Arc<Manifest>,
    record: Option<PullRecord>,
    parts: Vec<Part>,
    /// For each part, the similar files of the snapshots that were here when this one was opened.
    bases: Vec<Vec<Basis<Source>>>,
    /// All parts have their final names.
    is_durable: bool,
    /// A bit of a staged file was flipped, possibly after the file was verified.
    is_corrupt: bool,
}

/// A file: its current content, and the content after the worst power loss.
#[derive(Clone, Default)]
struct Part {
    written: Vec<u8>,
    synced: Vec<u8>,
    /// A hard link to another file. The first write replaces it, to leave the other file unchanged.
    is_linked: bool,
    /// The file was read and verified after the last write.
    is_read_back: bool,
}

/// A chunk of a staged snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StagedChunk {
    pub id: SnapshotId,
    pub part: u32,
    pub chunk: u32,
    /// Length of the chunk.
    pub bytes: u32,
}

impl Staging {
    /// The snapshot that a pull may resume. A durable snapshot is verified here, because nothing
    /// else reads it before it becomes the live state.
    pub fn found(&mut self) -> Option<StagedSnapshot> {
        let found = self.pulls.values_mut().filter_map(|pull| {
            let durable = pull.is_durable && pull.is_right();
            pull.parts.iter_mut().for_each(|part| part.is_read_back |= durable);
            let record = pull.record.clone()?;
            let manifest = Some(pull.encoded.clone());
            Some(StagedSnapshot { record, manifest, durable })
        });
        found.max_by_key(StagedSnapshot::priority)
    }

    fn pull(&mut self, id: SnapshotId) -> io::Result<&mut Pull> {
        self.pulls.get_mut(&id).ok_or_else(|| io::Error::other("it was removed"))
    }

    /// Whether nothing is staged.
    pub fn is_empty(&self) -> bool {
        self.pulls.is_empty()
    }

    pub fn snapshots(&self) -> u64 {
        self.pulls.len() as u64
    }

    /// Total size of staged files.
    pub fn bytes(&self) -> u64 {
        self.pulls.values().map(Pull::bytes).sum()
    }

    /// Whether a snapshot is staged under its final name.
    pub fn is_staged_durably(&self, id: SnapshotId) -> bool {
        self.pulls.get(&id).is_some_and(|pull| pull.is_durable)
    }

    /// Compares every byte of a durable snapshot with the original. Ok(false): it was corrupted by
    /// a fault.
    pub fn is_durable(&self, id: SnapshotId, original: &Stored) -> Result<bool> {
        let pull = self.pulls.get(&id).filter(|pull| pull.is_durable);
        let pull = pull.context("it is not there")?;
        let mut parts = pull.parts.iter();
        ensure!(parts.all(|part| part.is_read_back), "a part was not read back from disk");
        let mut pairs = pull.parts.iter().zip(&original.parts);
        let is_right = pairs.all(|(part, content)| part.written == content[..]);
        ensure!(is_right || pull.is_corrupt, "a durable snapshot contains wrong bytes");
        Ok(is_right)
    }

    /// Chunks whose bytes in the file are wrong: not received yet, or corrupt.
    pub fn wrong(&self, id: SnapshotId, original: &Stored) -> BTreeSet<ChunkId> {
        let mut wrong = BTreeSet::new();
        let Some(pull) = self.pulls.get(&id) else { return wrong };
        for (part, (staged, content)) in (0..).zip(pull.parts.iter().zip(&original.parts)) {
            for chunk in 0..pull.manifest.chunks(part) {
                let (offset, bytes) = pull.manifest.chunk_bounds(part, chunk);
                let range = offset as usize..offset as usize + bytes as usize;
                if staged.written.get(range.clone()) != Some(&content[range]) {
                    wrong.insert((part, chunk));
                }
            }
        }
        wrong
    }

    /// Simulates a power loss. Returns the chunks that lost bytes.
    pub fn lose_power(&mut self, random: &mut Random) -> Vec<StagedChunk> {
        let mut torn = Vec::new();
        for (id, pull) in &mut self.pulls {
            for (position, part) in (0..).zip(&mut pull.parts) {
                if part.written == part.synced {
                    continue;
                }
                let before = std::mem::take(&mut part.written);
                let mut left = std::mem::take(&mut part.synced);
                let length = random.between(0, before.len() as u64) as usize;
                left.resize(left.len().max(length), 0);
                for (block, content) in before.chunks(BLOCK_BYTES).enumerate() {
                    let from = block * BLOCK_BYTES;
                    if random.chance(500) && from + content.len() <= left.len() {
                        left[from..from + content.len()].copy_from_slice(content);
                    }
                }
                for chunk in 0..pull.manifest.chunks(position) {
                    let (offset, bytes) = pull.manifest.chunk_bounds(position, chunk);
                    let range = |file: &[u8]| {
                        let end = (offset as usize + bytes as usize).min(file.len());
                        file.get((offset as usize).min(end)..end).map(<[u8]>::to_vec)
                    };
                    if range(&before) != range(&left) {
                        torn.push(StagedChunk { id: *id, part: position, chunk, bytes });
                    }
                }
                let synced = left.clone();
                *part =
                    Part { synced, written: left, is_linked: part.is_linked, is_read_back: false };
            }
        }
        torn
    }

    /// Flips a bit in some staged file, both in the page cache and on disk.
    pub fn flip_bit(&mut self, random: &mut Random) -> Option<StagedChunk> {
        let ids: Vec<SnapshotId> = self.pulls.keys().copied().collect();
        let id = *(!ids.is_empty()).then(|| random.pick(&ids))?;
        let pull = self.pulls.get_mut(&id)?;
        let full: Vec<usize> =
            (0..pull.parts.len()).filter(|part| !pull.parts[*part].written.is_empty()).collect();
        let position = *(!full.is_empty()).then(|| random.pick(&full))?;
        let part = &mut pull.parts[position];
        let at = random.below(part.written.len() as u64) as usize;
        let mask = 1 << random.below(8);
        part.written[at] ^= mask;
        if let Some(byte) = part.synced.get_mut(at) {
            *byte ^= mask;
        }
        pull.is_corrupt = true;
        let part = position as u32;
        let chunk = pull.manifest.chunk_at(at as u64);
        let (_, bytes) = pull.manifest.chunk_bounds(part, chunk);
        Some(StagedChunk { id, part, chunk, bytes })
    }
}

impl Cluster {
    /// Counts the result of a disk operation, and reports removed snapshots to the checks.
    pub(super) fn note_staging(
        &mut self,
        node: NodeId,
        operation: &DiskOperation,
        result: &DiskResult,
    ) {
        let resent = &mut self.checks.resent;
        match operation {
            DiskOperation::Remove { snapshot } => resent.removed(node, |id| id == *snapshot),
            DiskOperation::RemoveOthers { keep } => resent.removed(node, |id| !keep.contains(&id)),
            DiskOperation::Persist { record, .. } if record.state == TransferState::Superseded => {
                self.figures.pulls_switched += 1;
            }
            _ => {}
        }
        match result {
            DiskResult::Inspected(Finding::Verified(
                Origin::Store | Origin::Live | Origin::OtherPartial,
            )) => {
                self.figures.parts_reused += 1;
            }
            DiskResult::Inspected(Finding::Staged { reused, .. }) if reused.of_other_pulls > 0 => {
                self.figures.parts_adopted += 1;
            }
            DiskResult::Searched(search) if search.is_done() && search.found.bytes() > 0 => {
                self.figures.parts_patched += 1;
                if let DiskOperation::Search { snapshot, .. } = operation {
                    resent.patched(node, *snapshot, search.part);
                }
            }
            DiskResult::Checked(check) if !check.bad_chunks.is_empty() => {
                self.figures.staged_corruption_found += 1;
            }
            _ => {}
        }
    }
}

impl Disk {
    /// Executes a disk operation of the receiver.
    pub fn stage(&mut self, operation: &DiskOperation) -> DiskResult {
        self.try_stage(operation)
            .unwrap_or_else(|error| DiskResult::Failed { reason: error.to_string() })
    }

    fn try_stage(&mut self, operation: &DiskOperation) -> io::Result<DiskResult> {
        let staging = &mut self.staging;
        match operation {
            DiskOperation::Open { snapshot, encoded, manifest } => {
                let bases = self.find_bases(*snapshot, manifest);
                let empty = || Pull {
                    encoded: encoded.clone(),
                    manifest: manifest.clone(),
                    record: None,
                    parts: vec![Part::default(); manifest.parts.len()],
                    bases: Vec::new(),
                    is_durable: false,
                    is_corrupt: false,
                };
                let pull = self.staging.pulls.entry(*snapshot).or_insert_with(empty);
                pull.bases = bases;
                // A receiver opens a durable snapshot again only if the snapshot could not be used.
                // So every part must be verified again.
                pull.is_durable = false;
                return Ok(DiskResult::Opened { record: pull.record.clone().map(Box::new) });
            }
            DiskOperation::Inspect { snapshot, part, block_bytes, recorded } => {
                let pull = staging.pull(*snapshot)?;
                let (manifest, bases) = (pull.manifest.clone(), pull.bases[*part as usize].clone());
                let mut files = Files { disk: self, id: *snapshot };
                let finding =
                    inspect_part(&mut files, &manifest, (*part, *block_bytes), recorded, &bases);
                return finding.map(DiskResult::Inspected);
            }
            DiskOperation::Search { snapshot, search, sums } => {
                let pull = staging.pull(*snapshot)?;
                let (manifest, bases) =
                    (pull.manifest.clone(), pull.bases[search.part as usize].clone());
                let mut search = search.clone();
                search.run(&mut Files { disk: self, id: *snapshot }, &manifest, sums, &bases)?;
                return Ok(DiskResult::Searched(search));
            }
            DiskOperation::Verify { snapshot, part } => {
                let manifest = staging.pull(*snapshot)?.manifest.clone();
                let mut files = Files { disk: self, id: *snapshot };
                return check_part(&mut files, &manifest, *part).map(DiskResult::Checked);
            }
            DiskOperation::CheckSpace { .. } => {}
            DiskOperation::Write { snapshot, part, offset, bytes } => {
                Files { disk: self, id: *snapshot }.write_at(*part, *offset, bytes)?;
            }
            DiskOperation::Persist { snapshot, parts, record } => {
                // A snapshot that was removed in the meantime is not created again.
                if let Ok(pull) = staging.pull(*snapshot) {
                    parts.iter().for_each(|part| pull.parts[*part as usize].sync());
                    pull.record = Some(PullRecord::clone(record));
                }
            }
            DiskOperation::Finish { snapshot, record } => {
                let pull = staging.pull(*snapshot)?;
                pull.parts.iter_mut().for_each(Part::sync);
                pull.record = Some(PullRecord::clone(record));
                pull.is_durable = true;
            }
            DiskOperation::Remove { snapshot } => {
                staging.pulls.remove(snapshot);
            }
            DiskOperation::RemoveOthers { keep } => {
                staging.pulls.retain(|id, _| keep.contains(id));
            }
            DiskOperation::SaveStatus(status) => {
                staging.last = Some(TransferStatus::clone(status));
            }
        }
        Ok(DiskResult::Done)
    }

    /// Removes an unreadable staged part. Returns its full length.
    pub fn discard_staged(&mut self, id: SnapshotId, part: u32) -> Option<u64> {
        let pull = self.staging.pulls.get_mut(&id)?;
        pull.parts[part as usize] = Part::default();
        Some(pull.manifest.parts[part as usize].bytes)
    }

    /// For each part, the files of other snapshots that resemble it.
    fn find_bases(&self, id: SnapshotId, manifest: &Manifest) -> Vec<Vec<Basis<Source>>> {
        let staged = self.staging.pulls.iter().filter(|(other, _)| **other != id);
        let staged = staged.map(|(other, pull)| (*other, Origin::OtherPartial, &*pull.manifest));
        let stored =
            self.snapshots.iter().map(|(other, stored)| (*other, Origin::Store, &stored.manifest));

        let mut bases = vec![Vec::new(); manifest.parts.len()];
        for (other, origin, known) in staged.chain(stored) {
            for (part, similar) in similar_parts(manifest, known).into_iter().enumerate() {
                let Some(similar) = similar else { continue };
                let source = match origin {
                    Origin::Store => Source::Stored(other, similar),
                    _ => Source::Staged(other, similar),
                };
                let may_link = known.parts[similar as usize].digest == manifest.parts[part].digest;
                bases[part].push(Basis { origin, source, may_link });
            }
        }
        bases
    }

    /// The content of a stored part, including flipped bits.
    pub fn read_stored(&self, id: SnapshotId, part: u32) -> Option<Bytes> {
        let content = self.snapshots.get(&id)?.parts[part as usize].clone();
        let mut flips = self.flipped_bits.range((id, part, 0)..=(id, part, u64::MAX)).peekable();
        if flips.peek().is_none() {
            return Some(content);
        }
        let mut content = content.to_vec();
        flips.for_each(|(_, _, offset)| content[*offset as usize] ^= 1);
        Some(content.into())
    }
}

/// A file outside the snapshot that is being pulled.
#[derive(Clone)]
enum Source {
    Staged(SnapshotId, u32),
    Stored(SnapshotId, u32),
}

/// The files of one staged snapshot.
struct Files<'a> {
    disk: &'a mut Disk,
    id: SnapshotId,
}

impl Files<'_> {
    fn file(&mut self, part: u32) -> io::Result<&mut Part> {
        Ok(&mut self.disk.staging.pull(self.id)?.parts[part as usize])
    }

    fn existing(&mut self, part: u32) -> io::Result<&mut Part> {
        let file = self.file(part)?;
        if file.written.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(file) }
    }

    fn with_basis<T>(
        &mut self,
        source: &Source,
        read: impl FnOnce(&[u8]) -> io::Result<T>,
    ) -> io::Result<T> {
        match *source {
            Source::Stored(id, part) => {
                read(&self.disk.read_stored(id, part).ok_or(io::ErrorKind::NotFound)?)
            }
            Source::Staged(id, part) => {
                read(&self.disk.staging.pull(id)?.parts[part as usize].written)
            }
        }
    }
}

fn read_at(content: &[u8], offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    content.get(offset as usize..).unwrap_or_default().read(buffer)
}

impl StagedFiles for Files<'_> {
    type Source = Source;

    fn extend(&mut self, part: u32) -> io::Result<()> {
        let bytes = self.disk.staging.pull(self.id)?.manifest.parts[part as usize].bytes;
        let file = self.file(part)?;
        file.written.resize(bytes as usize, 0);
        file.is_read_back = bytes == 0;
        Ok(())
    }

    fn write_at(&mut self, part: u32, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file(part)?;
        if file.is_linked {
            *file = Part::default();
        }
        let range = offset as usize..offset as usize + bytes.len();
        file.written.resize(file.written.len().max(range.end), 0);
        file.written[range].copy_from_slice(bytes);
        file.is_read_back = false;
        Ok(())
    }

    fn length(&mut self, part: u32) -> io::Result<u64> {
        Ok(self.existing(part)?.written.len() as u64)
    }

    fn read_at(&mut self, part: u32, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        read_at(&self.existing(part)?.written, offset, buffer)
    }

    fn sum(&mut self, part: u32) -> io::Result<Sums> {
        let manifest = self.disk.staging.pull(self.id)?.manifest.clone();
        let file = self.existing(part)?;
        let sums = sum_bytes(&file.written, manifest.chunk_bytes);
        file.is_read_back = sums.digest == manifest.parts[part as usize].digest;
        Ok(sums)
    }

    fn discard(&mut self, part: u32) -> io::Result<()> {
        *self.file(part)? = Part::default();
        Ok(())
    }

    fn link_if_equal(&mut self, part: u32, source: &Source) -> io::Result<bool> {
        let digest = self.disk.staging.pull(self.id)?.manifest.parts[part as usize].digest;
        let content = match source {
            Source::Stored(id, part) => self.disk.read_stored(*id, *part).unwrap_or_default(),
            Source::Staged(id, part) => {
                let Ok(other) = self.disk.staging.pull(*id) else { return Ok(false) };
                let other = &mut other.parts[*part as usize];
                other.is_linked |= Digest::of(&other.written) == digest;
                Bytes::copy_from_slice(&other.written)
            }
        };
        let is_equal = Digest::of(&content) == digest;
        if is_equal {
            let written = content.to_vec();
            let synced = content.to_vec();
            *self.file(part)? = Part { written, synced, is_linked: true, is_read_back: true };
        }
        Ok(is_equal)
    }

    fn data_of(&mut self, source: &Source) -> io::Result<Ranges> {
        self.with_basis(source, |content| Ok((0..content.len() as u64).into()))
    }

    fn read_basis(&mut self, source: &Source, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.with_basis(source, |content| read_at(content, offset, buffer))
    }
}

impl Pull {
    fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.written.len() as u64).sum()
    }

    /// Whether every part matches its digest.
    fn is_right(&self) -> bool {
        let mut parts = self.manifest.parts.iter().zip(&self.parts);
        parts.all(|(known, file)| known.digest == Digest::of(&file.written))
    }
}

impl Part {
    fn sync(&mut self) {
        self.synced = self.written.clone();
    }
}
