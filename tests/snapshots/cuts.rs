//! Transfers over connections that break before a whole chunk or record has been transferred.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_client::v1::{self, ReplicationState};
use ratoon_client::{Client, CollectionName, Failure, Name, Profile, RemoteChunks};
use ratoon_core::features::files::{Chunk, ChunkSink, ChunkSource, Meter, pieces};
use ratoon_harness::TcpProxy;
use ratoon_model::limits::{KIB, MIB, PIECE_BYTES};
use tokio::time::{sleep, timeout};

use crate::security::bad_input::callers::{Api, profile, runtime};
use crate::support::{Cluster, DEADLINE};

/// Less than an average chunk.
const CONNECTION_BYTES: u64 = 200 * KIB as u64;
const FILE_BYTES: usize = 700 * KIB;
const RECORD_BYTES: usize = 500 * KIB;
/// A piece and a TLS record that are incomplete, the next handshake, and the next requests.
const CUT_BYTES_MAX: u64 = 3 * PIECE_BYTES as u64;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Upload,
    Download,
    Fetch,
    Push,
    Mirror,
}

/// A collection of its own, and a proxy of its own between two clusters.
struct Route {
    name: CollectionName,
    remote: Name,
    near: Client,
    far: Client,
    proxy: TcpProxy,
    /// The far cluster, through the proxy.
    proxied: Client,
}

fn random(bytes: usize, seed: u64) -> Bytes {
    let mut content = vec![0; bytes];
    StdRng::seed_from_u64(seed).fill(&mut content[..]);
    content.into()
}

async fn put_file(client: &Client, name: &CollectionName, content: &Bytes) {
    let content = stream::iter([Ok::<_, Failure>(content.clone())]);
    client.put_file(name, "file", content).await.unwrap();
}

async fn get(client: &Client, name: &CollectionName, key: &'static str) -> Vec<u8> {
    let mut download = client.get_file(name, key).await.unwrap().unwrap();
    let mut content = vec![];
    while let Some(data) = download.next().await.unwrap() {
        content.extend(data);
    }
    content
}

impl Route {
    async fn open(near: &Cluster, far: &Cluster, far_nodes: usize, name: &str) -> Route {
        let address = |number| far.node(number).addresses.api.to_string();
        let targets: Vec<_> = (1..=far_nodes).map(address).collect();
        let proxy = TcpProxy::open(&targets, Duration::ZERO).await.unwrap();
        let proxied = Profile { endpoints: proxy.endpoints.clone(), ..profile(far) };
        let remote = Name::parse("remote", name).unwrap();
        near.client(1).set_remote(&remote, &proxied, false).await.unwrap();
        Route {
            name: format!("default/{name}").parse().unwrap(),
            remote,
            near: near.client(1),
            far: far.client(1),
            proxy,
            proxied: Client::connect(&proxied).unwrap(),
        }
    }

    fn replication(&self, mirror: bool) -> v1::StartReplicationRequest {
        let scope = self.name.to_string();
        let remote = self.remote.to_string();
        v1::StartReplicationRequest {
            source: scope.clone(),
            scope,
            remote,
            mirror,
            ..Default::default()
        }
    }

