//! The snapshot receiver and source over real QUIC on loopback, with real files.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ratoon_model::codec::bulk::BulkFile;
use ratoon_model::limits::{BULK_RATE_MIN, CHUNK_BYTES_MIN, CONNECTIONS_PER_IDENTITY_MAX, MIB};
use ratoon_model::manifest::{self, is_immutable};
use ratoon_model::types::{ClusterId, ConfState, NodeId, SnapshotId, UnixTime};
use ratoon_net::Identity;
use ratoon_net::testing::{founder, logger};
use ratoon_snapshot_io::runtime::{ReceiverHandle, ReceiverParts};
use ratoon_snapshot_io::store::{BuildOptions, Staging, StagingOptions};
use ratoon_snapshot_proto::manifest::Part;
use ratoon_snapshot_proto::receiver::{Event, Input};
use ratoon_snapshot_proto::{
    SnapshotOffer, SnapshotReference, SnapshotSource, TransferState, TransferStatus,
};
use ratoon_storage::checkpoint::{build_manifest, live_file};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::bulk::testing::{PATIENCE, TestNode, content, pack_id};

const CLUSTER: ClusterId = ClusterId([5; 16]);

struct Source {
    _root: TempDir,
    node: TestNode,
    id: SnapshotId,
    content: Vec<u8>,
}

impl Source {
    fn start(founder: &Identity, node: u64, bytes: usize) -> Source {
        Source::with_content(founder, node, content(bytes))
    }

    fn with_content(founder: &Identity, node: u64, content: Vec<u8>) -> Source {
        let root = TempDir::new().unwrap();
        let node = TestNode::start(founder, node, &root.path().join("s"));
        let store = &node.store;
        let directory = store.building_directory().unwrap();
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("000012.sst"), &content).unwrap();
        fs::write(directory.join("CURRENT"), b"MANIFEST-000005\n").unwrap();
        fs::write(directory.join("OPTIONS-000007"), b"").unwrap();
        let options = BuildOptions {
            cluster: manifest::cluster_id(CLUSTER),
            index: 40,
            term: 2,
            metadata: manifest::metadata(&ConfState { voters: vec![1], ..Default::default() }),
            is_immutable,
            chunk_bytes: CHUNK_BYTES_MIN,
            generation: 1,
            created_at: UnixTime::from_millis(1),
        };
        let manifest = build_manifest(&directory, options, store.digests()).unwrap();
        let id =
            store.save(&directory, &manifest, ratoon_snapshot_proto::Instant::ZERO).unwrap().id;
        Source { _root: root, node, id, content }
    }

    fn reference(&self, sources: &[(u64, &Source)]) -> SnapshotReference {
        let meta = self.node.store.metadata(self.id).unwrap();
        let source = |(node, source): &(u64, &Source)| SnapshotSource {
            node: *node,
            address: source.node.address().to_string(),
        };
        SnapshotReference {
            id: meta.id,
            cluster: manifest::cluster_id(CLUSTER),
            total_bytes: meta.bytes,
            parts: meta.parts,
            manifest_bytes: meta.manifest_bytes,
            sources: sources.iter().map(source).collect(),
        }
    }
}

struct Sink {
    receiver: ReceiverHandle,
    events: mpsc::Receiver<Event>,
    incoming: PathBuf,
    node: TestNode,
}

fn start_sink(founder: &Identity, root: &Path) -> Sink {
    let options = StagingOptions {
        reserve_bytes: 0,
        free_bytes: Arc::new(|_| Ok(u64::MAX)),
        cached_bytes_max: 0,
    };
    let incoming = root.join("incoming");
    let staging = Staging::open(&incoming, options, logger()).unwrap();
    let node = TestNode::with_staging(founder, 9, &root.join("snapshots"), staging);
    let mut options = manifest::receiver_options(NodeId(9), CLUSTER, 1);
    options.disk_retry_pause = Duration::from_millis(50);
    let live = root.join("live");
    let parts = ReceiverParts {
        connector: node.transport.clone(),
        limiter: node.transport.receiving.clone(),
        snapshots: node.store.clone(),
        state: Arc::new(move |part: &Part| live_file(&live, part)),
    };
    let (receiver, events) = ReceiverHandle::start(options, parts);
    Sink { receiver, events, incoming, node }
}

impl Sink {
    fn offer(&self, reference: SnapshotReference) -> bool {
        let offer = SnapshotOffer { reference, index: 40, message_bytes: 300, embedded: None };
        self.receiver.send(Input::Offer(offer))
    }

    /// Waits until the pull is durable; returns where its parts are.
    async fn durable(&mut self) -> PathBuf {
        let wait = async {
            loop {
                match self.events.recv().await.unwrap() {
                    Event::Durable { id, .. } => {
                        return self.incoming.join(id.to_string()).join("parts");
                    }
                    Event::Failed { reason, .. } => panic!("{reason}"),
                    _ => {}
                }
            }
        };
        timeout(PATIENCE, wait).await.unwrap()
    }

