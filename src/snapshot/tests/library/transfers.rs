//! Saving, pulling and restoring.

use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use ratoon_snapshot::{
    ClusterId, FailureKind, Limiter, Phase, PullError, StoreError, TransferMode,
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
    for mode in [TransferMode::Streaming, TransferMode::Embedded { bytes_max: 2 * MIB as u64 }] {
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
            let is_small = tree.values().map(Vec::len).sum::<usize>() < 2 * MIB;
            assert_eq!(source.link.bytes() == 0, mode != TransferMode::Streaming && is_small);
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
    assert_is(&receiver.pull(source.offer(1, &tree)).await, &tree);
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
    let first = Transfers::start(config.clone(), tcp()).await.unwrap();
    first.pull_if_idle(offer.clone());
    until_staged(&first, 6 * MIB).await;
    assert_eq!(
        Transfers::start(config.clone(), tcp()).await.unwrap_err().kind(),
        ErrorKind::ResourceBusy
    );
    first.shutdown().await;

    let second = Transfers::start(config.clone(), tcp()).await.unwrap();
    source.link.limit(0);
    until(|| !second.snapshots().is_empty()).await;
    assert_is(&second.pull(offer).await.unwrap(), &tree);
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
    assert_is(&second, &tree);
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
        config.is_immutable = Arc::new(|name| name == "fixed");
    })
    .await;
    let pulled = receiver.pull(source.offer(1, &tree)).await;
    assert!(source.link.bytes() < 10_000);
    fs::write(live.path().join("growing"), "changed").unwrap();
    assert_is(&pulled, &tree);
    assert!(fs::metadata(live.path().join("fixed")).unwrap().nlink() > 1);
}

#[tokio::test]
async fn text_is_compressed() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let tree = Files::from([("log".to_owned(), b"one more line\n".repeat(200_000))]);
    assert_is(&receiver.pull(source.offer(1, &tree)).await, &tree);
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
    source.transfers.compaction_limit(2, |_| 2);
    source.transfers.note_log(3, 3);
    save(&source.transfers, 3, &tree);
    assert!(matches!(receiver.transfers.pull(removed).await, Err(PullError::Unavailable(_))));

    let corrupt = source.offer(3, &tree);
    flip_byte(&source.transfers.snapshot(corrupt.id()).unwrap());
    assert_eq!(kind(receiver.transfers.pull(corrupt.clone()).await), FailureKind::BadSource);
    until(|| source.transfers.snapshot(corrupt.id()).is_none()).await;

    source.link.limit(100_000);
    let cancelling = async {
        until(|| receiver.transfers.status().is_some_and(|status| status.index == 4)).await;
        assert!(receiver.transfers.cancel());
    };
    let pulling = receiver.transfers.pull(source.offer(4, &files(&[("other", 4 * MIB)])));
    assert_eq!(kind(tokio::join!(pulling, cancelling).0), FailureKind::Cancelled);
}

fn flip_byte(snapshot: &Snapshot) {
    let path = snapshot.directory().unwrap().join("file");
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
    assert!(!node.path("state").exists() && node.transfers.snapshots().is_empty());
}

