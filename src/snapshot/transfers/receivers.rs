//! Decides how much of the log each receiver of a snapshot may hold back. It reads no clock.
//!
//! Offers are repeated for as long as a follower is dead or stuck, so they must not keep the log by
//! themselves:
//!
//! | a receiver that, within the idle time, | keeps the log from |
//! |---|---|
//! | has taken data, or got its first offer | its last entry. It may be finishing an older snapshot from another node |
//! | has only been offered a new snapshot | the index of that snapshot |
//! | has done neither | nowhere |

use std::collections::BTreeMap;
use std::time::Duration;

use ratoon_snapshot_proto::{Index, Instant, NodeId, SnapshotId};

#[derive(Debug)]
pub(super) struct Receivers {
    idle_max: Duration,
    by_id: BTreeMap<NodeId, Receiver>,
}

#[derive(Debug)]
struct Receiver {
    /// When it has last taken data, or else got its first offer.
    active_at: Instant,
    snapshot: SnapshotId,
    /// When that snapshot was first offered to it.
    offered_at: Instant,
}

impl Receivers {
    pub fn new(idle_max: Duration) -> Receivers {
        Receivers { idle_max, by_id: BTreeMap::new() }
    }

    /// Returns whether the offer is new, and so deserves a pin.
    pub fn note_offer(&mut self, node: NodeId, snapshot: SnapshotId, now: Instant) -> bool {
        let known = self.by_id.get(&node);
        if known.is_some_and(|receiver| receiver.snapshot == snapshot) {
            return false;
        }

        let active_at = known.map_or(now, |receiver| receiver.active_at);
        self.by_id.insert(node, Receiver { active_at, snapshot, offered_at: now });
        true
    }

    pub fn note_data(&mut self, node: NodeId, snapshot: SnapshotId, now: Instant) {
        let new = Receiver { active_at: now, snapshot, offered_at: now };
        self.by_id.entry(node).or_insert(new).active_at = now;
    }

    /// Call it when the receiver has caught up.
    pub fn forget(&mut self, node: NodeId) {
        self.by_id.remove(&node);
    }

    /// The index up to which the log may be deleted for all that this receiver needs. `pinned` is the
    /// index of its snapshot, and `matched` that of its last entry.
    pub fn limit(&self, node: NodeId, pinned: Index, matched: Index, now: Instant) -> Index {
        match self.by_id.get(&node) {
            Some(receiver) if now - receiver.active_at <= self.idle_max => matched,
            Some(receiver) if now - receiver.offered_at <= self.idle_max => pinned.max(matched),
            _ => Index::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use ratoon_snapshot_proto::Digest;

    use super::*;

    #[test]
    fn only_data_keeps_the_log_from_the_last_entry_of_a_receiver() {
        let at = Instant::from_millis;
        let [old, new] = [Digest([1; 32]), Digest([2; 32])];
        let mut receivers = Receivers::new(Duration::from_millis(100));
        assert!(receivers.note_offer(2, old, at(0)));
        assert_eq!(receivers.limit(2, 10, 3, at(100)), 3);

        assert!(!receivers.note_offer(2, old, at(101)));
        assert_eq!(receivers.limit(2, 10, 3, at(101)), Index::MAX);

        assert!(receivers.note_offer(2, new, at(200)));
        assert_eq!(receivers.limit(2, 20, 3, at(300)), 20);
        assert_eq!(receivers.limit(2, 20, 3, at(301)), Index::MAX);

        receivers.note_data(2, new, at(400));
        assert_eq!(receivers.limit(2, 20, 3, at(500)), 3);
    }
}
