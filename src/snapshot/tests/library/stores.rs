//! One conformance test for all stores. `tests/replication/stores` of the workspace runs it against MinIO and
//! Azurite, too.

use std::sync::Arc;

use ratoon_snapshot::StoreError;
use ratoon_snapshot::store::{DiskSnapshotStore, MemorySnapshotStore, SnapshotStore};
use tokio::task::block_in_place;

use super::*;

/// `open` returns the same store each time, as after a restart.
async fn conforms(open: impl Fn() -> Arc<dyn SnapshotStore>) {
    let builder = Node::start(1).await;
    let tree = files(&[("a/large", 9 * MIB + 3), ("empty", 0), ("small", 9)]);
    block_in_place(|| keeps_bytes(&builder, &tree, &open));

    // `Transfers` saves into it, serves from it, pulls into it, and restores from it.
    let node = Node::with(2, |config| config.store = Some(open())).await;
    let saved = block_in_place(|| save(&node.transfers, 5, &tree));
    let other = Node::start(3).await;
    assert_is(&other.pull(node.transfers.offer(&saved, 3).unwrap()).await, &tree);

    let newer = files(&[("a/large", 9 * MIB + 5_000), ("new", 70)]);
    let pulled = node.pull(builder.offer(6, &newer)).await;
    block_in_place(|| node.transfers.restore(&pulled, node.path("state"))).unwrap();
    assert_has(&node.path("state"), &newer);

    // It has both after a restart, and removes the older when a third comes.
    drop((saved, pulled));
    node.transfers.shutdown().await;
    let mut config = node.config.clone();
    config.store = Some(open());
    let restarted = Transfers::start(config, tcp()).await.unwrap();
    block_in_place(|| {
        assert_is(&restarted.snapshots()[1], &tree);
        save(&restarted, 7, &files(&[]));
        assert_eq!(Vec::from_iter(restarted.snapshots().iter().map(Snapshot::index)), [7, 6]);
        assert_eq!(open().list().unwrap().len(), 2);
    });
}

/// The methods of the trait by themselves.
fn keeps_bytes(builder: &Node, tree: &Files, open: &impl Fn() -> Arc<dyn SnapshotStore>) {
    let store = open();
    let [first, second] =
        [1, 2].map(|index| save(&builder.transfers, index, tree).stored().clone());
    let put = |stored, files: &Files| {
        let directory = builder.path("files");
        write_files(&directory, files).unwrap();
        let saved = store.save(stored, &directory);
        drop(fs::remove_dir_all(directory));
        saved
    };
    assert_eq!(store.list().unwrap(), []);
    assert!(matches!(store.metadata(first.id), Err(StoreError::Unknown(_))));

    put(&first, &files(&[("small", 9)])).unwrap_err();
    assert_eq!(store.list().unwrap(), []);
    for stored in [&first, &first, &second] {
        put(stored, tree).unwrap();
    }

    let store = open();
    assert_eq!(store.list().unwrap().len(), 2);
    assert_eq!(store.metadata(first.id).unwrap().encoded, first.encoded);
    for (part, content) in (0..).zip(tree.values()) {
        let reader = store.stream(first.id, part).unwrap();
        let half = content.len() / 2;
        assert!(reader.read_at(half as u64, content.len() - half).unwrap() == content[half..]);
    }
    for (offset, length) in [(5, 5), (100, 1)] {
        let error = store.stream(first.id, 2).unwrap().read_at(offset, length).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnexpectedEof, "{error}");
    }

    store.compact(&|id| id == second.id).unwrap();
    assert_eq!(open().list().unwrap(), [second.id]);
    assert!(!store.stream(first.id, 2).is_ok_and(|reader| reader.read_at(0, 1).is_ok()));
    store.quarantine(second.id).unwrap();
    assert_eq!(open().list().unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_disk_conforms() {
    let root = tempfile::tempdir().unwrap();
    conforms(|| Arc::new(DiskSnapshotStore::open(root.path()).unwrap())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_conforms() {
    let store = Arc::new(MemorySnapshotStore::default());
    conforms(|| store.clone()).await;
}

#[cfg(feature = "object-store")]
async fn bucket_conforms(objects: impl object_store::ObjectStore) {
    let objects = Arc::new(objects);
    let open = || ratoon_snapshot::store::ObjectSnapshotStore::new(objects.clone(), "node".into());
    conforms(|| Arc::new(open())).await;
}

#[cfg(feature = "object-store")]
#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_in_memory_conforms() {
    bucket_conforms(object_store::memory::InMemory::new()).await;
}

/// The environment names the bucket, as the client's `from_env` documents.
#[cfg(all(feature = "s3", feature = "azure"))]
mod servers {
    use object_store::aws::AmazonS3Builder;
    use object_store::azure::MicrosoftAzureBuilder;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a server: make pytest"]
    async fn s3_conforms() {
        super::bucket_conforms(AmazonS3Builder::from_env().build().unwrap()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a server: make pytest"]
    async fn azure_conforms() {
        super::bucket_conforms(MicrosoftAzureBuilder::from_env().build().unwrap()).await;
    }
}
