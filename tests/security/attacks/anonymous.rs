//! Attacks without a certificate, from many addresses.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use ratoon_model::limits::*;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, JoinToken, Release};
use ratoon_net::{Channel, PrivateKey};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::attacker::{HEALTH, connect_tcp, source};
use super::{anonymous, get, quic_endpoint, target};
use crate::security::bad_input::callers::{Api, bind, refused, runtime, wait_for};
use crate::security::bad_input::peers::{connect, enrol, identity};
use crate::support::DEADLINE;

/// Opens connections that send nothing, each from another address.
async fn silent_connections(to: SocketAddr, count: usize) -> Vec<TcpStream> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let mut open = Vec::new();
    for from in 0..count {
        open.push(connect_tcp(from, to).await.unwrap());
        if from % 16 == 0 {
            // If the system's queue of the listener overflows, a connection takes a second.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    open
}

#[test]
fn unread_health_answers_are_few_and_cost_their_connections() {
    let mut cluster = target();
    let runtime = runtime();
    let attacker = anonymous(&cluster);
    let mut connections = Vec::new();
    for from in 0..4 * ANONYMOUS_CONNECTIONS_MAX {
        let window_bytes = u32::from(from < 2 * ANONYMOUS_CONNECTIONS_MAX);
        connections
            .push(runtime.block_on(attacker.leave_health_answers(from, window_bytes)).unwrap());
    }
    let unread =
        || connections.iter().filter(|it| it.is_open()).map(|it| it.unread.len()).sum::<usize>();
    println!("the node holds {} unread answers", unread());
    // The last evictions may not have arrived here yet.
    assert!(unread() <= 2 * ANONYMOUS_CONNECTIONS_MAX * ANONYMOUS_STREAMS_MAX as usize);
    runtime.block_on(async { Api::with(&cluster, 1, None).raw(HEALTH, vec![]).await.unwrap() });
    cluster.wait_for("the end of all connections", |_| (unread() == 0).then_some(()));
}

#[test]
fn silent_connections_exclude_neither_clients_nor_health_checks() {
    let cluster = target();
    runtime().block_on(async {
        let _open =
            silent_connections(cluster.node(1).addresses.api, API_CONNECTIONS_MAX + 50).await;
        Api::new(&cluster, 1).records().get(get("small")).await.expect("a client is served");
        Api::with(&cluster, 1, None).raw(HEALTH, vec![]).await.expect("a health check is served");
    });
}

#[test]
fn hundreds_of_clients_can_connect_at_once() {
    let cluster = target();
    runtime().block_on(async {
        let clients: Vec<Api> = (0..400).map(|_| Api::new(&cluster, 1)).collect();
        join_all(clients.iter().map(async |api| api.records().get(get("small")).await.unwrap()))
            .await;
    });
}

#[test]
fn silent_connections_do_not_exclude_http_probes() {
    let cluster = target();
    let http = cluster.node(1).addresses.http;
    let probe = async {
        let _open = silent_connections(http, NEW_CONNECTIONS_MAX + 10).await;
        let mut probe = TcpStream::connect(http).await.unwrap();
        probe.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        probe.read_to_string(&mut answer).await.unwrap();
        answer
    };
    let answer = runtime().block_on(async { tokio::time::timeout(DEADLINE / 2, probe).await });
    assert!(answer.expect("the probe is answered").ends_with("ok\n"));
}

/// Passes datagrams to `node`, and only QUIC Retry packets back: a handshake proves its address, and
/// then hangs.
async fn relay_retries(socket: UdpSocket, client: SocketAddr, node: SocketAddr) {
    const RETRY: u8 = 0xb0;
    let mut buffer = [0; 2048];
    while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
        if from != node || buffer[0] & RETRY == RETRY {
            let to = if from == node { client } else { node };
            socket.send_to(&buffer[..length], to).await.unwrap();
        }
    }
}

#[test]
fn hanging_handshakes_do_not_exclude_a_node() {
    let mut cluster = target();
    let second = enrol(&mut cluster);
    let raft = cluster.node(1).addresses.raft;
    runtime().block_on(async {
        let node =
            bind(Channel::Raft, cluster.node(second).addresses.raft, &identity(&cluster, second));
        connect(&node, (1, raft)).await.unwrap();
        let attacker = quic_endpoint(&cluster);
        let mut hanging = Vec::new();
        for from in 0..2 * HANDSHAKES_MAX {
            let relay = UdpSocket::bind(source(from)).await.unwrap();
            hanging.push(attacker.connect(relay.local_addr().unwrap(), "node").unwrap());
            tokio::spawn(relay_retries(relay, attacker.local_addr().unwrap(), raft));
            // A burst would overflow the buffer of the node's socket.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        connect(&node, (1, raft)).await.expect("a node is admitted");
    });
}

#[test]
fn a_tls_session_cannot_be_resumed() {
    let cluster = target();
    let attacker = anonymous(&cluster);
    runtime().block_on(async {
        attacker.connect(0, 0).await.unwrap();
        let second = attacker.connect_tls(0).await.unwrap();
        assert_ne!(second.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Resumed));
    });
}

#[test]
fn used_and_expired_tokens_cost_no_log_entries() {
    const REPLAYS: u64 = 50;
    let mut cluster = target();
    let runtime = runtime();
    let join = |token: &str| {
        let token: JoinToken = token.parse().unwrap();
        let [raft, bulk, api] = [1, 2, 3].map(|port| format!("127.0.0.1:{port}"));
        v1::JoinRequest {
            secret: token.secret.to_vec().into(),
            cluster_id: token.cluster.to_string(),
            addresses: Some(v1::Addresses { raft, bulk, api, ..Default::default() }),
            certificate_request: PrivateKey::generate().unwrap().request().unwrap().into(),
            encryption_key: vec![9; 32].into(),
            supported_levels: Some(Release::THIS.levels),
        }
    };
    let send = |cluster: &_, request| {
        runtime.block_on(wait_for("an answer", async {
            Api::with(cluster, 1, None).enrollment().join(request).await
        }))
    };
    let used = cluster.token();
    let first = join(&used);
    let node = send(&cluster, first.clone()).unwrap().into_inner().node_id;
    let expired = cluster.ok(&["node", "add", "--ttl", "1s"]);
    std::thread::sleep(Duration::from_secs(2));
    let before = cluster.status_of(1)["last_index"].as_u64().unwrap();
    for _ in 0..REPLAYS {
        assert_eq!(send(&cluster, first.clone()).unwrap().into_inner().node_id, node);
        refused("a used token", Code::TokenUsed, send(&cluster, join(&used)));
        let expired = join(expired["token"].as_str().unwrap());
        refused("an expired token", Code::TokenExpired, send(&cluster, expired));
    }
    let entries = cluster.status_of(1)["last_index"].as_u64().unwrap() - before;
    println!("{} replays cost {entries} entries", 3 * REPLAYS);
    // The leader also proposes entries by itself.
    assert!(entries < REPLAYS / 2);
}
