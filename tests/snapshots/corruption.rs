//! Single flipped bits in snapshots and logs. A node must detect them, then fetch as little as possible again
//! or refuse to start. In the end, all nodes must have equal content.

use std::fs;
use std::path::{Path, PathBuf};

use ratoon_harness::files::{files_ending, flip_bit, state_files};

use super::tamperer::{Tamperer, TampererOptions};
use crate::support::{Cluster, tree};

const MIB: u64 = 1 << 20;
/// 4 MiB/s: slow enough to interrupt a transfer.
const THROTTLE: &str = "bulk.bytes_per_second_max=4194304";

/// Starts a node with 12 MiB of records that do not compress.
fn source(settings: &[&str]) -> Cluster {
    let cluster = Cluster::of_one(settings);
    fill(&cluster);
    cluster
}

fn fill(cluster: &Cluster) {
    let input = tree::create_random(cluster.directory(), 12 * MIB, "corruption");
    cluster.import(&input, "lab/files");
}

/// Replaces a file by a copy, so that a change does not affect its other hard links.
fn break_hard_link(path: &Path) {
    let copy = path.with_extension("copy");
    fs::copy(path, &copy).expect("the file is copied");
    fs::rename(&copy, path).expect("the copy takes its place");
}

/// Directory of the only stored snapshot of a node.
fn stored_snapshot(cluster: &Cluster, number: usize) -> PathBuf {
    only_snapshot(cluster.node(number).data.join("snapshots"))
}

/// Directory of the only incomplete snapshot of a node.
fn staged_snapshot(cluster: &Cluster, number: usize) -> PathBuf {
    only_snapshot(cluster.node(number).data.join("incoming"))
}

fn only_snapshot(directory: PathBuf) -> PathBuf {
    let entries = fs::read_dir(directory).expect("the directory exists");
    let paths = entries.map(|entry| entry.expect("an entry can be read").path());
    // The name of a snapshot is the digest of its manifest, 64 hexadecimal digits.
    let is_snapshot = |path: &PathBuf| path.file_name().is_some_and(|name| name.len() == 64);
    let found: Vec<PathBuf> = paths.filter(is_snapshot).collect();
    assert_eq!(found.len(), 1, "{found:?}");
    found.into_iter().next().expect("there is one")
}

/// Joins a second node and kills it during its transfer.
fn join_and_kill(cluster: &mut Cluster) -> usize {
    let second = cluster.join(&[THROTTLE]);
    cluster.wait_until_pulling(second, 7 * MIB);
    cluster.kill(second);
    second
}

#[test]
fn only_the_chunk_that_was_corrupt_in_transit_is_fetched_again() {
    let mut cluster = Cluster::empty(&[]);
    let source = cluster.add();
    cluster.node_mut(source).addresses.bulk_advertised = cluster.ports.draw();
    let mut cluster = cluster.with_voters(1);
    fill(&cluster);
    let source = cluster.node(1);
    let tamperer = Tamperer::start(TampererOptions {
        listen: source.addresses.bulk_advertised,
        source: source.addresses.bulk,
        source_identity: source.data.join("identity"),
        receiver_identity: cluster.directory().join("node-2/identity"),
        flips: 1,
        // In the data of the first chunk, after the header of the response.
        flip_at: 300_000,
    });
    let second = cluster.join(&[]);
    let done = cluster.wait_until_installed(second);
    assert_eq!(tamperer.flips_left(), 0, "no bit was flipped");
    let resent = done.number("resent_bytes");
    assert!(resent > 0 && resent <= MIB, "{done:?}");
    assert_eq!(done.number("resumes"), 0, "the transfer was interrupted: {done:?}");
    cluster.wait_until_equal();
}

#[test]
fn staged_parts_that_were_corrupt_while_the_node_was_stopped_are_fetched_again() {
    let mut cluster = source(&[]);
    let second = join_and_kill(&mut cluster);
    let staged = staged_snapshot(&cluster, second);
    // Corrupt every part, complete or not.
    let parts = state_files(&staged.join("partial"));
    assert!(!parts.is_empty());
    for part in &parts {
        flip_bit(part, 1000).unwrap();
    }
    cluster.start(second);
    let done = cluster.wait_until_installed(second);
    assert!(done.number("resumed_from_bytes") > 0, "{done:?}");
    // One chunk of each part, and the chunks that were in transit when the node was killed.
    let resent = done.number("resent_bytes");
    assert!(resent <= (parts.len() as u64 + 4) * MIB, "{done:?}");
    cluster.wait_until_equal();
    let state = cluster.node(second).data.join("state");
    assert!(!files_ending(&state, ".sst").is_empty());
}

