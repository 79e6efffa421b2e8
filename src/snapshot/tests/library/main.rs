//! The crate through its public API, over real sockets and files.

#![allow(clippy::unwrap_used)]

#[cfg(feature = "object-store")]
mod buckets;
mod byte_stream;
mod deltas;
mod disk;
mod hostile;
mod hostile_receivers;
#[cfg(feature = "openraft-0-10")]
mod openraft;
#[cfg(feature = "testing-quic")]
mod quic;
#[cfg(feature = "raft-rs")]
mod raft_rs;
mod stores;
mod transfers;

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratoon_snapshot::store::{MemorySnapshotStore, StoredManifest};
use ratoon_snapshot::testing::tcp::TcpProxy;
use ratoon_snapshot::transport::byte_stream::{serve_tcp, tcp};
use ratoon_snapshot::{Config, Offer, Snapshot, SnapshotInfo, Transfers};
use ratoon_snapshot_io::store::list_files;
use ratoon_snapshot_proto::manifest::Manifest;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

const MIB: usize = 1 << 20;
/// Timeout; only a hanging test reaches it.
const PATIENCE: Duration = Duration::from_secs(100);

type Files = BTreeMap<String, Vec<u8>>;

/// Files of these lengths. Their content depends only on their names, and cannot be compressed.
fn files(lengths: &[(&str, usize)]) -> Files {
    let file = |(name, length): &(&str, usize)| {
        let mut content = vec![0; *length];
        blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut content);
        ((*name).to_owned(), content)
    };
    lengths.iter().map(file).collect()
}

fn write_files(directory: &Path, files: &Files) -> std::io::Result<()> {
    files.iter().try_for_each(|(name, content)| {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap())?;
        fs::write(path, content)
    })
}

#[track_caller]
fn assert_has(directory: &Path, expected: &Files) {
    assert_eq!(list_files(directory).unwrap(), Vec::from_iter(expected.keys().cloned()));
    for (name, content) in expected {
        assert!(fs::read(directory.join(name)).unwrap() == *content, "{name} differs");
    }
}

#[track_caller]
fn assert_is(snapshot: &Snapshot, expected: &Files) {
    assert!(snapshot.manifest().parts.iter().map(|part| &part.name).eq(expected.keys()));
    for (name, content) in expected {
        let mut read = Vec::new();
        std::io::copy(&mut snapshot.open(name).unwrap(), &mut read).unwrap();
        assert!(read == *content, "{name} differs");
    }
}

fn stall_reason(transfers: &Transfers) -> String {
    transfers.status().and_then(|status| status.stall_reason).unwrap_or_default()
}

fn save(transfers: &Transfers, index: u64, files: &Files) -> Snapshot {
    let info = SnapshotInfo::new(index, 1).with_metadata("about it");
    transfers.save_with(info, |directory| write_files(directory, files)).unwrap()
}

/// A source that offers these files with a manifest that it has changed.
async fn forge(files: &Files, change: impl FnOnce(&mut Manifest)) -> (Node, Offer) {
    let mut manifest = save(&Node::start(1).await.transfers, 9, files).manifest().clone();
    change(&mut manifest);
    let store = MemorySnapshotStore::default();
    let parts = files.values().map(|content| content.clone().into()).collect();
    store.insert(&StoredManifest::encode(manifest).unwrap(), parts).unwrap();

    let liar = Node::with(1, |config| config.store = Some(std::sync::Arc::new(store))).await;
    let offer = liar.transfers.offer(&liar.transfers.snapshots()[0], 2).unwrap();
    (liar, offer)
}

async fn until(is_true: impl Fn() -> bool) {
    let waiting = async {
        while !is_true() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, waiting).await.unwrap();
}

async fn until_staged(transfers: &Transfers, bytes: usize) {
    until(|| transfers.status().is_some_and(|status| status.done_bytes >= bytes as u64)).await;
}

/// A node that others reach over TCP through a link.
struct Node {
    transfers: Transfers,
    config: Config,
    link: TcpProxy,
    _serving: AbortOnDropHandle<()>,
    root: TempDir,
}

impl Node {
    async fn start(id: u64) -> Node {
        Node::with(id, |_| {}).await
    }

    async fn with(id: u64, configure: impl FnOnce(&mut Config)) -> Node {
        let root = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let targets = [listener.local_addr().unwrap().to_string()];
        let link = TcpProxy::open(&targets, Duration::ZERO).await.unwrap();
        let mut config = Config::new(id, &link.endpoints[0], root.path().join("snapshots"));
        configure(&mut config);
        let transfers = Transfers::start(config.clone(), tcp()).await.unwrap();
        let serving = AbortOnDropHandle::new(tokio::spawn(serve_tcp(listener, transfers.clone())));
        Node { transfers, config, link, _serving: serving, root }
    }

    fn offer(&self, index: u64, files: &Files) -> Offer {
        let offer = self.transfers.offer(&save(&self.transfers, index, files), 2).unwrap();
        Offer::decode(&offer.encode()).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    async fn pull(&self, offer: Offer) -> Snapshot {
        timeout(PATIENCE, self.transfers.pull(offer)).await.unwrap().unwrap()
    }
}
