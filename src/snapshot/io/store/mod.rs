//! Where snapshots are kept, and how they get there. All functions block.
//!
//! ```text
//!  a build ──┐                       ┌── Catalog: the list, pins and handles, in memory
//!            ├──► SnapshotManager ───┤
//!  Staging ──┘                       └── SnapshotStore: on disk, in memory, or in a bucket
//! ```

mod bases;
mod build;
mod catalog;
mod digest_cache;
mod disk;
mod files;
mod inspect;
mod manager;
mod memory;
mod pins;
mod snapshot;
mod staging;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use ratoon_snapshot_proto::manifest::{
    Manifest, ManifestError, Part, Sums, decode_manifest, encode_manifest,
};
use ratoon_snapshot_proto::{SnapshotId, SnapshotReference, SnapshotSource};
use thiserror::Error;

pub use bases::{Bases, PartSource};
pub use build::{BuildOptions, build_manifest, list_files};
pub use catalog::{Catalog, SnapshotMeta, VerifyReport};
pub use digest_cache::{DigestCache, FileIdentity};
pub use disk::DiskSnapshotStore;
pub use files::{FreeBytes, copy, link_or_copy, link_parts};
pub use manager::SnapshotManager;
pub use memory::MemorySnapshotStore;
pub use pins::{PinPolicy, Retained};
pub use snapshot::Snapshot;
pub use staging::{StagedPull, Staging, StagingOptions};

/// Keeps finished snapshots: on disk, in memory, in a bucket, or wherever you implement it.
///
/// A store only keeps bytes. Its user verifies them, decides what to keep, and calls `save`, `compact`
/// and `quarantine` one at a time. A store belongs to one node of one Raft group. All methods may block.
pub trait SnapshotStore: fmt::Debug + Send + Sync + 'static {
    /// Stores a snapshot whose files are below `directory`. It may move them, or the whole directory.
    ///
    /// The snapshot is durable when this returns. Until then it is not listed, whatever fails or crashes.
    /// Saving a snapshot that the store has already changes nothing.
    fn save(&self, stored: &StoredManifest, directory: &Path) -> Result<(), StoreError>;

    /// Opens the file at this position in the manifest, to be read in pieces.
    fn stream(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError>;

    /// Returns the manifest of a snapshot without reading its files, or [`StoreError::Unknown`].
    fn metadata(&self, id: SnapshotId) -> Result<StoredManifest, StoreError>;

    /// The complete snapshots, in any order.
    fn list(&self) -> Result<Vec<SnapshotId>, StoreError>;

    /// Removes each snapshot, complete or not, for which `keep` returns false. Whatever fails or crashes,
    /// a snapshot that is still listed is complete.
    fn compact(&self, keep: &dyn Fn(SnapshotId) -> bool) -> Result<(), StoreError>;

    /// Stops listing a corrupt snapshot. By default, it is removed.
    fn quarantine(&self, id: SnapshotId) -> Result<(), StoreError> {
        self.compact(&|other| other != id)
    }

    /// The local directory of a snapshot's files, if the store has one. Files are then hard-linked instead
    /// of copied. It must not block.
    fn directory(&self, _id: SnapshotId) -> Option<PathBuf> {
        None
    }

    /// How other nodes reach the store without this node, if they can. Offers then name it as a second
    /// source. It must not block.
    fn source(&self) -> Option<SnapshotSource> {
        None
    }
}

/// Reads one file of a stored snapshot.
pub trait PartReader: Send + Sync {
    /// Reads `length` bytes from `offset`. A shorter file is an error of the kind `UnexpectedEof`.
    ///
    /// Repeated errors get the snapshot quarantined, unless they are of the kind `HostUnreachable`.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes>;
}

/// The manifest of a snapshot, which lists its files. A store keeps the encoded bytes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoredManifest {
    /// The digest of the encoded bytes.
    pub id: SnapshotId,
    /// The decoded manifest.
    pub manifest: Arc<Manifest>,
    /// The encoded manifest.
    pub encoded: Bytes,
}

impl StoredManifest {
    /// Encodes a manifest. Fails if it breaks a rule or a limit.
    pub fn encode(manifest: Manifest) -> Result<StoredManifest, StoreError> {
        let (id, encoded) = encode_manifest(&manifest)?;
        Ok(StoredManifest { id, manifest: Arc::new(manifest), encoded })
    }

    /// Decodes the bytes that a store has kept. Fails if they are not the manifest of this snapshot.
    pub fn decode(id: SnapshotId, encoded: Bytes) -> Result<StoredManifest, StoreError> {
        Ok(StoredManifest { id, manifest: Arc::new(decode_manifest(id, &encoded)?), encoded })
    }

    /// Tells a receiver to pull the snapshot from these sources.
    pub fn reference(&self, sources: Vec<SnapshotSource>) -> SnapshotReference {
        SnapshotReference {
            id: self.id,
            cluster: self.manifest.cluster,
            total_bytes: self.manifest.total_bytes(),
            parts: self.manifest.parts.len() as u32,
            manifest_bytes: self.encoded.len() as u64,
            sources,
        }
    }
}

/// Why a store has failed.
#[derive(Debug, Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages explain the fields")]
pub enum StoreError {
    /// The file system or the bucket failed. Retry if the cause may be temporary; the snapshot is unchanged.
    #[error("{attempted}: {cause}")]
    Io {
        attempted: String,
        #[source]
        cause: io::Error,
    },
    /// Not enough disk space besides the reserve. Retry when there is more.
    #[error("{needed} bytes are needed, {free} are free besides the reserve")]
    DiskFull { needed: u64, free: u64 },
    /// The file system has refused a write for lack of space. Retry when there is more.
    #[error("{attempted}: the disk is full")]
    NoSpace { attempted: String },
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
    /// Distinguishes a full disk from other errors, and unwraps a `StoreError` that was converted.
    pub fn io(attempted: impl Into<String>, cause: io::Error) -> Self {
        let cause = match cause.downcast() {
            Ok(own) => return own,
            Err(cause) => cause,
        };
        match cause.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                StoreError::NoSpace { attempted: attempted.into() }
            }
            _ => StoreError::Io { attempted: attempted.into(), cause },
        }
    }

    /// Whether the operation can succeed later because the store was unreachable, or the process was short of
    /// file descriptors or memory.
    pub fn is_transient(&self) -> bool {
        matches!(self, StoreError::Io { cause, .. } if is_transient(cause))
    }

    /// Whether the operation can succeed once there is more disk space.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, StoreError::DiskFull { .. } | StoreError::NoSpace { .. })
    }
}

/// Whether the process lacks file descriptors or memory, or cannot reach a remote store. That says
/// nothing about the file, so it must never count as corruption.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    use rustix::io::Errno;
    error.kind() == io::ErrorKind::HostUnreachable
        || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> io::Error {
        let kind = match &error {
            StoreError::Io { cause, .. } => cause.kind(),
            StoreError::DiskFull { .. } | StoreError::NoSpace { .. } => io::ErrorKind::StorageFull,
            StoreError::Corrupt { .. } => io::ErrorKind::InvalidData,
            StoreError::Unknown(_) => io::ErrorKind::NotFound,
            StoreError::Locked(_) => io::ErrorKind::ResourceBusy,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

fn no_such_part(part: u32) -> StoreError {
    StoreError::io(format!("opening part {part}"), io::ErrorKind::NotFound.into())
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
