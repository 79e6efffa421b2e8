//! Corrupt states and packs. The node must detect the corruption, never serve corrupt data, and
//! fetch little for the repair.

use std::path::PathBuf;
use std::time::Duration;

use ratoon_harness::files::{files_ending, flip_bit};
use ratoon_model::kv::{Batch, Family};
use ratoon_model::storage::{Generations, StateStorage};
use ratoon_storage::{DataDir, LiveFile, Options, Shared, StateDb};
use serde_json::Value;

use crate::support::Cluster;

/// The records have 10 MB. A corrupt block may reach into two ranges, of 270 kB each.
const WIRE_BYTES_MAX: u64 = 600_000;
/// A node looks for alarms, and RocksDB for files to rewrite, several times in this time.
const SETTLING: Duration = Duration::from_millis(1_500);

fn succeed(cluster: &Cluster, script: &str) -> String {
    let outcome = cluster.script(&format!("set -eo pipefail\n{script}"));
    assert_eq!(outcome.code, Some(0), "{script}: {}", outcome.stdout);
    outcome.stdout
}

fn filled(mut cluster: Cluster) -> Cluster {
    succeed(
        &cluster,
        r#"head -c 7500000 /dev/urandom | base64 -w 500 | awk '{printf "{\"id\":\"%05d\",\"v\":\"%s\"}\n", NR, $0}' > rows.jsonl
        ratoon import rows.jsonl lab/rows --key id --create
        ratoon export lab/rows right --format jsonl
        ratoon profile renew"#,
    );
    cluster.wait_until_equal();
    cluster
}

fn state_directory(cluster: &Cluster, number: usize) -> PathBuf {
    let data = DataDir::unlocked(&cluster.node(number).data);
    data.generation(data.current_generation().unwrap().unwrap())
}

/// Flushes the state, and returns the table files of a family, the oldest first.
fn tables(cluster: &mut Cluster, number: usize, family: Family) -> Vec<(PathBuf, u64)> {
    cluster.compact_log(number);
    // A compaction would undo corruption that it has not read.
    let files = cluster.wait_for("the end of compactions", |it| {
        let stored = || files_ending(&state_directory(it, number), ".sst");
        let before = stored();
        std::thread::sleep(SETTLING);
        let state = ratoon_node::read_state(&it.node(number).data, &Options::small()).ok()??;
        state.live_files().ok().filter(|live| live.len() == before.len() && stored() == before)
    });
    files
        .into_iter()
        .filter(|it| it.family == family.name())
        .map(|LiveFile { name, bytes, .. }| (state_directory(cluster, number).join(name), bytes))
        .collect()
}

/// Flips a bit in a data block of the largest table file.
fn flip(cluster: &mut Cluster, number: usize, family: Family, percent: u64) {
    let (path, bytes) = tables(cluster, number, family).into_iter().max_by_key(|it| it.1).unwrap();
    flip_bit(&path, bytes * percent / 100).unwrap();
}

/// Changes the first record behind the back of a node, with valid checksums.
fn forge(cluster: &mut Cluster, number: usize, last_byte: u8) {
    cluster.stop(number);
    let shared = Shared::new(&Options::small(), slog::Logger::root(slog::Discard, slog::o!()));
    let db = StateDb::open(&state_directory(cluster, number), &shared, &Options::small()).unwrap();
    let view = db.view();
    let mut batch = Batch::default();
    let mut cursor = view.cursor(Family::Records);
    cursor.seek(b"");
    let (key, value) = cursor.entry().unwrap();
    batch.put(Family::Records, key.to_vec(), [&value[..value.len() - 1], &[last_byte]].concat());
    db.write(&batch).and_then(|()| db.close()).unwrap();
    drop(cursor);
    drop(view);
    cluster.start(number);
}

/// Waits for the repair with this count, which must be of this node.
fn repaired(cluster: &mut Cluster, count: u64, number: usize) -> Value {
    let repair = cluster.wait_for("the repair", |cluster| {
        let scrub = cluster.try_ok(&["status", "--check"])?["scrub"].take();
        (scrub["completed_repairs"] == count)
            .then(|| scrub["repairs"].as_array()?.last().cloned())?
    });
    println!("{repair}");
    assert_eq!(repair["node"], cluster.node(number).id);
    repair
}

fn assert_right(cluster: &Cluster, number: usize) {
    let endpoint = cluster.node(number).addresses.api;
    succeed(
        cluster,
        &format!(
            "ratoon export lab/rows out --format jsonl --force --stale --endpoint {endpoint}; cmp out right"
        ),
    );
}

