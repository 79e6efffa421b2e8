//! The handle to a stored snapshot.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::files::{PartFile, open_part_file};
use crate::manifest::{Manifest, Part};
use crate::store::{PartReader, StoreError, StoredManifest};
use crate::{Index, SnapshotId, SnapshotReference, SnapshotSource, Term};

/// A complete snapshot in a [`DiskSnapshotStore`](super::DiskSnapshotStore).
///
/// The store keeps it while there is a handle, unless it turns out to be corrupt. Clones are cheap.
#[derive(Clone)]
pub struct Snapshot {
    id: SnapshotId,
    stored: StoredManifest,
    directory: PathBuf,
    _held: Arc<()>,
}

impl Snapshot {
    pub(super) fn new(
        id: SnapshotId,
        stored: StoredManifest,
        directory: PathBuf,
        held: Arc<()>,
    ) -> Snapshot {
        Snapshot { id, stored, directory, _held: held }
    }

    /// The digest of its manifest. Its receivers know it by the same id.
    pub fn id(&self) -> SnapshotId {
        self.id
    }

    /// It contains all entries up to this index.
    pub fn index(&self) -> Index {
        self.stored.manifest.index
    }

    /// The term of that entry.
    pub fn term(&self) -> Term {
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

    /// Where its files are. Only read them: other snapshots and the live state may share them.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    #[cfg(feature = "object-store")]
    pub(crate) fn encoded_manifest(&self) -> &bytes::Bytes {
        &self.stored.encoded
    }

    /// Opens the file at this position in the manifest.
    pub fn open_part(&self, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        let Some(Part { name, .. }) = self.manifest().parts.get(part as usize) else {
            return Err(StoreError::Unexpected(format!("part {part}")));
        };
        let file = open_part_file(&self.directory.join(name)).map_err(|cause| {
            StoreError::io(format!("opening part {name} of {}", self.id), cause)
        })?;
        Ok(Arc::new(PartFile(file)))
    }

    /// Tells a receiver to pull it from these sources.
    pub fn reference(&self, sources: Vec<SnapshotSource>) -> SnapshotReference {
        self.stored.reference(self.id, sources)
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("id", &self.id)
            .field("index", &self.index())
            .finish_non_exhaustive()
    }
}
