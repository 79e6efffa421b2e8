//! What the server log says, and a node whose log cannot be written.

use std::io::{Read, Write};
use std::net::TcpStream;

use ratoon_harness::SmallDisk;

use crate::support::Cluster;

fn lost_lines(cluster: &Cluster) -> u64 {
    let mut stream = TcpStream::connect(cluster.node(1).addresses.http).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix("ratoon_log_lines_lost_total "));
    value.unwrap().parse().unwrap()
}

#[test]
fn a_node_whose_log_disk_is_full_runs_on_and_counts_the_lost_lines() {
    let mut cluster = Cluster::of_one(&[]);
    assert_eq!(lost_lines(&cluster), 0);
    cluster.stop(1);
    let disk = SmallDisk::mount(cluster.directory().join("logs"), 4096).unwrap();
    cluster.node_mut(1).log = disk.path.join("log");
    // The disk fills up between two values of the first line.
    std::fs::write(&cluster.node(1).log, [b'\n'; 4060]).unwrap();
    cluster.start(1);
    cluster.ok(&["collection", "create", "default/t"]);
    cluster.wait_for("lost lines", |cluster| (lost_lines(cluster) > 0).then_some(()));

    disk.resize(1 << 20).unwrap();
    // The node logs administrative requests.
    cluster.token();
    cluster.wait_for("a mark in the log", |cluster| {
        cluster.node(1).log_since_start().contains("lines of the log were lost").then_some(())
    });
}

#[test]
fn the_log_of_a_join_and_an_outage_has_no_empty_fields_and_no_debug_structures() {
    let mut cluster = Cluster::of_three(&[]);
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.leader();

    for node in cluster.nodes.values() {
        for line in node.log_since_start().lines() {
            let has_empty_field = line.contains(": ,") || line.trim_end().ends_with(':');
            let has_debug_text =
                ["{ ", ": [", "Some(", ": None"].iter().any(|sign| line.contains(sign));
            assert!(!has_empty_field && !has_debug_text, "{line}");
        }
    }
}
