//! Measures the write latency of the Raft log, and decides when a leader is too slow for its role.
//!
//! A leader writes one group of entries at a time, so its disk limits the whole cluster. A slow follower only
//! lags. A leader therefore hands over to a voter whose disk is much faster.

use std::collections::VecDeque;

use ratoon_model::limits::{MIB, SLOW_SYNC_MS};

/// The latency is the median of this many writes, so that one or two slow writes change nothing.
const SAMPLES: usize = 5;
const SAMPLES_MIN: usize = 3;
/// The age at which a measurement is discarded. An idle node writes nothing, and must not be judged
/// by an old measurement.
const SAMPLE_AGE_MS_MAX: u64 = 60_000;
/// The extra time that a write may take per MiB, because large writes take longer on every disk.
const ALLOWED_MS_PER_MIB: u64 = 20;
/// A successor's disk must be faster by this factor. Nodes with equally slow disks thus keep their
/// leader.
const SUCCESSOR_FACTOR: u64 = 4;
/// How long the disk must have been slow before the leader hands over.
const PATIENCE_MS: u64 = 5_000;
/// The minimum time between two handovers by one node, because writes wait during a handover.
const HANDOVER_PAUSE_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct DiskSpeed {
    /// When each write completed and how long it took, the oldest first.
    samples: VecDeque<(u64, u64)>,
    median_ms: Option<u64>,
    slow_since_ms: Option<u64>,
    next_handover_ms: u64,
}

impl DiskSpeed {
    pub fn note_write(&mut self, now_ms: u64, took_ms: u64, bytes: usize) {
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        let allowed_ms = bytes as u64 * ALLOWED_MS_PER_MIB / MIB as u64;
        self.samples.push_back((now_ms, took_ms.saturating_sub(allowed_ms)));
        self.update(now_ms);
    }

    /// Forgets old writes.
    pub fn update(&mut self, now_ms: u64) {
        self.samples.retain(|(ended_ms, _)| now_ms < ended_ms + SAMPLE_AGE_MS_MAX);
        let mut times = [u64::MAX; SAMPLES];
        times.iter_mut().zip(&self.samples).for_each(|(time, (_, took_ms))| *time = *took_ms);
        times.sort_unstable();
        self.median_ms =
            (self.samples.len() >= SAMPLES_MIN).then(|| times[(self.samples.len() - 1) / 2]);
        let is_slow = self.median_ms.is_some_and(|median_ms| median_ms >= SLOW_SYNC_MS);
        self.slow_since_ms = is_slow.then(|| self.slow_since_ms.unwrap_or(now_ms));
    }

    /// The median latency of the recent writes; `None` if there were too few.
    pub fn sync_ms(&self) -> Option<u64> {
        self.median_ms
    }

    /// The longest time that the writes of a successor may take. `None` if this node need not hand
    /// over.
    pub fn successor_sync_ms_max(&self, now_ms: u64) -> Option<u64> {
        let is_due = self.slow_since_ms? + PATIENCE_MS <= now_ms && self.next_handover_ms <= now_ms;
        if !is_due {
            return None;
        }
        Some(self.median_ms? / SUCCESSOR_FACTOR)
    }

    pub fn note_handover(&mut self, now_ms: u64) {
        self.next_handover_ms = now_ms + HANDOVER_PAUSE_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One write per second, from second 1 on.
    fn after(times_ms: &[u64], bytes: usize) -> DiskSpeed {
        let mut speed = DiskSpeed::default();
        for (second, took_ms) in (1..).zip(times_ms) {
            speed.note_write(second * 1_000, *took_ms, bytes);
        }
        speed
    }

    #[test]
    fn neither_single_slow_writes_nor_large_ones_make_a_disk_slow() {
        assert_eq!(after(&[900, 900], 0).sync_ms(), None);
        assert_eq!(after(&[2, 900, 2, 900, 2], 0).sync_ms(), Some(2));
        assert_eq!(after(&[170; 5], 8 * MIB).sync_ms(), Some(10));
    }

    #[test]
    fn a_leader_hands_over_after_some_seconds_and_then_pauses() {
        let mut speed = after(&[500; 9], 0);
        assert_eq!(speed.successor_sync_ms_max(7_999), None);
        assert_eq!(speed.successor_sync_ms_max(9_000), Some(125));
        speed.note_handover(9_000);
        assert_eq!(speed.successor_sync_ms_max(10_000), None);
    }

    #[test]
    fn an_idle_node_forgets_its_measurements() {
        let mut speed = after(&[500; 5], 0);
        speed.update(64_000);
        assert_eq!((speed.sync_ms(), speed.successor_sync_ms_max(64_000)), (None, None));
    }
}
