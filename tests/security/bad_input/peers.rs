//! Malformed messages from a node with a valid certificate.

use std::net::SocketAddr;

use bytes::Bytes;
use ratoon_harness::Addresses;
use ratoon_model::codec::peer::{decode_answer, encode_call, encode_envelope};
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::limits::{
    BULK_FRAME_BYTES_MAX, CALL_FRAME_BYTES_MAX, CONNECTIONS_PER_IDENTITY_MAX, KEY_BYTES_MAX, MIB,
    RAFT_FRAME_BYTES_MAX, REQUESTS_PER_RECEIVER_MAX,
};
use ratoon_model::proto::internal::v1::{
    ChangeMembership, Envelope, MembershipCall, PeerRequest, ProposeCall, SnapshotReport, envelope,
    peer_request,
};
use ratoon_model::types::{
    Action, ClusterTime, Code, CollectionName, Command, Condition, NodeId, Request, Write,
    WriteBatch,
};
use ratoon_net::{Channel, Connection, Endpoint, Identity, NetError};
use ratoon_snapshot_proto::wire::{decode_pull_response, encode_pull_request};
use ratoon_snapshot_proto::{ByteRange, PullRequest, PullResponse, RefusalReason};

use super::callers::{bind, field, runtime, wait_for};
use super::{assert_unaffected, cluster_with_records, read_content};
use crate::support::Cluster;

/// Enrols a node without starting it. Returns its number.
pub fn enrol(cluster: &mut Cluster) -> usize {
    let number = cluster.add();
    let mut arguments = vec!["init".to_owned(), "--join".to_owned(), cluster.token()];
    arguments.extend(cluster.node(number).flags());
    let joined = cluster.ok(&arguments);
    cluster.node_mut(number).id = joined["node"].as_u64().expect("init prints the node id");
    number
}

/// The identity of an enrolled node.
pub fn identity(cluster: &Cluster, number: usize) -> Identity {
    Identity::load(&cluster.node(number).data.join("identity")).expect("the node is enrolled")
}

/// Removes a node from the cluster.
pub fn remove(cluster: &Cluster, number: usize) {
    cluster.ok(&["node", "remove", &cluster.node(number).id.to_string()]);
}

/// Connects to a node, given by its id and address.
pub async fn connect(endpoint: &Endpoint, to: (u64, SocketAddr)) -> Result<Connection, NetError> {
    endpoint.connect(NodeId(to.0), &to.1.to_string()).await
}

#[test]
fn malformed_messages_of_a_node_are_refused_and_do_not_affect_the_cluster() {
    let mut cluster = cluster_with_records();
    let before = read_content(&cluster);
    let number = enrol(&mut cluster);
    let identity = identity(&cluster, number);
    let leader = cluster.leader();
    let Addresses { raft, bulk, .. } = cluster.node(number).addresses;
    let runtime = runtime();
    for target in [leader, leader % 3 + 1] {
        runtime.block_on(async {
            let node = cluster.node(target);
            let endpoint = bind(Channel::Raft, raft, &identity);
            let to = (node.id, node.addresses.raft);
            send_frames(&connect(&endpoint, to).await.expect("a node of the cluster")).await;
            send_oversized_frames(&endpoint, to).await;
            let connection = connect(&endpoint, to).await.expect("a node of the cluster");
            make_calls(&connection, target == leader).await;
            open_connections(&endpoint, to).await;
            endpoint.close().await;

            let endpoint = bind(Channel::Bulk, bulk, &identity);
            let to = (node.id, node.addresses.bulk);
            request_snapshots(&connect(&endpoint, to).await.expect("a node of the cluster")).await;
            let wrong_channel = connect(&endpoint, (node.id, node.addresses.raft)).await;
            assert!(wrong_channel.is_err(), "the raft endpoint accepted a bulk connection");
            endpoint.close().await;
        });
        let log = cluster.node(target).log_since_start();
        for line in [
            "dropped a malformed frame",
            "problem: malformed protobuf",
            "problem: it is addressed from node",
            "closing a connection",
            "refused a call",
            "refused a malformed request",
        ] {
            assert!(log.contains(line), "node {target} did not log {line:?}:\n{log}");
        }
    }
    remove(&cluster, number);
    assert_unaffected(&mut cluster, &before);
}

/// A frame with these bytes as its Raft message.
fn raft_frame(message: &[u8]) -> Vec<u8> {
    field(1, message)
}

