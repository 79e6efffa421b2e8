//! Snapshots by key ranges between real nodes, and the priorities that choose their leader.

use crate::support::{Cluster, tree};

const MIB: u64 = 1 << 20;

/// Node 3 misses a few changes to 12 MiB of records, which the others then drop from their logs.
fn with_absent_node() -> Cluster {
    let mut cluster = Cluster::of_three(&[]);
    let steps = "mkdir in; head -c 12M /dev/urandom | split -a 3 -b 16K - in/; ratoon import in cold --create";
    crate::data::merges::script(&cluster, steps);
    cluster.wait_until_equal();
    cluster.stop(3);
    let steps = "
        for key in aab akk bcd; do ratoon put cold $key new; done
        ratoon delete cold amm; ratoon clone cold copy; ratoon put copy own 1";
    crate::data::merges::script(&cluster, steps);
    (1..=2).for_each(|number| _ = cluster.drop_log(number));
    cluster
}

#[test]
fn a_returning_node_gets_only_the_rows_that_it_lacks() {
    let mut cluster = with_absent_node();
    cluster.start(3);
    let done = cluster
        .wait_for_pull(3, "installed", |it| it.is_installed() && it.text("method") == "ranges");
    assert!(done.number("received_bytes") < done.number("total_bytes") / 100, "{done:?}");
    cluster.wait_until_equal();
    assert!(!cluster.node(3).data.join("incoming/ranges").exists());
}

#[test]
fn both_kinds_of_pull_end_in_the_snapshot_store() {
    for method in ["files", "ranges"] {
        let mut cluster = Cluster::of_one(&[]);
        let second = cluster.join(&[&format!("snapshot.method={method}")]);
        let pull = cluster.wait_until_installed(second);
        assert_eq!(pull.text("method"), method);

        let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
        runtime.block_on(async {
            let client = cluster.client(second);
            let stored = client.list_snapshots().await.unwrap();
            let indexes: Vec<u64> = stored.iter().map(|snapshot| snapshot.index).collect();
            assert_eq!(indexes, [pull.number("index")], "{method}");
            let verdict = client.verify_snapshot(stored[0].id.parse().unwrap()).await.unwrap();
            assert!(verdict.ok, "{verdict:?}");
        });
    }
}

#[test]
fn the_leader_alone_serves_ranges_to_the_node_that_its_quorum_needs() {
    let mut cluster = with_absent_node();
    cluster.kill(2);
    cluster.start(3);
    cluster.wait_for("a write", |cluster| cluster.try_ok(&["put", "cold", "later", "1"]));
    let done = cluster.wait_until_installed(3);
    assert_eq!(done.text("method"), "ranges");
    assert!(done.number("received_bytes") < done.number("total_bytes") / 100, "{done:?}");
}

#[test]
fn a_pull_does_not_wait_for_a_view_that_needs_its_own_vote() {
    let mut cluster = with_absent_node();
    cluster.node_mut(3).settings.push("bulk.bytes_per_second_max=20000".to_owned());
    cluster.launch(3);
    let staged = cluster.node(3).data.join("incoming/ranges");
    cluster.wait_for("the pull to begin", |_| staged.exists().then_some(()));

    // Node 2 forgets that the entry of the view is committed, and cannot learn it without node 3.
    cluster.kill(1);
    cluster.kill(2);
    cluster.start(2);
    cluster.wait_for("a write", |cluster| cluster.try_ok(&["put", "cold", "later", "1"]));
}

#[test]
fn a_join_over_a_slow_link_survives_a_kill_and_the_loss_of_the_leader() {
    let mut cluster = Cluster::of_three(&[]);
    let input = tree::create_random(cluster.directory(), 40 * MIB, "ranges");
    cluster.import(&input, "lab/files");
    let fourth = cluster.join(&["bulk.bytes_per_second_max=2097152"]);
    let before = cluster.wait_until_pulling(fourth, 14 * MIB);
    assert_eq!(before.text("method"), "ranges");

    cluster.kill(fourth);
    cluster.start(fourth);
    let resumed = cluster.wait_for_pull(fourth, "resumed", |pull| pull.number("resumes") > 0);
    assert!(resumed.number("done_bytes") >= before.number("done_bytes"), "{resumed:?}");
    cluster.wait_until_pulling(fourth, 28 * MIB);
    let leader = cluster.leader();
    cluster.kill(leader);

    let done = cluster.wait_until_installed(fourth);
    let wasted = done.number("discarded_bytes") + done.number("resent_bytes");
    assert!(wasted <= 16 * MIB, "{done:?}");
    cluster.start(leader);
    cluster.wait_until_equal();
    tree::assert_equal(&input, &cluster.export_stale(fourth, "lab/files"));
}

#[test]
fn a_node_with_a_low_priority_does_not_stay_the_leader() {
    let mut cluster = Cluster::of_three(&[]);
    let old = cluster.leader();
    let id = cluster.node(old).id.to_string();
    cluster.ok(&["node", "set", &id, "--priority", "-1"]);
    cluster.wait_for("another leader", |cluster| (cluster.leader() != old).then_some(()));
    assert_eq!(cluster.ok(&["node", "list"])["nodes"][old - 1]["priority"], -1);
}
