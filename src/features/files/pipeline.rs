//! Chooses whether a pack is sent to each voter, or to one voter that passes it on to the next.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ratoon_model::limits::PACK_ADD_MS_MIN;
use ratoon_model::types::NodeId;

/// The next trial is due after this many times the duration of the last trial, within these limits.
const TRIAL_FACTOR: u64 = 20;
const TRIAL_MS_MIN: u64 = 10_000;
const TRIAL_MS_MAX: u64 = 60_000;

/// How long a writer waits for the other nodes in a trial, where equally fast nodes may get the
/// pack one after the other. Also how long a pipeline may take if the trial took `ms`. Afterwards,
/// there must be time to send the pack directly.
pub fn patience_ms(ms: u64) -> u64 {
    (2 * ms + 250).min(PACK_ADD_MS_MIN / 2)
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
    ms: u64,
    next_ms: u64,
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
    Pipeline { nodes: Vec<NodeId>, patience_ms: u64 },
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

    pub fn route(&self, others: &[NodeId], bytes: u64, now_ms: u64) -> PackRoute {
        let mut trial = self.trial.lock();
        if trial.next_ms <= now_ms {
            trial.next_ms = now_ms + TRIAL_MS_MIN;
            return PackRoute::Trial;
        }
        if trial.nodes.len() != others.len()
            || !others.iter().all(|node| trial.nodes.contains(node))
        {
            return PackRoute::Direct;
        }
        let patience_ms = patience_ms(trial.ms * bytes.max(trial.bytes) / trial.bytes);
        PackRoute::Pipeline { nodes: trial.nodes.clone(), patience_ms }
    }

    pub fn record(&self, nodes: Vec<NodeId>, bytes: u64, ms: u64, now_ms: u64) {
        let next_ms = now_ms + (TRIAL_FACTOR * ms).clamp(TRIAL_MS_MIN, TRIAL_MS_MAX);
        *self.trial.lock() = Trial { nodes, bytes, ms, next_ms };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_needs_a_recent_trial_in_which_all_voters_kept_up() {
        let pipeline = Pipeline::default();
        let [two, three, four] = [2, 3, 4].map(NodeId);
        assert_eq!(pipeline.route(&[two, three], 100, 0), PackRoute::Trial);
        assert_eq!(pipeline.route(&[two, three], 100, 1), PackRoute::Direct, "one trial at a time");
        pipeline.record(vec![three, two], 100, 1_000, 1_000);
        let through = |patience_ms| PackRoute::Pipeline { nodes: vec![three, two], patience_ms };
        assert_eq!(pipeline.route(&[two, three], 10, 1_001), through(2_250));
        assert_eq!(pipeline.route(&[two, three], 200, 1_001), through(4_250));
        assert_eq!(pipeline.route(&[two, three], 900, 20_999), through(5_000));
        assert_eq!(pipeline.route(&[two, four], 100, 1_001), PackRoute::Direct);
        assert_eq!(pipeline.route(&[two, three, four], 100, 1_001), PackRoute::Direct);
        assert_eq!(pipeline.route(&[two, three], 100, 21_000), PackRoute::Trial);
    }
}
