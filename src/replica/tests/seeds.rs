use std::sync::Arc;

use ratoon_core::FEATURES;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::NodeId;
use ratoon_replica::Live;
use ratoon_replica::seeds::SeedKeeper;
use ratoon_store::read;
use ratoon_testkit::Cluster;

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
