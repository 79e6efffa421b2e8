//! Saving, pulling and restoring.

use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::time::Duration;

use ratoon_snapshot::manifest::ManifestError;
use ratoon_snapshot::{
    ClusterId, FailureKind, Limiter, PullError, SnapshotStore, StoreError, TransferMode,
};

use super::*;

#[tokio::test]
async fn any_tree_of_files_arrives_in_both_modes() {
    let trees = [
        files(&[]),
        files(&[("empty", 0)]),
        // The names that the store and the staging area use for their own files.
        files(&[
            ("a", 5),
            ("a.candidate", 6),
            ("candidate", 7),
            ("manifest.tmp", 8),
            ("parts/x", 9),
        ]),
        files(&[("deep/er/.hidden", 3 * MIB + 1), ("deep/zéro", 0), ("with space", MIB)]),
    ];
    for mode in [TransferMode::Streaming, TransferMode::Embedded] {
        for tree in &trees {
            let source = Node::with(1, |config| config.mode = mode).await;
            let receiver = Node::start(2).await;
            let pulled = receiver.pull(source.offer(7, tree)).await;
            assert_eq!(
                (pulled.index(), pulled.term(), pulled.metadata()),
                (7, 1, &b"about it"[..])
            );
            receiver.transfers.restore(&pulled, receiver.path("state")).unwrap();
            assert_has(&receiver.path("state"), tree);
            let is_small = tree.values().map(Vec::len).sum::<usize>() < 4 * MIB;
            assert_eq!(source.link.bytes() == 0, mode == TransferMode::Embedded && is_small);
        }
    }
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_link_that_breaks_every_connection_costs_less_than_a_chunk_each_time() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let tree = files(&[("large", 12 * MIB)]);
    source.link.cut_each_after(2 * MIB as u64);
    assert_has(receiver.pull(source.offer(1, &tree)).await.directory(), &tree);
    assert!(source.link.cuts() >= 5);
    assert!(source.link.bytes() < (12 + source.link.cuts()) * MIB as u64);
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_pull_goes_on_by_itself_after_a_restart() {
    let source = Node::start(1).await;
    let tree = files(&[("a/large", 12 * MIB)]);
    let offer = source.offer(1, &tree);
    source.link.limit(4 * MIB as u64);
    let config = Config::new(2, "unused", source.path("receiver"));
    let first = start(&config, tcp).await;
    first.pull_if_idle(offer.clone());
    until_staged(&first, 6 * MIB).await;
    assert_eq!(
        Transfers::start(config.clone(), tcp()).unwrap_err().kind(),
        ErrorKind::ResourceBusy
    );
    drop(first);

    let second = start(&config, tcp).await;
    source.link.limit(0);
    until(|| second.newest().is_some()).await;
    assert_has(second.pull(offer).await.unwrap().directory(), &tree);
    assert!(source.link.bytes() < 16 * MIB as u64, "{}", source.link.bytes());
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_later_pull_replaces_an_earlier_one_and_keeps_what_they_share() {
    let old = Node::start(1).await;
    let new = Node::start(3).await;
    let receiver = Node::start(2).await;
    let tree = files(&[("d/shared", 12 * MIB), ("new", 100)]);
    old.link.limit(4 * MIB as u64);
    let first = receiver.transfers.pull(old.offer(1, &files(&[("d/shared", 12 * MIB)])));
    let second = async {
        until_staged(&receiver.transfers, 6 * MIB).await;
        receiver.pull(new.offer(2, &tree)).await
    };
    let (first, second) = tokio::join!(first, second);
    assert_eq!(first.unwrap_err(), PullError::Superseded);
    assert_has(second.directory(), &tree);
    assert!(new.link.bytes() < 7 * MIB as u64, "{}", new.link.bytes());
}

#[tokio::test]
async fn files_of_the_live_state_do_not_cross_and_only_immutable_ones_are_linked() {
    let live = tempfile::tempdir().unwrap();
    let tree = files(&[("fixed", MIB), ("growing", MIB), ("other", 1_000)]);
    write_files(live.path(), &tree).unwrap();
    fs::write(live.path().join("other"), [0; 1_000]).unwrap();
    let source = Node::start(1).await;
    let receiver = Node::with(2, |config| {
        config.reuse_from = Some(live.path().to_owned());
        config.is_immutable = |name| name == "fixed";
    })
    .await;
    let pulled = receiver.pull(source.offer(1, &tree)).await;
    assert!(source.link.bytes() < 10_000);
    fs::write(live.path().join("growing"), "changed").unwrap();
    assert_has(pulled.directory(), &tree);
    assert!(fs::metadata(live.path().join("fixed")).unwrap().nlink() > 1);
}

#[tokio::test]
async fn text_is_compressed() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let tree = Files::from([("log".to_owned(), b"one more line\n".repeat(200_000))]);
    assert_has(receiver.pull(source.offer(1, &tree)).await.directory(), &tree);
    assert!(source.link.bytes() < 100_000);
}

/// It asserts only a lower bound of the time, which a slow machine cannot break.
#[tokio::test]
#[ignore = "slow: make test-all"]
async fn transfers_share_one_limit_and_follow_its_changes() {
    let uplink = Limiter::new(MIB as u64);
    let tree = files(&[("file", 16 * MIB)]);
    let mut pairs = Vec::new();
    for _ in 0..3 {
        let source = Node::with(1, |config| config.sending = uplink.clone()).await;
        pairs.push((source.offer(1, &tree), source, Node::start(2).await));
    }
    let began = std::time::Instant::now();
    pairs.iter().for_each(|(offer, _, receiver)| receiver.transfers.pull_if_idle(offer.clone()));
    let sent = || pairs.iter().map(|(_, source, _)| source.link.bytes() as f64 / MIB as f64);
    until(|| sent().all(|mebibytes| mebibytes >= 0.9)).await;
    assert!(sent().sum::<f64>() <= began.elapsed().as_secs_f64() + 1.0);
    uplink.set_rate(0);
    for (offer, _, receiver) in &pairs {
        receiver.pull(offer.clone()).await;
    }
}

#[tokio::test]
async fn each_failure_has_its_type() {
    let source = Node::start(1).await;
    let tree = files(&[("file", 4 * MIB)]);
    let kind = |result: Result<Snapshot, PullError>| match result {
        Err(PullError::Failed { kind, .. }) => kind,
        other => panic!("{other:?}"),
    };

    let foreign = Node::with(2, |config| config.cluster = ClusterId([1; 16])).await;
    assert_eq!(
        kind(foreign.transfers.pull(source.offer(1, &tree)).await),
        FailureKind::InvalidOffer
    );

    let receiver = Node::start(2).await;
    let removed = source.offer(2, &tree);
    source.transfers.store().remove(removed.reference.id).unwrap();
    assert!(matches!(receiver.transfers.pull(removed).await, Err(PullError::Unavailable(_))));

    let corrupt = source.offer(3, &tree);
    flip_byte(&source.transfers.snapshot(corrupt.reference.id).unwrap());
    assert_eq!(kind(receiver.transfers.pull(corrupt.clone()).await), FailureKind::BadSource);
    until(|| source.transfers.snapshot(corrupt.reference.id).is_none()).await;

    source.link.limit(100_000);
    let cancelling = async {
        until(|| receiver.transfers.status().is_some_and(|status| status.index == 4)).await;
        assert!(receiver.transfers.cancel());
    };
    let pulling = receiver.transfers.pull(source.offer(4, &files(&[("other", 4 * MIB)])));
    assert_eq!(kind(tokio::join!(pulling, cancelling).0), FailureKind::Cancelled);
}

fn flip_byte(snapshot: &Snapshot) {
    let path = snapshot.directory().join("file");
    let flipped = !fs::read(&path).unwrap()[9];
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[flipped], 9).unwrap();
}

