//! What an operator sees while nodes are down.

use crate::support::Cluster;

/// Three voters, of which node 1 leads.
fn led_by_first() -> Cluster {
    let mut cluster = Cluster::of_three(&[]);
    cluster.wait_for("node 1 to lead", |cluster| cluster.try_ok(&["node", "transfer-leader", "1"]));
    cluster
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
