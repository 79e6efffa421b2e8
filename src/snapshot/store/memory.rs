//! An in-memory snapshot store, for the simulation and for tests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::pins::{PinPolicy, Pins, Retained};
use super::{
    PartReader, PartSource, SnapshotMeta, SnapshotStore, StoreError, StoredManifest, Sums,
    VerifyReport, compare, describe, newest_first,
};
use crate::manifest::{Manifest, encode_manifest};
use crate::{Digest, Index, Instant, NodeId, SnapshotId};

/// Keeps snapshots in memory: for a state that is in memory anyway, and for tests.
#[derive(Default, Debug)]
pub struct MemorySnapshotStore {
    policy: PinPolicy,
    inner: Mutex<Inner>,
}

#[derive(Default, Debug)]
struct Inner {
    stored: BTreeMap<SnapshotId, (StoredManifest, Vec<Bytes>)>,
    pins: Pins,
}

impl Inner {
    fn newest_first(&self) -> Vec<(SnapshotId, Index, u64)> {
        newest_first(self.stored.iter().map(|(id, (stored, _))| (id, stored)))
    }
}

impl MemorySnapshotStore {
    /// An empty store.
    pub fn new(policy: PinPolicy) -> Self {
        MemorySnapshotStore { policy, inner: Mutex::new(Inner::default()) }
    }

    /// Stores a snapshot; `parts` are in the order of the manifest.
    pub fn insert(
        &self,
        manifest: &Manifest,
        parts: Vec<Bytes>,
        now: Instant,
    ) -> Result<SnapshotMeta, StoreError> {
        let (id, encoded) = encode_manifest(manifest)?;
        for (part, bytes) in manifest.parts.iter().zip(&parts) {
            if let Some(problem) = compare(part, &sum_bytes(bytes, manifest.chunk_bytes)) {
                return Err(StoreError::Corrupt { what: format!("snapshot {id}"), problem });
            }
        }
        assert_eq!(parts.len(), manifest.parts.len(), "one part for each in the manifest");
        let stored = StoredManifest { manifest: Arc::new(manifest.clone()), encoded };
        self.lock().stored.insert(id, (stored, parts));
        self.retain(now);
        self.metadata(id).ok_or(StoreError::Unknown(id))
    }

    /// Removes all pins, as a restart of the process does.
    pub fn forget_pins(&self) {
        self.lock().pins = Pins::default();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

/// The checksums of a file with this content.
pub fn sum_bytes(bytes: &[u8], chunk_bytes: u32) -> Sums {
    Sums {
        bytes: bytes.len() as u64,
        digest: Digest::of(bytes),
        chunk_crc32c: bytes.chunks(chunk_bytes as usize).map(crc32c::crc32c).collect(),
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

impl SnapshotStore for MemorySnapshotStore {
    fn list(&self) -> Vec<SnapshotMeta> {
        let newest_first = self.lock().newest_first();
        newest_first.into_iter().filter_map(|(id, ..)| self.metadata(id)).collect()
    }

    fn metadata(&self, id: SnapshotId) -> Option<SnapshotMeta> {
        let inner = self.lock();
        let (stored, _) = inner.stored.get(&id)?;
        Some(describe(id, stored, inner.pins.receivers_of(id)))
    }

    fn manifest(&self, id: SnapshotId) -> Result<StoredManifest, StoreError> {
        let inner = self.lock();
        let stored = inner.stored.get(&id).map(|(stored, _)| stored.clone());
        stored.ok_or(StoreError::Unknown(id))
    }

    fn open_part(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        let inner = self.lock();
        let (_, parts) = inner.stored.get(&id).ok_or(StoreError::Unknown(id))?;
        let bytes = parts.get(part as usize).cloned();
        let bytes = bytes.ok_or_else(|| StoreError::Unexpected(format!("part {part}")))?;
        Ok(Arc::new(bytes))
    }

    fn find_part(&self, digest: Digest, bytes: u64) -> Option<PartSource> {
        let inner = self.lock();
        inner.stored.values().find_map(|(stored, parts)| {
            let same = |part: &crate::manifest::Part| part.digest == digest && part.bytes == bytes;
            let position = stored.manifest.parts.iter().position(same)?;
            Some(PartSource::Memory(parts[position].clone()))
        })
    }

    fn pin(&self, id: SnapshotId, receiver: NodeId, now: Instant) -> Result<(), StoreError> {
        let mut inner = self.lock();
        if !inner.stored.contains_key(&id) {
            return Err(StoreError::Unknown(id));
        }
        inner.pins.pin(id, receiver, now);
        Ok(())
    }

    fn unpin(&self, receiver: NodeId) {
        self.lock().pins.unpin(receiver);
    }

    fn log_starts_at(&self, index: Index) {
        self.lock().pins.log_starts_at(index);
    }

    fn retain(&self, now: Instant) -> Retained {
        let mut inner = self.lock();
        let stored = inner.newest_first();
        let retained = inner.pins.retain(&self.policy, &stored, now);
        for id in &retained.removed {
            inner.stored.remove(id);
            inner.pins.forget(*id);
        }
        retained
    }

    fn remove(&self, id: SnapshotId) -> Result<(), StoreError> {
        let mut inner = self.lock();
        inner.pins.forget(id);
        inner.stored.remove(&id).map(|_| ()).ok_or(StoreError::Unknown(id))
    }

    fn verify(&self, id: SnapshotId, _: &dyn Fn() -> bool) -> Result<VerifyReport, StoreError> {
        let (stored, parts) =
            self.lock().stored.get(&id).cloned().ok_or(StoreError::Unknown(id))?;
        let chunk_bytes = stored.manifest.chunk_bytes;
        let mut report = VerifyReport::default();
        for (part, bytes) in stored.manifest.parts.iter().zip(&parts) {
            report.bytes += bytes.len() as u64;
            report.problems.extend(compare(part, &sum_bytes(bytes, chunk_bytes)));
        }
        Ok(report)
    }

    fn set_aside(&self, id: SnapshotId, _reason: &str) -> Result<(), StoreError> {
        self.remove(id)
    }
}