#[tokio::test]
async fn a_corrupt_snapshot_is_not_restored() {
    let node = Node::start(1).await;
    let snapshot = save(&node.transfers, 1, &files(&[("file", 100)]));
    flip_byte(&snapshot);
    let result = node.transfers.restore(&snapshot, node.path("state"));
    assert!(matches!(result, Err(StoreError::Corrupt { .. })), "{result:?}");
    assert!(!node.path("state").exists() && node.transfers.newest().is_none());
}

#[tokio::test]
async fn what_cannot_be_saved_leaves_nothing_behind() {
    let node = Node::start(1).await;
    let info = SnapshotInfo::default;
    let linked = node.transfers.save_with(info(), |path| symlink("/etc/passwd", path.join("link")));
    assert!(matches!(linked, Err(StoreError::Unexpected(_))), "{linked:?}");
    let escaped = node.transfers.save_reader(info(), "../../../escaped", &b"x"[..]);
    assert!(matches!(escaped, Err(StoreError::Manifest(ManifestError::PartName(_)))));
    let failed = node.transfers.save_with(info(), |_| Err(ErrorKind::StorageFull.into()));
    assert!(failed.unwrap_err().is_disk_full());
    assert_eq!(fs::read_dir(node.config.directory.join("stored")).unwrap().count(), 0);

    let mut config = Config::new(1, "address", node.path("other"));
    config.streams = 0;
    assert_eq!(Transfers::start(config, tcp()).unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn handles_and_offers_keep_a_snapshot_and_offers_keep_the_log() {
    let node = Node::with(1, |config| config.retention.keep = 1).await;
    let transfers = &node.transfers;
    let tree = files(&[("file", 10)]);
    let indexes = || Vec::from_iter(transfers.snapshots().iter().map(Snapshot::index));
    let held = save(transfers, 10, &tree);
    node.offer(20, &tree);
    save(transfers, 30, &tree);
    save(transfers, 40, &tree);
    assert_eq!(indexes(), [40, 20, 10]);

    assert_eq!(transfers.compaction_limit(40, |_| 0), 0);
    assert_eq!(transfers.compaction_limit(40, |_| 35), 35);
    assert_eq!(transfers.compaction_limit(40, |_| 40), 40);
    assert_eq!(transfers.compaction_limit(50, |_| 40), 50, "it has caught up once");
    drop(held);
    save(transfers, 50, &tree);
    assert_eq!(indexes(), [50]);
}

#[tokio::test]
async fn data_keeps_a_pin_alive_and_repeated_offers_do_not() {
    let idle_max = Duration::from_millis(200);
    let source = Node::with(1, |config| config.retention.pin_idle_max = idle_max).await;
    let receiver = Node::start(2).await;
    let transfers = &source.transfers;
    let snapshot = save(transfers, 10, &files(&[("file", 100)]));
    let is_log_kept = || transfers.compaction_limit(10, |_| 0) == 0;
    let offer = transfers.offer(&snapshot, 2).unwrap();
    assert!(is_log_kept());
    sleep(Duration::from_millis(250)).await;
    transfers.offer(&snapshot, 2).unwrap();
    // Each save applies the retention policy.
    save(transfers, 11, &files(&[]));
    assert!(!is_log_kept());
    receiver.pull(offer).await;
    assert!(is_log_kept());
}

#[tokio::test]
async fn a_stored_snapshot_that_has_decayed_is_pulled_again() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let tree = files(&[("file", 100)]);
    let offer = source.offer(10, &tree);
    let pulled = receiver.pull(offer.clone()).await;
    fs::write(pulled.directory().join("file"), [9; 100]).unwrap();
    drop(pulled);
    assert_has(receiver.pull(offer).await.directory(), &tree);
}

#[tokio::test]
async fn a_pull_that_the_log_has_overtaken_ends() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    source.link.cut(true);
    let overtaking = async {
        until(|| receiver.transfers.status().is_some()).await;
        receiver.transfers.note_applied(11);
    };
    let pulling = receiver.transfers.pull(source.offer(10, &files(&[("file", 1)])));
    assert_eq!(tokio::join!(pulling, overtaking).0.unwrap_err(), PullError::Superseded);
    until(|| receiver.transfers.status().unwrap().state.is_final()).await;
}

