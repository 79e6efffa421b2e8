//! Limits on the resources that a malicious receiver can take from a source.

use std::sync::Arc;
use std::time::Instant;

use ratoon_snapshot::Limiter;
use ratoon_snapshot::proto::{ByteRange, PullRequest, wire};
use ratoon_snapshot::transport::Connection;

use super::*;

async fn connect(node: NodeId, offer: &SnapshotOffer) -> Arc<dyn Connection> {
    tcp().connect(node, &offer.reference.sources[0]).await.unwrap()
}

/// Returns the size of the response.
async fn ask(connection: &dyn Connection, request: &PullRequest) -> usize {
    let (mut send, mut receive) = connection.open().await.unwrap();
    let payload = wire::encode_pull_request(request);
    let frame = [&(payload.len() as u32).to_be_bytes()[..], &payload].concat();
    send.write(frame.into()).await.unwrap();
    send.finish().await.unwrap();
    let mut bytes = 0;
    while let Ok(Some(piece)) = receive.read(MIB).await {
        bytes += piece.len();
    }
    bytes
}

fn first_byte(offer: &SnapshotOffer, part: u32) -> PullRequest {
    let ranges = vec![ByteRange { part, offset: 0, bytes: 1 }];
    PullRequest::Ranges { snapshot: offer.reference.id, ranges }
}

#[tokio::test]
async fn only_a_request_that_is_served_keeps_the_log() {
    let source = Node::start(1).await;
    let offer = source.offer(50, &files(&[("file", 10)]));
    let limit = || source.transfers.compaction_limit(100, |node| if node == 2 { 100 } else { 0 });
    let connection = connect(9, &offer).await;
    ask(&*connection, &first_byte(&offer, 77)).await;
    assert_eq!(limit(), 100);
    ask(&*connection, &first_byte(&offer, 0)).await;
    assert_eq!(limit(), 0);
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn manifests_count_for_the_rate_limit() {
    const RATE: usize = 100_000;
    let source = Node::with(1, |config| config.sending = Limiter::new(RATE as u64)).await;
    let info = SnapshotInfo { index: 1, term: 1, metadata: vec![1; 60_000].into() };
    let snapshot = source.transfers.save_reader(info, "file", &b"x"[..]).unwrap();
    let connection = connect(2, &source.transfers.offer(&snapshot, 2).unwrap()).await;
    let began = Instant::now();
    let mut bytes = 0;
    while bytes < 2 * RATE {
        bytes += ask(&*connection, &PullRequest::Manifest { snapshot: snapshot.id() }).await;
    }
    assert!(began.elapsed() > Duration::from_secs(1));
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn receivers_that_take_single_bytes_lose_their_slots() {
    let source = Node::start(1).await;
    let offer = source.offer(1, &files(&[("file", MIB)]));
    let mut idlers = tokio::task::JoinSet::new();
    for node in 10..14 {
        let connection = connect(node, &offer).await;
        let request = first_byte(&offer, 0);
        ask(&*connection, &request).await;
        idlers.spawn(async move {
            loop {
                sleep(Duration::from_secs(1)).await;
                ask(&*connection, &request).await;
            }
        });
    }
    Node::start(2).await.pull(offer).await;
}

#[tokio::test]
async fn idle_connections_are_replaced_by_new_ones() {
    let source = Node::start(1).await;
    let offer = source.offer(1, &files(&[("file", 10)]));
    let mut idle = Vec::new();
    for node in 10..80 {
        let connection = connect(node, &offer).await;
        ask(&*connection, &first_byte(&offer, 77)).await;
        idle.push(connection);
    }
    timeout(PATIENCE, idle[0].closed()).await.unwrap();
    Node::start(2).await.pull(offer).await;
}
