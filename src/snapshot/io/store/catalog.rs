//! [`Catalog`]: what a node knows about the snapshots in its store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use ratoon_snapshot_proto::limits::EMBEDDED_BYTES_MAX;
use ratoon_snapshot_proto::manifest::ManifestError;
use ratoon_snapshot_proto::{EmbeddedSnapshot, Index, Instant, NodeId, SnapshotId, Term, UnixTime};

use super::pins::Pins;
use super::{
    DigestCache, PartReader, PinPolicy, Retained, Snapshot, SnapshotStore, StoreError,
    StoredManifest, compare, is_transient,
};
use crate::logging::{Logger, emit};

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

/// The result of [`Catalog::verify`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VerifyReport {
    /// How much was read.
    pub bytes: u64,
    /// One sentence per corrupt part; empty if the snapshot is intact.
    pub problems: Vec<String>,
}

/// Lists the snapshots of any [`SnapshotStore`] without I/O, and decides which of them to keep.
///
/// Only the methods that return a [`StoreError`] for other reasons than an unknown id, and `retain`,
/// call the store. `now` is a reading of a monotonic clock, so that a change of the wall clock does
/// not break the pins of active receivers.
#[derive(Debug)]
pub struct Catalog {
    store: Arc<dyn SnapshotStore>,
    policy: PinPolicy,
    pub(super) digests: DigestCache,
    pub(super) logger: Logger,
    inner: Mutex<Inner>,
    /// Held while the store changes, because two threads may add or remove the same snapshot.
    changing: Mutex<()>,
}

#[derive(Default, Debug)]
struct Inner {
    entries: BTreeMap<SnapshotId, Entry>,
    pins: Pins,
    /// Snapshots that are no longer listed, but may still be in the store.
    doomed: BTreeSet<SnapshotId>,
}

#[derive(Debug)]
struct Entry {
    stored: StoredManifest,
    bytes: u64,
    /// It is alive while there is a [`Snapshot`] for this entry.
    held: Weak<()>,
}

impl Catalog {
    /// Reads the manifests of a store, and removes what interrupted saves have left there. A snapshot
    /// with a corrupt manifest is quarantined, and one of a newer version is an error.
    pub fn open(
        store: Arc<dyn SnapshotStore>,
        policy: PinPolicy,
        logger: impl Into<Logger>,
    ) -> Result<Catalog, StoreError> {
        let catalog = Catalog {
            store,
            policy,
            digests: DigestCache::default(),
            logger: logger.into(),
            inner: Mutex::default(),
            changing: Mutex::default(),
        };
        let ids = BTreeSet::from_iter(catalog.store.list()?);
        catalog.store.compact(&|id| ids.contains(&id))?;

        for id in ids {
            match catalog.store.metadata(id) {
                Ok(stored) => catalog.inner.lock().insert(stored),
                // It is intact, and a quarantine may delete it.
                Err(error @ StoreError::Manifest(ManifestError::Format { .. })) => {
                    return Err(error);
                }
                Err(error @ StoreError::Manifest(_)) => {
                    catalog.quarantine(id, &error.to_string())?
                }
                Err(error) => return Err(error),
            }
        }
        Ok(catalog)
    }

    #[cfg(feature = "tokio")]
    pub(crate) fn logger(&self) -> &Logger {
        &self.logger
    }

    /// The store.
    pub fn store(&self) -> &dyn SnapshotStore {
        &*self.store
    }

    /// All snapshots, newest first.
    pub fn list(&self) -> Vec<SnapshotMeta> {
        let inner = self.inner.lock();
        inner.newest_first().into_iter().filter_map(|(id, ..)| inner.metadata(id)).collect()
    }

    /// Returns the metadata of a snapshot; `None` if it is not in the store.
    pub fn metadata(&self, id: SnapshotId) -> Option<SnapshotMeta> {
        self.inner.lock().metadata(id)
    }

