//! The handle to a stored snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::{Buf, Bytes};
use ratoon_snapshot_proto::manifest::{Manifest, Sums};
use ratoon_snapshot_proto::{Digest, SnapshotId};

use super::files::{identify, open_part_file, sum_file};
use super::{FileIdentity, PartReader, SnapshotStore, StoreError, StoredManifest, compare};

/// A complete snapshot in a store: a set of named files.
///
/// The store keeps it while there is a handle, unless it turns out to be corrupt. Clones are cheap.
#[derive(Clone)]
pub struct Snapshot {
    stored: StoredManifest,
    store: Arc<dyn SnapshotStore>,
    directory: Option<PathBuf>,
    _held: Arc<()>,
}

impl Snapshot {
    pub(super) fn new(
        stored: StoredManifest,
        store: Arc<dyn SnapshotStore>,
        held: Arc<()>,
    ) -> Snapshot {
        Snapshot { directory: store.directory(stored.id), stored, store, _held: held }
    }

    /// The digest of its manifest. Equal files with equal metadata have the same id on all nodes.
    pub fn id(&self) -> SnapshotId {
        self.stored.id
    }

    /// The sum of the lengths of its files.
    pub fn total_bytes(&self) -> u64 {
        self.manifest().total_bytes()
    }

    /// It contains all entries up to this index.
    pub fn index(&self) -> u64 {
        self.stored.manifest.index
    }

    /// The term of that entry.
    pub fn term(&self) -> u64 {
        self.stored.manifest.term
    }

    /// The bytes that the application has saved with it.
    pub fn metadata(&self) -> &[u8] {
        &self.stored.manifest.metadata
    }

    /// The names, lengths and checksums of its files.
    pub fn manifest(&self) -> &Manifest {
        &self.stored.manifest
    }

    /// The manifest as a store keeps it.
    pub fn stored(&self) -> &StoredManifest {
        &self.stored
    }

    /// Where its files are, if the store is on this machine's disk. Only read them: other snapshots and
    /// the live state may share them.
    pub fn directory(&self) -> Option<&Path> {
        self.directory.as_deref()
    }

    /// Reads the file with this name, from any store. The reader is buffered, and blocks.
    ///
    /// It checks each chunk before it returns its bytes, and the digest of the file before the last
    /// chunk. A mismatch is an error of the kind `InvalidData`.
    ///
    /// # Errors
    ///
    /// The snapshot has no such file, or the store fails.
    pub fn open(&self, name: &str) -> Result<impl io::Read + Send + use<>, StoreError> {
        let position = self.manifest().parts.iter().position(|part| part.name == name);
        let missing = || StoreError::io(format!("opening {name}"), io::ErrorKind::NotFound.into());
        self.open_part(position.ok_or_else(missing)? as u32)
    }

    /// Like [`open`](Self::open), for the file at this position in the manifest.
    pub fn open_part(&self, part: u32) -> Result<impl io::Read + Send + use<>, StoreError> {
        Ok(CheckedReader {
            reader: self.store.stream(self.id(), part)?,
            snapshot: self.clone(),
            part,
            next_chunk: 0,
            hasher: blake3::Hasher::new(),
            unread: Bytes::new(),
        })
    }

    /// Computes the checksums of what the store has of a part.
    pub(super) fn sum(&self, part: u32) -> io::Result<Sums> {
        let manifest = self.manifest();
        let known = &manifest.parts[part as usize];
        if let Some(directory) = self.directory() {
            return sum_file(&open_part_file(&directory.join(&known.name))?, manifest.chunk_bytes);
        }

        let reader = self.store.stream(self.id(), part)?;
        let mut hasher = blake3::Hasher::new();
        let mut chunk_crc32c = Vec::new();
        for chunk in 0..manifest.chunks(part) {
            let (offset, bytes) = manifest.chunk_bounds(part, chunk);
            let content = reader.read_at(offset, bytes as usize)?;
            hasher.update(&content);
            chunk_crc32c.push(crc32c::crc32c(&content));
        }
        Ok(Sums { bytes: known.bytes, digest: Digest(hasher.finalize().into()), chunk_crc32c })
    }

    /// The local files that differ from the manifest. Unreadable files are left out, because every later
    /// use of them fails anyway.
    pub(super) fn corrupt_files(&self) -> Vec<FileIdentity> {
        let corrupt = (0..).zip(&self.manifest().parts).filter_map(|(position, part)| {
            let metadata = self.directory()?.join(&part.name).symlink_metadata().ok()?;
            compare(part, &self.sum(position).ok()?).map(|_| identify(0, &metadata))
        });
        corrupt.collect()
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("id", &self.id())
            .field("index", &self.index())
            .finish_non_exhaustive()
    }
}

struct CheckedReader {
    snapshot: Snapshot,
    reader: Arc<dyn PartReader>,
    part: u32,
    next_chunk: u32,
    hasher: blake3::Hasher,
    unread: Bytes,
}

impl CheckedReader {
    fn read_chunk(&mut self) -> io::Result<()> {
        let manifest = self.snapshot.manifest();
        let known = &manifest.parts[self.part as usize];
        let (offset, bytes) = manifest.chunk_bounds(self.part, self.next_chunk);
        let content = self.reader.read_at(offset, bytes as usize)?;
        self.hasher.update(&content);

        let is_last = self.next_chunk + 1 == manifest.chunks(self.part);
        if crc32c::crc32c(&content) != manifest.chunk_crc32c(self.part, self.next_chunk)
            || (is_last && self.hasher.finalize() != known.digest.0)
        {
            let what = format!("snapshot {}", self.snapshot.id());
            let problem = format!("part {} does not match its checksums", known.name);
            return Err(StoreError::Corrupt { what, problem }.into());
        }
        self.next_chunk += 1;
        self.unread = content;
        Ok(())
    }
}

impl io::Read for CheckedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() && self.next_chunk < self.snapshot.manifest().chunks(self.part) {
            self.read_chunk()?;
        }
        let length = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
