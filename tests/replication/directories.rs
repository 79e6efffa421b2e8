//! The nodes of a cluster do not all see the same directory.

use std::os::unix::fs::{PermissionsExt, symlink};

use ratoon_harness::NodeNumber;

use crate::data::files::run;
use crate::support::Cluster;

/// Each node resolves this through a link in a working directory of its own.
const SHARE: &str = "file:///proc/self/cwd/share";

/// Three voters that see the same directory at `SHARE`.
fn three_nodes() -> Cluster {
    let mut cluster = Cluster::empty(&[]);
    std::fs::create_dir(cluster.directory().join("mounted")).unwrap();
    for _ in 0..3 {
        let node = cluster.add();
        let machine = cluster.directory().join(format!("machine-{node}"));
        std::fs::create_dir_all(machine.join("unmounted")).unwrap();
        let program = cluster.launcher.program.display();
        let script = format!("#!/bin/sh\ncd {} && exec {program} \"$@\"\n", machine.display());
        std::fs::write(machine.join("ratoon"), script).unwrap();
        std::fs::set_permissions(machine.join("ratoon"), PermissionsExt::from_mode(0o755)).unwrap();
        cluster.node_mut(node).program = Some(machine.join("ratoon"));
        mount(&cluster, node, "../mounted");
    }
    cluster.with_voters(3)
}

fn mount(cluster: &Cluster, node: NodeNumber, directory: &str) {
    let machine = cluster.directory().join(format!("machine-{node}"));
    symlink(directory, machine.join("next")).unwrap();
    std::fs::rename(machine.join("next"), machine.join("share")).unwrap();
}

#[test]
fn a_store_that_one_node_does_not_see_is_refused_for_files_and_for_backups() {
    let cluster = three_nodes();
    mount(&cluster, 3, "unmounted");
    run(&cluster, "ratoon backup key key");
    let endpoint = cluster.node(1).addresses.api;
    for command in [
        format!("namespace set default --file-store {SHARE}"),
        format!("backup schedule {SHARE} --key-file key"),
    ] {
        let refused = format!("fails invalid_argument {command} --endpoint {endpoint}");
        run(&cluster, &format!("{refused}; grep 'node 3 cannot use' error"));
    }
}

#[test]
fn no_file_is_acknowledged_from_a_directory_that_only_its_node_sees() {
    let cluster = three_nodes();
    let at_first = format!("--endpoint {}", cluster.node(1).addresses.api);
    let put = format!("put c f --file f {at_first}");
    run(&cluster, "ratoon collection create c");
    run(&cluster, &format!("ratoon namespace set default --file-store {SHARE}"));

    // Two of three voters are a quorum.
    mount(&cluster, 3, "unmounted");
    run(&cluster, &format!("random f 300k; ratoon {put}; cp f first"));
    mount(&cluster, 2, "unmounted");
    // An upload retries until its timeout.
    run(&cluster, &format!("random f 300k; fails store_failed {put} --timeout 20s"));
    run(&cluster, &format!("same c f first {at_first}"));
}

#[test]
fn a_follower_that_could_not_continue_the_backups_is_named_before_it_leads() {
    let mut cluster = three_nodes();
    run(&cluster, &format!("ratoon backup key key; ratoon backup schedule {SHARE} --key-file key"));
    let follower = cluster.leader() % 3 + 1;
    cluster.stop(follower);
    mount(&cluster, follower, "unmounted");
    cluster.start(follower);

    let message = cluster.wait_for_condition("backup_failing");
    let id = cluster.node(follower).id;
    assert!(message.starts_with(&format!("backups would fail if node {id} led")), "{message}");
    let unmounted = cluster.directory().join(format!("machine-{follower}/unmounted"));
    assert_eq!(std::fs::read_dir(unmounted).unwrap().count(), 0);
}