fn assert_clean(cluster: &Cluster) {
    assert!(
        succeed(cluster, "ratoon cluster scrub --now; ratoon status --check")
            .contains("node: no corruption")
    );
}

#[test]
fn a_flipped_bit_in_each_family_of_the_leader_is_repaired_while_a_client_writes() {
    let mut cluster = filled(Cluster::of_three(&[]));
    cluster.ok(&["collection", "create", "lab/busy"]);
    for (family, count) in [Family::Records, Family::Meta, Family::Changes].into_iter().zip(1..) {
        let leader = cluster.leader();
        // The block cache must not hide the corruption.
        tables(&mut cluster, leader, family);
        assert_right(&cluster, leader);
        flip(&mut cluster, leader, family, 5);
        succeed(
            &cluster,
            "rm -f done; (ratoon cluster scrub --now && touch done || { touch done; false; }) &
            until [ -e done ]; do ratoon put lab/busy k$((++n)) $n; [ $(ratoon get lab/busy k$n) = $n ]; done
            wait $!",
        );
        assert!(
            repaired(&mut cluster, count, leader)["wire_bytes"].as_u64().unwrap() < WIRE_BYTES_MAX
        );
        assert_right(&cluster, leader);
    }
    assert_clean(&cluster);
    assert_eq!(succeed(&cluster, "ratoon log --since 1d").matches(" completed: ").count(), 3);
    for number in 1..=3 {
        let log = std::fs::read_to_string(&cluster.node(number).log).unwrap();
        assert_eq!(log.matches(" serving").count(), 1, "node {number} has restarted: {log}");
    }
}

#[test]
fn corruption_is_found_at_a_read_at_a_start_and_after_a_crash() {
    let mut cluster = filled(Cluster::of_three(&[]));
    flip(&mut cluster, 2, Family::Records, 50);
    assert_right(&cluster, 2);
    repaired(&mut cluster, 1, 2);

    // The only block of a new file hides all earlier rows from iterators.
    cluster.ok(&["collection", "create", "lab/last"]);
    for (family, at_end, count) in
        [(Family::Records, false, 2), (Family::Records, true, 3), (Family::Meta, false, 4)]
    {
        cluster.put("lab/last", "key", "value");
        cluster.wait_until_equal();
        let (path, bytes) = tables(&mut cluster, 2, family).pop().unwrap();
        cluster.kill(2);
        flip_bit(&path, if at_end { bytes - 1 } else { 10 }).unwrap();
        cluster.launch(2);
        assert!(repaired(&mut cluster, count, 2)["wire_bytes"].as_u64().unwrap() < WIRE_BYTES_MAX);
    }

    // An intact node writes its list of the others again, which it needs below.
    cluster.stop(1);
    let seeds = cluster.node(1).data.join("SEEDS");
    let right = std::fs::read(&seeds).unwrap();
    flip_bit(&seeds, 20).unwrap();
    cluster.start(1);
    cluster.wait_for("the list", |_| (std::fs::read(&seeds).ok()? == right).then_some(()));

    cluster.stop(1);
    std::fs::remove_dir_all(state_directory(&cluster, 1)).unwrap();
    cluster.launch(1);
    repaired(&mut cluster, 5, 1);
    assert_right(&cluster, 1);

    for file in files_ending(&state_directory(&cluster, 3), "") {
        if file.to_string_lossy().contains("/MANIFEST-") {
            std::fs::remove_file(file).unwrap();
        }
    }
    repaired(&mut cluster, 6, 3);
    assert_clean(&cluster);
}

#[test]
fn a_deleted_state_is_replaced_without_a_restart_and_leaves_nothing_behind() {
    let mut cluster = filled(Cluster::of_three(&[]));
    cluster.stop(2);
    let deleted = state_directory(&cluster, 2);
    std::fs::remove_dir_all(&deleted).unwrap();
    cluster.start(2);
    repaired(&mut cluster, 1, 2);
    assert_right(&cluster, 2);
    let leftovers = [deleted.with_file_name("rebuilding"), deleted];
    cluster.wait_for("the cleanup", |_| leftovers.iter().all(|it| !it.exists()).then_some(()));
}

#[test]
fn all_nodes_repair_each_other_if_they_are_corrupt_at_different_rows() {
    let mut cluster = filled(Cluster::of_three(&[]));
    (1..=3).for_each(|number| flip(&mut cluster, number, Family::Records, 25 * number as u64));
    succeed(&cluster, "ratoon cluster scrub --now");
    assert_clean(&cluster);
    (1..=3).for_each(|number| assert_right(&cluster, number));
}

