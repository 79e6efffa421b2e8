//! Moves the leadership to the voter that an operator prefers.
//!
//! Raft may elect any voter whose log is up to date, even a voter behind a bad network link,
//! through which all writes then go. Priorities never restrict an election, because that would cost
//! availability. Instead, a leader hands over.

use std::time::Duration;

use ratoon_model::types::{Instant, NodeId};

/// A successor must have been fit to lead for this time without a break. So a node on a flapping
/// link does not take the leadership each time, and an operator's own transfer lasts long enough to
/// stop a node.
const STEADY_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct PreferredLeader {
    /// The preferred voter, and since when it has been fit.
    candidate: Option<(NodeId, Instant)>,
}

impl PreferredLeader {
    /// Tracks the preferred voter, and returns it when it is time to hand over. Call it at each
    /// tick, with the best voter that could lead now and has a higher priority than the leader. If
    /// the handover fails, that voter must be fit for `STEADY_FOR` once more.
    pub fn follow(&mut self, best: Option<NodeId>, now: Instant) -> Option<NodeId> {
        let known = self.candidate.filter(|(node, _)| Some(*node) == best);
        self.candidate = known.or(best.map(|node| (node, now)));
        let steady = self.candidate.take_if(|(_, since)| *since + STEADY_FOR <= now);
        steady.map(|(node, _)| node)
    }
}