#[test]
fn a_corrupt_staged_manifest_is_fetched_again_and_its_parts_are_kept() {
    let mut cluster = source(&[]);
    let second = join_and_kill(&mut cluster);
    let manifest = staged_snapshot(&cluster, second).join("manifest");
    flip_bit(&manifest, 40).unwrap();
    cluster.start(second);
    let done = cluster.wait_until_installed(second);
    assert!(done.number("resumed_from_bytes") > 0, "{done:?}");
    assert!(done.number("resent_bytes") <= 4 * MIB, "{done:?}");
    cluster.wait_until_equal();
}

#[test]
fn a_snapshot_with_a_corrupt_part_is_replaced_and_never_served() {
    // Limit the source, so that it has not read all parts before one gets corrupted.
    let mut cluster = source(&[THROTTLE]);
    // Building a snapshot flushes the state, so the next snapshot has two large parts.
    cluster.ok(&["cluster", "snapshot", "create"]);
    let more = tree::create_random(cluster.directory(), 6 * MIB, "more");
    cluster.import(&more, "lab/more");
    let second = cluster.join(&[]);
    let pull = cluster.wait_until_pulling(second, MIB);
    // Stop the source, because it would continue to read the files that it has open.
    cluster.kill(1);
    let parts = cluster.node(1).data.join("snapshots").join(pull.text("snapshot_id")).join("parts");
    // Parts are requested in the order of their names, so the end of the last one is read last.
    let mut large = state_files(&parts);
    large.retain(|part| fs::metadata(part).expect("it exists").len() >= MIB);
    large.sort();
    assert!(large.len() >= 2, "{large:?}");
    let last = large.last().expect("there are two");
    break_hard_link(last);
    flip_bit(last, fs::metadata(last).expect("it exists").len() - 1000).unwrap();
    cluster.start(1);
    let done = cluster.wait_until_installed(second);
    assert_ne!(done.text("snapshot_id"), pull.text("snapshot_id"));
    assert!(done.number("reused_bytes") >= MIB, "{done:?}");
    cluster.wait_until_equal();
    let stored = fs::read_dir(cluster.node(1).data.join("snapshots")).expect("it exists");
    let names = stored.map(|entry| entry.expect("it can be read").file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("corrupt-")).count(), 1);
}

#[test]
fn a_snapshot_with_a_corrupt_manifest_is_replaced() {
    let mut cluster = source(&[]);
    let created = cluster.ok(&["cluster", "snapshot", "create"]);
    cluster.kill(1);
    flip_bit(&stored_snapshot(&cluster, 1).join("manifest"), 40).unwrap();
    cluster.start(1);
    let second = cluster.join(&[]);
    let done = cluster.wait_until_installed(second);
    assert_ne!(done.text("snapshot_id"), created["snapshot"]["id"]);
    cluster.wait_until_equal();
}

#[test]
fn a_node_with_a_corrupt_raft_log_is_refilled_by_the_others() {
    let mut cluster = Cluster::of_three(&[]);
    let third = 3;
    let leader = cluster.leader();
    if leader == third {
        let first = cluster.node(1).id.to_string();
        cluster.ok(&["node", "transfer-leader", &first]);
    }
    cluster.import(&tree::create_random(cluster.directory(), 2 * MIB, "wal"), "lab/files");
    cluster.wait_until_equal();
    cluster.kill(third);
    let mut wal = files_ending(&cluster.node(third).data.join("raft"), ".log");
    wal.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).unwrap().len()));
    let bytes = fs::metadata(&wal[0]).expect("it exists").len();
    assert!(bytes > 256 * 1024, "the log is too short: {bytes}");
    flip_bit(&wal[0], bytes - 100 * 1024).unwrap();

    cluster.start(third);
    cluster.wait_until_equal();
    let lost = cluster.node(third).data.join("raft.lost");
    cluster.wait_for("the end of the refill", |_| (!lost.exists()).then_some(()));
}
