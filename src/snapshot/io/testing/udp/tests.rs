//! Tests of the proxy between real sockets on loopback.
#![allow(clippy::unwrap_used)]

use super::*;

const LOOPBACK: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);
/// Timeout for the arrival of a datagram. It is generous because the machine may be slow.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a datagram counts as lost.
const SILENCE: Duration = Duration::from_millis(150);

/// Starts a target that returns each datagram to its sender.
async fn echo() -> (SocketAddr, AbortOnDropHandle<()>) {
    let socket = UdpSocket::bind(LOOPBACK).await.unwrap();
    let address = socket.local_addr().unwrap();
    let task = tokio::spawn(async move {
        let mut buffer = [0; 2048];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            socket.send_to(&buffer[..length], from).await.unwrap();
        }
    });
    (address, AbortOnDropHandle::new(task))
}

async fn proxy_to(target: SocketAddr) -> Proxy {
    Proxy::start(ProxyOptions { listen: LOOPBACK.into(), target, seed: 11 }).await.unwrap()
}

async fn client_of(proxy: &Proxy) -> UdpSocket {
    let socket = UdpSocket::bind(LOOPBACK).await.unwrap();
    socket.connect(proxy.local_address()).await.unwrap();
    socket
}

fn set_link(proxy: &Proxy, client: &UdpSocket, directions: &[Direction], link: Link) {
    let client = client.local_addr().unwrap();
    directions.iter().for_each(|direction| proxy.set_link(client, *direction, link.clone()));
}

fn cut() -> Link {
    Link { cut: true, ..Link::default() }
}

async fn receive(client: &UdpSocket, timeout: Duration) -> Option<Vec<u8>> {
    let mut buffer = [0; 2048];
    let length = tokio::time::timeout(timeout, client.recv(&mut buffer)).await.ok()?.unwrap();
    Some(buffer[..length].to_vec())
}

#[tokio::test]
async fn each_client_receives_its_own_responses() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let one = client_of(&proxy).await;
    let two = client_of(&proxy).await;
    one.send(b"from one").await.unwrap();
    two.send(b"from two").await.unwrap();
    assert_eq!(receive(&one, TIMEOUT).await.unwrap(), b"from one");
    assert_eq!(receive(&two, TIMEOUT).await.unwrap(), b"from two");
    assert_eq!(proxy.flows(), 2);
    let counters = proxy.counters(Direction::ToTarget);
    assert_eq!((counters.datagrams, counters.bytes), (2, 16));
    assert_eq!(counters.payload_bytes, 0, "datagrams this small have no payload");
    assert_eq!(proxy.counters(Direction::ToClient).datagrams, 2);
}

#[tokio::test]
async fn payload_bytes_exclude_the_packet_overhead() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    client.send(&[7; 1200]).await.unwrap();
    assert_eq!(receive(&client, TIMEOUT).await.unwrap().len(), 1200);
    assert_eq!(proxy.counters(Direction::ToClient).payload_bytes, 1200 - QUIC_OVERHEAD_BYTES);
}

#[tokio::test]
async fn payload_bytes_are_counted_by_client() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let one = client_of(&proxy).await;
    let two = client_of(&proxy).await;
    for (client, bytes) in [(&one, 1000), (&two, 500), (&one, 1000)] {
        client.send(&vec![7; bytes]).await.unwrap();
        assert_eq!(receive(client, TIMEOUT).await.unwrap().len(), bytes);
    }
    let payload = |client: &UdpSocket| {
        let address = client.local_addr().unwrap();
        Direction::BOTH.map(|direction| proxy.payload_bytes_of(address, direction))
    };
    assert_eq!(payload(&one), [2 * (1000 - QUIC_OVERHEAD_BYTES); 2]);
    assert_eq!(payload(&two), [500 - QUIC_OVERHEAD_BYTES; 2]);
}

#[tokio::test]
async fn a_cut_link_drops_datagrams_in_both_directions_until_it_is_restored() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    set_link(&proxy, &client, &Direction::BOTH, cut());
    client.send(b"lost").await.unwrap();
    assert_eq!(receive(&client, SILENCE).await, None);
    assert_eq!(proxy.counters(Direction::ToTarget).dropped_by_cut, 1);
    set_link(&proxy, &client, &Direction::BOTH, Link::default());
    client.send(b"back").await.unwrap();
    assert_eq!(receive(&client, TIMEOUT).await.unwrap(), b"back");
}

