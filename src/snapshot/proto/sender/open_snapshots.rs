//! Stored snapshots that are in use or quarantined.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::SnapshotId;

use super::OpenSnapshot;

/// A snapshot is quarantined after this many consecutive read failures: either it was removed, or
/// the disk fails.
const READ_FAILURES_MAX: u32 = 3;
/// The maximum number of quarantined snapshots that are remembered. Above it, the snapshot with the
/// smallest id is forgotten. If that is requested again, the source detects the corruption again.
const QUARANTINED_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The snapshots in use; `None` while a snapshot is being opened.
    in_use: BTreeMap<SnapshotId, Option<Arc<OpenSnapshot>>>,
    /// The quarantined snapshots, each with the reason.
    quarantined: BTreeMap<SnapshotId, String>,
    /// Consecutive read failures.
    read_failures: BTreeMap<SnapshotId, u32>,
}

impl Snapshots {
    pub(super) fn get(&self, id: SnapshotId) -> Option<&Arc<OpenSnapshot>> {
        self.in_use.get(&id)?.as_ref()
    }

    /// Marks a snapshot as in use. Returns true if it must be opened first.
    pub(super) fn begin_opening(&mut self, id: SnapshotId) -> bool {
        let is_new = !self.in_use.contains_key(&id);
        self.in_use.entry(id).or_insert(None);
        is_new
    }

    pub(super) fn insert(&mut self, id: SnapshotId, open: Arc<OpenSnapshot>) {
        self.in_use.insert(id, Some(open));
    }

    pub(super) fn remove(&mut self, id: SnapshotId) {
        self.in_use.remove(&id);
    }

    /// Removes the open snapshots that are not used, and returns them.
    pub(super) fn release_unused(
        &mut self,
        is_used: impl Fn(SnapshotId) -> bool,
    ) -> Vec<SnapshotId> {
        let open = self.in_use.iter().filter(|(_, open)| open.is_some()).map(|(id, _)| *id);
        let unused: Vec<SnapshotId> = open.filter(|id| !is_used(*id)).collect();
        self.in_use.retain(|id, _| !unused.contains(id));
        unused
    }

    pub(super) fn quarantine_reason(&self, id: SnapshotId) -> Option<&String> {
        self.quarantined.get(&id)
    }

    pub(super) fn quarantine(&mut self, id: SnapshotId, reason: String) {
        if self.quarantined.len() >= QUARANTINED_MAX {
            self.quarantined.pop_first();
        }
        self.quarantined.insert(id, reason);
        self.read_failures.remove(&id);
    }

    pub(super) fn end_quarantine(&mut self, id: SnapshotId) {
        self.quarantined.remove(&id);
    }

    pub(super) fn note_read(&mut self, id: SnapshotId) {
        self.read_failures.remove(&id);
    }

    /// Counts a failed read. Returns true if reads have failed too often.
    pub(super) fn note_read_failure(&mut self, id: SnapshotId) -> bool {
        let failures = self.read_failures.entry(id).or_default();
        *failures += 1;
        *failures >= READ_FAILURES_MAX
    }
}
