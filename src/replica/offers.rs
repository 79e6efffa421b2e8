//! The snapshots of a node: offers and retains them, and turns a pulled snapshot into the next
//! generation of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use ratoon_model::manifest;
use ratoon_model::proto::internal::v1::{EmbeddedSnapshot, Envelope};
use ratoon_model::storage::{Generations, StateStorage, Storage, StorageError};
use ratoon_model::types::{ClusterId, Index, Instant, NodeId, Pin, SnapshotId};
use ratoon_raft::{Offer, SnapshotMeta};
use ratoon_snapshot_io::store::{Catalog, Retained, StoreError};
use ratoon_store::{StateError, load_supported};
use slog::{Logger, debug, info};

use super::{Live, Prepared};

/// Why a pulled snapshot did not become a generation.
#[derive(Debug)]
pub enum PrepareError {
    /// The snapshot cannot be used here. Reject it.
    Unusable(String),
    /// A local failure: a full disk, or too many open files. Retry: the pulled data is valid.
    Local(String),
    /// This release lacks its feature level, and no other snapshot would help. Halt.
    Unsupported(StateError),
}

pub struct Snapshots<S: Storage> {
    node: NodeId,
    cluster: ClusterId,
    storage: Arc<S>,
    pub(super) live: Arc<Live<S::State>>,
    store: Arc<Catalog>,
    logger: Logger,
    /// Receivers that have a pin in the store.
    pinned: Mutex<BTreeSet<NodeId>>,
}

impl<S: Storage> Snapshots<S> {
    pub fn new(
        (cluster, node): (ClusterId, NodeId),
        storage: Arc<S>,
        live: Arc<Live<S::State>>,
        store: Arc<Catalog>,
        logger: Logger,
    ) -> Self {
        Snapshots { node, cluster, storage, live, store, logger, pinned: Mutex::default() }
    }

    /// The newest stored snapshot.
    pub fn newest(&self) -> Option<Offer> {
        self.store.list().first().and_then(|newest| self.offer(newest.id))
    }

    /// The data that the Raft core needs to offer a stored snapshot.
    pub fn offer(&self, id: SnapshotId) -> Option<Offer> {
        let stored = self.store.manifest(id).ok()?;
        let manifest = &stored.manifest;
        manifest::check(manifest).ok()?;
        Some(Offer {
            meta: SnapshotMeta::of(id, manifest),
            total_bytes: manifest.total_bytes(),
            parts: manifest.parts.len() as u32,
            manifest_bytes: stored.encoded.len() as u64,
        })
    }

    /// Adds a stored snapshot to the frame that offers it. Fails if it is too large.
    pub fn embed(&self, id: SnapshotId, frame: &mut Envelope) -> Result<(), StoreError> {
        let ratoon_snapshot_proto::EmbeddedSnapshot { manifest, parts } = self.store.embed(id)?;
        frame.embedded = Some(EmbeddedSnapshot { manifest, parts });
        Ok(())
    }

    /// Applies the replicated pins to the store. Ignores pins of snapshots on other nodes. A receiver of key ranges
    /// names itself as the source, because only it has that snapshot.
    pub fn set_pins(&self, pins: &[Pin], now: Instant) {
        let mut wanted = BTreeMap::new();
        for pin in pins {
            if let Some((id, source)) = pin.snapshot
                && source == self.node
                && source != pin.receiver
            {
                wanted.insert(pin.receiver, id);
            }
        }
        let mut pinned = self.pinned.lock();
        for receiver in std::mem::take(&mut *pinned) {
            if !wanted.contains_key(&receiver) {
                self.store.unpin(receiver.0);
            }
        }
        for (receiver, id) in wanted {
            match self.store.pin(id, receiver.0, now) {
                Ok(()) => {
                    pinned.insert(receiver);
                }
                Err(error) => info!(self.logger, "a pinned snapshot is not in the store";
                    "receiver" => receiver.0, "error" => %error),
            }
        }
    }

    /// Tells the store that the log now begins after this index, so older snapshots cannot be
    /// offered any more.
    pub fn log_starts_at(&self, index: Index) {
        self.store.log_starts_at(index);
    }

    /// Removes snapshots that are no longer needed. Call it only after the pins are known.
    pub fn retain(&self, now: Instant) -> Retained {
        self.store.retain(now)
    }

    /// Turns a pulled snapshot into the next generation, which is not live yet. Everything that can
    /// fail happens here, before raft-rs gets the snapshot. `open` creates and opens the state of
    /// that generation.
    pub fn prepare(
        &self,
        meta: &SnapshotMeta,
        open: impl FnOnce(u64) -> Result<S::State, PrepareError>,
    ) -> Result<u64, PrepareError> {
        if self.live.transfer.repaired().is_none_or(|(repaired, _)| repaired.id != meta.id) {
            return self.prepare_generation(meta, open);
        }
        let open_and_clear_store = |generation| {
            let db = open(generation)?;
            // The snapshots of a corrupt state must not outlast it: a restarted node would offer
            // them. They go only now, because `open` takes its files from the store.
            for stored in self.store.list() {
                let removed = self.store.remove(stored.id);
                removed.map_err(|error| PrepareError::Unusable(error.to_string()))?;
            }
            Ok(db)
        };
        // A repair makes its own next attempt, which also checks the staged files again.
        self.prepare_generation(meta, open_and_clear_store).map_err(|error| match error {
            PrepareError::Local(reason) => PrepareError::Unusable(reason),
            other => other,
        })
    }

    fn prepare_generation(
        &self,
        meta: &SnapshotMeta,
        open: impl FnOnce(u64) -> Result<S::State, PrepareError>,
    ) -> Result<u64, PrepareError> {
        let mut prepared = self.live.lock_prepared();
        let local = |error: StorageError| PrepareError::Local(error.to_string());
        let generation = self.storage.directory().next_generation().map_err(local)?;
        let db = open(generation)?;
        let unusable = |problem: String| Err(PrepareError::Unusable(problem));
        let state = match load_supported(&*db.view(), &self.live.release, self.live.features) {
            Ok(state) => state,
            Err(error @ StateError::Unsupported(_)) => {
                return Err(PrepareError::Unsupported(error));
            }
            Err(error) => return unusable(error.to_string()),
        };
        let promised = (meta.index, meta.term, &meta.conf_state);
        let found = (state.applied(), state.applied_term(), state.conf_state());
        if promised != found {
            return unusable(format!("its manifest says {promised:?}, but it contains {found:?}"));
        }
        if state.cluster() != self.cluster {
            return unusable(format!("it belongs to cluster {}", state.cluster()));
        }
        *prepared = Some(Prepared { id: meta.id, generation, db, state });
        Ok(generation)
    }

    /// Discards a snapshot that is not needed, and removes the generation that was prepared from
    /// it. The generation has hard links to the pulled files, which would still take up disk space.
    pub fn discard(&self, id: SnapshotId) {
        let mut prepared = self.live.lock_prepared();
        prepared.take_if(|prepared| prepared.id == id);
        // `next_generation` removes all generations after the live one.
        if prepared.is_none()
            && let Err(error) = self.storage.directory().next_generation()
        {
            debug!(self.logger, "an unused generation could not be removed yet"; "error" => %error);
        }
    }
}
