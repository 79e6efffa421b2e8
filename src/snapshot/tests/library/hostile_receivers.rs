//! Limits on the resources that a malicious receiver can take from a source.

use std::sync::Arc;
use std::time::Instant;

use data_encoding::BASE64URL_NOPAD;
use ratoon_snapshot::transport::{Connection, Connector, SnapshotSource};
use ratoon_snapshot::{Limiter, PullError};
use ratoon_snapshot_proto::{ByteRange, PullRequest, SnapshotOffer, wire};

use super::*;

struct Peer {
    connection: Arc<dyn Connection>,
    greeting: Vec<u8>,
}

/// Connects with the ticket of this offer, and claims to be `node`.
async fn connect(node: u64, offer: &Offer) -> Peer {
    let source = &SnapshotOffer::from(offer.clone()).reference.sources[0];
    let (ticket, address) = source.address.split_once('@').unwrap();
    let ticket = BASE64URL_NOPAD.decode(ticket.as_bytes()).unwrap();
    let source = SnapshotSource { node: source.node, address: address.to_owned() };
    Peer {
        connection: tcp().connect(&source).await.unwrap(),
        greeting: [&b"ratsnap\x01"[..], &[0; 16], &node.to_be_bytes(), &ticket].concat(),
    }
}

async fn ask(peer: &Peer, request: &PullRequest) -> Vec<u8> {
    let (mut send, mut receive) = peer.connection.open().await.unwrap();
    let payload = wire::encode_pull_request(request);
    let frame = [&peer.greeting[..], &(payload.len() as u32).to_be_bytes(), &payload].concat();
    send.write(frame.into()).await.unwrap();
    send.finish().await.unwrap();
    let mut response = Vec::new();
    while let Ok(Some(piece)) = receive.read(MIB).await {
        response.extend(piece);
    }
    response
}

fn first_byte(offer: &Offer, part: u32) -> PullRequest {
    let ranges = vec![ByteRange { part, offset: 0, bytes: 1 }];
    PullRequest::Ranges { snapshot: offer.id(), ranges }
}

fn offer_to(node: u64, source: &Node) -> Offer {
    source.transfers.offer(&source.transfers.snapshots()[0], node).unwrap()
}

#[tokio::test]
async fn only_a_request_that_is_served_keeps_the_log() {
    let source = Node::start(1).await;
    save(&source.transfers, 50, &files(&[("file", 10)]));
    let offer = offer_to(9, &source);
    // This releases the pin of the offer.
    source.transfers.compaction_limit(100, |_| 100);

    let peer = connect(9, &offer).await;
    ask(&peer, &first_byte(&offer, 77)).await;
    assert_eq!(source.transfers.compaction_limit(100, |_| 0), 100);
    ask(&peer, &first_byte(&offer, 0)).await;
    assert_eq!(source.transfers.compaction_limit(100, |_| 0), 50);
}

#[tokio::test]
async fn a_receiver_that_waits_for_its_turn_does_not_keep_the_log() {
    let source = Node::with(1, |config| config.idle_timeout = Duration::from_millis(1_500)).await;
    save(&source.transfers, 50, &files(&[("file", 64 * MIB)]));
    source.config.sending.set_rate(100_000);
    let mut receivers = Vec::new();
    for id in 2..=6 {
        let receiver = Node::start(id).await;
        receiver.transfers.pull_if_idle(offer_to(id, &source));
        until(|| receiver.transfers.status().is_some_and(|it| it.done_bytes > 0 || id == 6)).await;
        receivers.push(receiver);
    }
    until(|| stall_reason(&receivers[4].transfers).contains("other receivers first")).await;

    let matched = |node| if node == 6 { 0 } else { 70 };
    until(|| source.transfers.compaction_limit(100, matched) >= 70).await;
    assert_eq!(receivers[4].transfers.status().unwrap().done_bytes, 0);
}

