//! Decides which snapshots to keep: the newest ones, unless they are older than the log, and those
//! that receivers have pinned, within the limits of [`PinPolicy`].
//!
//! The stores on disk and in memory execute the decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratoon_snapshot_proto::limits::{PIN_IDLE_MAX, PINNED_BYTES_DEFAULT, SNAPSHOTS_KEPT_DEFAULT};
use ratoon_snapshot_proto::{Index, Instant, NodeId, SnapshotId};

/// Which snapshots a store keeps. A *pin* keeps a snapshot for a receiver that is pulling it.
#[derive(Clone, Debug)]
pub struct PinPolicy {
    /// Number of newest snapshots to keep without a pin, at least 1. Snapshots older than the log
    /// do not count.
    pub keep: usize,
    /// Limit for snapshots that are only kept by pins. Over it, the pin renewed least recently is
    /// broken.
    pub pinned_bytes_max: u64,
    /// A pin that was not renewed for this time is broken.
    pub pin_idle_max: Duration,
}

impl Default for PinPolicy {
    fn default() -> Self {
        PinPolicy {
            keep: SNAPSHOTS_KEPT_DEFAULT,
            pinned_bytes_max: PINNED_BYTES_DEFAULT,
            pin_idle_max: PIN_IDLE_MAX,
        }
    }
}

/// The result of `retain`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Retained {
    /// The snapshots that are no longer kept.
    pub removed: Vec<SnapshotId>,
    /// Receivers whose pins were broken, with the pinned snapshots.
    pub broken: Vec<(NodeId, SnapshotId)>,
}

#[derive(Clone, Copy, Debug)]
struct Pin {
    snapshot: SnapshotId,
    renewed_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Pins {
    by_receiver: BTreeMap<NodeId, Pin>,
    /// Start of the log. An older snapshot is removed unless it is pinned: a new receiver could not
    /// continue with the log, and the snapshot takes up disk space for data that the state has
    /// replaced.
    log_start: Index,
}

impl Pins {
    pub fn pin(&mut self, snapshot: SnapshotId, receiver: NodeId, now: Instant) {
        self.by_receiver.insert(receiver, Pin { snapshot, renewed_at: now });
    }

    pub fn log_starts_at(&mut self, index: Index) {
        self.log_start = self.log_start.max(index);
    }

    pub fn unpin(&mut self, receiver: NodeId) {
        self.by_receiver.remove(&receiver);
    }

    pub fn forget(&mut self, snapshot: SnapshotId) {
        self.by_receiver.retain(|_, pin| pin.snapshot != snapshot);
    }

    pub fn receivers_of(&self, snapshot: SnapshotId) -> Vec<NodeId> {
        let of = self.by_receiver.iter().filter(|(_, pin)| pin.snapshot == snapshot);
        of.map(|(receiver, _)| *receiver).collect()
    }