    /// Returns the manifest of a snapshot, which lists its files.
    pub fn manifest(&self, id: SnapshotId) -> Result<StoredManifest, StoreError> {
        let stored = self.inner.lock().entries.get(&id).map(|entry| entry.stored.clone());
        stored.ok_or(StoreError::Unknown(id))
    }

    /// Returns a handle to a snapshot. `retain` spares the snapshot while the handle exists.
    pub fn hold(&self, id: SnapshotId) -> Result<Snapshot, StoreError> {
        self.inner.lock().hold(id, &self.store)
    }

    /// Opens a part for reading. `part` is a position in the manifest.
    pub fn open_part(&self, id: SnapshotId, part: u32) -> Result<Arc<dyn PartReader>, StoreError> {
        self.store.stream(id, part)
    }

    /// Lists a snapshot after `save` has put it into the store. Does not call `save` if the snapshot is
    /// listed already.
    pub fn add(
        &self,
        stored: &StoredManifest,
        save: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<Snapshot, StoreError> {
        let _changing = self.changing.lock();
        if let Ok(known) = self.hold(stored.id) {
            return Ok(known);
        }
        // An earlier copy may be partly removed.
        if self.inner.lock().doomed.contains(&stored.id) {
            self.remove_doomed()?;
        }
        save()?;

        let mut inner = self.inner.lock();
        inner.insert(stored.clone());
        inner.hold(stored.id, &self.store)
    }

    /// Pins a snapshot for a receiver, in place of the receiver's previous pin, or renews the pin.
    pub fn pin(&self, id: SnapshotId, receiver: NodeId, now: Instant) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();
        if !inner.entries.contains_key(&id) {
            return Err(StoreError::Unknown(id));
        }
        inner.pins.pin(id, receiver, now);
        Ok(())
    }

    /// Releases the pin of a receiver, if it has one.
    pub fn unpin(&self, receiver: NodeId) {
        self.inner.lock().pins.unpin(receiver);
    }

    /// Removes all pins, as a restart of the process does.
    pub fn forget_pins(&self) {
        self.inner.lock().pins = Pins::default();
    }

    /// Notes that the log now begins after this index, so that `retain` removes older snapshots
    /// without a pin.
    pub fn log_starts_at(&self, index: Index) {
        self.inner.lock().pins.log_starts_at(index);
    }

    /// Breaks pins that exceed their budgets, then removes old snapshots without a pin or a handle.
    pub fn retain(&self, now: Instant) -> Retained {
        let _changing = self.changing.lock();
        let retained = self.inner.lock().retain(&self.policy, now);
        for (receiver, snapshot) in &retained.broken {
            emit!(self.logger, Warn, "a pin exceeds its budget and is released",
                "receiver" => receiver, "snapshot" => snapshot);
        }
        if let Err(error) = self.remove_doomed() {
            // The next call retries.
            emit!(self.logger, Warn, "an old snapshot was not removed", "error" => error);
        }
        retained
    }

    /// Removes a snapshot, even if it is pinned.
    pub fn remove(&self, id: SnapshotId) -> Result<(), StoreError> {
        let _changing = self.changing.lock();
        self.manifest(id)?;
        self.inner.lock().doom(id);
        self.remove_doomed()
    }

    fn remove_doomed(&self) -> Result<(), StoreError> {
        let doomed = self.inner.lock().doomed.clone();
        if !doomed.is_empty() {
            self.store.compact(&|id| !doomed.contains(&id))?;
            self.inner.lock().doomed.clear();
        }
        Ok(())
    }

