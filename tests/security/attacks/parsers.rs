//! Random data and incomplete handshakes at every port of a node, from clients without a certificate.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use rand::RngExt;
use ratoon_harness::Addresses;
use ratoon_model::limits::HANDSHAKES_MAX;
use ratoon_model::types::NodeId;
use ratoon_net::Channel;

use crate::security::bad_input::callers::{bind, runtime};
use crate::security::bad_input::peers::{enrol, identity, remove};
use crate::security::bad_input::{assert_unaffected, cluster_with_records, read_content};
use crate::support::Cluster;

/// Random datagrams for each UDP port.
const DATAGRAMS: usize = 2_000;
/// Incomplete handshakes for each UDP port: more than a node accepts at the same time.
const HALF_OPEN: usize = 2 * HANDSHAKES_MAX;

fn socket() -> UdpSocket {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free")
}

#[test]
fn random_data_and_incomplete_handshakes_do_not_affect_the_cluster() {
    let mut cluster = cluster_with_records();
    let before = read_content(&cluster);
    let initial_packets = record_initial_packets(&mut cluster);
    let mut sockets = Vec::new();
    for number in 1..=3 {
        let Addresses { raft, bulk, api, http, .. } = cluster.node(number).addresses;
        for port in [raft, bulk] {
            send_random_datagrams(port);
            sockets.extend(begin_handshakes(port, &initial_packets));
        }
        for port in [api, http] {
            send_and_read(port, &[]);
            for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 4096], TLS_HELLO_TRUNCATED] {
                send_and_read(port, bytes);
            }
        }
    }
    // A restarted node must be able to connect despite the incomplete handshakes.
    cluster.kill(3);
    cluster.start(3);
    assert_unaffected(&mut cluster, &before);
    drop(sockets);
}

const TLS_HELLO_TRUNCATED: &[u8] =
    &[0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03];

/// Records the first datagrams of real QUIC handshakes. Each has its own connection ids.
fn record_initial_packets(cluster: &mut Cluster) -> Vec<Vec<u8>> {
    let number = enrol(cluster);
    let identity = identity(cluster, number);
    let listen = cluster.node(number).addresses.raft;
    let listener = socket();
    listener.set_read_timeout(Some(crate::support::DEADLINE)).expect("a timeout can be set");
    let to = listener.local_addr().expect("the socket is bound").to_string();
    let runtime = runtime();
    let packets = runtime.block_on(async {
        let endpoint = bind(Channel::Raft, listen, &identity);
        let mut connecting = Vec::new();
        for _ in 0..HALF_OPEN {
            let endpoint = endpoint.clone();
            let to = to.clone();
            let connect = async move { endpoint.connect(NodeId(1), &to).await.is_ok() };
            connecting.push(tokio::spawn(connect));
        }
        let packets = tokio::task::spawn_blocking(move || {
            let mut buffer = [0; 2048];
            let mut receive = || {
                let bytes = listener.recv(&mut buffer).expect("a datagram arrives");
                buffer[..bytes].to_vec()
            };
            (0..HALF_OPEN).map(|_| receive()).collect::<Vec<_>>()
        });
        let packets = packets.await.expect("the packets were recorded");
        connecting.iter().for_each(tokio::task::JoinHandle::abort);
        endpoint.close().await;
        packets
    });
    remove(cluster, number);
    packets
}

fn send_random_datagrams(port: SocketAddr) {
    let socket = socket();
    let mut random = rand::rng();
    for _ in 0..DATAGRAMS {
        let mut datagram = vec![0; random.random_range(0..1500)];
        random.fill(&mut datagram[..]);
        // The two highest bits select the type of a QUIC packet; random bytes cover all types.
        socket.send_to(&datagram, port).expect("the datagram is sent");
    }
}

/// Begins each handshake from a separate address and does not continue it.
fn begin_handshakes(port: SocketAddr, initial_packets: &[Vec<u8>]) -> Vec<UdpSocket> {
    initial_packets
        .iter()
        .map(|packet| {
            let socket = socket();
            socket.send_to(packet, port).expect("the datagram is sent");
            socket
        })
        .collect()
}

/// Sends bytes to a TCP port and briefly waits for a response.
fn send_and_read(port: SocketAddr, bytes: &[u8]) {
    let mut stream = TcpStream::connect(port).expect("the port is open");
    stream.set_read_timeout(Some(Duration::from_millis(50))).expect("a timeout can be set");
    // The node may close the connection at any time, so both results are ignored.
    let _written = stream.write_all(bytes);
    let _read = stream.read(&mut [0; 256]);
}

/// A panic in a parser would crash the node.
#[test]
fn random_http2_frames_do_not_end_a_node() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let mut cluster = super::target();
    let attacker = super::anonymous(&cluster);
    let mut random = rand::rng();
    runtime().block_on(async {
        for from in 0..500 {
            let mut bytes = PREFACE_AND_SETTINGS.to_vec();
            for _ in 0..8 {
                let [length, kind, flags, stream] =
                    [12, 10, 64, 4].map(|end| random.random_range(0..end));
                bytes.extend([0, 0, length, kind, flags, 0, 0, 0, stream]);
                bytes.extend((0..length).map(|_| random.random::<u8>()));
            }
            let mut stream = attacker.connect_tls(from).await.unwrap();
            // The node may close the connection at any time.
            let _written = (stream.write_all(&bytes).await, stream.shutdown().await);
            let _read = stream.read_to_end(&mut bytes).await;
        }
    });
    cluster.node_mut(1).check().unwrap();
    cluster.put("default/notes", "after", "1");
}