    /// Waits until the status satisfies the predicate.
    async fn until(&self, holds: impl Fn(&TransferStatus) -> bool) {
        let wait = async {
            while !self.receiver.status().is_some_and(|status| holds(&status)) {
                sleep(Duration::from_millis(2)).await;
            }
        };
        let result = timeout(PATIENCE, wait).await;
        assert!(result.is_ok(), "{:?}", self.receiver.status());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_arrives_whole_over_the_bulk_channel() {
    let founder = founder(5);
    let source = Source::start(&founder, 1, 20 * MIB + 12_345);
    let root = TempDir::new().unwrap();
    let mut sink = start_sink(&founder, root.path());
    assert!(sink.offer(source.reference(&[(1, &source)])));
    let parts = sink.durable().await;
    assert_eq!(fs::read(parts.join("000012.sst")).unwrap(), source.content);
    assert_eq!(fs::read(parts.join("OPTIONS-000007")).unwrap(), b"");
    sink.until(|status| status.state == TransferState::Durable).await;
    assert_eq!(sink.receiver.status().unwrap().resent_bytes, 0);
    assert!(sink.receiver.send(Input::Installed(source.id)));
    sink.until(|status| status.state == TransferState::Installed).await;
    let gone = async {
        while parts.exists() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(PATIENCE, gone).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_file_of_the_live_state_is_reused_where_its_content_is_equal() {
    let founder = founder(5);
    for is_equal in [true, false] {
        let source = Source::start(&founder, 1, 2 * MIB);
        let root = TempDir::new().unwrap();
        let live = root.path().join("live");
        let mut own = source.content.clone();
        own[MIB] ^= u8::from(!is_equal);
        fs::create_dir(&live).unwrap();
        fs::write(live.join("000012.sst"), &own).unwrap();
        fs::write(live.join("CURRENT"), b"MANIFEST-000005\n").unwrap();
        let mut sink = start_sink(&founder, root.path());
        assert!(sink.offer(source.reference(&[(1, &source)])));
        let parts = sink.durable().await;
        assert!(fs::read(parts.join("000012.sst")).unwrap() == source.content);
        assert!(fs::read(live.join("000012.sst")).unwrap() == own);
        sink.until(|status| status.state == TransferState::Durable).await;
        let differing_block = if is_equal { 0 } else { 4_096 };
        let expected = own.len() as u64 - differing_block;
        assert_eq!(sink.receiver.status().unwrap().reused_bytes, expected);
    }
}

/// Returns 1 MB of text that zstd shrinks to about a quarter, for each of `megabytes`.
fn text(megabytes: usize) -> Vec<u8> {
    let line = |noise: &[u8]| format!("{{\"status\":\"active\",\"noise\":\"{noise:02x?}\"}}\n");
    content(megabytes * 80_000).chunks(4).flat_map(|noise| line(noise).into_bytes()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compressed_snapshot_continues_within_a_chunk_after_a_disconnect() {
    let founder = founder(5);
    let source = Source::with_content(&founder, 1, text(6));
    let root = TempDir::new().unwrap();
    let mut sink = start_sink(&founder, root.path());
    source.node.transport.sending.set_rate(MIB as u64 / 4);
    assert!(sink.offer(source.reference(&[(1, &source)])));
    disconnect(&sink, &source, 1).await;
    source.node.transport.sending.set_rate(0);
    let parts = sink.durable().await;
    assert!(fs::read(parts.join("000012.sst")).unwrap() == source.content);
    sink.until(|status| status.state == TransferState::Durable).await;
    assert_eq!(sink.receiver.status().unwrap().resent_bytes, 0);
}

/// When a receiver sends a request on a second connection, the source closes the one that it has used.
async fn disconnect(sink: &Sink, source: &Source, cuts: u64) {
    let received = sink.receiver.status().map_or(0, |status| status.received_bytes);
    sink.until(|status| status.received_bytes > received && status.done_bytes > 0).await;
    let address = source.node.address().to_string();
    let connection = sink.node.transport.endpoint.connect(NodeId(1), &address).await.unwrap();
    let mut stream = connection.open_bi().await.unwrap();
    stream.0.write_frame(b"request").await.unwrap();
    sink.until(|status| status.resumes >= cuts).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-all"]
async fn disconnects_and_a_killed_receiver_resend_at_most_one_chunk_per_stream() {
    let founder = founder(5);
    let source = Source::start(&founder, 1, 24 * MIB);
    let root = TempDir::new().unwrap();
    let sink = start_sink(&founder, root.path());
    // Slow enough that the disconnects happen during the pull.
    source.node.transport.sending.set_rate(4 * MIB as u64);
    assert!(sink.offer(source.reference(&[(1, &source)])));
    for cuts in 1..=2 {
        sink.until(|status| status.done_bytes > cuts * 4 * MIB as u64).await;
        disconnect(&sink, &source, cuts).await;
    }
    sink.until(|status| status.done_bytes > 12 * MIB as u64).await;
    // Simulate a crash: close the endpoint and stop the tasks of the receiver. Unlike in a real
    // crash, the source gets a close frame.
    sink.node.transport.close().await;
    drop(sink);
    sleep(Duration::from_millis(50)).await;
    let mut sink = start_sink(&founder, root.path());
    let parts = sink.durable().await;
    assert_eq!(fs::read(parts.join("000012.sst")).unwrap(), source.content);
    let status = sink.receiver.status().unwrap();
    // The crash loses counters updated since the last record, but no staged byte.
    assert!(status.resumes >= 1 && status.resumed_from_bytes > 8 * MIB as u64, "{status:?}");
    assert!(status.resent_bytes <= 3 * 4 * MIB as u64, "{status:?}");
    assert!(status.received_bytes < 30 * MIB as u64, "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_snapshot_is_refused_and_the_receiver_requests_a_new_offer() {
    let founder = founder(5);
    let source = Source::start(&founder, 1, MIB);
    let root = TempDir::new().unwrap();
    let mut sink = start_sink(&founder, root.path());
    let reference = source.reference(&[(1, &source)]);
    source.node.store.remove(source.id).unwrap();
    assert!(sink.offer(reference));
    let wait = async {
        loop {
            if let Event::WantsNewOffer(status) = sink.events.recv().await.unwrap() {
                return status.stall_reason;
            }
        }
    };
    let reason = timeout(PATIENCE, wait).await.unwrap();
    assert!(reason.contains("does not have the snapshot"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-all"]
async fn a_receiver_is_served_again_after_repeated_disconnects() {
    // The source has a writer task for each stream. When a connection closes, its writers must end,
    // even while they wait for their turn to send. Until then, the source counts the connection
    // towards the limit per receiver.
    let founder = founder(5);
    let source = Source::start(&founder, 1, 4 * MIB);
    let root = TempDir::new().unwrap();
    let mut sink = start_sink(&founder, root.path());
    source.node.transport.sending.set_rate(BULK_RATE_MIN);
    assert!(sink.offer(source.reference(&[(1, &source)])));
    for cuts in 1..=CONNECTIONS_PER_IDENTITY_MAX as u64 + 2 {
        disconnect(&sink, &source, cuts).await;
    }
    source.node.transport.sending.set_rate(0);
    let parts = sink.durable().await;
    assert_eq!(fs::read(parts.join("000012.sst")).unwrap(), source.content);
}

/// Moves 1 MiB of each kind from `source` to `sink`: a snapshot, a pack that is read, and one that is
/// written, all at once.
async fn move_all_kinds(source: &Source, sink: &mut Sink) {
    source.node.learn(sink.node.id(), sink.node.address());
    sink.node.learn(source.node.id(), source.node.address());
    let transport = sink.node.transport.clone();
    let from = source.node.id();
    assert!(sink.offer(source.reference(&[(1, source)])));
    let read = BulkFile::Pack(source.node.packs.add(content(MIB)));
    let written = vec![content(MIB).into()];
    let packs = futures::future::try_join(
        transport.read(from, read, 0..MIB as u64, drop),
        source.node.transport.write(sink.node.id(), Vec::new(), pack_id(b"written"), written),
    );
    tokio::join!(packs, sink.durable()).0.unwrap();
}

/// Each of the two users of a limit may be one piece ahead, and the limit permits a burst.
const AHEAD_SECONDS: f64 = 0.4;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-all"]
async fn the_limit_holds_for_the_sum_of_all_that_a_node_sends() {
    let founder = founder(5);
    let source = Source::start(&founder, 1, MIB);
    let root = TempDir::new().unwrap();
    let mut sink = start_sink(&founder, root.path());
    let began = Instant::now();
    source.node.transport.set_rate(2 * MIB as u64);
    let to_other_clusters = async {
        source.node.transport.admit_message(MIB).await;
        source.node.transport.admit_message(1).await;
    };
    tokio::join!(move_all_kinds(&source, &mut sink), to_other_clusters);
    assert!(began.elapsed().as_secs_f64() >= 2.0 - AHEAD_SECONDS, "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-all"]
async fn the_limit_holds_for_the_sum_of_all_that_a_node_receives() {
    let founder = founder(5);
    let source = Source::start(&founder, 1, MIB);
    let root = TempDir::new().unwrap();
    let mut sink = start_sink(&founder, root.path());
    let began = Instant::now();
    sink.node.transport.set_rate(2 * MIB as u64);
    move_all_kinds(&source, &mut sink).await;
    assert!(began.elapsed().as_secs_f64() >= 1.5 - AHEAD_SECONDS, "{:?}", began.elapsed());
}
