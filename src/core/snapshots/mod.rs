//! The interface of snapshot stores, with an in-memory implementation and the retention rules.

mod digest_cache;
mod memory;
mod pins;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use thiserror::Error;

use crate::manifest::{Manifest, ManifestError, Part};
use crate::types::{Digest, Index, NodeId, SnapshotId, Term};

pub use digest_cache::{DigestCache, FileIdentity};
pub use memory::{MemorySnapshotStore, sum_bytes};
pub use pins::{PinPolicy, Pins, Retained};

#[derive(Debug, Error)]
pub enum StoreError {
    /// The file system failed. Retry if the cause may be temporary; the snapshot is unchanged.
    #[error("{attempted}: {cause}")]
    Io { attempted: String, cause: io::Error },
    /// Not enough disk space besides the reserve. Retry when there is more.
    #[error("{needed} bytes are needed, {free} are free besides the reserve")]
    DiskFull { needed: u64, free: u64 },
    /// Reject.
    #[error("snapshot {0} is not in the store")]
    Unknown(SnapshotId),
    /// Stored data differs from what was written. Reject; verify or rebuild.
    #[error("{what} is damaged: {problem}")]
    Damaged {
        /// The file or directory.
        what: String,
        problem: String,
    },
    /// Reject.
    #[error("manifest: {0}")]
    Manifest(#[from] ManifestError),
    /// A checkpoint has a file that no snapshot may contain. Reject: a bug, or a foreign directory.
    #[error("a checkpoint contains {0:?}, which is not part of a snapshot")]
    Unexpected(String),
    /// The snapshot is too large for mode `embedded`. Reject; stream it.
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

/// The metadata of a stored snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    pub id: SnapshotId,
    /// The snapshot contains all entries up to this index.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    pub bytes: u64,
    pub parts: u32,
    pub manifest_bytes: u64,
    /// By the clock of the node that built it.
    pub created_unix_ms: u64,
    /// Sorted.
    pub pinned_for: Vec<NodeId>,
}

/// A manifest, decoded and encoded.
#[derive(Clone, Debug)]
pub struct StoredManifest {
    pub manifest: Arc<Manifest>,
    /// The bytes whose digest is the snapshot's id.
    pub encoded: Bytes,
}

/// The location of a part.
#[derive(Clone, Debug)]
pub enum PartSource {
    /// The file may be hard-linked.
    File(PathBuf),
    Memory(Bytes),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VerifyReport {
    pub bytes: u64,
    /// One sentence per damaged part; empty if the snapshot is intact.
    pub problems: Vec<String>,
}

/// Reads one part, even after its snapshot was removed.
pub trait PartReader: Send + Sync {
    /// Reads `length` bytes from `offset`; a shorter part is an error.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes>;
}

/// Stores finished snapshots. `now_ms` is the time of a monotonic clock, so that a change of the
/// wall clock does not break the pins of active receivers.
pub trait SnapshotStore: Send + Sync {
    /// All snapshots, newest first.
    fn list(&self) -> Vec<SnapshotMeta>;

    fn metadata(&self, id: SnapshotId) -> Option<SnapshotMeta>;

    fn manifest(&self, id: SnapshotId) -> Result<StoredManifest, StoreError>;

    /// `part` is a position in the manifest.
    fn open_part(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError>;

    /// Finds a part with this digest and length in any snapshot, without checking its content.
    fn find_part(&self, digest: Digest, bytes: u64) -> Option<PartSource>;

    /// Pins a snapshot for a receiver, in place of the receiver's previous pin, or renews the pin.
    fn pin(&self, id: SnapshotId, receiver: NodeId, now_ms: u64) -> Result<(), StoreError>;

    fn unpin(&self, receiver: NodeId);

    /// The log now begins after this index: `retain` removes older snapshots without a pin.
    fn log_starts_at(&self, index: Index);

    /// Breaks pins that exceed their budgets, then removes old snapshots without a pin.
    fn retain(&self, now_ms: u64) -> Retained;

    /// Removes a snapshot, even if it is pinned.
    fn remove(&self, id: SnapshotId) -> Result<(), StoreError>;

    /// Reads all parts. May stop early, and report that as a problem, once `is_wanted` returns false.
    fn verify(
        &self,
        id: SnapshotId,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<VerifyReport, StoreError>;

    /// Quarantines a damaged snapshot: it is no longer used, but its files are kept for diagnosis.
    fn set_aside(&self, id: SnapshotId, reason: &str) -> Result<(), StoreError>;
}

/// Length and checksums of a part, computed from its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sums {
    pub bytes: u64,
    pub digest: Digest,
    /// One per chunk.
    pub chunk_crc32c: Vec<u32>,
}

pub fn describe(id: SnapshotId, stored: &StoredManifest, pinned_for: Vec<NodeId>) -> SnapshotMeta {
    let manifest = &stored.manifest;
    SnapshotMeta {
        id,
        index: manifest.index,
        term: manifest.term,
        bytes: manifest.total_bytes(),
        parts: manifest.parts.len() as u32,
        manifest_bytes: stored.encoded.len() as u64,
        created_unix_ms: manifest.created_unix_ms,
        pinned_for,
    }
}

/// Lists snapshots with their index and size, newest first. Of two at the same index, the one built
/// last is newer.
pub fn newest_first<'a>(
    stored: impl Iterator<Item = (&'a SnapshotId, &'a StoredManifest)>,
) -> Vec<(SnapshotId, Index, u64)> {
    let mut all: Vec<_> = stored.map(|(id, stored)| (*id, &stored.manifest)).collect();
    all.sort_by_key(|(_, manifest)| std::cmp::Reverse((manifest.index, manifest.created_unix_ms)));
    all.into_iter().map(|(id, manifest)| (id, manifest.index, manifest.total_bytes())).collect()
}

/// Compares a part with the checksums of its content, and describes the damage.
pub fn compare(part: &Part, sums: &Sums) -> Option<String> {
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
