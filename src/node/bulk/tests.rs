//! Reads and writes of packs over real QUIC on loopback.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use ratoon_harness::proxy::{Direction, Proxy, ProxyOptions};
use ratoon_model::codec::bulk::BulkFile;
use ratoon_model::limits::{KIB, MIB};
use ratoon_model::pack::PackId;
use ratoon_model::types::{Code, NodeId};
use ratoon_net::testing::founder;
use tempfile::TempDir;

use super::Holder;
use super::pool::Patience;
use super::testing::{TestNode, content, pack_id, until};

const SIZE: usize = MIB;
/// Slow enough to interrupt a pack.
const RATE: u64 = 256 * KIB as u64;

fn nodes<const COUNT: usize>(root: &TempDir) -> [TestNode; COUNT] {
    let founder = founder(5);
    std::array::from_fn(|at| {
        TestNode::start(&founder, at as u64 + 1, &root.path().join(at.to_string()))
    })
}

/// Leads `from` to `to` through a proxy, which counts the bytes.
async fn counted_path(from: &TestNode, to: &TestNode) -> Proxy {
    let listen = "127.0.0.1:0".parse().unwrap();
    let proxy = Proxy::start(ProxyOptions { listen, target: to.address(), seed: 1 }).await.unwrap();
    from.learn(to.id(), proxy.local_address());
    proxy
}

async fn cut(from: &TestNode, to: NodeId) {
    let address = from.transport.others().remove(&to).unwrap();
    from.transport.pool.connect(to, &address, Patience::Handshake).await.unwrap().close("cut");
}

/// `arrived` counts the bytes.
async fn read(by: &TestNode, from: &TestNode, id: PackId, arrived: &AtomicUsize) -> Bytes {
    by.learn(from.id(), from.address());
    let count = |bytes| {
        arrived.fetch_add(bytes, Ordering::Relaxed);
    };
    by.transport.read(from.id(), BulkFile::Pack(id), 0..SIZE as u64, count).await.unwrap().unwrap()
}

/// Drops a read after its first bytes.
async fn begin_to_read(by: &TestNode, from: &TestNode, id: PackId, arrived: &AtomicUsize) {
    from.transport.set_rate(RATE);
    tokio::select! {
        _ = read(by, from, id, arrived) => panic!("the read has ended too early"),
        () = until(|| arrived.load(Ordering::Relaxed) > 0) => {}
    }
}

fn kept_bytes(at: &TestNode, writer: &TestNode, id: PackId) -> usize {
    at.transport.partials.lock().offset(&writer.id(), &id.digest)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-all"]
async fn a_read_continues_at_the_byte_at_which_its_connection_broke() {
    let root = TempDir::new().unwrap();
    let [reader, holder] = nodes(&root);
    let id = holder.packs.add(content(SIZE));
    holder.transport.set_rate(RATE);
    let arrived = AtomicUsize::new(0);
    let cuts = async {
        for quarter in 1..=2 {
            until(|| arrived.load(Ordering::Relaxed) > quarter * SIZE / 4).await;
            cut(&reader, holder.id()).await;
        }
    };
    let (bytes, ()) = tokio::join!(read(&reader, &holder, id, &arrived), cuts);
    assert!(bytes == content(SIZE));
    assert_eq!(arrived.into_inner(), SIZE);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_continues_a_read_that_was_given_up() {
    let root = TempDir::new().unwrap();
    let [reader, first, second] = nodes(&root);
    let [id, _] = [&first, &second].map(|holder| holder.packs.add(content(SIZE)));
    let arrived = AtomicUsize::new(0);
    begin_to_read(&reader, &first, id, &arrived).await;
    assert!(read(&reader, &second, id, &arrived).await == content(SIZE));
    assert_eq!(arrived.into_inner(), SIZE);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_beginning_from_a_corrupt_copy_does_not_spoil_an_intact_one() {
    let root = TempDir::new().unwrap();
    let [reader, corrupt, intact] = nodes(&root);
    let id = intact.packs.add(content(SIZE));
    corrupt.packs.store_pack(id, vec![0; SIZE].into()).await.unwrap();
    let arrived = AtomicUsize::new(0);
    begin_to_read(&reader, &corrupt, id, &arrived).await;
    assert!(read(&reader, &intact, id, &arrived).await == content(SIZE));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-all"]
async fn a_write_through_a_pipeline_continues_whichever_connection_breaks() {
    let root = TempDir::new().unwrap();
    let [writer, middle, last] = nodes(&root);
    let paths = [counted_path(&writer, &middle).await, counted_path(&middle, &last).await];
    let pack = Bytes::from(content(SIZE));
    let id = pack_id(&pack);
    let pieces = vec![pack.slice(..100), pack.slice(100..)];
    writer.transport.set_rate(RATE);
    let cuts = async {
        until(|| kept_bytes(&last, &middle, id) > SIZE / 2).await;
        cut(&writer, middle.id()).await;
        until(|| kept_bytes(&last, &middle, id) > 5 * SIZE / 8).await;
        cut(&middle, last.id()).await;
    };
    let writing = writer.transport.write(middle.id(), vec![last.id()], id, pieces);
    tokio::join!(writing, cuts).0.unwrap();
    for (node, path) in [middle, last].iter().zip(paths) {
        assert!(node.packs.get(id).unwrap() == pack);
        let repeated =
            (path.counters(Direction::ToTarget).payload_bytes as usize).saturating_sub(SIZE);
        assert!(repeated <= 2 * 128 * KIB, "{repeated}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_the_writer_did_not_wait_for_fetches_only_the_rest() {
    let root = TempDir::new().unwrap();
    let [writer, voter] = nodes(&root);
    writer.learn(voter.id(), voter.address());
    let id = writer.packs.add(content(SIZE));
    writer.transport.set_rate(RATE);
    tokio::select! {
        _ = writer.transport.write(voter.id(), Vec::new(), id, vec![content(SIZE).into()]) => {
            panic!("the write has ended too early");
        }
        () = until(|| kept_bytes(&voter, &writer, id) >= SIZE / 4) => {}
    }
    writer.transport.set_rate(0);
    let arrived = AtomicUsize::new(0);
    assert!(read(&voter, &writer, id, &arrived).await == content(SIZE));
    assert!(arrived.into_inner() <= 3 * SIZE / 4);
}

#[tokio::test(start_paused = true)]
async fn a_write_to_a_silent_port_fails_with_the_address() {
    let root = TempDir::new().unwrap();
    let [writer] = nodes(&root);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    writer.learn(NodeId(2), address);
    let writing = writer.transport.write(NodeId(2), Vec::new(), pack_id(b"a"), vec!["a".into()]);
    let failure = writing.await.unwrap_err();
    assert_eq!(failure.code, Code::Unavailable);
    assert!(failure.message.contains(&format!("node 2 at UDP {address}")), "{failure}");
}
