//! [`SnapshotStorage`]: turns raft-rs's request for a snapshot into an offer.

use std::ops::{Deref, DerefMut, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::{self, Entry};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use ratoon_snapshot_proto::Instant;

use super::{is_member, metadata, raft_snapshot};
use crate::{Offer, Transfers};

/// How long a request for a snapshot counts as current. A follower that waits for a snapshot asks
/// again with each heartbeat.
const DEMAND_LASTS: Duration = Duration::from_secs(10);

/// What a gate and its storage share.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Whether a follower has found no snapshot since the last save began or ended.
    pub is_new: bool,
    /// When followers have first and last asked in vain, without a pause.
    asked: Option<RangeInclusive<Instant>>,
    /// Whether followers get the snapshots of the application's own storage.
    pub sends_inline: bool,
}

impl Demand {
    /// Since when followers have been asking; `None` if none has asked recently.
    pub fn since(&self, now: Instant) -> Option<Instant> {
        let current = self.asked.as_ref().filter(|asked| now - *asked.end() < DEMAND_LASTS);
        current.map(|asked| *asked.start())
    }

    fn note_request(&mut self, now: Instant) {
        self.is_new = true;
        self.asked = Some(self.since(now).unwrap_or(now)..=now);
    }
}

/// Your `Storage`, except that `snapshot` returns an offer. It dereferences to your storage, whose
/// own `snapshot` is called only during a [migration](super::Gate::migrating).
#[derive(Clone, Debug)]
pub struct SnapshotStorage<S> {
    pub(super) inner: S,
    pub(super) transfers: Transfers,
    pub(super) demand: Arc<Mutex<Demand>>,
}

impl<S: Storage> SnapshotStorage<S> {
    /// Builds the offer for a follower. The follower keeps the snapshot that it was offered before,
    /// because it may be pulling that snapshot.
    fn offer(&self, index_min: u64, log_start: u64, to: u64) -> Option<eraftpb::Snapshot> {
        let mut stored = self.transfers.catalog().list();
        stored.sort_by_key(|meta| !meta.pinned_for.contains(&to));
        stored.retain(|meta| meta.index >= index_min.max(log_start));
        stored.into_iter().find_map(|meta| {
            // A snapshot that cannot be read is of no use, so the next snapshot is tried.
            let snapshot = self.transfers.snapshot(meta.id)?;
            let metadata = metadata(&snapshot).ok()?;
            // The log must continue the snapshot, which may be from an earlier log.
            let is_continued = self.inner.term(metadata.index) == Ok(metadata.term);
            if !is_continued || !is_member(metadata.get_conf_state(), to) {
                return None;
            }
            let offer = Offer { log_start, ..self.transfers.offer(&snapshot, to).ok()? };
            Some(raft_snapshot(metadata, &offer))
        })
    }
}

impl<S: Storage> Storage for SnapshotStorage<S> {
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        if self.demand.lock().sends_inline {
            return self.inner.snapshot(request_index, to);
        }
        let log_start = self.inner.first_index()?.saturating_sub(1);
        self.offer(request_index.max(1), log_start, to).ok_or_else(|| {
            self.demand.lock().note_request(self.transfers.now());
            raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable)
        })
    }

    fn initial_state(&self) -> raft::Result<RaftState> {
        self.inner.initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.inner.entries(low, high, max_size, context)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.inner.term(index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        self.inner.first_index()
    }

    fn last_index(&self) -> raft::Result<u64> {
        self.inner.last_index()
    }
}

impl<S> Deref for SnapshotStorage<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.inner
    }
}

impl<S> DerefMut for SnapshotStorage<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.inner
    }
}