#[tokio::test]
async fn a_peer_cannot_speak_for_another() {
    let source = Node::start(1).await;
    let offer = source.offer(50, &files(&[("file", 10)]));
    let honest = connect(2, &offer).await;
    let data = ask(&honest, &first_byte(&offer, 0)).await;

    let impostor = connect(2, &offer_to(3, &source)).await;
    let refusal = ask(&impostor, &first_byte(&offer, 0)).await;
    assert!(String::from_utf8_lossy(&refusal).contains("the offer to another node"));
    assert_eq!(ask(&honest, &first_byte(&offer, 0)).await, data, "its connection is still open");

    let error = Node::start(4).await.transfers.pull(offer).await.unwrap_err();
    assert!(matches!(error, PullError::Unavailable(reason) if reason.contains("another node")));
}

#[tokio::test]
async fn another_version_of_the_protocol_is_named() {
    let source = Node::start(1).await;
    let offer = source.offer(50, &files(&[("file", 10)]));
    let mut newer = connect(2, &offer).await;
    newer.greeting[7] = 2;
    let refusal = ask(&newer, &first_byte(&offer, 0)).await;
    assert!(String::from_utf8_lossy(&refusal).contains("version 1 of the protocol, and not 2"));

    let mut encoded = offer.encode();
    encoded[8] = 2;
    assert_eq!(Offer::decode(&encoded), Err(ratoon_snapshot::OfferError::Version(2)));
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn manifests_count_for_the_rate_limit() {
    const RATE: usize = 100_000;
    let source = Node::with(1, |config| config.sending = Limiter::new(RATE as u64)).await;
    let info = SnapshotInfo::new(1, 1).with_metadata(vec![1; 60_000]);
    let snapshot = source.transfers.save_reader(info, "file", &b"x"[..]).unwrap();
    let connection = connect(2, &source.transfers.offer(&snapshot, 2).unwrap()).await;
    let began = Instant::now();
    let mut bytes = 0;
    while bytes < 2 * RATE {
        bytes += ask(&connection, &PullRequest::Manifest { snapshot: snapshot.id() }).await.len();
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
        let connection = connect(node, &offer_to(node, &source)).await;
        let request = first_byte(&offer, 0);
        ask(&connection, &request).await;
        idlers.spawn(async move {
            loop {
                sleep(Duration::from_secs(1)).await;
                ask(&connection, &request).await;
            }
        });
    }
    Node::start(2).await.pull(offer).await;
}

#[tokio::test]
async fn connections_without_a_ticket_replace_only_each_other() {
    let source = Node::start(1).await;
    let offer = source.offer(1, &files(&[("file", 10)]));
    let honest = connect(2, &offer).await;
    let data = ask(&honest, &first_byte(&offer, 0)).await;

    let mut idle = Vec::new();
    for node in 10..80 {
        let connection = connect(node, &offer).await;
        ask(&connection, &first_byte(&offer, 77)).await;
        idle.push(connection);
    }
    timeout(Duration::from_secs(10), idle[0].connection.closed()).await.unwrap();
    assert_eq!(ask(&honest, &first_byte(&offer, 0)).await, data);
}

#[tokio::test]
async fn a_ticket_does_not_open_the_snapshots_of_another_group() {
    let source = Node::start(1).await;
    let own = source.offer(1, &files(&[("file", 10)]));
    let mut config = Config::new(1, "unused", source.path("other"));
    config.cluster = ratoon_snapshot::ClusterId([1; 16]);
    let other = source.transfers.start_group(config).await.unwrap();
    let foreign = save(&other, 1, &files(&[("secret", 10)])).id();

    let peer = connect(2, &own).await;
    let unknown = ratoon_snapshot_proto::Digest([7; 32]);
    let refusal = ask(&peer, &PullRequest::Manifest { snapshot: unknown }).await;
    let ranges = vec![ByteRange { part: 0, offset: 0, bytes: 10 }];
    assert_eq!(ask(&peer, &PullRequest::Manifest { snapshot: foreign }).await, refusal);
    assert_eq!(ask(&peer, &PullRequest::Ranges { snapshot: foreign, ranges }).await, refusal);
}

#[tokio::test]
async fn a_ticket_without_a_request_keeps_no_connection() {
    let source = Node::with(1, |config| config.stall_timeout = Duration::from_millis(300)).await;
    let peer = connect(2, &source.offer(1, &files(&[("file", 10)]))).await;
    let (mut send, _receive) = peer.connection.open().await.unwrap();
    send.write(peer.greeting.clone().into()).await.unwrap();
    timeout(Duration::from_secs(10), peer.connection.closed()).await.unwrap();
}
