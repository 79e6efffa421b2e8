//! An interrupted transfer of a snapshot resumes instead of starting again.

use crate::support::{Cluster, tree};

const MIB: u64 = 1 << 20;
/// On a slow link, a node would change to key ranges; see `ranges.rs`.
const FILES: &str = "snapshot.method=files";

#[test]
fn a_node_that_is_killed_during_a_join_resumes_its_transfer() {
    let mut cluster = Cluster::of_three(&[]);
    let input = tree::create_random(cluster.directory(), 40 * MIB, "resume");
    tree::add_real_files(&input);
    cluster.import(&input, "lab/files");

    let fourth = cluster.join(&[FILES, "bulk.bytes_per_second_max=8388608"]);
    cluster.wait_until_pulling(fourth, 12 * MIB);
    cluster.kill(fourth);
    cluster.start(fourth);
    let resumed = cluster.wait_for_pull(fourth, "resumed", |pull| pull.number("resumes") > 0);
    // Progress is synced about once per second, so the node resumes from some of the received data.
    let resumed_from = resumed.number("resumed_from_bytes");
    assert!(resumed_from >= 4 * MIB, "{resumed:?}");
    assert!(resumed_from < resumed.number("total_bytes"), "{resumed:?}");

    let done = cluster.wait_until_installed(fourth);
    assert!(done.number("total_bytes") >= 40 * MIB, "{done:?}");
    // At most one chunk of each stream is sent twice.
    assert!(done.number("resent_bytes") <= 4 * MIB, "{done:?}");
    cluster.wait_until_equal();
    let exported = cluster.export_stale(fourth, "lab/files");
    tree::assert_equal(&input, &exported);
}

#[test]
fn a_transfer_continues_when_the_leader_changes() {
    let mut cluster = Cluster::of_three(&[]);
    let input = tree::create_random(cluster.directory(), 24 * MIB, "leader");
    cluster.import(&input, "lab/files");

    let fourth = cluster.join(&[FILES, "bulk.bytes_per_second_max=6291456"]);
    let before = cluster.wait_until_pulling(fourth, 4 * MIB);
    for listing in [&["status"][..], &["node", "list"]] {
        assert_eq!(cluster.ok(listing)["nodes"][3]["role"], "NODE_ROLE_LEARNER", "{listing:?}");
    }

    let old = cluster.leader();
    let next = old % 3 + 1;
    let id = cluster.node(next).id.to_string();
    cluster.ok(&["node", "transfer-leader", &id]);
    cluster.wait_for("the new leader", |cluster| (cluster.leader() == next).then_some(()));

    let done = cluster.wait_until_installed(fourth);
    // The snapshot and its source are the same, and no data was discarded.
    assert_eq!(done.text("snapshot_id"), before.text("snapshot_id"));
    assert_eq!(done.number("source"), before.number("source"));
    assert_eq!(done.number("discarded_bytes"), 0, "{done:?}");
    cluster.wait_until_equal();
}