#[test]
fn a_leader_with_a_wrong_row_is_outvoted_but_not_while_a_voter_is_down() {
    let mut cluster = filled(Cluster::of_three(&[]));
    forge(&mut cluster, 2, b'x');
    cluster.ok(&["node", "transfer-leader", &cluster.node(2).id.to_string()]);
    cluster.ok(&["collection", "create", "lab/other"]);
    assert!(
        succeed(&cluster, "ratoon cluster scrub --collection lab/other --now")
            .contains("no corruption")
    );
    cluster.stop(3);
    assert_eq!(
        cluster.run(&["cluster", "scrub", "--collection", "lab/other", "--now"]).code,
        Some(4)
    );
    assert_eq!(
        cluster.run(&["cluster", "scrub", "--collection", "lab/rows", "--now"]).code,
        Some(1)
    );
    cluster.start(3);
    succeed(&cluster, "ratoon cluster scrub --now");
    assert!(repaired(&mut cluster, 1, 2)["wire_bytes"].as_u64().unwrap() < WIRE_BYTES_MAX / 10);
    assert_right(&cluster, 2);
}

#[test]
fn two_wrong_nodes_of_three_raise_an_alarm_until_an_operator_trusts_the_third() {
    let mut cluster = filled(Cluster::of_three(&[]));
    let trust = format!("ratoon cluster scrub --trust {}", cluster.node(3).id);
    assert!(cluster.script(&trust).stdout.contains("no dispute"));
    forge(&mut cluster, 1, b'x');
    forge(&mut cluster, 2, b'y');
    for command in ["ratoon cluster scrub --now", "ratoon status --check"] {
        let outcome = cluster.script(command);
        assert!(
            outcome.code == Some(1) && outcome.stdout.contains("rows of lab/rows"),
            "{outcome:?}"
        );
    }
    for (number, end) in [(1, 'x'), (2, 'y'), (3, '}')] {
        let get = format!(
            "ratoon get lab/rows 00001 --stale --endpoint {}",
            cluster.node(number).addresses.api
        );
        assert!(succeed(&cluster, &get).trim_end().ends_with(end), "a node has guessed");
    }
    succeed(&cluster, &trust);
    assert_clean(&cluster);
    for number in [1, 2] {
        assert_right(&cluster, number);
        assert!(cluster.node(number).data.join("state/replaced/CURRENT").exists());
    }
}

#[test]
fn a_new_node_does_not_give_the_quorum_to_a_wrong_row_that_it_has_copied() {
    let mut cluster = filled(Cluster::of_three(&[]));
    forge(&mut cluster, 1, b'x');
    cluster.ok(&["node", "transfer-leader", &cluster.node(1).id.to_string()]);
    cluster.ok(&["node", "remove", &cluster.node(3).id.to_string()]);
    cluster.wait_for_exit(3);
    let new = cluster.join(&[]);
    cluster.wait_for("a voter", |it| {
        (it.status_of(new)["role"] == "NODE_ROLE_FOLLOWER").then_some(())
    });
    let outcome = cluster.script("ratoon cluster scrub --now");
    assert!(outcome.code == Some(1) && outcome.stdout.contains("may have copied"), "{outcome:?}");
    assert_right(&cluster, 2);
    succeed(&cluster, &format!("ratoon cluster scrub --trust {}", cluster.node(2).id));
    [1, new].into_iter().for_each(|number| assert_right(&cluster, number));
    // That scrub has compared the new node.
    forge(&mut cluster, 2, b'y');
    succeed(&cluster, "ratoon cluster scrub --now");
    assert_right(&cluster, 2);
}

#[test]
fn a_node_that_needs_a_snapshot_gets_none_until_an_operator_has_ended_the_dispute() {
    let mut cluster = filled(Cluster::of_three(&[]));
    cluster.stop(3);
    cluster.ok(&["collection", "create", "lab/meanwhile"]);
    forge(&mut cluster, 1, b'x');
    cluster.ok(&["node", "transfer-leader", &cluster.node(1).id.to_string()]);
    (1..=2).for_each(|number| cluster.compact_log(number));
    assert_eq!(
        cluster.run(&["cluster", "scrub", "--collection", "lab/rows", "--now"]).code,
        Some(1)
    );
    std::thread::sleep(SETTLING);
    cluster.launch(3);
    cluster.wait_for("the refusal", |it| {
        it.node(1).log_since_start().contains("no snapshot could be built").then_some(())
    });
    assert_eq!(
        cluster.run(&["cluster", "scrub", "--trust", &cluster.node(3).id.to_string()]).code,
        Some(1)
    );
    succeed(&cluster, &format!("ratoon cluster scrub --trust {}", cluster.node(2).id));
    cluster.wait_until_installed(3);
    (1..=3).for_each(|number| assert_right(&cluster, number));
}

