//! Tests of the Raft channel's transport on loopback.

#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;

use ratoon_model::limits::MIB;
use ratoon_net::testing::{endpoint, endpoint_at, founder, identity, logger};
use ratoon_net::{Channel, Identity};

use super::*;

/// Long enough for any step that works, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);

struct TestNode {
    peers: Peers,
    inbound: mpsc::Receiver<Inbound>,
    address: SocketAddr,
}

fn node(sponsor: &Identity, id: u64) -> TestNode {
    node_of(&identity(sponsor, id), "127.0.0.1:0".parse().unwrap(), 1024)
}

fn node_of(identity: &Identity, listen: SocketAddr, inbound_max: usize) -> TestNode {
    let endpoint = endpoint_at(Channel::Raft, identity, listen);
    let address = endpoint.local_address();
    let (sender, inbound) = mpsc::channel(inbound_max);
    TestNode {
        peers: Peers::start(endpoint, logger(), sender, Box::new(|| None)),
        inbound,
        address,
    }
}

impl TestNode {
    fn knows(&self, id: u64, other: &TestNode) {
        self.peers.set_address(NodeId(id), &other.address.to_string());
    }

    async fn next(&mut self) -> Inbound {
        tokio::time::timeout(PATIENCE, self.inbound.recv()).await.unwrap().unwrap()
    }

    /// Returns the next frame, skipping other events.
    async fn next_frame(&mut self) -> (NodeId, Bytes) {
        loop {
            if let Inbound::Frame { from, bytes, .. } = self.next().await {
                return (from, bytes);
            }
        }
    }

    async fn next_call(&mut self) -> (NodeId, Bytes, oneshot::Sender<Bytes>) {
        loop {
            if let Inbound::Call { from, request, respond, .. } = self.next().await {
                return (from, request, respond);
            }
        }
    }
}

/// For a hand-made peer.
async fn accept_appends(connection: &Connection) -> RecvStream {
    let (answer, mut stream) = connection.accept_bi().await.unwrap();
    assert_eq!(stream.read_frame(MIB).await.unwrap().unwrap(), appends::OPENING);
    appends::accept(&mut stream, answer, &mut FrameAssembler::default()).await.unwrap();
    stream
}

