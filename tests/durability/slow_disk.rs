//! A slow disk widens the gaps between the steps of a change, and background jobs run in them.

use std::fs;

use crate::support::{Cluster, preload_faults};

/// Longer than the interval at which a node looks for lost files.
const DELAY_MS: u64 = 3_000;

/// The environment of a node whose first fsync of `file` is slow.
fn slow_fsync(cluster: &Cluster, file: &str) -> Vec<(String, String)> {
    let directory = cluster.directory();
    fs::write(directory.join("sync_ms"), DELAY_MS.to_string()).unwrap();
    let mut environment = preload_faults(directory);
    environment.push(("FAULTS_SLOW_FILE".to_owned(), file.to_owned()));
    environment
}

#[test]
fn a_new_node_survives_a_slow_fsync_during_its_install() {
    let mut cluster = Cluster::of_one(&[]);
    let joiner = cluster.add();
    cluster.node_mut(joiner).environment = slow_fsync(&cluster, "state/CURRENT.tmp");

    cluster.join_node(joiner);
    cluster.wait_for("the new node to vote", |cluster| {
        (cluster.status_of(joiner)["role"] == "NODE_ROLE_FOLLOWER").then_some(())
    });

    assert!(cluster.directory().join("sync_ms.fired").exists(), "no fsync was slow");
    let log = cluster.node(joiner).log_since_start();
    assert!(!log.contains("was lost"), "{log}");
}
