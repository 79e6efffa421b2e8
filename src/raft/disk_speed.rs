//! Measures the write latency of the Raft log, and decides when a leader is too slow for its role.
//!
//! A leader writes one group of entries at a time, so its disk limits the whole cluster. A slow follower only
//! lags. A leader therefore hands over to a voter whose disk is much faster.

use std::collections::VecDeque;
use std::time::Duration;

use ratoon_model::limits::{MIB, SLOW_SYNC};
use ratoon_model::types::Instant;

/// The latency is the median of this many writes, so that one or two slow writes change nothing.
const SAMPLES: usize = 5;
const SAMPLES_MIN: usize = 3;
/// The age at which a measurement is discarded. An idle node writes nothing, and must not be judged
/// by an old measurement.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);
/// The extra time that a write may take per MiB, because large writes take longer on every disk.
const ALLOWED_MS_PER_MIB: u64 = 20;
/// A successor's disk must be faster by this factor. Nodes with equally slow disks thus keep their
/// leader.
const SUCCESSOR_FACTOR: u32 = 4;
/// How long the disk must have been slow before the leader hands over.
const PATIENCE: Duration = Duration::from_secs(5);
/// The minimum time between two handovers by one node, because writes wait during a handover.
const HANDOVER_PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct DiskSpeed {
    /// When each write completed and how long it took, the oldest first.
    samples: VecDeque<(Instant, Duration)>,
    median: Option<Duration>,
    slow_since: Option<Instant>,
    next_handover_at: Instant,
}

impl DiskSpeed {
    pub fn note_write(&mut self, now: Instant, took: Duration, bytes: usize) {
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        let allowed = Duration::from_millis(bytes as u64 * ALLOWED_MS_PER_MIB / MIB as u64);
        self.samples.push_back((now, took.saturating_sub(allowed)));
        self.update(now);
    }

    /// Forgets old writes.
    pub fn update(&mut self, now: Instant) {
        self.samples.retain(|(ended_at, _)| now < *ended_at + SAMPLE_AGE_MAX);
        let mut times = [Duration::MAX; SAMPLES];
        times.iter_mut().zip(&self.samples).for_each(|(time, (_, took))| *time = *took);
        times.sort_unstable();
        self.median =
            (self.samples.len() >= SAMPLES_MIN).then(|| times[(self.samples.len() - 1) / 2]);
        let is_slow = self.median.is_some_and(|median| median >= SLOW_SYNC);
        self.slow_since = is_slow.then(|| self.slow_since.unwrap_or(now));
    }

    /// The median latency of the recent writes; `None` if there were too few.
    pub fn sync_latency(&self) -> Option<Duration> {
        self.median
    }

    /// The longest time that the writes of a successor may take. `None` if this node need not hand
    /// over.
    pub fn successor_latency_max(&self, now: Instant) -> Option<Duration> {
        let is_due = self.slow_since? + PATIENCE <= now && self.next_handover_at <= now;
        if !is_due {
            return None;
        }
        Some(self.median? / SUCCESSOR_FACTOR)
    }

    pub fn note_handover(&mut self, now: Instant) {
        self.next_handover_at = now + HANDOVER_PAUSE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// One write per second, from second 1 on.
    fn after(times_ms: &[u64], bytes: usize) -> DiskSpeed {
        let mut speed = DiskSpeed::default();
        for (second, took_ms) in (1..).zip(times_ms) {
            speed.note_write(at(second * 1_000), ms(*took_ms), bytes);
        }
        speed
    }

    #[test]
    fn neither_single_slow_writes_nor_large_ones_make_a_disk_slow() {
        assert_eq!(after(&[900, 900], 0).sync_latency(), None);
        assert_eq!(after(&[2, 900, 2, 900, 2], 0).sync_latency(), Some(ms(2)));
        assert_eq!(after(&[170; 5], 8 * MIB).sync_latency(), Some(ms(10)));
    }

    #[test]
    fn a_leader_hands_over_after_some_seconds_and_then_pauses() {
        let mut speed = after(&[500; 9], 0);
        assert_eq!(speed.successor_latency_max(at(7_999)), None);
        assert_eq!(speed.successor_latency_max(at(9_000)), Some(ms(125)));
        speed.note_handover(at(9_000));
        assert_eq!(speed.successor_latency_max(at(10_000)), None);
    }

    #[test]
    fn an_idle_node_forgets_its_measurements() {
        let mut speed = after(&[500; 5], 0);
        speed.update(at(64_000));
        assert_eq!((speed.sync_latency(), speed.successor_latency_max(at(64_000))), (None, None));
    }
}
