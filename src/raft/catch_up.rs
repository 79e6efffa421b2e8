//! Keeps the Raft log for members that are absent or lag, while that is cheaper than a snapshot.
//!
//! Only the leader knows each member's progress, but any voter may lead when that member returns.
//! So the leader sends one index with its messages, and every node keeps the entries after it,
//! within its own budget:
//!
//! ```text
//!             log start     needed_after                  last
//!                 │ compacted    │ kept for the absent member │
//! ```
//!
//! The index is a hint that lives in memory. Without it, a lagging member gets a snapshot; nothing
//! else depends on it.

use ratoon_model::types::{Index, NodeId};

use super::compaction::Compaction;
use super::context::Context;

/// The maximum budget, in multiples of `Config::log_bytes_soft`. Applying entries takes longer than
/// copying files, so even a huge state does not justify an unlimited log.
const SOFT_BUDGETS_MAX: u64 = 64;

pub(super) struct CatchUp {
    /// The index after which some member lacks the entries.
    needed_after: Index,
    /// The value of `needed_after` when this node last became the leader.
    inherited: Index,
}

impl CatchUp {
    /// Starts with the assumption that any entry may be needed, until a leader says otherwise.
    pub fn new(log_start: Index) -> Self {
        CatchUp { needed_after: log_start, inherited: log_start }
    }

    pub fn begin_to_lead(&mut self) {
        self.inherited = self.needed_after;
    }

    /// The index that this node announces to the others; `None` unless it leads.
    pub fn announcement(&self, cx: &Context) -> Option<Index> {
        cx.leads().then_some(self.needed_after)
    }

    /// Adopts the index that the leader has announced. A node that has stepped down before
    /// its heartbeat was sent announces nothing.
    pub fn note_leader_message(&mut self, needed_after: Option<Index>) {
        self.needed_after = needed_after.unwrap_or(Index::MAX);
    }

    /// On the leader: finds the member that lags most, among the members that the log can still
    /// serve.
    pub fn tick(&mut self, cx: &Context) {
        let others = cx.raw.raft.prs().iter().filter(|(id, _)| **id != cx.config.node.0);
        let positions =
            others.filter(|(id, _)| !cx.awaits_snapshot(NodeId(**id))).map(|(_, peer)| {
                // A member that has never responded to this leader is assumed to be where the
                // previous leader last saw it.
                if peer.matched == 0 { self.inherited } else { peer.matched }
            });
        self.needed_after =
            positions.filter(|index| *index >= cx.log_start()).min().unwrap_or(Index::MAX);
    }

    /// Returns the index after which compaction keeps the entries for lagging members. A compaction
    /// that an operator requests ignores it.
    pub fn kept_index(&self, cx: &Context, compaction: &Compaction, spare_bytes: u64) -> Index {
        let budget = cx.config.log_bytes_soft.saturating_mul(SOFT_BUDGETS_MAX);
        // The log takes at most half of the space that it shares with new records.
        let budget = budget.min(compaction.state_bytes).min(spare_bytes);
        let is_useful = self.needed_after >= cx.log_start() && compaction.log_bytes < budget;
        if is_useful { self.needed_after } else { Index::MAX }
    }
}