#[tokio::test]
async fn what_cannot_be_saved_leaves_nothing_behind() {
    let node = Node::start(1).await;
    let info = SnapshotInfo::default;
    let linked = node.transfers.save_with(info(), |path| symlink("/etc/passwd", path.join("link")));
    assert!(matches!(linked, Err(StoreError::Unexpected(_))), "{linked:?}");
    let escaped = node.transfers.save_reader(info(), "../../../escaped", &b"x"[..]);
    assert!(matches!(escaped, Err(StoreError::Manifest(_))));
    let failed = node.transfers.save_with(info(), |_| Err(ErrorKind::StorageFull.into()));
    assert!(failed.unwrap_err().is_disk_full());
    assert_eq!(fs::read_dir(node.config.directory.join("stored")).unwrap().count(), 0);

    let mut config = Config::new(1, "address", node.path("other"));
    config.streams = 0;
    assert_eq!(Transfers::start(config, tcp()).await.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn handles_and_offers_keep_a_snapshot_and_offers_keep_the_log() {
    let node = Node::with(1, |config| config.keep = 1).await;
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
    let source = Node::with(1, |config| config.idle_timeout = idle_max).await;
    let receiver = Node::start(2).await;
    let transfers = &source.transfers;
    let snapshot = save(transfers, 10, &files(&[("file", 100)]));
    let is_log_kept = || transfers.compaction_limit(20, |_| 0) <= snapshot.index();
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
    fs::write(pulled.directory().unwrap().join("file"), [9; 100]).unwrap();
    drop(pulled);
    assert_is(&receiver.pull(offer).await, &tree);
}

#[tokio::test]
async fn a_pull_that_the_log_has_overtaken_ends() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    source.link.cut(true);
    let overtaking = async {
        until(|| receiver.transfers.status().is_some()).await;
        receiver.transfers.note_log(0, 11);
    };
    let pulling = receiver.transfers.pull(source.offer(10, &files(&[("file", 1)])));
    assert_eq!(tokio::join!(pulling, overtaking).0.unwrap_err(), PullError::Superseded);
    until(|| receiver.transfers.status().unwrap().phase.is_final()).await;
}

#[tokio::test]
async fn the_directory_of_another_cluster_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let mut config = Config::new(1, "address", root.path());
    let first = Transfers::start(config.clone(), tcp()).await.unwrap();
    save(&first, 10, &files(&[]));
    first.shutdown().await;

    config.cluster = ClusterId([1; 16]);
    assert_eq!(Transfers::start(config, tcp()).await.unwrap_err().kind(), ErrorKind::InvalidInput);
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
    fs::write(copy.directory().unwrap().join("file"), vec![0; MIB]).unwrap();
    receiver.transfers.pull(offer.clone()).await.unwrap_err();
    until(|| relay.transfers.snapshots().is_empty()).await;

    relay.pull(original).await;
    assert_is(&receiver.pull(offer).await, &tree);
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
            let info = SnapshotInfo::new(index, 1);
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
    until(|| stall_reason(&receiver.transfers).contains("reserve")).await;
    receiver.transfers.pull_if_idle(small);
    until(|| status().is_some_and(|status| status.index == 2)).await;
}

#[tokio::test]
async fn the_stream_of_progress_shows_a_pull_and_ends_with_a_shutdown() {
    let (source, receiver) = (Node::start(1).await, Node::start(2).await);
    let mut progress = receiver.transfers.progress();
    source.link.limit(4 * MIB as u64);
    let offer = source.offer(1, &files(&[("file", 2 * MIB)]));
    receiver.transfers.pull_if_idle(offer.clone());

    let mut seen = Vec::new();
    while seen.last() != Some(&Phase::Done) {
        seen.push(timeout(PATIENCE, progress.next()).await.unwrap().unwrap().phase);
    }
    assert!(seen.len() > 1, "{seen:?}");

    receiver.transfers.shutdown().await;
    timeout(PATIENCE, progress.count()).await.unwrap();
    assert_eq!(receiver.transfers.pull(offer).await.unwrap_err(), PullError::Stopped);
    receiver.transfers.save_reader(SnapshotInfo::default(), "late", &b""[..]).unwrap_err();
}

#[tokio::test]
async fn many_groups_share_one_port_and_one_limit() {
    let (source, receiver) = (Node::start(1).await, Node::start(2).await);
    let start = async |node: &Node, group: u8| {
        let mut config = node.config.clone();
        config.cluster = ClusterId([group; 16]);
        config.directory = node.path(&group.to_string());
        config.sending = Limiter::new(1);
        node.transfers.start_group(config).await
    };
    let mut groups = Vec::new();
    for group in 1..=20 {
        groups.push((start(&source, group).await.unwrap(), start(&receiver, group).await.unwrap()));
    }
    source.config.sending.set_rate(50_000_000);
    assert_eq!(groups[0].0.config().sending.bytes_per_second(), 50_000_000);

    let pulls = (1..).zip(&groups).map(async |(group, (from, to))| {
        let tree = files(&[(&format!("of {group}"), 100_000)]);
        let offer = from.offer(&save(from, group, &tree), 2).unwrap();
        assert_is(&to.pull(offer).await.unwrap(), &tree);
    });
    timeout(PATIENCE, futures::future::join_all(pulls)).await.unwrap();

    groups[0].0.shutdown().await;
    start(&source, 1).await.unwrap();
    start(&source, 2).await.unwrap_err();
}

#[tokio::test]
async fn a_repeated_offer_embeds_nothing() {
    let mode = TransferMode::Embedded { bytes_max: u64::MAX };
    let source = Node::with(1, |config| config.mode = mode).await;
    let snapshot = save(&source.transfers, 1, &files(&[("file", MIB)]));
    let lengths = [1, 2].map(|_| source.transfers.offer(&snapshot, 2).unwrap().encode().len());
    assert!(lengths[0] > MIB && lengths[1] < 1_000, "{lengths:?}");
}
