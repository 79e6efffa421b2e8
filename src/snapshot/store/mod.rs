//! Where snapshots are kept: on disk, or in memory.
//!
//! [`Transfers`](crate) opens a [`DiskSnapshotStore`] by itself. Use this module to read what it
//! has stored, or to serve snapshots from a store of your own. All functions block.
#![allow(clippy::missing_errors_doc, reason = "`StoreError` explains all of them")]

mod digest_cache;
pub mod digest_file;
mod disk;
mod memory;
mod pins;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use thiserror::Error;

use crate::limits::EMBEDDED_BYTES_MAX;
use crate::manifest::{Manifest, ManifestError, Part};
use crate::{
    Digest, EmbeddedSnapshot, Index, Instant, NodeId, SnapshotId, SnapshotReference,
    SnapshotSource, Term, UnixTime,
};

pub use digest_cache::{DigestCache, FileIdentity};
pub use disk::{
    BuildOptions, DiskSnapshotStore, FreeBytes, Snapshot, StagedPull, Staging, StagingOptions,
    build_manifest, link_parts, list_files,
};
#[cfg(feature = "tokio")]
pub(crate) use disk::{copy, link_or_copy};
pub use memory::{MemorySnapshotStore, sum_bytes};
pub use pins::{PinPolicy, Retained};

/// Why a store has failed.
#[derive(Debug, Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum StoreError {
    /// The file system failed. Retry if the cause may be temporary; the snapshot is unchanged.
    #[error("{attempted}: {cause}")]
    Io { attempted: String, cause: io::Error },
    /// Not enough disk space besides the reserve. Retry when there is more.
    #[error("{needed} bytes are needed, {free} are free besides the reserve")]
    DiskFull { needed: u64, free: u64 },
    /// The snapshot was never stored, or was removed.
    #[error("snapshot {0} is not in the store")]
    Unknown(SnapshotId),
    /// Stored data differs from what was written. Build the snapshot again.
    #[error("{what} is corrupt: {problem}")]
    Corrupt {
        /// The file or directory.
        what: String,
        problem: String,
    },
    /// The files cannot be described: a name is unsafe, or a limit is exceeded.
    #[error("manifest: {0}")]
    Manifest(#[from] ManifestError),
    /// A directory has something that no snapshot may contain, such as a symbolic link.
    #[error("a checkpoint contains {0:?}, which is not part of a snapshot")]
    Unexpected(String),
    /// An immutable file has changed since an earlier snapshot, so it is corrupt.
    #[error("file {0} is corrupt, and the live state shares it")]
    SharedFileCorrupt(String),
    /// Another process or handle uses the directory.
    #[error("{} is in use", .0.display())]
    Locked(PathBuf),
    /// The snapshot is too large to embed. Stream it.
    #[error("{bytes} bytes are over the limit of {limit} for an embedded snapshot")]
    TooLarge { bytes: u64, limit: u64 },
}

impl StoreError {
    /// Distinguishes a full disk from other errors.
    pub fn io(attempted: impl Into<String>, cause: io::Error) -> Self {
        match cause.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                StoreError::DiskFull { needed: 1, free: 0 }
            }
            _ => StoreError::Io { attempted: attempted.into(), cause },
        }
    }

    /// Whether the operation can succeed once there is more disk space.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, StoreError::DiskFull { .. })
    }
}

