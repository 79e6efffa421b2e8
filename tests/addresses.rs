//! Nodes whose addresses nobody chose, and nodes that move.

use std::path::Path;
use std::process::Command;

use crate::cluster::{Cluster, link_program};

/// Stops all nodes, and starts them at new addresses. Each also looks for the others where `known` is now.
fn move_all(cluster: &mut Cluster, known: usize) {
    let numbers = 1..=cluster.nodes.len();
    numbers.clone().for_each(|number| cluster.kill(number));
    numbers.clone().for_each(|number| cluster.change_raft_address(number));
    let peer = cluster.node(known).addresses.raft.to_string();
    for number in numbers {
        cluster.node_mut(number).start_flags = vec!["--peer".to_owned(), peer.clone()];
        cluster.launch(number);
    }
}

/// Waits until the replicated list contains the present address of every node.
fn wait_until_listed(cluster: &mut Cluster) {
    let expected: Vec<String> =
        cluster.nodes.iter().map(|node| node.addresses.raft.to_string()).collect();
    cluster.wait_for("the cluster to list the new addresses", |cluster| {
        let listed = cluster.try_ok(&["node", "list"])?;
        let nodes = listed["nodes"].as_array()?;
        let is_listed =
            |raft: &String| nodes.iter().any(|node| node["addresses"]["raft"] == raft.as_str());
        expected.iter().all(is_listed).then_some(())
    });
}

#[test]
fn nodes_that_all_moved_at_once_find_each_other() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    cluster.put("default/t", "key", "value");
    // Twice: the second time, the nodes have to replace addresses that are themselves new.
    for known in [1, 3] {
        move_all(&mut cluster, known);
        wait_until_listed(&mut cluster);
    }
    cluster.wait_until_equal();
    let read = cluster.ok(&["get", "default/t", "key"]);
    assert!(read.to_string().contains("value"), "{read}");
}

#[test]
fn voters_learn_of_each_other_from_a_node_that_cannot_lead() {
    let mut cluster = Cluster::of_one(&[]);
    let second = cluster.join(&[]);
    cluster.wait_for("the second voter", |cluster| {
        (cluster.status_of(second)["role"] == "follower").then_some(())
    });
    let learner = cluster.add();
    let token = cluster.ok(&["token", "create", "--learner"]);
    cluster.node_mut(learner).token = token["token"].as_str().map(str::to_owned);
    cluster.start(learner);
    cluster.look_up_id(learner);
    cluster.wait_until_installed(learner);
    cluster.wait_until_equal();
    move_all(&mut cluster, learner);
    wait_until_listed(&mut cluster);
    cluster.wait_until_equal();
}

#[test]
fn a_majority_that_moved_is_found_through_the_node_that_stayed() {
    let mut cluster = Cluster::of_three(&[]);
    let stayed = cluster.leader();
    let moved: Vec<usize> = (1..=3).filter(|number| *number != stayed).collect();
    moved.iter().for_each(|number| cluster.kill(*number));
    for number in &moved {
        cluster.change_raft_address(*number);
        cluster.launch(*number);
    }
    wait_until_listed(&mut cluster);
    cluster.wait_until_equal();
}

/// Runs a script of `tests/lan`, which needs root or user namespaces.
fn run_on_lan(script: &str, argument: &str) {
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    let script = Path::new("../../tests/lan").join(script);
    let output = Command::new(script)
        .args([link_program(directory.path()).as_path(), directory.path(), argument.as_ref()])
        .output()
        .expect("bash starts");
    let text =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(output.status.success(), "{}", text.concat());
}

#[test]
fn nodes_find_their_addresses_on_a_network_without_a_default_route() {
    run_on_lan("run", "4");
}

#[test]
fn nodes_find_their_addresses_on_an_ipv6_network() {
    run_on_lan("run", "6");
}

#[test]
fn bulk_data_fits_a_loopback_device_with_a_small_mtu() {
    run_on_lan("loopback", "1500");
}
