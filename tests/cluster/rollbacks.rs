//! Nodes that start on an old copy of their disk, or without the end of their Raft log.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ratoon_harness::files::{files_ending, flip_bit};

use crate::data::merges::script;
use crate::support::Cluster;

const OLD_COPY: &str = "started from an old copy of its disk";

/// Three voters and the record `k`, with node 1 as the leader.
fn with_a_record() -> Cluster {
    let mut cluster = Cluster::of_three(&[]);
    script(&cluster, "ratoon collection create t; ratoon put t k old");
    lead(&mut cluster, 1);
    cluster.wait_until_equal();
    cluster
}

fn lead(cluster: &mut Cluster, number: usize) {
    let id = cluster.node(number).id.to_string();
    cluster.wait_for("the handover", |cluster| cluster.try_ok(&["node", "transfer-leader", &id]));
}

/// Copies the disk of a node, which is suspended meanwhile if it runs.
fn snapshot(cluster: &mut Cluster, number: usize) -> PathBuf {
    let copy = cluster.directory().join(format!("snapshot-{number}"));
    let node = cluster.node_mut(number);
    let is_running = node.pid().is_some();
    if is_running {
        node.pause().unwrap();
    }
    assert!(Command::new("cp").arg("-a").args([&node.data, &copy]).status().unwrap().success());
    if is_running {
        node.resume().unwrap();
    }
    copy
}

fn restore(cluster: &Cluster, number: usize, copy: &Path) {
    let data = &cluster.node(number).data;
    fs::remove_dir_all(data).unwrap();
    fs::rename(copy, data).unwrap();
}

/// Writes, and waits until every node has heard from every other since.
fn let_all_see_a_write(cluster: &mut Cluster) {
    cluster.put("t", "seen", "yes");
    for number in [2, 3, 1] {
        lead(cluster, number);
    }
    cluster.wait_until_equal();
}

/// Waits until the status has a condition about a node, and returns its message.
fn condition(cluster: &mut Cluster, code: &str, number: usize) -> String {
    let subject = format!("node {}", cluster.node(number).id);
    cluster.wait_for(&format!("{code} of {subject}"), |cluster| {
        let status = cluster.status()?;
        let mut conditions = status["conditions"].as_array()?.iter();
        let found =
            conditions.find(|it| it["code"] == code && it["subject"] == subject.as_str())?;
        Some(found["message"].as_str()?.to_owned())
    })
}

fn assert_no_read(cluster: &Cluster) {
    let read = cluster.script("ratoon get t k --timeout 8s");
    assert_ne!(read.code, Some(0), "{read:?}");
}

fn assert_new_value(cluster: &mut Cluster) {
    let value = cluster.wait_for("a read", |cluster| {
        let read = cluster.script("ratoon get t k");
        (read.code == Some(0)).then_some(read.stdout)
    });
    assert_eq!(value.trim(), "new-value");
}

/// Only nodes 1 and 2 acknowledge a write. Then all nodes are down.
fn write_without_the_third(cluster: &mut Cluster) {
    cluster.stop(3);
    cluster.put("t", "k", "new-value");
    cluster.kill(1);
    cluster.kill(2);
}

#[test]
fn a_restored_voter_elects_no_leader_with_a_lagging_one_that_has_seen_it_later() {
    for is_running in [false, true] {
        let mut cluster = with_a_record();
        if !is_running {
            cluster.stop(2);
        }
        let copy = snapshot(&mut cluster, 2);
        if !is_running {
            cluster.start(2);
        }
        let_all_see_a_write(&mut cluster);
        write_without_the_third(&mut cluster);

        restore(&cluster, 2, &copy);
        for _ in 0..3 {
            cluster.start(2);
            cluster.kill(2);
        }
        cluster.start(2);
        cluster.start(3);
        assert!(condition(&mut cluster, "log_corrupt", 2).contains(OLD_COPY));
        assert!(cluster.node(2).log_since_start().contains(OLD_COPY));
        assert_no_read(&cluster);

        cluster.start(1);
        assert_new_value(&mut cluster);
        assert!(condition(&mut cluster, "log_refilled", 2).contains(OLD_COPY));
        cluster.wait_until_equal();
    }
}

#[test]
fn a_follower_remembers_another_follower_across_its_own_crash() {
    let mut cluster = with_a_record();
    cluster.stop(2);
    let copy = snapshot(&mut cluster, 2);
    cluster.put("t", "k", "new-value");
    cluster.start(2);
    cluster.wait_until_equal();
    // Nothing shows what a node has saved, and it hears and saves once a second.
    std::thread::sleep(std::time::Duration::from_secs(6));
    (1..=3).for_each(|number| cluster.kill(number));

    restore(&cluster, 2, &copy);
    cluster.start(2);
    cluster.start(3);
    assert!(condition(&mut cluster, "log_corrupt", 2).contains(OLD_COPY));
}

#[test]
fn a_restored_leader_follower_or_learner_gets_its_log_and_its_files_back() {
    let mut cluster = with_a_record();
    let learner = cluster.add();
    let token = cluster.ok(&["node", "add", "--learner"])["token"].as_str().unwrap().to_owned();
    cluster.node_mut(learner).token = Some(token);
    cluster.start(learner);
    cluster.look_up_id(learner);

    for number in [1, 2, learner] {
        lead(&mut cluster, 1);
        cluster.wait_until_equal();
        let copy = snapshot(&mut cluster, number);
        let packs = cluster.node(number).data.join("packs");
        let count = || walkdir::WalkDir::new(&packs).min_depth(2).into_iter().count();
        let before = count();
        script(&cluster, &format!("head -c 1M /dev/urandom | ratoon put t f{number} --file -"));
        cluster.wait_for("the pack", |_| (count() > before).then_some(()));
        cluster.wait_until_equal();

        cluster.kill(number);
        restore(&cluster, number, &copy);
        cluster.launch(number);
        assert!(condition(&mut cluster, "log_refilled", number).contains(OLD_COPY));
        cluster.wait_for("the lost pack", |_| (count() > before).then_some(()));
    }
    cluster.wait_until_equal();
}