/// Whether the process lacks file descriptors or memory. That says nothing about the file, so it
/// must never count as corruption.
pub(crate) fn is_exhaustion(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> io::Error {
        let kind = match &error {
            StoreError::Io { cause, .. } => cause.kind(),
            StoreError::DiskFull { .. } => io::ErrorKind::StorageFull,
            StoreError::Locked(_) => io::ErrorKind::ResourceBusy,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

/// The metadata of a stored snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    /// The digest of its manifest.
    pub id: SnapshotId,
    /// The snapshot contains all entries up to this index.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    /// The sum of the lengths of its files.
    pub bytes: u64,
    /// The number of its files.
    pub parts: u32,
    /// Length of the encoded manifest.
    pub manifest_bytes: u64,
    /// When the snapshot was built, by the clock of the node that built it.
    pub created_at: UnixTime,
    /// The receivers for which it is kept, sorted.
    pub pinned_for: Vec<NodeId>,
}

/// A manifest, decoded and encoded.
#[derive(Clone, Debug)]
pub struct StoredManifest {
    /// The decoded manifest.
    pub manifest: Arc<Manifest>,
    /// The bytes whose digest is the snapshot's id.
    pub encoded: Bytes,
}

impl StoredManifest {
    pub(crate) fn reference(
        &self,
        id: SnapshotId,
        sources: Vec<SnapshotSource>,
    ) -> SnapshotReference {
        SnapshotReference {
            id,
            cluster: self.manifest.cluster,
            total_bytes: self.manifest.total_bytes(),
            parts: self.manifest.parts.len() as u32,
            manifest_bytes: self.encoded.len() as u64,
            sources,
        }
    }
}

/// The location of a part.
#[derive(Clone, Debug)]
pub enum PartSource {
    /// A file that never changes, so it may be hard-linked.
    File(PathBuf),
    /// A file that must be copied.
    MutableFile(PathBuf),
    /// The content itself.
    Memory(Bytes),
}

/// The result of [`SnapshotStore::verify`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VerifyReport {
    /// How much was read.
    pub bytes: u64,
    /// One sentence per corrupt part; empty if the snapshot is intact.
    pub problems: Vec<String>,
}

/// Reads one part, even after its snapshot was removed.
pub trait PartReader: Send + Sync {
    /// Reads `length` bytes from `offset`; a shorter part is an error.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes>;
}

/// Stores finished snapshots. `now` is a reading of a monotonic clock, so that a change of the
/// wall clock does not break the pins of active receivers.
pub trait SnapshotStore: Send + Sync {
    /// All snapshots, newest first.
    fn list(&self) -> Vec<SnapshotMeta>;

    /// Returns the metadata of a snapshot; `None` if it is not in the store.
    fn metadata(&self, id: SnapshotId) -> Option<SnapshotMeta>;

    /// Returns the manifest of a snapshot, which lists its files.
    fn manifest(&self, id: SnapshotId) -> Result<StoredManifest, StoreError>;

    /// Opens a part for reading. `part` is a position in the manifest.
    fn open_part(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError>;

    /// Finds a part with this digest and length in any snapshot, without checking its content.
    fn find_part(&self, digest: Digest, bytes: u64) -> Option<PartSource>;

    /// Pins a snapshot for a receiver, in place of the receiver's previous pin, or renews the pin.
    fn pin(&self, id: SnapshotId, receiver: NodeId, now: Instant) -> Result<(), StoreError>;

    /// Releases the pin of a receiver, if it has one.
    fn unpin(&self, receiver: NodeId);

    /// Notes that the log now begins after this index, so that `retain` removes older snapshots
    /// without a pin.
    fn log_starts_at(&self, index: Index);

    /// Breaks pins that exceed their budgets, then removes old snapshots without a pin.
    fn retain(&self, now: Instant) -> Retained;

    /// Removes a snapshot, even if it is pinned.
    fn remove(&self, id: SnapshotId) -> Result<(), StoreError>;

    /// Reads all parts. May stop early, and report that as a problem, once `is_wanted` returns false.
    fn verify(
        &self,
        id: SnapshotId,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<VerifyReport, StoreError>;

    /// Quarantines a corrupt snapshot: it is no longer used, but its files are kept for diagnosis.
    fn set_aside(&self, id: SnapshotId, reason: &str) -> Result<(), StoreError>;

    /// Reads a snapshot of at most 4 MiB, so that it can travel with its offer.
    fn embed(&self, id: SnapshotId) -> Result<EmbeddedSnapshot, StoreError> {
        let StoredManifest { manifest, encoded } = self.manifest(id)?;
        let bytes = manifest.total_bytes() + encoded.len() as u64;
        let limit = EMBEDDED_BYTES_MAX as u64;
        if bytes > limit {
            return Err(StoreError::TooLarge { bytes, limit });
        }
        let mut parts = Vec::with_capacity(manifest.parts.len());
        for (position, part) in (0..).zip(&manifest.parts) {
            let failed = |cause| StoreError::io(format!("reading part {}", part.name), cause);
            let reader = self.open_part(id, position)?;
            parts.push(reader.read_at(0, part.bytes as usize).map_err(failed)?);
        }
        Ok(EmbeddedSnapshot { manifest: encoded, parts })
    }
}

/// Length and checksums of a part, computed from its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sums {
    /// Length.
    pub bytes: u64,
    /// The digest of the whole part.
    pub digest: Digest,
    /// The CRC32C of each chunk.
    pub chunk_crc32c: Vec<u32>,
}

fn describe(id: SnapshotId, stored: &StoredManifest, pinned_for: Vec<NodeId>) -> SnapshotMeta {
    let manifest = &stored.manifest;
    SnapshotMeta {
        id,
        index: manifest.index,
        term: manifest.term,
        bytes: manifest.total_bytes(),
        parts: manifest.parts.len() as u32,
        manifest_bytes: stored.encoded.len() as u64,
        created_at: manifest.created_at,
        pinned_for,
    }
}

/// Lists snapshots with their index and size, newest first. Of two at the same index, the one built
/// last is newer.
fn newest_first<'a>(
    stored: impl Iterator<Item = (&'a SnapshotId, &'a StoredManifest)>,
) -> Vec<(SnapshotId, Index, u64)> {
    let mut all: Vec<_> = stored.map(|(id, stored)| (*id, &stored.manifest)).collect();
    all.sort_by_key(|(_, manifest)| std::cmp::Reverse((manifest.index, manifest.created_at)));
    all.into_iter().map(|(id, manifest)| (id, manifest.index, manifest.total_bytes())).collect()
}

/// Compares a part with the checksums of its content, and describes the corruption.
fn compare(part: &Part, sums: &Sums) -> Option<String> {
    if sums.digest == part.digest && sums.bytes == part.bytes {
        return None;
    }
    let pairs = sums.chunk_crc32c.iter().zip(&part.chunk_crc32c);
    let bad: Vec<String> = pairs
        .enumerate()
        .filter(|(_, (found, expected))| found != expected)
        .take(8)
        .map(|(chunk, _)| chunk.to_string())
        .collect();
    let name = &part.name;
    let found = sums.bytes;
    let expected = part.bytes;
    Some(if found != expected {
        format!("part {name} has {found} bytes instead of {expected}")
    } else {
        format!("part {name} has the wrong digest; bad chunks: {}", bad.join(", "))
    })
}