#[tokio::test]
async fn a_cut_in_one_direction_drops_only_the_responses() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    set_link(&proxy, &client, &[Direction::ToClient], cut());
    client.send(b"request").await.unwrap();
    assert_eq!(receive(&client, SILENCE).await, None);
    assert_eq!(proxy.counters(Direction::ToTarget).datagrams, 1);
    assert_eq!(proxy.counters(Direction::ToClient).dropped_by_cut, 1);
}

#[tokio::test]
async fn a_cut_affects_only_its_client() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let one = client_of(&proxy).await;
    let two = client_of(&proxy).await;
    set_link(&proxy, &one, &[Direction::ToTarget], cut());
    one.send(b"from one").await.unwrap();
    two.send(b"from two").await.unwrap();
    assert_eq!(receive(&two, TIMEOUT).await.unwrap(), b"from two");
    assert_eq!(receive(&one, SILENCE).await, None);
    assert_eq!(proxy.counters(Direction::ToTarget).dropped_by_cut, 1);
    set_link(&proxy, &one, &[Direction::ToTarget], Link::default());
    one.send(b"again").await.unwrap();
    assert_eq!(receive(&one, TIMEOUT).await.unwrap(), b"again");
}

#[tokio::test]
async fn a_cut_link_drops_queued_datagrams() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    let slow = Link { delay: Duration::from_millis(100), ..Link::default() };
    set_link(&proxy, &client, &[Direction::ToTarget], slow);
    client.send(b"queued").await.unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    set_link(&proxy, &client, &[Direction::ToTarget], cut());
    assert_eq!(receive(&client, 2 * SILENCE).await, None);
    assert_eq!(proxy.counters(Direction::ToTarget).datagrams, 0);
}

#[tokio::test]
async fn a_delay_keeps_the_order_of_datagrams() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    let slow = Link { delay: Duration::from_millis(60), ..Link::default() };
    set_link(&proxy, &client, &[Direction::ToTarget], slow);
    let sent = Instant::now();
    for number in 0..20u8 {
        client.send(&[number]).await.unwrap();
    }
    for number in 0..20u8 {
        assert_eq!(receive(&client, TIMEOUT).await.unwrap(), [number]);
    }
    assert!(sent.elapsed() >= Duration::from_millis(60));
}

#[tokio::test]
async fn a_duplicated_datagram_arrives_twice() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    set_link(&proxy, &client, &[Direction::ToTarget], Link { duplicate: 1.0, ..Link::default() });
    client.send(b"twice").await.unwrap();
    assert_eq!(receive(&client, TIMEOUT).await.unwrap(), b"twice");
    assert_eq!(receive(&client, TIMEOUT).await.unwrap(), b"twice");
}

#[tokio::test]
async fn a_byte_rate_spreads_a_burst_over_time() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    set_link(
        &proxy,
        &client,
        &[Direction::ToTarget],
        Link { bytes_per_second: 50_000, ..Link::default() },
    );
    let sent = Instant::now();
    for _ in 0..11 {
        client.send(&[0; 1000]).await.unwrap();
    }
    for _ in 0..11 {
        receive(&client, TIMEOUT).await.unwrap();
    }
    // Each datagram takes 20 ms, and the last one waits for ten others.
    assert!(sent.elapsed() >= Duration::from_millis(200), "{:?}", sent.elapsed());
}

#[tokio::test]
async fn a_restarted_target_is_reachable_again() {
    let (target, task) = echo().await;
    let proxy = proxy_to(target).await;
    let client = client_of(&proxy).await;
    client.send(b"first").await.unwrap();
    assert_eq!(receive(&client, TIMEOUT).await.unwrap(), b"first");
    drop(task);
    let socket = loop {
        // The aborted task closes its socket asynchronously.
        match UdpSocket::bind(target).await {
            Ok(socket) => break socket,
            Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
        }
    };
    drop(socket);
    for _ in 0..5 {
        client.send(b"to nobody").await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let socket = UdpSocket::bind(target).await.unwrap();
    client.send(b"second").await.unwrap();
    let mut buffer = [0; 2048];
    let (length, from) =
        tokio::time::timeout(TIMEOUT, socket.recv_from(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(&buffer[..length], b"second");
    socket.send_to(b"response", from).await.unwrap();
    assert_eq!(receive(&client, TIMEOUT).await.unwrap(), b"response");
}

#[tokio::test]
async fn the_number_of_flows_is_bounded() {
    let (target, _echo) = echo().await;
    let proxy = proxy_to(target).await;
    for _ in 0..FLOWS_MAX + 10 {
        let client = client_of(&proxy).await;
        client.send(b"hello").await.unwrap();
        assert!(receive(&client, TIMEOUT).await.is_some());
    }
    assert_eq!(proxy.flows(), FLOWS_MAX);
}