#[tokio::test]
async fn the_directory_of_another_cluster_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let mut config = Config::new(1, "address", root.path());
    save(&start(&config, tcp).await, 10, &files(&[]));
    config.cluster = ClusterId([1; 16]);
    let kind = || Transfers::start(config.clone(), tcp()).unwrap_err().kind();
    until(|| kind() != ErrorKind::ResourceBusy).await;
    assert_eq!(kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn a_snapshot_that_was_quarantined_and_pulled_again_is_served() {
    let origin = Node::start(1).await;
    let relay = Node::start(2).await;
    let receiver = Node::start(3).await;
    let tree = files(&[("file", MIB)]);
    let original = origin.offer(1, &tree);
    let copy = relay.pull(original.clone()).await;
    let offer = relay.transfers.offer(&copy, 3).unwrap();
    fs::write(copy.directory().join("file"), vec![0; MIB]).unwrap();
    receiver.transfers.pull(offer.clone()).await.unwrap_err();
    until(|| relay.transfers.newest().is_none()).await;

    relay.pull(original).await;
    assert_has(receiver.pull(offer).await.directory(), &tree);
}

#[tokio::test]
async fn a_cancellation_does_not_reach_the_next_pull() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let offer = source.offer(1, &files(&[("file", 2 * MIB)]));
    source.link.limit(100_000);
    receiver.transfers.pull_if_idle(offer.clone());
    until_staged(&receiver.transfers, 1).await;
    assert!(receiver.transfers.cancel());
    source.link.limit(0);
    receiver.pull(offer).await;
}

#[tokio::test]
async fn two_threads_can_save_the_same_snapshot() {
    let node = Node::start(1).await;
    let barrier = std::sync::Barrier::new(2);
    for index in 1..20 {
        let write = |directory: &Path| {
            barrier.wait();
            fs::write(directory.join("file"), "content")
        };
        let save = || {
            let info = SnapshotInfo { index, ..SnapshotInfo::default() };
            node.transfers.save_with(info, write).unwrap();
        };
        std::thread::scope(|scope| {
            scope.spawn(save);
            save();
        });
    }
}

#[tokio::test]
async fn a_pull_that_does_not_fit_gives_way_to_a_smaller_one() {
    let source = Node::start(1).await;
    let large = source.offer(1, &files(&[("large", 2 * MIB)]));
    let small = source.offer(2, &files(&[("small", 10)]));
    let receiver = Node::with(2, |config| config.reserve_bytes = u64::MAX / 2).await;
    receiver.transfers.pull_if_idle(large);
    let status = || receiver.transfers.status();
    until(|| status().is_some_and(|status| status.stall_reason.contains("reserve"))).await;
    receiver.transfers.pull_if_idle(small);
    until(|| status().is_some_and(|status| status.index == 2)).await;
}