/// Sends invalid one-way frames. The node only logs them.
async fn send_frames(connection: &Connection) {
    let mut stream = connection.open_uni().await.expect("it is connected");
    // A vote request from node 1 to node 2, although another node sends it.
    let false_sender = [0x08, 0x05, 0x10, 0x02, 0x18, 0x01, 0x20, 0x01];
    let report =
        SnapshotReport { index: 1, snapshot_id: Bytes::new(), ok: true, reason: "r".into() };
    let report =
        Envelope { body: Some(envelope::Body::SnapshotReport(report)), ..Envelope::default() };
    let frames = [
        Vec::new(),
        vec![0xff; 1000],
        vec![0x0b; 100_000],
        field(1, &[]),
        raft_frame(&[0xff; 64]),
        // Deeply nested groups: the parser of raft-rs would overflow the stack.
        raft_frame(&vec![0x0b; 200_000]),
        raft_frame(&field(7, &vec![0x0b; 200_000])),
        // Millions of empty entries, two bytes each.
        raft_frame(&[0x3a, 0x00].repeat(7 * MIB)),
        raft_frame(&false_sender),
        // An embedded snapshot of millions of empty parts.
        field(4, &[0x12, 0x00].repeat(2 * MIB)),
        // Transfer progress with an invalid snapshot id.
        field(3, &field(1, b"short")),
        encode_envelope(&report).to_vec(),
    ];
    for frame in frames {
        stream.write_frame(&frame).await.expect("the connection stays open");
    }
    // End the stream inside a frame. Then make a call on the same connection: when it is answered, the node has
    // read all frames.
    stream.write(&[0, 0, 1, 0, 7]).await.expect("it is connected");
    drop(stream);
    assert_eq!(call_code(connection, &[]).await, Code::InvalidArgument);
}

/// Sends frame lengths above the limit. The node must close the connection with the reason.
async fn send_oversized_frames(endpoint: &Endpoint, to: (u64, SocketAddr)) {
    for length in [RAFT_FRAME_BYTES_MAX as u32 + 1, u32::MAX] {
        let connection = connect(endpoint, to).await.expect("a node of the cluster");
        let mut stream = connection.open_uni().await.expect("it is connected");
        stream.write(&length.to_be_bytes()).await.expect("it is connected");
        match wait_for("the end of the connection", connection.closed()).await {
            NetError::ClosedByPeer(reason) => assert!(reason.contains("limit"), "{reason}"),
            other => panic!("the connection ended with {other:?}"),
        }
    }
}

/// Makes a call that must fail. Returns the code of the failure.
pub async fn call_code(connection: &Connection, request: &[u8]) -> Code {
    let (mut send, mut answer) = connection.open_bi().await.expect("it is connected");
    send.write_frame(request).await.expect("the call is accepted");
    send.finish().expect("the call is accepted");
    let answer = wait_for("an answer", answer.read_frame(CALL_FRAME_BYTES_MAX)).await;
    let answer = decode_answer(answer.expect("an answer").expect("an answer")).expect("an answer");
    let failure = answer.failure.expect("the call is refused");
    Code::parse(&failure.code).unwrap_or_else(|| panic!("an unknown code: {failure:?}"))
}

fn propose(request: Bytes) -> Bytes {
    let call = ProposeCall { request };
    encode_call(&PeerRequest { body: Some(peer_request::Body::Propose(call)), forwarded: None })
}

fn membership(kind: i32, node: u64) -> Bytes {
    let call =
        MembershipCall { change: Some(ChangeMembership { kind, node }), ..Default::default() };
    encode_call(&PeerRequest { body: Some(peer_request::Body::Membership(call)), forwarded: None })
}

