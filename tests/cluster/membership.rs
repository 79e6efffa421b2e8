//! Changes of membership: nodes join, are removed, are offline for a long time, or lose their data.

use std::fs;
use std::time::{Duration, Instant};

use ratoon_client::{CollectionName, Consistency};

use crate::support::{Cluster, tree};

#[test]
fn three_nodes_join_with_tokens_and_have_equal_content() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.ok(&["namespace", "create", "lab"]);
    cluster.ok(&["collection", "create", "lab/notes"]);
    for number in 1..=3 {
        let endpoint = cluster.node(number).addresses.api.to_string();
        let key = format!("key-{number}");
        let value = format!("value {number}");
        cluster.ok(&["put", "lab/notes", &key, &value, "--endpoint", &endpoint]);
    }
    cluster.wait_for("all nodes to be ready", |cluster| {
        cluster.nodes.values().all(|node| node.is_ready()).then_some(())
    });
    cluster.wait_until_equal();
    for number in 1..=3 {
        cluster.stop(number);
    }
}

#[test]
fn a_follower_that_missed_compacted_entries_receives_a_snapshot() {
    let mut cluster = Cluster::of_three(&[]);
    let stopped = cluster.leader() % 3 + 1;
    cluster.kill(stopped);
    let input = tree::create_random(cluster.directory(), 6 << 20, "stopped");
    cluster.import(&input, "lab/files");
    let leader = cluster.leader();
    let first = cluster.drop_log(leader);

    cluster.start(stopped);
    // Before the new transfer begins, the newest one is that of the node's join.
    let done = cluster.wait_for_pull(stopped, "installed from a new snapshot", |pull| {
        pull.is_installed() && pull.number("index") + 1 >= first
    });
    assert!(done.number("total_bytes") >= 6 << 20, "{done:?}");
    cluster.wait_until_equal();
    let exported = cluster.export_stale(stopped, "lab/files");
    tree::assert_equal(&input, &exported);
}

#[test]
fn a_removed_node_exits_and_cannot_return() {
    let mut cluster = Cluster::of_three(&[]);
    let removed = cluster.leader() % 3 + 1;
    let id = cluster.node(removed).id;
    cluster.ok(&["node", "remove", &id.to_string()]);
    let exit = cluster.wait_for_exit(removed);
    assert_eq!(exit.code, Some(3), "{}", exit.log);
    assert!(exit.log.contains("removed from the cluster"), "{}", exit.log);
    let listed = cluster.ok(&["node", "list"]);
    assert_eq!(listed["nodes"].as_array().map(Vec::len), Some(2), "{listed}");
    // The remaining two nodes still accept writes.
    cluster.ok(&["namespace", "create", "lab"]);
    cluster.wait_until_equal();

    // After a restart, the node exits again and is not a member.
    cluster.launch(removed);
    let exit = cluster.wait_for_exit(removed);
    assert_eq!(exit.code, Some(3), "{}", exit.log);
    let listed = cluster.ok(&["node", "list"]);
    assert_eq!(listed["nodes"].as_array().map(Vec::len), Some(2), "{listed}");
}

#[test]
fn a_removed_node_that_pulls_a_snapshot_exits_within_seconds() {
    let mut cluster = Cluster::of_one(&["membership.promote=false"]);
    cluster.ok(&["namespace", "create", "lab"]);
    let learner = cluster.join(&[]);
    cluster.wait_until_installed(learner);
    // Until then, the leader keeps the log for it.
    cluster.wait_for("the pin to be released", |cluster| {
        let status = cluster.status()?;
        status["nodes"].as_array()?.iter().all(|node| node["pins"][0].is_null()).then_some(())
    });
    cluster.kill(learner);
    let known = cluster.status_of(1)["last_index"].as_u64();
    let input = tree::create_random(cluster.directory(), 12 << 20, "missed");
    cluster.import(&input, "lab/files");
    // For a short time, the leader also keeps the log for a node that has just gone.
    cluster.wait_for("the log to be compacted", |cluster| {
        cluster.compact_log(1);
        (cluster.status_of(1)["first_index"].as_u64() > known).then_some(())
    });

    // At this rate, the transfer would take minutes, longer than the wait for the exit.
    cluster.node_mut(learner).settings.push("bulk.bytes_per_second_max=100000".to_owned());
    cluster.start(learner);
    cluster.wait_for_pull(learner, "in progress", |pull| pull.is_pulling(100_000));
    cluster.ok(&["node", "remove", &cluster.node(learner).id.to_string()]);
    let exit = cluster.wait_for_exit(learner);
    assert_eq!(exit.code, Some(3), "{exit}");
    assert!(exit.log.contains("removed from the cluster"), "{exit}");

    // It remembers the removal even if no other node can tell it.
    cluster.kill(1);
    cluster.launch(learner);
    assert_eq!(cluster.wait_for_exit(learner).code, Some(3));
}

