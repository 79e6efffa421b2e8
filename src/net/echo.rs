//! Probes a connection with datagrams of full size, which the other side sends back.
//!
//! Keep-alive packets are tiny. A path that drops large packets would keep a connection open
//! forever, although no data gets through (an MTU black hole). The probes are QUIC datagrams, so
//! they never wait behind the data of a stream.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

const PROBE: u8 = 0;
const ECHO: u8 = 1;
/// The size of a probe. Every path must carry packets of this size. On a path with a larger MTU,
/// QUIC itself notices when the MTU shrinks.
const PROBE_BYTES: usize = 1_200;
/// The interval between probes. A new node has twelve probed connections, which at this interval
/// take 1% of a 2 Mbit/s link.
const PROBE_EVERY: Duration = Duration::from_secs(6);
/// A probe is resent after this time, or after a round trip if that is longer.
const REPEAT_AFTER: Duration = Duration::from_millis(300);
/// How many probes in a row may stay unanswered before the connection is closed. At 10% packet
/// loss, that happens by chance once in 20 years.
const UNANSWERED_MAX: u32 = 12;

/// Answers the probes of the other side until the connection closes.
pub(super) async fn answer_probes(link: &quinn::Connection) {
    while let Ok(datagram) = link.read_datagram().await {
        if datagram.first() == Some(&PROBE) {
            send(link, ECHO);
        }
    }
}

/// Sends probes. Returns true when they stay unanswered, and false when the connection has closed.
pub(super) async fn probe_until_silent(link: &quinn::Connection) -> bool {
    let mut unanswered = 0;
    let mut due = Instant::now() + REPEAT_AFTER;
    loop {
        tokio::select! {
            biased;
            echo = link.read_datagram() => {
                if echo.is_err() {
                    return false;
                }
                unanswered = 0;
                due = Instant::now() + PROBE_EVERY;
            }
            () = sleep_until(due) => {
                if unanswered == UNANSWERED_MAX {
                    return true;
                }
                send(link, PROBE);
                unanswered += 1;
                due = Instant::now() + REPEAT_AFTER.max(link.rtt());
            }
        }
    }
}

fn send(link: &quinn::Connection, kind: u8) {
    let bytes = link.max_datagram_size().unwrap_or(0).min(PROBE_BYTES);
    // A datagram that cannot be sent counts as lost.
    let _ = link.send_datagram(Bytes::from(vec![kind; bytes]));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use ratoon_model::types::NodeId;
    use tokio::net::UdpSocket;

    use super::*;
    use crate::testing::{endpoint, founder, identity};
    use crate::{Channel, NetError};

    /// A path between `client` and `server`. Once it is narrow, it drops the server's large datagrams.
    async fn path(
        client: SocketAddr,
        server: SocketAddr,
        is_narrow: Arc<AtomicBool>,
    ) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = vec![0; 65_535];
            while let Ok((bytes, from)) = socket.recv_from(&mut buffer).await {
                if from == client {
                    socket.send_to(&buffer[..bytes], server).await.unwrap();
                } else if bytes < 1_000 || !is_narrow.load(Ordering::Relaxed) {
                    socket.send_to(&buffer[..bytes], client).await.unwrap();
                }
            }
        });
        address
    }

    #[tokio::test]
    #[ignore = "slow: make test-all"]
    async fn a_connection_ends_only_if_its_path_drops_large_datagrams() {
        let founder = founder(1);
        let [server, client] =
            [1, 2].map(|node| endpoint(Channel::Bulk, &identity(&founder, node)));
        let is_narrow = Arc::new(AtomicBool::new(false));
        let narrowed =
            path(client.local_address(), server.local_address(), is_narrow.clone()).await;
        let direct = client.connect(NodeId(1), &server.local_address().to_string()).await.unwrap();
        let connection = client.connect(NodeId(1), &narrowed.to_string()).await.unwrap();
        is_narrow.store(true, Ordering::Relaxed);
        let error = tokio::time::timeout(Duration::from_secs(60), connection.closed()).await;
        assert!(matches!(error, Ok(NetError::ProbesUnanswered)), "{error:?}");
        tokio::time::sleep(2 * REPEAT_AFTER).await;
        assert!(!direct.is_closed());
    }
}
