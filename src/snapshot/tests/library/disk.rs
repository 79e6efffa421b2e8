//! What `Transfers` does to the disk.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::process::Command;
use std::sync::{Arc, Mutex};

use ratoon_snapshot::RestoreMode;

use super::*;

/// A file system of 100 MiB. Mounting it needs root.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn mount() -> SmallDisk {
        let directory = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=100m", "none"]).arg(directory.path());
        assert!(mount.status().unwrap().success(), "this test needs root");
        SmallDisk(directory)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    async fn start(&self, restore: RestoreMode) -> Transfers {
        let mut config = Config::new(2, "unused", self.path("snapshots"));
        config.reserve_bytes = 16 * MIB as u64;
        config.restore = restore;
        Transfers::start(config, tcp()).await.unwrap()
    }

    fn assert_has_its_reserve(&self) {
        fs::write(self.path("log"), vec![1; 12 * MIB]).unwrap();
        fs::remove_file(self.path("log")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(self.0.path()).status().unwrap();
    }
}

fn offer_of(source: &Node, mebibytes: u64) -> Offer {
    let content = io::repeat(1).take(mebibytes * MIB as u64);
    let snapshot = source.transfers.save_reader(SnapshotInfo::default(), "state.db", content);
    source.transfers.offer(&snapshot.unwrap(), 2).unwrap()
}

/// ArcadeData/arcadedb#7037. With openraft, an error of the installation is fatal.
#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_pull_waits_until_its_snapshot_could_also_be_restored() {
    let (source, disk) = (Node::start(1).await, SmallDisk::mount());
    let receiver = disk.start(RestoreMode::Copy).await;
    receiver.pull_if_idle(offer_of(&source, 55));
    until(|| stall_reason(&receiver).contains("disk full")).await;
    assert_eq!(receiver.status().unwrap().done_bytes, 0);
}

/// lni/dragonboat#375.
#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_restore_by_moving_needs_no_second_copy() {
    let (source, disk) = (Node::start(1).await, SmallDisk::mount());
    let receiver = disk.start(RestoreMode::Move).await;
    let pulled = receiver.pull(offer_of(&source, 70)).await.unwrap();
    receiver.restore(&pulled, disk.path("state")).unwrap();

    let restored = fs::metadata(disk.path("state/state.db")).unwrap();
    assert_eq!((restored.len(), restored.nlink()), (70 * MIB as u64, 1));
    assert!(receiver.snapshots().is_empty());
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn nothing_that_does_not_fit_uses_the_reserve_or_leaves_a_file() {
    let (source, disk) = (Node::start(1).await, SmallDisk::mount());
    let receiver = disk.start(RestoreMode::Copy).await;
    let offer = offer_of(&source, 30);
    let pulled = receiver.pull(offer.clone()).await.unwrap();
    fs::create_dir(disk.path("live")).unwrap();
    fs::write(disk.path("live/state.db"), vec![1; 40 * MIB]).unwrap();

    let info = SnapshotInfo::default;
    for error in [
        receiver.restore(&pulled, disk.path("state")).unwrap_err(),
        receiver.save_directory(info(), disk.path("live")).unwrap_err(),
        receiver.save_reader(info(), "endless", io::repeat(1)).unwrap_err(),
    ] {
        assert!(error.is_disk_full(), "{error}");
    }
    assert!(!disk.path("state").exists());
    disk.assert_has_its_reserve();
    receiver.pull(offer).await.unwrap_err();
}

#[tokio::test]
async fn a_file_that_another_snapshot_shares_is_not_moved() {
    let source = Node::start(1).await;
    let receiver = Node::with(2, |config| config.restore = RestoreMode::Move).await;
    let tree = files(&[("state.db", 1_000)]);
    let first = receiver.pull(source.offer(1, &tree)).await;
    let second = receiver.pull(source.offer(2, &tree)).await;
    receiver.transfers.restore(&second, receiver.path("state")).unwrap();

    fs::write(receiver.path("state/state.db"), "changed").unwrap();
    assert_is(&first, &tree);
}

