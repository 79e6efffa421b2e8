//! Decides how much of the log each receiver of a snapshot may hold back. It reads no clock.
//!
//! Offers are repeated for as long as a follower is dead or stuck, so they must not keep the log by
//! themselves:
//!
//! | a receiver that, within the idle time, | keeps the log from |
//! |---|---|
//! | has taken new data | the index of the snapshot that it has taken it of |
//! | has got its first offer | its last entry. It may be finishing an older snapshot from another node |
//! | has only been offered a new snapshot | the index of that snapshot |
//! | has done neither | nowhere |
//!
//! Data is new if the receiver has not taken that chunk of that snapshot before. A receiver that keeps
//! crashing, or loses each snapshot in a failed restore, takes the same chunks for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratoon_snapshot_proto::limits::CHUNK_BYTES_MIN;
use ratoon_snapshot_proto::sender::FrameSpec;
use ratoon_snapshot_proto::{Index, Instant, NodeId, SnapshotId};

#[derive(Debug)]
pub(super) struct Receivers {
    idle_max: Duration,
    by_id: BTreeMap<NodeId, Receiver>,
}

#[derive(Debug)]
struct Receiver {
    /// When it has last taken new data, or else got its first offer.
    active_at: Instant,
    snapshot: SnapshotId,
    /// When that snapshot was first offered to it.
    offered_at: Instant,
    taken: Taken,
}

/// What a receiver has taken of the snapshot that it pulls, which need not be the one last offered.
#[derive(Debug, Default)]
struct Taken {
    /// With its index.
    snapshot: Option<(SnapshotId, Index)>,
    /// The part, the chunk, and the block size if it took only checksums.
    chunks: BTreeSet<(u32, u64, Option<u32>)>,
}

impl Receiver {
    fn new(snapshot: SnapshotId, now: Instant) -> Receiver {
        Receiver { active_at: now, snapshot, offered_at: now, taken: Taken::default() }
    }
}

impl Taken {
    /// Returns whether the frame is new data.
    fn insert(&mut self, snapshot: (SnapshotId, Index), frame: FrameSpec) -> bool {
        if self.snapshot.replace(snapshot) != Some(snapshot) {
            self.chunks.clear();
        }
        let chunk = frame.range.offset / u64::from(CHUNK_BYTES_MIN);
        self.chunks.insert((frame.range.part, chunk, frame.block_bytes))
    }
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

        let receiver = self.by_id.entry(node).or_insert_with(|| Receiver::new(snapshot, now));
        (receiver.snapshot, receiver.offered_at) = (snapshot, now);
        true
    }

    pub fn note_data(
        &mut self,
        node: NodeId,
        (snapshot, index): (SnapshotId, Index),
        frame: FrameSpec,
        now: Instant,
    ) {
        let receiver = self.by_id.entry(node).or_insert_with(|| Receiver::new(snapshot, now));
        if receiver.taken.insert((snapshot, index), frame) {
            receiver.active_at = now;
        }
    }

    /// Call it when the receiver has caught up.
    pub fn forget(&mut self, node: NodeId) {
        self.by_id.remove(&node);
    }

    /// The index up to which the log may be deleted for all that this receiver needs. `pinned` is the
    /// index of its snapshot, and `matched` that of its last entry.
    pub fn limit(&self, node: NodeId, pinned: Index, matched: Index, now: Instant) -> Index {
        match self.by_id.get(&node) {
            Some(receiver) if now - receiver.active_at <= self.idle_max => {
                receiver.taken.snapshot.map_or(matched, |(_, index)| index.max(matched))
            }
            Some(receiver) if now - receiver.offered_at <= self.idle_max => pinned.max(matched),
            _ => Index::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use ratoon_snapshot_proto::{ByteRange, Digest};

    use super::*;

    fn chunk(chunk: u64) -> FrameSpec {
        let range = ByteRange { part: 0, offset: chunk * u64::from(CHUNK_BYTES_MIN), bytes: 1 };
        FrameSpec { range, block_bytes: None }
    }

    #[test]
    fn taking_the_same_chunk_again_does_not_keep_the_log() {
        let at = Instant::from_millis;
        let [old, new] = [Digest([1; 32]), Digest([2; 32])];
        let mut receivers = Receivers::new(Duration::from_millis(100));
        receivers.note_data(2, (old, 10), chunk(0), at(0));
        receivers.note_data(2, (old, 10), chunk(0), at(200));
        assert_eq!(receivers.limit(2, 10, 3, at(200)), Index::MAX);

        receivers.note_data(2, (old, 10), chunk(1), at(400));
        assert_eq!(receivers.limit(2, 10, 3, at(400)), 10);

        // One that pulls each new snapshot, and installs none, lets go of the log before it.
        receivers.note_data(2, (new, 20), chunk(1), at(600));
        assert_eq!(receivers.limit(2, 20, 3, at(600)), 20);
    }

    #[test]
    fn only_the_first_offer_keeps_the_log_from_the_last_entry_of_a_receiver() {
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

        receivers.note_data(2, (new, 20), chunk(0), at(400));
        assert_eq!(receivers.limit(2, 20, 3, at(500)), 20);
    }
}
