//! Chooses whether a pack is sent to each voter, or to one voter that passes it on to the next.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ratoon_api::parse::milliseconds;
use ratoon_model::limits::PACK_ADD_MIN;
use ratoon_model::types::{Instant, NodeId};

/// The next trial is due after this many times the duration of the last trial, within these limits.
const TRIAL_FACTOR: u32 = 20;
const TRIAL_INTERVAL_MIN: Duration = Duration::from_secs(10);
const TRIAL_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// How long a writer waits for the other nodes in a trial, where equally fast nodes may get the
/// pack one after the other. Also how long a pipeline may take if the trial `took` that long. Afterwards,
/// there must be time to send the pack directly.
pub fn patience(took: Duration) -> Duration {
    (2 * took + Duration::from_millis(250)).min(PACK_ADD_MIN / 2)
}

/// What a node knows about the network paths to the other voters.
#[derive(Default)]
pub struct Pipeline {
    trial: Mutex<Trial>,
    /// The bytes of the packs in flight. A new pack queues behind them.
    queued_bytes: AtomicU64,
}

/// The last pack that was sent to all voters directly, to measure them.
#[derive(Default)]
struct Trial {
    /// The other voters that kept up, the fastest first. Empty once a pipeline has failed.
    nodes: Vec<NodeId>,
    /// The bytes of the pack, including the packs that were queued before it.
    bytes: u64,
    took: Duration,
    next_at: Instant,
}

/// Counts bytes as queued until it is dropped.
pub struct Queued<'a>(&'a Pipeline, u64);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.queued_bytes.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[derive(PartialEq, Debug)]
pub enum PackRoute {
    Direct,
    Trial,
    Pipeline { nodes: Vec<NodeId>, patience: Duration },
}

impl Pipeline {
    /// Counts a pack as queued. Also returns the bytes of all queued packs, including this one.
    pub fn queue(&self, bytes: u64) -> (Queued<'_>, u64) {
        (Queued(self, bytes), bytes + self.queued_bytes.fetch_add(bytes, Ordering::Relaxed))
    }

    /// Records that a pipeline has failed. Packs are then sent directly until the next trial.
    pub fn failed(&self) {
        self.trial.lock().nodes.clear();
    }

    pub fn route(&self, others: &[NodeId], bytes: u64, now: Instant) -> PackRoute {
        let mut trial = self.trial.lock();
        if trial.next_at <= now {
            trial.next_at = now + TRIAL_INTERVAL_MIN;
            return PackRoute::Trial;
        }
        if trial.nodes.len() != others.len()
            || !others.iter().all(|node| trial.nodes.contains(node))
        {
            return PackRoute::Direct;
        }
        let expected_ms = milliseconds(trial.took) * bytes.max(trial.bytes) / trial.bytes;
        let patience = patience(Duration::from_millis(expected_ms));
        PackRoute::Pipeline { nodes: trial.nodes.clone(), patience }
    }

    pub fn record(&self, nodes: Vec<NodeId>, bytes: u64, took: Duration, now: Instant) {
        let next_at = now + (TRIAL_FACTOR * took).clamp(TRIAL_INTERVAL_MIN, TRIAL_INTERVAL_MAX);
        *self.trial.lock() = Trial { nodes, bytes, took, next_at };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_needs_a_recent_trial_in_which_all_voters_kept_up() {
        let pipeline = Pipeline::default();
        let [two, three, four] = [2, 3, 4].map(NodeId);
        assert_eq!(pipeline.route(&[two, three], 100, Instant::ZERO), PackRoute::Trial);
        assert_eq!(
            pipeline.route(&[two, three], 100, Instant::from_millis(1)),
            PackRoute::Direct,
            "one trial at a time"
        );
        pipeline.record(vec![three, two], 100, Duration::from_secs(1), Instant::from_millis(1_000));
        let through = |patience| PackRoute::Pipeline { nodes: vec![three, two], patience };
        assert_eq!(
            pipeline.route(&[two, three], 10, Instant::from_millis(1_001)),
            through(Duration::from_millis(2_250))
        );
        assert_eq!(
            pipeline.route(&[two, three], 200, Instant::from_millis(1_001)),
            through(Duration::from_millis(4_250))
        );
        assert_eq!(
            pipeline.route(&[two, three], 900, Instant::from_millis(20_999)),
            through(Duration::from_secs(5))
        );
        assert_eq!(
            pipeline.route(&[two, four], 100, Instant::from_millis(1_001)),
            PackRoute::Direct
        );
        assert_eq!(
            pipeline.route(&[two, three, four], 100, Instant::from_millis(1_001)),
            PackRoute::Direct
        );
        assert_eq!(
            pipeline.route(&[two, three], 100, Instant::from_millis(21_000)),
            PackRoute::Trial
        );
    }
}
