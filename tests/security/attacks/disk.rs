//! A client that writes until the disk is full.

use ratoon_client::{Code, CollectionName, Failure};

use crate::durability::full_disk::{MIB, RESERVE};
use crate::support::Cluster;

/// Stores records of 1 MiB that do not compress, until the cluster refuses one. Returns their number.
fn fill(cluster: &Cluster, collection: &CollectionName) -> (u64, Failure) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = cluster.client(1);
        for number in 0_u64.. {
            let mut value = vec![0; MIB as usize];
            blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut value);
            if let Err(failure) = client.put(collection, format!("{number}"), value).await {
                return (number, failure);
            }
        }
        unreachable!("the disk is small")
    })
}

#[test]
fn a_node_refuses_records_before_its_disk_is_full_and_still_starts_and_deletes() {
    let mut cluster = Cluster::on_small_disk(160 * MIB, &[RESERVE]);
    let files = CollectionName::parse("default", "files").unwrap();
    cluster.ok(&["collection", "create", "default/files"]);
    let (stored, failure) = fill(&cluster, &files);
    assert_eq!(failure.code, Code::DiskFull, "{failure}");
    assert!(stored >= 10, "only {stored} MiB fit on the disk");
    let status = cluster.status_of(1);
    let free = status["free_bytes"].as_u64().unwrap();
    assert!(free >= 16 * MIB, "{free} bytes are left");

    cluster.kill(1);
    cluster.start(1);
    cluster.leader();
    cluster.ok(&["get", "default/files", "0"]);
    // The restart may have freed some space.
    let (_, failure) = fill(&cluster, &files);
    assert_eq!(failure.code, Code::DiskFull, "{failure}");
    cluster.ok(&["delete", "default/files", "0"]);
    cluster.ok(&["delete", "default/files", "--prefix", "1"]);
    cluster.ok(&["collection", "drop", "default/files"]);

    cluster.disk(1).resize(512 * MIB).unwrap();
    cluster.wait_for("the disk to have space", |cluster| {
        cluster.try_ok(&["collection", "create", "default/other"])
    });
    cluster.stop(1);
}