#[test]
fn two_restored_voters_stop_when_the_third_returns_and_leave_its_data_alone() {
    let mut cluster = with_a_record();
    let copies = [1, 2].map(|number| snapshot(&mut cluster, number));
    cluster.put("t", "k", "new-value");
    let_all_see_a_write(&mut cluster);
    cluster.stop(3);
    for (number, copy) in [1, 2].into_iter().zip(copies) {
        cluster.kill(number);
        restore(&cluster, number, &copy);
    }

    // Nobody can tell them, so they begin another history, and pass the term of the third node.
    cluster.start(1);
    cluster.start(2);
    for number in [2, 1, 2, 1, 2, 1] {
        lead(&mut cluster, number);
        cluster.put("t", "k", "forked");
    }
    cluster.start(3);
    for number in [1, 2] {
        assert!(condition(&mut cluster, "log_corrupt", number).contains(OLD_COPY));
    }
    assert_no_read(&cluster);

    (1..=3).for_each(|number| cluster.stop(number));
    let data = cluster.node(3).data.to_str().unwrap();
    cluster.ok(&["cluster", "recover", "--take-over", "--force", "--data", data]);
    cluster.start(3);
    assert_new_value(&mut cluster);
}

#[test]
fn a_copy_beside_its_original_stops_and_the_status_names_it() {
    let mut cluster = with_a_record();
    let copy = cluster.add();
    fs::rename(snapshot(&mut cluster, 2), &cluster.node(copy).data).unwrap();
    cluster.put("t", "k", "new-value");
    cluster.wait_until_equal();

    cluster.launch(copy);
    assert_eq!(cluster.wait_for_exit(copy).code, Some(3));
    let address = cluster.node(copy).addresses.raft.to_string();
    assert!(condition(&mut cluster, "node_copied", 2).contains(&address));
    assert!(!cluster.node(2).log_since_start().contains(OLD_COPY));
    cluster.kill(3);
    assert_new_value(&mut cluster);
}

/// Corrupts the last write of a killed node, and makes the witnesses of its log as old as `copy`,
/// as a power loss may. The write then looks like one that was never synced.
fn corrupt_tail(cluster: &Cluster, number: usize, copy: &Path) {
    let data = &cluster.node(number).data;
    for witness in ["raft/WITNESS", "raft.witness"] {
        fs::copy(copy.join(witness), data.join(witness)).unwrap();
    }
    let wal = files_ending(&data.join("raft"), ".log").into_iter().max().unwrap();
    let bytes = fs::read(&wal).unwrap();
    let at = bytes.windows(9).rposition(|window| window == b"new-value").unwrap();
    flip_bit(&wal, at as u64).unwrap();
    // A later record would prove the corruption.
    fs::File::options().write(true).open(&wal).unwrap().set_len(at as u64 + 9).unwrap();
}

#[test]
fn a_voter_that_drops_its_last_write_waits_for_the_voter_that_has_it() {
    let mut cluster = with_a_record();
    let copy = snapshot(&mut cluster, 2);
    write_without_the_third(&mut cluster);
    corrupt_tail(&cluster, 2, &copy);

    cluster.start(2);
    cluster.start(3);
    condition(&mut cluster, "log_tail_dropped", 2);
    assert_no_read(&cluster);
    cluster.start(1);
    assert_new_value(&mut cluster);
    let marker = cluster.node(2).data.join("raft/TORN");
    cluster.wait_for("the node to catch up", |_| (!marker.exists()).then_some(()));
}

#[test]
fn a_cluster_returns_by_itself_from_a_power_loss_that_tears_every_log() {
    let mut cluster = with_a_record();
    cluster.put("t", "k", "new-value");
    (1..=3).for_each(|number| cluster.kill(number));
    for number in 1..=3 {
        let raft = cluster.node(number).data.join("raft");
        let wal = files_ending(&raft, ".log").into_iter().max().unwrap();
        fs::write(&wal, [fs::read(&wal).unwrap(), vec![0xaa; 20]].concat()).unwrap();
        cluster.start(number);
    }
    assert_new_value(&mut cluster);
    for node in cluster.nodes.values() {
        let log = node.log_since_start();
        assert!(log.contains("removed a torn write") && !log.contains(OLD_COPY), "{log}");
    }
}

#[test]
fn a_single_node_that_drops_its_last_write_is_unhealthy_until_an_operator_has_looked() {
    let mut cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "t"]);
    let copy = snapshot(&mut cluster, 1);
    cluster.put("t", "k", "new-value");
    cluster.kill(1);
    corrupt_tail(&cluster, 1, &copy);

    for _ in 0..2 {
        cluster.start(1);
        cluster.put("t", "other", "value");
        condition(&mut cluster, "log_tail_dropped", 1);
        assert_eq!(cluster.run(&["status", "--check"]).code, Some(1));
        cluster.stop(1);
    }
    cluster.start(1);
    fs::remove_file(cluster.node(1).data.join("raft/TORN")).unwrap();
    cluster.wait_for("good health", |cluster| cluster.try_ok(&["status", "--check"]));
}