#[tokio::test]
async fn modes_and_holes_are_kept_and_every_copy_is_private() {
    let (source, receiver) = (Node::start(1).await, Node::start(2).await);
    let live = source.path("live");
    let modes = [("secret", 0o600), ("script", 0o755), ("sparse", 0o640)];
    write_files(&live, &files(&[("secret", 10), ("script", 10)])).unwrap();
    let sparse = File::create(live.join("sparse")).unwrap();
    sparse.write_all_at(b"data", 5 * MIB as u64 + 7).unwrap();
    sparse.set_len(64 * MIB as u64 + 9).unwrap();
    for (name, mode) in modes {
        fs::set_permissions(live.join(name), Permissions::from_mode(mode)).unwrap();
    }

    let saved = source.transfers.save_directory(SnapshotInfo::default(), &live).unwrap();
    let pulled = receiver.pull(source.transfers.offer(&saved, 2).unwrap()).await;
    let restored = receiver.path("state");
    receiver.transfers.restore(&pulled, &restored).unwrap();
    assert!(source.link.bytes() < 10_000);

    let mode_of = |path: &Path| path.metadata().unwrap().mode() & 0o777;
    assert_eq!(modes.map(|(name, _)| (name, mode_of(&restored.join(name)))), modes);
    for copy in [saved.directory().unwrap(), pulled.directory().unwrap(), &restored] {
        assert!(copy.join("sparse").metadata().unwrap().blocks() * 512 < 100_000, "{copy:?}");
        assert!(copy.ancestors().take(3).any(|directory| mode_of(directory) == 0o700), "{copy:?}");
    }
    assert!(fs::read(restored.join("sparse")).unwrap() == fs::read(live.join("sparse")).unwrap());
}

#[tokio::test]
async fn snapshots_that_the_log_does_not_continue_are_removed() {
    let node = Node::with(1, |config| config.keep = 3).await;
    save(&node.transfers, 10, &files(&[]));
    save(&node.transfers, 20, &files(&[]));
    node.transfers.note_log(15, 30);
    save(&node.transfers, 30, &files(&[]));
    assert_eq!(Vec::from_iter(node.transfers.snapshots().iter().map(Snapshot::index)), [30, 20]);
}

#[tokio::test]
async fn the_modes_of_a_source_neither_open_a_live_file_nor_lock_out_the_owner() {
    let root = tempfile::tempdir().unwrap();
    let live = root.path().join("live");
    let receiver = Node::with(2, |config| {
        config.reuse_from = Some(live.clone());
        config.is_immutable = Arc::new(|_| true);
    })
    .await;
    write_files(&live, &files(&[("shared", 10)])).unwrap();
    fs::set_permissions(live.join("shared"), Permissions::from_mode(0o600)).unwrap();

    let (_liar, offer) = forge(&files(&[("new", 10), ("shared", 10)]), |manifest| {
        (manifest.parts[0].mode, manifest.parts[1].mode) = (0o200, 0o666);
    })
    .await;
    let pulled = receiver.pull(offer).await;
    receiver.transfers.restore(&pulled, receiver.path("state")).unwrap();
    let paths = [
        live.join("shared"),
        receiver.path("state/shared"),
        pulled.directory().unwrap().join("new"),
    ];
    assert_eq!(paths.map(|path| path.metadata().unwrap().mode() & 0o777), [0o600, 0o666, 0o600]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_a_pull_links_during_a_move_is_not_shared_with_the_state() {
    let source = Node::start(1).await;
    let meanwhile = Arc::new(Mutex::new(None::<Box<dyn FnOnce() + Send>>));
    let hook = meanwhile.clone();
    let receiver = Node::with(2, |config| {
        config.restore = RestoreMode::Move;
        config.is_immutable = Arc::new(move |name| {
            let work = hook.lock().unwrap().take_if(|_| name == "b");
            work.into_iter().for_each(|work| work());
            false
        });
    })
    .await;
    let tree = files(&[("a", 1_000), ("b", 10)]);
    let first = receiver.pull(source.offer(1, &tree)).await;

    let (transfers, offer) = (receiver.transfers.clone(), source.offer(2, &tree));
    let pull = move || drop(tokio::runtime::Handle::current().block_on(transfers.pull(offer)));
    *meanwhile.lock().unwrap() = Some(Box::new(pull));
    tokio::task::block_in_place(|| receiver.transfers.restore(&first, receiver.path("state")))
        .unwrap();

    assert_has(&receiver.path("state"), &tree);
    fs::write(receiver.path("state/a"), "changed").unwrap();
    assert_is(&receiver.transfers.snapshots()[0], &tree);
}