#[test]
fn a_learner_without_voters_is_not_ready_and_tells_the_age_of_its_data() {
    let mut cluster = Cluster::of_one(&["membership.promote=false"]);
    cluster.ok(&["collection", "create", "default/notes"]);
    let began = Instant::now();
    cluster.put("default/notes", "key", "value");
    let learner = cluster.join(&[]);
    cluster.wait_for("the learner", |cluster| cluster.node(learner).is_ready().then_some(()));
    cluster.node_mut(1).pause().unwrap();
    cluster
        .wait_for("its probe to fail", |cluster| (!cluster.node(learner).is_ready()).then_some(()));
    std::thread::sleep(Duration::from_secs(4));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let notes = CollectionName::parse("default", "notes").unwrap();
    let (value, age, status) = runtime.block_on(async {
        let client = cluster.client(learner).with_timeout(Duration::from_secs(10));
        assert!(client.get(&notes, "key").await.is_err(), "only stale reads are served");
        let stale = client.with_consistency(Consistency::Stale { min_index: 0 });
        let record = stale.get(&notes, "key").await.unwrap().unwrap();
        (record.value, stale.data_age().unwrap(), client.status(true).await.unwrap())
    });
    assert_eq!(value, "value");
    assert!(age >= Duration::from_secs(4) && age <= began.elapsed());
    assert!(status.nodes[0].data_age_ms >= Some(4_000), "{status:?}");
    assert_eq!(status.leader, 0);
    cluster.node_mut(1).resume().unwrap();
    cluster.wait_for("the learner", |cluster| cluster.node(learner).is_ready().then_some(()));
}

#[test]
fn a_node_that_lost_its_data_can_only_join_with_a_new_id() {
    let mut cluster = Cluster::of_three(&[]);
    let wiped = cluster.leader() % 3 + 1;
    let old = cluster.node(wiped).id;
    cluster.kill(wiped);
    let data = cluster.node(wiped).data.clone();
    for name in ["raft", "state", "snapshots", "incoming"] {
        fs::remove_dir_all(data.join(name)).expect("the directory is deleted");
    }
    // Its certificate is valid, but it must not start, because it has lost its votes and entries.
    cluster.launch(wiped);
    let exit = cluster.wait_for_exit(wiped);
    assert_eq!(exit.code, Some(3), "{}", exit.log);
    assert!(exit.log.contains("Raft log not found"), "{}", exit.log);

    cluster.ok(&["node", "remove", &old.to_string()]);
    fs::remove_dir_all(&data).expect("the data is deleted");
    cluster.join_node(wiped);
    assert!(cluster.node(wiped).id > old, "an id was reused");
    cluster.wait_until_installed(wiped);
    cluster.wait_until_equal();
}

#[test]
fn a_node_without_its_keys_does_not_start_and_does_not_use_its_token() {
    // The second node must stay a learner. With a second voter, the cluster would have no quorum
    // while that node is stopped, and could not create a join token.
    let mut cluster = Cluster::of_one(&["membership.promote=false"]);
    let second = cluster.join(&[]);
    cluster.wait_until_installed(second);
    cluster.kill(second);
    fs::remove_dir_all(cluster.node(second).data.join("identity")).expect("the keys are deleted");
    let token = cluster.token();
    cluster.node_mut(second).token = Some(token);
    cluster.launch(second);
    let exit = cluster.wait_for_exit(second);
    assert_eq!(exit.code, Some(1), "{}", exit.log);
    assert!(exit.log.contains("raft already"), "{}", exit.log);

    fs::remove_dir_all(&cluster.node(second).data).expect("the data is deleted");
    let old = cluster.node(second).id;
    cluster.ok(&["node", "remove", &old.to_string()]);
    // The same join token is still valid.
    cluster.start(second);
    cluster.look_up_id(second);
    cluster.wait_until_installed(second);
}

#[test]
fn a_follower_can_restart_with_a_new_address() {
    let mut cluster = Cluster::of_three(&[]);
    let moved = cluster.leader() % 3 + 1;
    cluster.kill(moved);
    cluster.change_raft_address(moved);
    cluster.start(moved);
    // Other nodes learn the new address only when the node connects to them and reports it to the
    // leader.
    let address = cluster.node(moved).addresses.raft.to_string();
    cluster.wait_for("the cluster to list the new address", |cluster| {
        let listed = cluster.try_ok(&["node", "list"])?;
        let mut nodes = listed["nodes"].as_array()?.iter();
        nodes.any(|node| node["addresses"]["raft"] == address.as_str()).then_some(())
    });
    cluster.wait_for("a ready node", |cluster| cluster.node(moved).is_ready().then_some(()));
    cluster.wait_until_equal();
}
