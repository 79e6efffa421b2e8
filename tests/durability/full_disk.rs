//! Nodes with a full disk. They must report the reason, accept deletions, must not affect other nodes, and must
//! continue when there is free space.
//!
//! Their data is on a small tmpfs. Without permission to mount one, the tests fail.

use std::time::Duration;

use ratoon_harness::SmallDisk;

use crate::support::{Cluster, tree};

pub const MIB: u64 = 1 << 20;
/// Free space that the node does not use for records and snapshots: 16 MiB.
pub const RESERVE: &str = "storage.disk_reserve_bytes=16777216";

/// Starts one node with `bytes` of content. Adds a second node on a small disk, without joining it.
fn with_small_disk(bytes: u64, disk_bytes: u64) -> (Cluster, usize) {
    let mut cluster = Cluster::of_one(&[]);
    let input = tree::create_random(cluster.directory(), bytes, "full");
    cluster.import(&input, "lab/files");
    let second = cluster.add();
    cluster.node_mut(second).mount_small_disk(disk_bytes).unwrap();
    cluster.node_mut(second).settings.push(RESERVE.to_owned());
    (cluster, second)
}

/// Waits until the joining node reports a full disk, with the needed and the free space.
fn wait_until_full(cluster: &mut Cluster, joiner: usize) -> String {
    let stalled = cluster.wait_for_pull(joiner, "stalled by a full disk", |pull| {
        assert!(!pull.is_installed(), "the disk is not small enough: {pull:?}");
        pull.text("stall_reason").starts_with("disk full")
    });
    let reason = stalled.text("stall_reason").to_owned();
    assert!(reason.contains("needed") && reason.contains("free"), "{reason}");
    reason
}

#[test]
fn a_snapshot_that_does_not_fit_is_not_transferred_until_there_is_space() {
    let (mut cluster, second) = with_small_disk(40 * MIB, 40 * MIB);
    cluster.join_node(second);
    wait_until_full(&mut cluster, second);
    let pull = cluster.pull_of(second).expect("it was just reported");
    assert_eq!(pull.number("done_bytes"), 0, "{pull:?}");
    // The leader still accepts writes.
    cluster.put("lab/files", "written while the disk is full", "yes");

    cluster.disk(second).resize(256 * MIB).unwrap();
    let done = cluster.wait_until_installed(second);
    assert_eq!(done.number("resent_bytes"), 0, "{done:?}");
    cluster.wait_until_equal();
}

#[test]
fn a_transfer_stops_when_the_disk_is_full_and_resumes_when_there_is_space() {
    let (mut cluster, second) = with_small_disk(40 * MIB, 96 * MIB);
    cluster.node_mut(second).settings.push("bulk.bytes_per_second_max=8388608".to_owned());
    cluster.join_node(second);
    cluster.wait_until_pulling(second, 4 * MIB);
    // Another file fills the disk.
    cluster.disk(second).take_all_but(24 * MIB).unwrap();
    wait_until_full(&mut cluster, second);
    let before = cluster.pull_of(second).expect("it was just reported").number("done_bytes");
    assert!(before >= 4 * MIB, "{before}");
    cluster.put("lab/files", "written while the disk is full", "yes");

    // After a restart, the node reports the full disk again and keeps the received data.
    cluster.kill(second);
    cluster.start(second);
    wait_until_full(&mut cluster, second);
    cluster.node_mut(second).check().unwrap();

    cluster.disk(second).resize(512 * MIB).unwrap();
    let done = cluster.wait_until_installed(second);
    assert!(done.number("resumed_from_bytes") >= 4 * MIB, "{done:?}");
    assert!(done.number("resent_bytes") <= 4 * MIB, "{done:?}");
    assert_eq!(done.number("discarded_bytes"), 0, "{done:?}");
    cluster.wait_until_equal();
}

#[test]
fn a_node_starts_and_deletes_on_a_disk_that_others_have_filled() {
    let mut cluster = Cluster::on_small_disk(160 * MIB, &[RESERVE]);
    cluster.ok(&["collection", "create", "default/files"]);
    for key in ["one", "two", "three"] {
        cluster.put("default/files", key, "1");
    }
    cluster.wait_for("the reserve", |cluster| {
        cluster.node(1).data.join("RESERVE").exists().then_some(())
    });
    // The last bytes may not fit, because the node writes, too.
    let _full = cluster.disk(1).take_all_but(0);
    cluster.ok(&["delete", "default/files", "one"]);
    cluster.kill(1);
    cluster.start(1);
    cluster.leader();
    cluster.ok(&["get", "default/files", "three"]);
    cluster.ok(&["delete", "default/files", "two"]);

    // Others take the rest, too. The node waits until there is space.
    let more = cluster.disk(1).path.join("more");
    let _full = std::fs::write(&more, vec![1_u8; 160 << 20]);
    let refused = cluster.run(&["delete", "default/files", "three", "--timeout", "3s"]);
    assert_ne!(refused.code, Some(0), "{refused:?}");
    std::thread::sleep(Duration::from_secs(4));
    cluster.node_mut(1).check().unwrap();
    assert!(cluster.node(1).log_since_start().contains("the disk is full"));

    std::fs::remove_file(more).unwrap();
    std::fs::remove_file(cluster.disk(1).path.join("filler")).unwrap();
    cluster.wait_for("the disk to have space", |cluster| {
        cluster.try_ok(&["put", "default/files", "after", "1"])
    });
    cluster.compact_log(1);
    cluster.stop(1);
}

#[test]
fn an_import_does_without_sorting_if_that_takes_the_space_for_its_check() {
    let cluster = Cluster::of_one(&[]);
    let line = |id| format!("{{\"id\":\"{id:08}\",\"v\":\"{}\"}}\n", "x".repeat(120));
    let lines: String = (0..300_000).map(line).collect();
    std::fs::write(cluster.directory().join("in.jsonl"), lines).unwrap();
    // A sorted run has about 28 MiB, and the search for duplicate keys needs 10 MiB.
    let _disk = SmallDisk::mount(cluster.directory().join("small"), 37 * MIB).unwrap();
    let outcome = cluster.script("TMPDIR=small ratoon import in.jsonl default/c --key id --create");
    assert!(outcome.stdout.contains("default/c: 300000 records"), "{}", outcome.stdout);
}
