//! What an operator sees while nodes are down.

use serde_json::Value;

use crate::support::Cluster;

/// Three voters, of which node 1 leads.
fn led_by_first() -> Cluster {
    let mut cluster = Cluster::of_three(&[]);
    cluster.wait_for("node 1 to lead", |cluster| cluster.try_ok(&["node", "transfer-leader", "1"]));
    cluster
}

/// The event of this kind and subject, as the given node shows it.
fn event(cluster: &Cluster, number: usize, kind: &str, subject: &str) -> Option<Value> {
    let api = cluster.node(number).addresses.api.to_string();
    let listed = cluster.try_ok(&["status", "--events", "--endpoint", &api])?;
    let mut events = listed["events"].as_array()?.iter();
    events.find(|event| event["kind"] == kind && event["subject"] == subject).cloned()
}

#[test]
fn a_dead_node_looks_dead_in_the_lists_of_the_leader_and_of_a_follower() {
    let mut cluster = led_by_first();
    cluster.kill(3);

    for number in [1, 2] {
        let api = cluster.node(number).addresses.api.to_string();
        cluster.wait_for("only node 3 to be unreachable", |cluster| {
            let listed = cluster.try_ok(&["node", "list", "--endpoint", &api])?;
            let reachable = listed["nodes"].as_array()?.iter().map(|node| &node["reachable"]);
            reachable.eq(&[true, true, false]).then_some(())
        });
    }

    for list in ["node list", "status", "status --jobs"] {
        let printed = cluster.script(&format!("ratoon {list}")).stdout;
        let row = printed.lines().find(|line| line.trim_start().starts_with("3 "));
        assert!(row.is_some_and(|row| row.contains("no answer")), "{list}:\n{printed}");
    }
}

#[test]
fn the_events_of_dead_nodes_stay_and_quorum_loss_is_no_good_news() {
    let mut cluster = led_by_first();
    cluster.kill(3);
    let at_risk = cluster.wait_for("a quorum at risk", |cluster| {
        event(cluster, 1, "condition_began", "quorum_at_risk")
    });
    cluster.kill(2);
    let lost = cluster.wait_for("quorum loss", |cluster| {
        event(cluster, 1, "condition_began", "no_leader node 1")
    });

    assert_eq!(
        [&at_risk["severity"], &lost["severity"]],
        ["SEVERITY_WARNING", "SEVERITY_CRITICAL"]
    );
    assert_eq!(event(&cluster, 1, "condition_ended", "quorum_at_risk"), None);
    assert!(event(&cluster, 1, "started", "node 2").is_some());

    cluster.kill(1);
    cluster.start(1);
    cluster.wait_for("the saved copy", |cluster| event(cluster, 1, "started", "node 2"));
}

#[test]
fn an_address_that_leads_to_another_cluster_is_no_reason_to_remove_a_node() {
    let mut cluster = led_by_first();
    cluster.kill(3);
    let mut other = Cluster::empty(&[]);
    let stranger = other.add();
    let addresses = &mut other.node_mut(stranger).addresses;
    addresses.raft = cluster.node(3).addresses.raft;
    addresses.raft_advertised = addresses.raft;
    let _running = other.with_voters(1);

    cluster.wait_for("advice about the address", |cluster| {
        let status = cluster.status()?;
        let mut conditions = status["conditions"].as_array()?.iter();
        let unreachable = conditions.find(|condition| condition["code"] == "node_unreachable")?;
        unreachable["advice"].as_str()?.starts_with("the address is wrong").then_some(())
    });
}