async fn until(mut done: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !done() {
        assert!(begun.elapsed() < PATIENCE, "the condition never became true");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_arrive_in_order_in_both_directions() {
    let sponsor = founder(1);
    let mut first = node(&sponsor, 1);
    let mut second = node(&sponsor, 2);
    first.knows(2, &second);
    second.knows(1, &first);
    for number in 0..200u32 {
        let frame = || Bytes::from(number.to_be_bytes().to_vec());
        first.peers.send(NodeId(2), Class::Append, frame());
        second.peers.send(NodeId(1), Class::Append, frame());
    }
    for number in 0..200u32 {
        assert_eq!(second.next_frame().await, (NodeId(1), number.to_be_bytes().to_vec().into()));
        assert_eq!(first.next_frame().await, (NodeId(2), number.to_be_bytes().to_vec().into()));
    }
    tokio::join!(first.peers.shutdown(), second.peers.shutdown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn urgent_frames_pass_while_appends_are_backed_up() {
    let sponsor = founder(1);
    let sender = node(&sponsor, 1);
    // A hand-made peer that reads one stream and ignores the other.
    let receiver = endpoint(Channel::Raft, &identity(&sponsor, 2));
    sender.peers.set_address(NodeId(2), &receiver.local_address().to_string());
    let append = Bytes::from(vec![b'a'; MIB]);
    for _ in 0..40 {
        sender.peers.send(NodeId(2), Class::Append, append.clone());
    }
    let connection = receiver.accept().await.unwrap();
    let mut appends = accept_appends(&connection).await;
    appends.read_frame(MIB).await.unwrap();
    // Fill the flow control window of appends.
    tokio::time::sleep(2 * URGENT_STREAM_AGE_MAX).await;

    sender.peers.send(NodeId(2), Class::Urgent, Bytes::from_static(b"heartbeat"));
    let _initial = connection.accept_uni().await.unwrap();
    let mut urgent = connection.accept_uni().await.unwrap();
    let frame = tokio::time::timeout(PATIENCE, urgent.read_frame(MIB)).await.unwrap().unwrap();
    assert_eq!(frame.unwrap(), &b"heartbeat"[..]);
    drop(appends);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_urgent_frame_does_not_wait_behind_an_old_one() {
    let sponsor = founder(1);
    let sender = node(&sponsor, 1);
    let receiver = endpoint(Channel::Raft, &identity(&sponsor, 2));
    sender.peers.set_address(NodeId(2), &receiver.local_address().to_string());
    let connection = receiver.accept().await.unwrap();
    // A stream that is not read stands for one that waits for a retransmission.
    let mut unread = Vec::new();
    until(|| sender.peers.is_connected(NodeId(2))).await;
    tokio::time::sleep(2 * URGENT_STREAM_AGE_MAX).await;
    for frame in ["first", "second"] {
        sender.peers.send(NodeId(2), Class::Urgent, frame.into());
        tokio::time::sleep(2 * URGENT_STREAM_AGE_MAX).await;
    }
    // The initial stream, and that of the first frame.
    for _ in 0..2 {
        unread.push(connection.accept_uni().await.unwrap());
    }
    let mut newest =
        tokio::time::timeout(PATIENCE, connection.accept_uni()).await.unwrap().unwrap();
    assert_eq!(newest.read_frame(MIB).await.unwrap().unwrap(), "second");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-all"]
async fn an_append_arrives_although_no_connection_carries_half_of_it() {
    use ratoon_harness::proxy::{self, Direction, Proxy, ProxyOptions};
    let sponsor = founder(1);
    let sender = node(&sponsor, 1);
    let mut receiver = node(&sponsor, 2);
    let frame: Bytes = (0..MIB).map(|_| rand::random::<u8>()).collect();
    let target = receiver.address;
    let breaking = async {
        for seed in 0..6 {
            let listen = "127.0.0.1:0".parse().unwrap();
            let options = ProxyOptions { listen, target, seed };
            let path = Proxy::start(options).await.unwrap();
            let link = proxy::Link { cut_after_bytes: Some(400_000), ..proxy::Link::default() };
            path.set_link(sender.address, Direction::ToTarget, link);
            // Another address closes the connection without waiting for its timeout.
            sender.peers.set_address(NodeId(2), &path.local_address().to_string());
            if seed == 0 {
                sender.peers.send(NodeId(2), Class::Append, frame.clone());
            }
            until(|| path.link(sender.address, Direction::ToTarget).cut).await;
        }
    };
    let arrived = select! {
        () = breaking => panic!("six connections have carried twice the frame"),
        Some(Inbound::Frame { bytes, .. }) = receiver.inbound.recv() => bytes,
    };
    assert!(arrived == frame);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_drops_frames_and_reports_the_peer() {
    let sponsor = founder(1);
    let mut sender = node(&sponsor, 1);
    let receiver = endpoint(Channel::Raft, &identity(&sponsor, 2));
    sender.peers.set_address(NodeId(2), &receiver.local_address().to_string());
    let connection = receiver.accept().await.unwrap();
    until(|| sender.peers.is_connected(NodeId(2))).await;
    let frame = Bytes::from(vec![0; 8 * MIB]);
    for _ in 0..PEER_QUEUE_BYTES_MAX / frame.len() + 3 {
        sender.peers.send(NodeId(2), Class::Append, frame.clone());
    }
    assert!(matches!(sender.next().await, Inbound::Unreachable(NodeId(2))));
    // The link stays up, and its queue has space again once the peer reads.
    let mut stream = accept_appends(&connection).await;
    for _ in 0..PEER_QUEUE_BYTES_MAX / frame.len() {
        assert_eq!(stream.read_frame(8 * MIB).await.unwrap().unwrap().len(), frame.len());
    }
    sender.peers.send(NodeId(2), Class::Append, Bytes::from_static(b"after"));
    loop {
        // Frames that are still queued arrive first.
        let frame = stream.read_frame(8 * MIB).await.unwrap().unwrap();
        if frame == b"after"[..] {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_receiver_pauses_the_sender_and_loses_no_queued_frame() {
    let sponsor = founder(1);
    let sender = node(&sponsor, 1);
    let mut receiver = node_of(&identity(&sponsor, 2), "127.0.0.1:0".parse().unwrap(), 2);
    sender.knows(2, &receiver);
    for number in 0..500u32 {
        let mut frame = number.to_be_bytes().to_vec();
        frame.resize(100_000, 0);
        sender.peers.send(NodeId(2), Class::Append, frame.into());
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    for number in 0..500u32 {
        assert_eq!(receiver.next_frame().await.1[..4], number.to_be_bytes());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_reconnect_after_the_other_side_restarts() {
    let sponsor = founder(1);
    let mut survivor = node(&sponsor, 1);
    let restarted_identity = identity(&sponsor, 2);
    let mut other = node_of(&restarted_identity, "127.0.0.1:0".parse().unwrap(), 64);
    survivor.knows(2, &other);
    survivor.peers.send(NodeId(2), Class::Urgent, Bytes::from_static(b"before"));
    assert_eq!(other.next_frame().await.1, &b"before"[..]);

    let address = other.address;
    other.peers.shutdown().await;
    drop(other);
    assert!(matches!(survivor.next().await, Inbound::Unreachable(NodeId(2))));
    // Sending to an unreachable peer neither blocks nor accumulates frames.
    for _ in 0..10_000 {
        survivor.peers.send(NodeId(2), Class::Append, Bytes::from_static(b"lost"));
    }
    let mut other = node_of(&restarted_identity, address, 64);
    until(|| survivor.peers.is_connected(NodeId(2))).await;
    survivor.peers.send(NodeId(2), Class::Urgent, Bytes::from_static(b"after"));
    loop {
        let (from, bytes) = other.next_frame().await;
        assert_eq!(from, NodeId(1));
        if bytes == b"after"[..] {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_follows_an_address_change_and_closes_on_removal() {
    let sponsor = founder(1);
    let sender = node(&sponsor, 1);
    let moving = identity(&sponsor, 2);
    let mut before = node_of(&moving, "127.0.0.1:0".parse().unwrap(), 64);
    let mut after = node_of(&moving, "127.0.0.1:0".parse().unwrap(), 64);
    sender.knows(2, &before);
    sender.peers.send(NodeId(2), Class::Append, Bytes::from_static(b"one"));
    assert_eq!(before.next_frame().await.1, &b"one"[..]);
    sender.knows(2, &after);
    tokio::time::sleep(Duration::from_millis(100)).await;
    until(|| sender.peers.is_connected(NodeId(2))).await;
    sender.peers.send(NodeId(2), Class::Append, Bytes::from_static(b"two"));
    assert_eq!(after.next_frame().await.1, &b"two"[..]);

    sender.peers.forget(NodeId(2));
    assert!(!sender.peers.is_connected(NodeId(2)));
    let result = sender.peers.call(NodeId(2), Bytes::new(), PATIENCE).await;
    assert!(matches!(result, Err(CallError::NeverSent { .. })), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-all"]
async fn a_peer_at_a_new_address_is_dialled_at_the_source_address_of_its_calls() {
    let sponsor = founder(1);
    let mut survivor = node(&sponsor, 1);
    let moved_identity = identity(&sponsor, 2);
    let moved = node_of(&moved_identity, "127.0.0.1:0".parse().unwrap(), 64);
    moved.knows(1, &survivor);
    survivor.peers.set_address(NodeId(2), "nobody.invalid:1");
    // The peer's calls reveal its address, though this node cannot reach it yet.
    let calling = moved.peers.clone();
    tokio::spawn(async move { calling.call(NodeId(1), Bytes::new(), PATIENCE).await });
    let heard_at = loop {
        if let Inbound::Call { address, .. } = survivor.next().await {
            break address;
        }
    };
    assert_eq!(heard_at, moved.address);
    assert!(!survivor.peers.is_connected(NodeId(2)));
    survivor.peers.learn_address(NodeId(2), heard_at);
    until(|| survivor.peers.is_connected(NodeId(2))).await;

    // A wrong address costs one attempt; the configured one is tried next.
    survivor.knows(2, &moved);
    let address = moved.address;
    moved.peers.shutdown().await;
    drop(moved);
    until(|| !survivor.peers.is_connected(NodeId(2))).await;
    survivor.peers.learn_address(NodeId(2), "127.0.0.1:9".parse().unwrap());
    let _again = node_of(&moved_identity, address, 64);
    until(|| survivor.peers.is_connected(NodeId(2))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_of_a_node_is_heard_only_after_the_first_has_ended() {
    let sponsor = founder(1);
    let mut judge = node(&sponsor, 1);
    let copied = identity(&sponsor, 2);
    let original = node_of(&copied, "127.0.0.1:0".parse().unwrap(), 64);
    original.knows(1, &judge);
    original.peers.send(NodeId(1), Class::Urgent, Bytes::from_static(b"original"));
    assert_eq!(judge.next_frame().await.1, &b"original"[..]);

    // The age of a process is counted in milliseconds.
    tokio::time::sleep(Duration::from_millis(2)).await;
    let mut copy = node_of(&copied, "127.0.0.1:0".parse().unwrap(), 64);
    copy.knows(1, &judge);
    copy.peers.send(NodeId(1), Class::Urgent, Bytes::from_static(b"copy"));
    let refusal = loop {
        if let Inbound::Duplicate { by, address } = copy.next().await {
            break (by, address);
        }
    };
    assert_eq!(refusal, (NodeId(1), original.address.to_string()));
    copy.peers.shutdown().await;
    assert!(original.peers.is_connected(NodeId(1)));

    original.peers.shutdown().await;
    let moved = node_of(&copied, "127.0.0.1:0".parse().unwrap(), 64);
    moved.knows(1, &judge);
    moved.peers.send(NodeId(1), Class::Urgent, Bytes::from_static(b"moved"));
    assert_eq!(judge.next_frame().await.1, &b"moved"[..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_up_to_the_size_limit_are_answered() {
    let sponsor = founder(1);
    let caller = node(&sponsor, 1);
    let mut callee = node(&sponsor, 2);
    caller.knows(2, &callee);
    let request = Bytes::from(vec![3; CALL_FRAME_BYTES_MAX]);
    let calling = {
        let peers = caller.peers.clone();
        let request = request.clone();
        tokio::spawn(async move { peers.call(NodeId(2), request, PATIENCE).await })
    };
    let (from, received, respond) = callee.next_call().await;
    assert_eq!((from, received.len()), (NodeId(1), request.len()));
    respond.send(received).unwrap();
    assert_eq!(calling.await.unwrap().unwrap(), request);
    let too_large = Bytes::from(vec![3; CALL_FRAME_BYTES_MAX + 1]);
    let result = caller.peers.call(NodeId(2), too_large, PATIENCE).await;
    assert!(matches!(result, Err(CallError::NeverSent { .. })), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_call_says_whether_it_may_have_been_executed() {
    let sponsor = founder(1);
    let caller = node(&sponsor, 1);
    let mut callee = node_of(&identity(&sponsor, 2), "127.0.0.1:0".parse().unwrap(), 1);
    let request = || Bytes::from_static(b"request");
    let call = |limit: Duration| {
        let peers = caller.peers.clone();
        tokio::spawn(async move { peers.call(NodeId(2), request(), limit).await })
    };
    let result = call(PATIENCE).await.unwrap();
    assert!(matches!(result, Err(CallError::NeverSent { .. })), "no address: {result:?}");
    caller.knows(2, &callee);

    // Accepted and dropped.
    let calling = call(PATIENCE);
    drop(callee.next_call().await);
    let result = calling.await.unwrap();
    assert!(matches!(result, Err(CallError::OutcomeUnknown { .. })), "{result:?}");

    // Accepted, but not answered in time.
    let result = call(Duration::from_millis(200)).await.unwrap();
    assert!(matches!(result, Err(CallError::OutcomeUnknown { .. })), "{result:?}");

    // Not accepted: the previous call still occupies the only slot.
    let result = call(PATIENCE).await.unwrap();
    assert_eq!(result, Err(CallError::Overloaded { to: NodeId(2) }));

    // Accepted, and the callee dies.
    drop(callee.next_call().await);
    let calling = call(PATIENCE);
    let (.., respond) = callee.next_call().await;
    callee.peers.shutdown().await;
    let result = calling.await.unwrap();
    assert!(matches!(result, Err(CallError::OutcomeUnknown { .. })), "{result:?}");
    drop(respond);

    // The peer is gone: every attempt fails before anything is sent.
    drop(callee);
    until(|| !caller.peers.is_connected(NodeId(2))).await;
    let result = call(PATIENCE).await.unwrap();
    assert!(matches!(result, Err(CallError::NeverSent { .. })), "{result:?}");
}
