//! Decides when a node saves its *seeds*: the other nodes and all keys, outside of its state. A node that
//! cannot read its state must still find the others, and know their keys.

use std::sync::Arc;

use ratoon_model::types::{Node, NodeId, Register};

use super::LiveState;

pub struct Seeds {
    /// The other nodes, without this node.
    pub nodes: Vec<Node>,
    pub register: Arc<Register>,
}

pub struct SeedKeeper {
    node: NodeId,
    /// Whether an earlier process has saved seeds.
    had_seeds: bool,
    saved: Option<Seeds>,
}

impl SeedKeeper {
    pub fn new(node: NodeId, had_seeds: bool) -> Self {
        SeedKeeper { node, had_seeds, saved: None }
    }

    /// Returns the seeds that should be saved now, and keeps returning them until `handle_saved` is
    /// called. `nodes` are the nodes in the state.
    pub fn due(&self, nodes: &[Node], live: &dyn LiveState) -> Option<Seeds> {
        let others = || nodes.iter().filter(|node| node.id != self.node);
        let register = live.register();
        let is_current = match &self.saved {
            Some(saved) => others().eq(&saved.nodes) && Arc::ptr_eq(&saved.register, &register),
            // A node that has always been alone needs no seeds.
            None => others().next().is_none() && !self.had_seeds,
        };
        // Without its log, a state may be much older than the saved seeds.
        let has_intact_state = live.health().mark().is_some() && !live.health().has_lost_log();
        (!is_current && has_intact_state)
            .then(|| Seeds { nodes: others().cloned().collect(), register })
    }

    pub fn handle_saved(&mut self, seeds: Seeds) {
        self.saved = Some(seeds);
    }
}