    /// Reads all parts. May stop early, and report that as a problem, once `is_wanted` returns false.
    pub fn verify(
        &self,
        id: SnapshotId,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<VerifyReport, StoreError> {
        let snapshot = self.hold(id)?;
        let mut report = VerifyReport::default();
        for (position, part) in (0..).zip(&snapshot.manifest().parts) {
            if !is_wanted() {
                report.problems.push("the verification was cancelled".to_owned());
                break;
            }
            match snapshot.sum(position) {
                Ok(sums) => {
                    report.bytes += sums.bytes;
                    report.problems.extend(compare(part, &sums));
                }
                Err(error) if is_transient(&error) => {
                    return Err(StoreError::io(format!("verifying snapshot {id}"), error));
                }
                Err(error) => report.problems.push(format!("part {}: {error}", part.name)),
            }
        }
        Ok(report)
    }

    /// Quarantines a corrupt snapshot: it is no longer used, and the store may keep it for diagnosis.
    pub fn set_aside(&self, id: SnapshotId, reason: &str) -> Result<(), StoreError> {
        // The live state may share the corrupt files.
        for file in self.hold(id)?.corrupt_files() {
            self.digests.note_corrupt(file);
        }
        let _changing = self.changing.lock();
        self.quarantine(id, reason)
    }

    fn quarantine(&self, id: SnapshotId, reason: &str) -> Result<(), StoreError> {
        let moved = self.store.quarantine(id);
        // Only the last step may have failed.
        if moved.is_ok() || matches!(self.store.metadata(id), Err(StoreError::Unknown(_))) {
            self.inner.lock().forget(id);
        }
        moved?;
        emit!(self.logger, Warn, "a corrupt snapshot was quarantined", "snapshot" => id, "reason" => reason);
        Ok(())
    }

    /// Reads a snapshot of at most 4 MiB, so that it can travel with its offer.
    pub fn embed(&self, id: SnapshotId) -> Result<EmbeddedSnapshot, StoreError> {
        let StoredManifest { manifest, encoded, .. } = self.manifest(id)?;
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

impl Inner {
    fn insert(&mut self, stored: StoredManifest) {
        let bytes = stored.manifest.total_bytes();
        self.entries.insert(stored.id, Entry { stored, bytes, held: Weak::new() });
    }

    fn forget(&mut self, id: SnapshotId) {
        self.entries.remove(&id);
        self.pins.forget(id);
    }

    fn doom(&mut self, id: SnapshotId) {
        self.forget(id);
        self.doomed.insert(id);
    }

    fn hold(
        &mut self,
        id: SnapshotId,
        store: &Arc<dyn SnapshotStore>,
    ) -> Result<Snapshot, StoreError> {
        let entry = self.entries.get_mut(&id).ok_or(StoreError::Unknown(id))?;
        let token = entry.held.upgrade().unwrap_or_default();
        entry.held = Arc::downgrade(&token);
        Ok(Snapshot::new(entry.stored.clone(), store.clone(), token))
    }

    fn metadata(&self, id: SnapshotId) -> Option<SnapshotMeta> {
        let Entry { stored: StoredManifest { manifest, encoded, .. }, bytes, .. } =
            self.entries.get(&id)?;
        Some(SnapshotMeta {
            id,
            index: manifest.index,
            term: manifest.term,
            bytes: *bytes,
            parts: manifest.parts.len() as u32,
            manifest_bytes: encoded.len() as u64,
            created_at: manifest.created_at,
            pinned_for: self.pins.receivers_of(id),
        })
    }

    /// Lists snapshots with their index and size. Of two at the same index, the one built last is newer.
    fn newest_first(&self) -> Vec<(SnapshotId, Index, u64)> {
        let mut all: Vec<&Entry> = self.entries.values().collect();
        all.sort_by_key(|entry| {
            let manifest = &entry.stored.manifest;
            std::cmp::Reverse((manifest.index, manifest.created_at))
        });
        all.iter()
            .map(|entry| (entry.stored.id, entry.stored.manifest.index, entry.bytes))
            .collect()
    }

    fn retain(&mut self, policy: &PinPolicy, now: Instant) -> Retained {
        let mut retained = self.pins.retain(policy, &self.newest_first(), now);
        retained.removed.retain(|id| self.entries[id].held.strong_count() == 0);
        retained.removed.iter().for_each(|id| self.doom(*id));
        retained
    }
}