#[test]
fn two_nodes_without_a_readable_state_keep_the_quorum_and_wait_for_an_operator() {
    let mut cluster = filled(Cluster::of_three(&[]));
    for number in [1, 2] {
        cluster.stop(number);
    }
    for number in [1, 2] {
        std::fs::write(state_directory(&cluster, number).join("CURRENT"), "rot").unwrap();
        cluster.launch(number);
    }
    // An attempt may first fail for lack of a leader. That failure clears with the next attempt.
    cluster.wait_for("the alarm", |cluster| {
        let status = cluster.status()?;
        let is_alarm = |condition: &Value| {
            let message = condition["message"].as_str().unwrap_or_default();
            condition["code"] == "repair_failing" && message.contains("no majority agrees")
        };
        status["conditions"].as_array()?.iter().any(is_alarm).then_some(())
    });
    assert!(cluster.script("ratoon status").stdout.contains("CRITICAL repair_failing"));
    assert_eq!(cluster.ok(&["status"])["nodes"].as_array().unwrap().len(), 3);
    assert!(!files_ending(&state_directory(&cluster, 1), ".sst").is_empty());
    cluster.ok(&["collection", "create", "lab/meanwhile"]);
    succeed(&cluster, &format!("ratoon cluster scrub --trust {}", cluster.node(3).id));
    (1..=2).for_each(|number| assert_right(&cluster, number));
}

#[test]
fn a_trusted_node_first_fetches_the_rows_that_only_the_others_can_read() {
    let mut cluster = filled(Cluster::of_three(&[]));
    for (number, percent) in [(1, 25), (2, 75), (3, 25)] {
        // Their blocks may begin at different rows.
        let (path, bytes) = tables(&mut cluster, number, Family::Records)
            .into_iter()
            .max_by_key(|it| it.1)
            .unwrap();
        (0..200).for_each(|step| flip_bit(&path, bytes * percent / 100 + step * 2_000).unwrap());
    }
    assert_eq!(cluster.run(&["cluster", "scrub", "--now"]).code, Some(1));
    let trust = format!("ratoon cluster scrub --trust {}", cluster.node(2).id);
    succeed(&cluster, &trust);
    (1..=3).for_each(|number| assert_right(&cluster, number));
    assert!(succeed(&cluster, "ratoon log --since 1d").contains("the client admin trusts node 2"));
}

#[test]
fn a_scrub_reports_a_raft_log_with_which_the_node_could_not_start_again() {
    let cluster = filled(Cluster::of_three(&[]));
    let segment =
        files_ending(&cluster.node(2).data.join("raft"), ".log").into_iter().max().unwrap();
    flip_bit(&segment, segment.metadata().unwrap().len() / 2).unwrap();
    for command in ["ratoon cluster scrub --now", "ratoon status --check"] {
        let outcome = cluster.script(command);
        assert!(outcome.code == Some(1) && outcome.stdout.contains("Raft log"), "{outcome:?}");
    }
}

#[test]
fn a_single_node_reports_its_corruption_and_serves_the_other_rows() {
    let mut cluster = filled(Cluster::of_one(&[]));
    flip(&mut cluster, 1, Family::Records, 50);
    assert_eq!(cluster.run(&["cluster", "scrub", "--now"]).code, Some(1));
    succeed(&cluster, "ratoon get lab/rows 00001; ratoon put lab/rows new value");
}

#[test]
fn a_scheduled_scrub_replaces_a_corrupt_pack_that_nobody_reads() {
    let mut cluster = Cluster::of_three(&["scrub.every_ms=1000"]);
    succeed(
        &cluster,
        "ratoon collection create default/files; head -c 5M /dev/urandom | ratoon put default/files a --file -",
    );
    let pack = cluster.wait_for("the pack", |it| {
        let files = it.status()?["files"].take();
        let is_held = files["held_packs"][it.node(3).id.to_string()] == files["packs"];
        is_held.then(|| files_ending(&it.node(3).data.join("packs"), "").remove(0))
    });
    let right = std::fs::read(&pack).unwrap();
    flip_bit(&pack, 100_000).unwrap();
    cluster.wait_for("the repair", |_| (std::fs::read(&pack).ok()? == right).then_some(()));
    flip_bit(&pack, 20).unwrap();
    succeed(&cluster, "ratoon cluster scrub --collection default/files --now");
    assert!(std::fs::read(&pack).unwrap() == right);
}