async fn make_calls(connection: &Connection, is_leader: bool) {
    // Only the leader validates a well-formed command. A follower refuses a command from another
    // node instead of forwarding it.
    let by_leader = |code| if is_leader { code } else { Code::Unavailable };
    let command = |command| encode_request(&Request::from(command));
    let write = Write {
        collection: CollectionName::parse("lab", "notes").expect("a good name"),
        key: Bytes::from(vec![b'k'; KEY_BYTES_MAX + 1]),
        condition: Condition::Always,
        action: Action::put(Bytes::new(), String::new()),
    };
    let long_key = command(Command::write(WriteBatch { writes: vec![write] }));
    // A batch with millions of empty writes.
    let many = field(6, &[0x0a, 0x00].repeat(4 * MIB));
    let cases: [(&str, Bytes, Code); 10] = [
        ("no bytes", Bytes::new(), Code::InvalidArgument),
        ("garbage", Bytes::from(vec![0xff; 500]), Code::InvalidArgument),
        ("groups", Bytes::from(vec![0x0b; 100_000]), Code::InvalidArgument),
        ("a malformed command", propose(Bytes::from(vec![0xff; 100])), Code::InvalidArgument),
        ("millions of writes", propose(Bytes::from(many)), Code::BatchTooLarge),
        (
            "an entry as a command",
            propose(encode_entry(ClusterTime::from_millis(7), b"x")),
            Code::InvalidArgument,
        ),
        ("a key too long", propose(long_key), by_leader(Code::KeyTooLarge)),
        (
            "a membership change as a command",
            propose(command(Command::remove_node(NodeId(1)))),
            by_leader(Code::InvalidArgument),
        ),
        ("a node without addresses", field(7, &field(1, b"")).into(), Code::InvalidArgument),
        ("the removal of an unknown node", membership(2, 99), Code::NodeNotFound),
    ];
    for (what, request, code) in cases {
        assert_eq!(call_code(connection, &request).await, code, "{what}");
    }
    // A call above the size limit and an incomplete call are reset without a response.
    for header in [CALL_FRAME_BYTES_MAX as u32 + 1, 1000] {
        let (mut send, mut answer) = connection.open_bi().await.expect("it is connected");
        send.write(&header.to_be_bytes()).await.expect("it is connected");
        send.finish().expect("it is connected");
        let answer = wait_for("the end of the call", answer.read_frame(CALL_FRAME_BYTES_MAX)).await;
        assert!(matches!(answer, Err(NetError::StreamReset(_))), "{answer:?}");
    }
}

/// Opens connections until the node refuses one, which must happen at the limit for one identity.
async fn open_connections(endpoint: &Endpoint, to: (u64, SocketAddr)) {
    let mut open = Vec::new();
    let refusal = loop {
        match connect(endpoint, to).await {
            Ok(connection) => open.push(connection),
            Err(error) => break error,
        }
        assert!(open.len() <= CONNECTIONS_PER_IDENTITY_MAX, "{} connections", open.len());
    };
    assert!(matches!(refusal, NetError::PeerBusy(_)), "{refusal:?}");
}

/// Sends bytes as a pull request. Returns the response.
async fn pull(connection: &Connection, request: &[u8]) -> Result<PullResponse, NetError> {
    let (mut send, mut answer) = connection.open_bi().await?;
    send.write_frame(request).await?;
    let frame = wait_for("an answer", answer.read_frame(BULK_FRAME_BYTES_MAX)).await?;
    Ok(decode_pull_response(&frame.expect("an answer")).expect("an answer"))
}

async fn request_snapshots(connection: &Connection) {
    let snapshot = ratoon_snapshot_proto::Digest([7; 32]);
    let range = ByteRange { part: 0, offset: 0, bytes: 1 };
    let cases: [(&str, Vec<u8>, RefusalReason); 7] = [
        ("no bytes", Vec::new(), RefusalReason::Malformed),
        ("garbage", vec![0xff; 100], RefusalReason::Malformed),
        ("groups", vec![0x0b; 10_000], RefusalReason::Malformed),
        ("an invalid snapshot id", field(1, &field(1, b"short")), RefusalReason::Malformed),
        ("no ranges", field(2, &field(1, &[7; 32])), RefusalReason::Malformed),
        (
            "an unknown manifest",
            encode_pull_request(&PullRequest::Manifest { snapshot }),
            RefusalReason::UnknownSnapshot,
        ),
        (
            "bytes of an unknown snapshot",
            encode_pull_request(&PullRequest::Ranges { snapshot, ranges: vec![range] }),
            RefusalReason::UnknownSnapshot,
        ),
    ];
    for (what, request, expected) in cases {
        match pull(connection, &request).await {
            Ok(PullResponse::Refused { reason, message }) => {
                assert_eq!((reason, message.is_empty()), (expected, false), "{what}: {message}");
            }
            other => panic!("{what} was answered with {other:?}"),
        }
    }
    // A frame above the size limit resets only its own stream.
    let (mut send, mut answer) = connection.open_bi().await.expect("it is connected");
    let length = BULK_FRAME_BYTES_MAX as u32 + 1;
    send.write(&length.to_be_bytes()).await.expect("it is connected");
    let end = wait_for("the end of the stream", answer.read_frame(BULK_FRAME_BYTES_MAX)).await;
    assert!(matches!(end, Err(NetError::StreamReset(_))), "{end:?}");
    // Incomplete requests occupy streams, but the next request still gets a response.
    let mut incomplete = Vec::new();
    for _ in 0..REQUESTS_PER_RECEIVER_MAX {
        let mut stream = connection.open_bi().await.expect("it is connected");
        stream.0.write(&[0]).await.expect("it is connected");
        incomplete.push(stream);
    }
    let response = pull(connection, b"").await;
    assert!(matches!(response, Ok(PullResponse::Refused { .. })), "{response:?}");
}
