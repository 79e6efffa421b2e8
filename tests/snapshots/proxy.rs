//! Tests of the UDP proxy with QUIC connections of the bulk channel: the payload estimate, and cut links.

use std::net::Ipv4Addr;
use std::time::Duration;

use ratoon_harness::proxy::{Direction, Link, Proxy, ProxyOptions};
use ratoon_model::limits::{BULK_IDLE_TIMEOUT, MIB};
use ratoon_model::types::{ClusterId, NodeId};
use ratoon_net::{Channel, Connection, Endpoint, Identity, NetError};
use slog::{Discard, Logger, o};

const SOURCE: NodeId = NodeId(1);
/// So large that the packets of the handshake and the shutdown are negligible.
const PAYLOAD_BYTES: usize = 24 * MIB;

/// Two endpoints with a proxy between them.
struct Setup {
    source: Endpoint,
    receiver: Endpoint,
    proxy: Proxy,
}

fn endpoint(identity: &Identity) -> Endpoint {
    let logger = Logger::root(Discard, o!());
    Endpoint::bind(Channel::Bulk, (Ipv4Addr::LOCALHOST, 0).into(), identity, &logger).unwrap()
}

async fn setup() -> Setup {
    let first = Identity::first(ClusterId([3; 16])).unwrap();
    let source = endpoint(&first);
    let receiver = endpoint(&first.sponsored(NodeId(2)).unwrap());
    let options = ProxyOptions {
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        target: source.local_address(),
        seed: 5,
    };
    Setup { source, receiver, proxy: Proxy::start(options).await.unwrap() }
}

impl Setup {
    fn set_link(&self, link: Link) {
        let receiver = self.receiver.local_address();
        Direction::BOTH
            .into_iter()
            .for_each(|direction| self.proxy.set_link(receiver, direction, link.clone()));
    }

    /// Connects through the proxy. Returns the connection at the receiver and at the source.
    async fn connect(&self) -> (Connection, Connection) {
        let address = self.proxy.local_address().to_string();
        let (connected, accepted) =
            tokio::join!(self.receiver.connect(SOURCE, &address), self.source.accept());
        (connected.unwrap(), accepted.unwrap())
    }
}

/// Sends `count` bytes. Returns how many arrive before the stream or the connection ends.
async fn transfer(from: Connection, to: &Connection, count: usize) -> usize {
    let sending = tokio::spawn(async move {
        let mut stream = from.open_uni().await?;
        for _ in 0..count / MIB {
            stream.write(&vec![7; MIB]).await?;
        }
        stream.finish()?;
        from.closed().await;
        Ok::<(), NetError>(())
    });
    let mut received = 0;
    if let Ok(mut stream) = to.accept_uni().await {
        while let Ok(Some(chunk)) = stream.read_chunk(MIB).await {
            received += chunk.len();
        }
    }
    sending.abort();
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_payload_estimate_matches_the_delivered_bytes() {
    let setup = setup().await;
    let (receiver, source) = setup.connect().await;
    assert_eq!(transfer(source, &receiver, PAYLOAD_BYTES).await, PAYLOAD_BYTES);
    let counted = setup.proxy.counters(Direction::ToClient).payload_bytes as f64;
    // The estimate includes retransmissions, which happen when a socket buffer is full.
    let ratio = counted / PAYLOAD_BYTES as f64;
    assert!((0.99..1.05).contains(&ratio), "{ratio}");
    let reverse = setup.proxy.counters(Direction::ToTarget);
    assert!(reverse.payload_bytes < PAYLOAD_BYTES as u64 / 100, "acknowledgements: {reverse:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_longer_than_the_idle_timeout_closes_the_connection() {
    let setup = setup().await;
    let (receiver, source) = setup.connect().await;
    let slow = Link { bytes_per_second: 4 * MIB as u64, ..Link::default() };
    setup.set_link(slow);
    let cutting = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        setup.set_link(Link { cut: true, ..Link::default() });
        tokio::time::sleep(BULK_IDLE_TIMEOUT + Duration::from_millis(1_500)).await;
    };
    let (arrived, ()) = tokio::join!(transfer(source, &receiver, PAYLOAD_BYTES), cutting);
    assert!(arrived < PAYLOAD_BYTES, "the transfer ended before the cut");
    assert!(receiver.is_closed());
    setup.set_link(Link::default());
    let (receiver, source) = setup.connect().await;
    assert_eq!(transfer(source, &receiver, MIB).await, MIB);
}