    /// Breaks pins that are idle or over the budget, and returns which of `stored` (id, index,
    /// bytes) to remove. If several snapshots have the same index, the first one is the newest.
    pub fn retain(
        &mut self,
        policy: &PinPolicy,
        stored: &[(SnapshotId, Index, u64)],
        now: Instant,
    ) -> Retained {
        let mut broken = Vec::new();
        let idle = |pin: &Pin| now - pin.renewed_at > policy.pin_idle_max;
        self.by_receiver.retain(|receiver, pin| {
            let keeps = !idle(pin);
            if !keeps {
                broken.push((*receiver, pin.snapshot));
            }
            keeps
        });

        let mut by_age: Vec<&(SnapshotId, Index, u64)> = stored.iter().collect();
        by_age.sort_by_key(|(_, index, _)| std::cmp::Reverse(*index));
        let newest: BTreeSet<SnapshotId> = by_age
            .iter()
            .filter(|(_, index, _)| *index >= self.log_start)
            .take(policy.keep.max(1))
            .map(|(id, _, _)| *id)
            .collect();

        loop {
            let pinned: BTreeSet<SnapshotId> =
                self.by_receiver.values().map(|pin| pin.snapshot).collect();
            let only_pinned = |id: &SnapshotId| pinned.contains(id) && !newest.contains(id);
            let bytes: u64 =
                stored.iter().filter(|(id, _, _)| only_pinned(id)).map(|(_, _, bytes)| bytes).sum();
            let stalest = self
                .by_receiver
                .iter()
                .filter(|(_, pin)| only_pinned(&pin.snapshot))
                .min_by_key(|(receiver, pin)| (pin.renewed_at, **receiver))
                .map(|(receiver, pin)| (*receiver, pin.snapshot));

            match stalest {
                Some((receiver, snapshot)) if bytes > policy.pinned_bytes_max => {
                    self.by_receiver.remove(&receiver);
                    broken.push((receiver, snapshot));
                }
                _ => {
                    let removed = stored
                        .iter()
                        .map(|(id, _, _)| *id)
                        .filter(|id| !newest.contains(id) && !pinned.contains(id))
                        .collect();
                    return Retained { removed, broken };
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ratoon_snapshot_proto::Digest;

    use super::*;

    fn id(number: u8) -> SnapshotId {
        Digest([number; 32])
    }

    #[test]
    fn idle_pins_and_pins_over_the_budget_are_broken() {
        let policy =
            PinPolicy { keep: 1, pinned_bytes_max: 150, pin_idle_max: Duration::from_secs(1) };
        let stored = [(id(1), 1, 100), (id(2), 2, 100), (id(3), 3, 100), (id(4), 4, 100)];
        let mut pins = Pins::default();
        pins.pin(id(1), 1, Instant::ZERO);
        pins.pin(id(2), 2, Instant::from_millis(900));
        pins.pin(id(3), 3, Instant::from_millis(950));
        let retained = pins.retain(&policy, &stored, Instant::from_millis(1_001));
        // Node 1 was idle for too long. Nodes 2 and 3 together exceed the budget, and 2 was renewed
        // earlier.
        assert_eq!(retained.broken, [(1, id(1)), (2, id(2))]);
        assert_eq!(retained.removed, [id(1), id(2)]);
        assert_eq!(pins.receivers_of(id(3)), [3]);
    }

    #[test]
    fn an_idle_pin_is_broken_even_within_the_budget() {
        let policy =
            PinPolicy { keep: 1, pinned_bytes_max: u64::MAX, pin_idle_max: Duration::from_secs(1) };
        let stored = [(id(1), 1, 100), (id(2), 2, 100), (id(3), 3, 100)];
        let mut pins = Pins::default();
        pins.pin(id(1), 1, Instant::ZERO);
        pins.pin(id(2), 2, Instant::ZERO);
        pins.pin(id(2), 2, Instant::from_millis(500));
        let retained = pins.retain(&policy, &stored, Instant::from_millis(1_001));
        assert_eq!(retained.broken, [(1, id(1))]);
        assert_eq!(retained.removed, [id(1)]);
    }

    #[test]
    fn snapshots_older_than_the_log_are_kept_only_if_pinned() {
        let policy = PinPolicy { keep: 3, ..PinPolicy::default() };
        let stored = [(id(1), 1, 9), (id(2), 2, 9), (id(3), 3, 9)];
        let mut pins = Pins::default();
        pins.pin(id(1), 1, Instant::ZERO);
        assert_eq!(pins.retain(&policy, &stored, Instant::from_millis(1)).removed, []);
        pins.log_starts_at(3);
        assert_eq!(pins.retain(&policy, &stored, Instant::from_millis(1)).removed, [id(2)]);
        pins.unpin(1);
        assert_eq!(pins.retain(&policy, &stored, Instant::from_millis(1)).removed, [id(1), id(2)]);
    }

    #[test]
    fn the_newest_snapshots_need_no_pin_and_no_budget() {
        let policy =
            PinPolicy { keep: 2, pinned_bytes_max: 0, pin_idle_max: Duration::from_secs(1) };
        let mut pins = Pins::default();
        pins.pin(id(3), 1, Instant::ZERO);
        let stored = [(id(1), 1, 9), (id(2), 2, 9), (id(3), 3, 9)];
        let retained = pins.retain(&policy, &stored, Instant::from_millis(1));
        assert_eq!(retained, Retained { removed: vec![id(1)], broken: vec![] });
    }
}