    async fn wait_for(&self, is_done: impl Fn(&v1::Replication) -> bool) -> v1::Replication {
        loop {
            match self.near.replication(&(&self.name).into()).await.unwrap() {
                replication if is_done(&replication) => return replication,
                _ => sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// Moves a file, and a record if a replication does it. Returns their size.
    async fn transfer(&self, kind: Kind) -> usize {
        let Route { name, near, far, proxied, .. } = self;
        let seed = kind as u64;
        let file = random(FILE_BYTES, seed);
        let record = random(RECORD_BYTES, 100 + seed);
        let (from, to) = match kind {
            Kind::Upload => (proxied, far),
            Kind::Download => (far, proxied),
            Kind::Push => (near, far),
            Kind::Fetch | Kind::Mirror => (far, near),
        };
        from.create_collection(name).await.unwrap();
        put_file(from, name, &file).await;
        let has_record = !matches!(kind, Kind::Upload | Kind::Download);
        if has_record {
            from.put(name, "record", record.clone()).await.unwrap();
            let replication = match kind {
                Kind::Push => {
                    let remote = self.remote.to_string();
                    let replication = Some(self.replication(false));
                    near.push(v1::PushRequest { remote, replication }, |_| {}).await.unwrap()
                }
                _ => {
                    near.start_replication(self.replication(matches!(kind, Kind::Mirror)))
                        .await
                        .unwrap();
                    self.wait_for(|replication| replication.source_index > 0).await
                }
            };
            let payload = (FILE_BYTES + RECORD_BYTES) as u64;
            assert!(replication.copied_bytes().0 >= payload, "{kind:?}: {replication:?}");
            assert!(
                replication.received.unwrap().wire_bytes >= payload,
                "{kind:?}: {replication:?}"
            );
            assert!(get(to, name, "record").await == record, "{kind:?}");
        }
        assert!(get(to, name, "file").await == file, "{kind:?}");
        FILE_BYTES + if has_record { RECORD_BYTES } else { 0 }
    }
}

/// The far cluster has several nodes, because each keeps its own incomplete content.
#[test]
fn every_kind_of_transfer_continues_within_a_chunk_and_within_a_record() {
    let near = Cluster::of_one(&[]);
    let far = Cluster::of_three(&[]);
    let run = async |kind: Kind| {
        let route = Route::open(&near, &far, 3, &format!("{kind:?}").to_lowercase()).await;
        route.proxy.cut_each_after(CONNECTION_BYTES);
        let payload = timeout(DEADLINE, route.transfer(kind)).await;
        let payload = payload.unwrap_or_else(|_| panic!("{kind:?} does not finish")) as u64;
        let cuts = route.proxy.cuts();
        let extra = route.proxy.bytes() - payload;
        println!("{kind:?}: {cuts} cuts, {extra} bytes beyond the payload");
        assert!(cuts >= payload / CONNECTION_BYTES && extra <= cuts * CUT_BYTES_MAX, "{kind:?}");
    };
    let kinds = [Kind::Upload, Kind::Download, Kind::Fetch, Kind::Push, Kind::Mirror];
    runtime().block_on(futures::future::join_all(kinds.map(run)));
}

#[test]
fn a_cut_among_answers_that_were_sent_ahead_repeats_none_of_them() {
    let near = Cluster::of_one(&[]);
    let far = Cluster::of_one(&[]);
    runtime().block_on(async {
        let route = Route::open(&near, &far, 1, "c").await;
        route.far.create_collection(&route.name).await.unwrap();
        for number in 0..120 {
            let value = random(256 * KIB, number);
            route.far.put(&route.name, number.to_string(), value).await.unwrap();
        }
        route.proxy.cut_each_after(9 * MIB as u64);
        route.near.start_replication(route.replication(false)).await.unwrap();
        let copied = route.wait_for(|replication| replication.state() == ReplicationState::Copied);
        let received = timeout(DEADLINE, copied).await.unwrap().received.unwrap();
        assert_eq!((received.records, received.repaired_ranges), (120, 0));
        assert!(route.proxy.bytes() < 31 * MIB as u64, "{}", route.proxy.bytes());
    });
}

#[test]
fn a_wrong_beginning_of_a_chunk_is_detected_and_replaced() {
    let cluster = Cluster::of_one(&[]);
    let chunk = Chunk::new(random(100 * KIB, 1), false).unwrap();
    runtime().block_on(async {
        let mut files = Api::new(&cluster, 1).files();
        let namespace = "default".to_owned();
        let wrong = pieces(chunk.reference.digest.clone(), random(100 * KIB, 2), 0).next();
        let wrong =
            v1::PutChunksRequest { namespace: namespace.clone(), piece: wrong, is_list: false };
        let receipts = files.put_chunks(stream::iter([wrong])).await.unwrap().into_inner();
        receipts.try_collect::<Vec<_>>().await.unwrap_err();
        let wanted = vec![chunk.reference.clone()];
        let request =
            v1::FindChunksRequest { namespace, chunks: wanted.clone(), ..Default::default() };
        let found = files.find_chunks(request).await.unwrap().into_inner();
        assert_eq!(found.offsets, [PIECE_BYTES as u32]);

        let namespace = Name::parse("namespace", "default").unwrap();
        let remote = RemoteChunks::new(&cluster.client(1), &namespace, 0, Meter::default());
        remote.store(vec![chunk.clone()]).await.unwrap();
        assert!(remote.read(&wanted).await.unwrap() == [chunk]);
    });
}

#[test]
fn a_mirror_counts_the_content_of_files_and_says_what_it_waits_for() {
    let near = Cluster::of_one(&[]);
    let far = Cluster::of_one(&[]);
    runtime().block_on(async {
        let route = Route::open(&near, &far, 1, "c").await;
        route.far.create_collection(&route.name).await.unwrap();
        put_file(&route.far, &route.name, &random(20 * MIB, 1)).await;
        route.far.put(&route.name, "record", random(4 * MIB, 2)).await.unwrap();
        route.proxy.limit(64_000);
        route.near.start_replication(route.replication(true)).await.unwrap();
        for (is_files, note) in [(false, "records: "), (true, "the content of files: ")] {
            let is_awaited = |replication: &v1::Replication| {
                replication.awaited.is_some_and(|awaited| awaited.is_files == is_files)
            };
            let replication = timeout(DEADLINE, route.wait_for(is_awaited)).await.unwrap();
            let (arrived, total) = replication.copied_bytes();
            assert!(
                0 < arrived
                    && arrived < total
                    && replication.state() == ReplicationState::Bootstrapping
            );
            assert_eq!(arrived > 4 * MIB as u64, is_files, "the record has arrived first");
            let shown = near.script("ratoon mirror list").stdout;
            assert!(shown.contains(&format!("waits for {note}")), "{shown}");
            assert!(shown.contains("of about 24.00 MiB received"), "{shown}");
            route.proxy.limit(if is_files { 0 } else { 2 * MIB as u64 });
        }
        let replication =
            timeout(DEADLINE, route.wait_for(|replication| replication.source_index > 0))
                .await
                .unwrap();
        let (arrived, total) = replication.copied_bytes();
        assert_eq!((arrived / MIB as u64, total, replication.awaited), (24, arrived, None));
    });
}

#[test]
fn both_ends_of_a_slow_push_see_its_progress() {
    let near = Cluster::of_one(&[]);
    let far = Cluster::of_one(&[]);
    runtime().block_on(async {
        let route = Route::open(&near, &far, 1, "c").await;
        route.near.create_collection(&route.name).await.unwrap();
        put_file(&route.near, &route.name, &random(20 * MIB, 1)).await;
        route.proxy.limit(64_000);
        let request =
            v1::PushRequest { remote: "c".to_owned(), replication: Some(route.replication(false)) };
        let (shown, mut seen) = tokio::sync::watch::channel(v1::Replication::default());
        let pushing =
            route.near.push(request, |replication| drop(shown.send_replace(replication.clone())));
        tokio::select! {
            ended = timeout(DEADLINE, pushing) => panic!("no progress was shown: {ended:?}"),
            _ = seen.wait_for(|replication| replication.copied_bytes().0 > 0) => {}
        }
        let (arrived, total) =
            route.far.replication(&(&route.name).into()).await.unwrap().copied_bytes();
        assert!((1..4 * MIB as u64).contains(&arrived) && total / MIB as u64 == 20);
    });
}

/// A broken connection takes its unread pieces with it, so a node must read while it waits.
#[test]
fn a_node_receives_pieces_while_it_waits_for_the_cluster() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.wait_until_equal();
    [2, 3].into_iter().for_each(|number| cluster.kill(number));
    let chunk = Chunk::new(random(100 * KIB, 1), false).unwrap();
    let piece = pieces(chunk.reference.digest, chunk.bytes, 0).next();
    let first = v1::PutChunksRequest { namespace: "default".to_owned(), piece, is_list: false };
    runtime().block_on(async {
        let unfinished = stream::iter([first]).chain(stream::pending());
        let mut files = Api::new(&cluster, 1).files();
        let mut receipts = files.put_chunks(unfinished).await.unwrap().into_inner();
        while receipts.try_next().await.unwrap().unwrap().received_bytes < PIECE_BYTES as u64 {}
    });
}
