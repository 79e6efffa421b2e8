//! A bucket as the source of a pull. `tests/replication/stores` of the workspace also pulls from MinIO.

use std::sync::Arc;

use object_store::chunked::ChunkedStore;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use object_store::{ObjectStore, ObjectStoreExt};
use ratoon_snapshot::store::ObjectSnapshotStore;
use ratoon_snapshot::{FailureKind, PullError};
use tokio::task::block_in_place;

use super::*;

/// A node whose store is the prefix `p`, and its snapshot.
async fn node_with(
    objects: Arc<dyn ObjectStore>,
    tree: &Files,
) -> (Node, ObjectSnapshotStore, Snapshot) {
    let bucket = ObjectSnapshotStore::new(objects, "p".into());
    let node = Node::with(1, |config| config.store = Some(Arc::new(bucket.clone()))).await;
    let snapshot = block_in_place(|| save(&node.transfers, 5, tree));
    (node, bucket, snapshot)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_that_loses_its_node_goes_on_from_the_bucket_that_the_offer_names() {
    let objects = Arc::new(InMemory::new());
    let tree = files(&[("a/large", 17 * MIB + 3), ("empty", 0), ("small", 9)]);
    let (source, _, snapshot) = node_with(objects.clone(), &tree).await;
    let offer = source.transfers.offer(&snapshot, 2).unwrap();

    source.link.limit(4 * MIB as u64);
    let config = Config::new(2, "unused", source.path("receiver"));
    let connector = ObjectSnapshotStore::new(objects, "another".into()).with_peers(tcp());
    let receiver = Transfers::start(config, connector).await.unwrap();
    let cutting = async {
        until_staged(&receiver, 3 * MIB).await;
        source.link.cut(true);
    };
    assert_is(&tokio::join!(receiver.pull(offer), cutting).0.unwrap(), &tree);
    assert!(receiver.status().unwrap().received_bytes < 18 * MIB as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_from_a_bucket_reuses_whole_chunks() {
    let tree = files(&[("file", 6 * MIB)]);
    let (_source, bucket, snapshot) = node_with(Arc::new(InMemory::new()), &tree).await;
    let root = tempfile::tempdir().unwrap();
    let receiver =
        Transfers::start(Config::new(2, "unused", root.path()), bucket.clone()).await.unwrap();
    let mut old = tree.clone();
    old.get_mut("file").unwrap()[2 * MIB] ^= 1;
    save(&receiver, 1, &old);

    assert_is(&receiver.pull(bucket.offer(snapshot.id()).await.unwrap()).await.unwrap(), &tree);
    assert_eq!(receiver.status().unwrap().reused_bytes, 5 * MIB as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_or_missing_object_is_a_typed_error() {
    for replacement in [Some(vec![7; 100]), Some(vec![7; 5]), Some(vec![]), None] {
        let objects = Arc::new(InMemory::new());
        let (source, bucket, snapshot) = node_with(objects.clone(), &files(&[("file", 100)])).await;
        let path = format!("p/parts/{}/0", snapshot.id()).into();
        match replacement.clone() {
            Some(content) => drop(objects.put(&path, content.into()).await.unwrap()),
            None => objects.delete(&path).await.unwrap(),
        }

        let config = Config::new(2, "unused", source.path("receiver"));
        let receiver = Transfers::start(config, bucket.clone()).await.unwrap();
        match (replacement, receiver.pull(bucket.offer(snapshot.id()).await.unwrap()).await) {
            (Some(_), Err(PullError::Failed { kind: FailureKind::BadSource, .. })) => {}
            (None, Err(PullError::Unavailable(_))) => {}
            other => panic!("{other:?}"),
        }

        block_in_place(|| source.transfers.restore(&snapshot, source.path("state"))).unwrap_err();
        assert!(!source.path("state").exists() && source.transfers.snapshots().is_empty());
    }
}

/// A chunk takes four times as long as the receiver waits for a silent source.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_bucket_does_not_count_as_stalled() {
    let pieces = ChunkedStore::new(Arc::new(InMemory::new()), 16_384);
    let slow = ThrottleConfig { wait_get_per_byte: Duration::from_micros(2), ..Default::default() };
    let objects = Arc::new(ThrottledStore::new(pieces, slow));
    let (source, bucket, snapshot) = node_with(objects, &files(&[("file", MIB)])).await;
    let mut config = Config::new(2, "unused", source.path("receiver"));
    config.stall_timeout = Duration::from_millis(500);
    let receiver = Transfers::start(config, bucket.clone()).await.unwrap();
    receiver.pull(bucket.offer(snapshot.id()).await.unwrap()).await.unwrap();
}

/// The adapters make offers on threads of the runtime, on which the requests to a bucket run, too.
#[test]
fn an_offer_does_not_wait_for_the_bucket() {
    let (sender, offered) = std::sync::mpsc::channel();
    let offering = async move {
        let store = ObjectSnapshotStore::new(Arc::new(InMemory::new()), "node".into());
        let node = Node::with(1, |config| {
            config.store = Some(Arc::new(store));
            config.mode = ratoon_snapshot::TransferMode::Embedded { bytes_max: 100 };
        })
        .await;
        let transfers = node.transfers.clone();
        let saving = tokio::task::spawn_blocking(move || save(&transfers, 1, &files(&[("a", 9)])));
        sender.send(node.transfers.offer(&saving.await.unwrap(), 2)).unwrap();
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    std::thread::spawn(move || runtime.block_on(offering));
    offered.recv_timeout(Duration::from_secs(20)).unwrap().unwrap();
}

/// A bucket cannot set a snapshot aside, so a quarantine after a downgrade would delete it.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_of_a_newer_version_is_not_deleted() {
    let objects = Arc::new(InMemory::new());
    let format_2 = b"\x08\x02";
    let path = format!("node/manifests/{}", ratoon_snapshot_proto::Digest::of(format_2)).into();
    objects.put(&path, format_2.to_vec().into()).await.unwrap();

    let root = tempfile::tempdir().unwrap();
    let mut config = Config::new(1, "unused", root.path());
    config.store = Some(Arc::new(ObjectSnapshotStore::new(objects.clone(), "node".into())));
    let started = Transfers::start(config, tcp()).await;
    objects.head(&path).await.unwrap();
    assert!(started.unwrap_err().to_string().contains("format 2"));
}
