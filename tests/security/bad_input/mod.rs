//! Invalid input at every listener of real nodes: requests, certificates, Raft messages and raw bytes.
//!
//! After the invalid input, each test checks that the content has not changed and that the cluster
//! still accepts requests.

#![allow(clippy::unwrap_used)]

mod access;
pub mod callers;
mod certificates;
pub mod peers;
mod requests;
mod revisions;
mod sessions;

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use crate::support::Cluster;

/// The collection that invalid requests must not change.
const COLLECTION: &str = "lab/notes";
/// Log messages that indicate a bug.
const BUG_MESSAGES: &[&str] = &["panicked", "this is a bug"];

/// All content of a cluster that is visible to clients.
#[derive(PartialEq, Debug)]
pub struct Content {
    namespaces: Value,
    collections: Value,
    records: BTreeMap<String, String>,
    nodes: Value,
}

/// Starts three nodes and writes a few records.
pub fn cluster_with_records() -> Cluster {
    let mut cluster = Cluster::of_three(&[]);
    fill(&cluster);
    cluster.wait_until_equal();
    cluster
}

fn fill(cluster: &Cluster) {
    cluster.ok(&["namespace", "create", "lab"]);
    cluster.ok(&["collection", "create", COLLECTION]);
    for number in 0..20 {
        cluster.put(COLLECTION, &format!("key-{number:02}"), &format!("value {number}"));
    }
}

pub fn read_content(cluster: &Cluster) -> Content {
    let collections = cluster.ok(&["collection", "list"]);
    let mut records = BTreeMap::new();
    for collection in collections["collections"].as_array().expect("a list of collections") {
        let part =
            |field: &str| collection["name"][field].as_str().expect("a collection has a name");
        let name = format!("{}/{}", part("namespace"), part("name"));
        let exported = cluster.run(&["export", &name, "-", "--format", "jsonl"]);
        assert_eq!(exported.code, Some(0), "{exported:?}");
        records.insert(name, exported.stdout);
    }
    // Whether a node is connected at this instant is no content.
    let mut nodes = cluster.ok(&["node", "list"])["nodes"].take();
    for node in nodes.as_array_mut().expect("a list of nodes") {
        node["reachable"].take();
    }
    let mut namespaces = cluster.ok(&["namespace", "list"]);
    namespaces["index"].take();
    Content { namespaces, records, collections, nodes }
}

/// Checks that all nodes run, that the content has not changed, and that writes succeed.
pub fn assert_unaffected(cluster: &mut Cluster, before: &Content) {
    for number in 1..=cluster.nodes.len() {
        if cluster.node(number).pid().is_some() {
            cluster.node_mut(number).check().unwrap();
            cluster.wait_for(&format!("node {number} to be ready"), |cluster| {
                cluster.node(number).is_ready().then_some(())
            });
        }
        let log = fs::read(&cluster.node(number).log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        for message in BUG_MESSAGES {
            assert!(!log.contains(message), "node {number} logged {message:?}:\n{log}");
        }
    }
    assert_eq!(read_content(cluster), *before);
    cluster.wait_until_equal();
    cluster.put(COLLECTION, "last key", "last value");
    let read = cluster.ok(&["get", COLLECTION, "last key"]);
    assert_eq!(read["value"], "last value");
}
