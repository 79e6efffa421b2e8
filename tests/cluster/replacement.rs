//! `node replace` on real nodes.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use ratoon_harness::files::{files_ending, flip_bit};

use crate::data::merges::script;
use crate::support::{Cluster, Outcome};

fn replace(cluster: &Cluster, number: usize, more: &[&str]) -> Outcome {
    let data = cluster.node(number).data.to_str().unwrap();
    cluster.run(&[&["node", "replace", "--data", data], more].concat())
}

fn listed_ids(cluster: &Cluster) -> Vec<u64> {
    let listed = cluster.ok(&["node", "list"]);
    listed["nodes"].as_array().unwrap().iter().map(|node| node["id"].as_u64().unwrap()).collect()
}

/// Starts the new node, and waits until it votes and has the content of the others.
fn start_new(cluster: &mut Cluster, number: usize) {
    cluster.node_mut(number).token = None;
    cluster.start(number);
    cluster.look_up_id(number);
    cluster.wait_for("the new node to vote", |cluster| {
        (cluster.status_of(number)["role"] == "NODE_ROLE_FOLLOWER").then_some(())
    });
    cluster.wait_until_equal();
}

#[test]
fn each_kind_of_corruption_names_the_command_that_replaces_the_node_and_keeps_its_files() {
    let mut cluster = Cluster::of_three(&[]);
    script(
        &cluster,
        "ratoon collection create c; head -c 1M /dev/urandom | ratoon put c f --file -",
    );
    let data = cluster.node(3).data.clone();
    let has_packs = || fs::read_dir(data.join("packs")).unwrap().next().is_some();
    cluster.wait_for("a pack on the third node", |_| has_packs().then_some(()));
    for corrupt in ["state/CURRENT", "raft", "LOST"] {
        let old = cluster.node(3).id;
        cluster.kill(3);
        // A node that knows the others would have its log refilled.
        fs::remove_file(data.join("SEEDS")).unwrap();
        match corrupt {
            "LOST" => fs::write(data.join(corrupt), "entries are lost").unwrap(),
            "raft" => flip_bit(&files_ending(&data.join(corrupt), ".log")[0], 3).unwrap(),
            _ => flip_bit(&data.join(corrupt), 3).unwrap(),
        }
        cluster.launch(3);
        let exit = cluster.wait_for_exit(3);
        assert!(exit.log.contains("ratoon node replace"), "{corrupt}: {}", exit.log);

        // The second node may still lack the pack.
        cluster.wait_for("the replacement", |cluster| replace(cluster, 3, &[]).document());
        let aside = data.join(format!("before-replacement-{old}"));
        assert!(
            aside.join(corrupt).exists() && !files_ending(&aside.join("raft"), ".log").is_empty()
        );
        assert!(has_packs());
        start_new(&mut cluster, 3);
        assert_eq!(listed_ids(&cluster), [1, 2, old + 1]);
    }
}

#[test]
fn the_leader_is_replaced_on_a_wiped_disk_although_the_command_is_killed_again_and_again() {
    let mut cluster = Cluster::of_three(&[]);
    let leader = cluster.leader();
    let old = cluster.node(leader).id;
    cluster.kill(leader);
    fs::remove_dir_all(&cluster.node(leader).data).unwrap();
    assert_eq!(replace(&cluster, leader, &[]).code, Some(2), "the id is unknown");
    cluster.leader();
    let mut lifetime = Duration::ZERO;
    cluster.wait_for("a run that ends", |cluster| {
        let mut command = cluster.launcher.command();
        command.args(["node", "replace", &old.to_string()]).args(cluster.node(leader).flags());
        let mut running = command.stdout(Stdio::null()).spawn().unwrap();
        // Each run lives a little longer, so that the kills hit different steps.
        lifetime += Duration::from_millis(2) + lifetime / 10;
        std::thread::sleep(lifetime);
        running.kill().unwrap();
        running.wait().unwrap().success().then_some(())
    });
    start_new(&mut cluster, leader);
    let ids = listed_ids(&cluster);
    assert!(ids.len() == 3 && ids.contains(&4) && !ids.contains(&old), "{ids:?}");
}

#[test]
fn a_refused_replacement_changes_neither_the_cluster_nor_the_directory() {
    let mut cluster = Cluster::of_three(&[]);
    let assert_refused = |outcome: Outcome, expected: &str| {
        assert!(outcome.code != Some(0) && outcome.stderr.contains(expected), "{outcome:?}");
    };
    assert_refused(replace(&cluster, 3, &[]), "stop the node");
    let empty = cluster.add();
    assert_refused(replace(&cluster, empty, &["2"]), "node 2 is running");
    assert_refused(replace(&cluster, empty, &["9"]), "node_not_found");
    assert!(!cluster.node(empty).data.exists());
    script(&cluster, "ratoon init --data foreign --profile foreign");
    assert_refused(cluster.run(&["node", "replace", "--data", "foreign"]), "wrong_cluster");

    cluster.kill(3);
    assert_refused(replace(&cluster, 3, &["2"]), "belongs to node 3");
    cluster.ok(&["client", "create", "operator", "--grant", "operate"]);
    assert_refused(replace(&cluster, 3, &["--profile", "operator"]), "permission_denied");
    cluster.kill(2);
    assert_refused(replace(&cluster, 3, &[]), "ratoon cluster recover");

    assert!(!cluster.node(3).data.join("REPLACING").exists());
    cluster.start(2);
    cluster.start(3);
    cluster.wait_until_equal();
    assert_eq!(listed_ids(&cluster), [1, 2, 3]);
}
