//! Snapshots in memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_snapshot_proto::SnapshotId;
use ratoon_snapshot_proto::manifest::{Part, sum_bytes};

use super::{PartReader, SnapshotStore, StoreError, StoredManifest, compare, no_such_part};

/// Keeps snapshots in memory, so that they are gone after a restart. Use it in tests, or if the state
/// itself is durable and small.
#[derive(Default, Debug)]
pub struct MemorySnapshotStore(Mutex<BTreeMap<SnapshotId, (StoredManifest, Vec<Bytes>)>>);

impl MemorySnapshotStore {
    /// Like [`save`](SnapshotStore::save), for files that are in memory, in the order of the manifest.
    ///
    /// # Errors
    ///
    /// The files do not match the manifest.
    pub fn insert(&self, stored: &StoredManifest, parts: Vec<Bytes>) -> Result<(), StoreError> {
        let manifest = &stored.manifest;
        let corrupt =
            |problem| StoreError::Corrupt { what: format!("snapshot {}", stored.id), problem };
        if parts.len() != manifest.parts.len() {
            return Err(corrupt(format!("it has {} parts", parts.len())));
        }
        for (part, content) in manifest.parts.iter().zip(&parts) {
            if let Some(problem) = compare(part, &sum_bytes(content, manifest.chunk_bytes)) {
                return Err(corrupt(problem));
            }
        }
        self.0.lock().insert(stored.id, (stored.clone(), parts));
        Ok(())
    }
}

impl SnapshotStore for MemorySnapshotStore {
    fn save(&self, stored: &StoredManifest, directory: &Path) -> Result<(), StoreError> {
        let read = |part: &Part| {
            let content = fs::read(directory.join(&part.name));
            content
                .map(Bytes::from)
                .map_err(|cause| StoreError::io(format!("reading {}", part.name), cause))
        };
        self.insert(stored, stored.manifest.parts.iter().map(read).collect::<Result<_, _>>()?)
    }

    fn stream(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        let snapshots = self.0.lock();
        let (_, parts) = snapshots.get(&id).ok_or(StoreError::Unknown(id))?;
        Ok(Arc::new(parts.get(part as usize).ok_or_else(|| no_such_part(part))?.clone()))
    }

    fn metadata(&self, id: SnapshotId) -> Result<StoredManifest, StoreError> {
        self.0.lock().get(&id).map(|(stored, _)| stored.clone()).ok_or(StoreError::Unknown(id))
    }

    fn list(&self) -> Result<Vec<SnapshotId>, StoreError> {
        Ok(self.0.lock().keys().copied().collect())
    }

    fn compact(&self, keep: &dyn Fn(SnapshotId) -> bool) -> Result<(), StoreError> {
        self.0.lock().retain(|id, _| keep(*id));
        Ok(())
    }
}

impl PartReader for Bytes {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let range = usize::try_from(offset).ok().and_then(|start| {
            start.checked_add(length).filter(|end| *end <= self.len()).map(|end| start..end)
        });
        Ok(self.slice(range.ok_or(io::ErrorKind::UnexpectedEof)?))
    }
}
