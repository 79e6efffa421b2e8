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

#[cfg(test)]
mod tests {
    use ratoon_model::storage::memory::MemoryState;

    use super::*;
    use crate::FEATURES;
    use crate::memory::testing::Cluster;
    use crate::replica::Live;
    use crate::store::read;

    #[test]
    fn the_other_nodes_are_due_until_they_are_saved_and_again_when_they_change() {
        let cluster = Cluster::of(3);
        let host = cluster.host();
        let nodes = read::nodes(&*cluster.view()).unwrap();
        let mut keeper = SeedKeeper::new(NodeId(1), false);
        assert!(keeper.due(&nodes, host.live()).is_some());
        let seeds = keeper.due(&nodes, host.live()).unwrap();
        assert_eq!(seeds.nodes, nodes[1..]);
        keeper.handle_saved(seeds);
        assert!(keeper.due(&nodes, host.live()).is_none());
        assert!(keeper.due(&nodes[..1], host.live()).unwrap().nodes.is_empty());
    }

    #[test]
    fn a_lone_node_saves_seeds_only_to_replace_earlier_ones() {
        let cluster = Cluster::of(1);
        let host = cluster.host();
        let nodes = read::nodes(&*cluster.view()).unwrap();
        assert!(SeedKeeper::new(NodeId(1), false).due(&nodes, host.live()).is_none());
        assert!(SeedKeeper::new(NodeId(1), true).due(&nodes, host.live()).is_some());
    }

    #[test]
    fn a_node_without_a_state_keeps_its_seeds() {
        let live = Live::<MemoryState>::new(None, Arc::default(), FEATURES);
        assert!(SeedKeeper::new(NodeId(2), true).due(&[], &live).is_none());
    }
}
