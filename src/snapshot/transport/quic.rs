//! Transfers over QUIC, with a congestion controller that keeps its throughput under random packet loss.
//!
//! The endpoint is yours, and so are its certificates. Give both ends the [`transport_config`].
//!
//! ```no_run
//! use ratoon_snapshot::transport::quic::{self, QuicConnector};
//! use ratoon_snapshot::{Config, Transfers};
//!
//! # async fn run(mut server: quinn::ServerConfig, mut client: quinn::ClientConfig, mut endpoint: quinn::Endpoint)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! server.transport_config(quic::transport_config().into());
//! client.transport_config(quic::transport_config().into());
//! endpoint.set_server_config(Some(server));
//! endpoint.set_default_client_config(client);
//!
//! let connector = QuicConnector::new(endpoint.clone(), |node| format!("node{node}.example.com"));
//! let transfers = Transfers::start(Config::new(1, "10.0.0.1:7000", "snapshots"), connector).await?;
//! tokio::spawn(quic::serve(endpoint, transfers.clone()));
//! # Ok(()) }
//! ```

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use quinn::{Endpoint, TransportConfig, VarInt};
use ratoon_snapshot_io::congestion;
use ratoon_snapshot_proto::limits::MIB;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::{Connection, Connector, RecvStream, SendStream, SnapshotSource, Stream};
use crate::Transfers;

/// The handshakes that a source runs at the same time. It refuses further ones, and receivers retry.
const HANDSHAKES_MAX: usize = 64;
const STREAMS_MAX: u32 = 64;
const STREAM_WINDOW_BYTES: u32 = 4 * MIB as u32;
const CONNECTION_WINDOW_BYTES: u32 = 32 * MIB as u32;
/// The idle timeout. A new connection costs a round trip and no data, so a dead connection is
/// abandoned early.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_ALIVE: Duration = Duration::from_millis(750);
/// The assumed round trip of a new connection. The first datagram is retransmitted after three
/// times this.
const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(100);

/// The settings of a connection for snapshots: our congestion controller, windows for 1 Gbit/s at
/// 100 ms, and an idle timeout of three seconds.
pub fn transport_config() -> TransportConfig {
    let mut config = TransportConfig::default();
    congestion::configure(&mut config, congestion::ACK_EVERY_PACKETS);
    config
        .max_idle_timeout(Some(IDLE_TIMEOUT.try_into().expect("the timeout is short")))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_rtt(INITIAL_ROUND_TRIP)
        .max_concurrent_bidi_streams(STREAMS_MAX.into())
        .max_concurrent_uni_streams(0_u32.into())
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(CONNECTION_WINDOW_BYTES.into())
        .send_window(CONNECTION_WINDOW_BYTES.into());
    config
}

/// Connects with the default client configuration of an endpoint.
#[derive(Clone)]
pub struct QuicConnector {
    endpoint: Endpoint,
    server_name: Arc<dyn Fn(u64) -> String + Send + Sync>,
}

impl QuicConnector {
    /// Creates a connector. `server_name` returns the name that the certificate of a node must
    /// have.
    pub fn new(
        endpoint: Endpoint,
        server_name: impl Fn(u64) -> String + Send + Sync + 'static,
    ) -> Self {
        QuicConnector { endpoint, server_name: Arc::new(server_name) }
    }
}

impl fmt::Debug for QuicConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicConnector").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

#[async_trait]
impl Connector for QuicConnector {
    async fn connect(&self, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        let has_ipv6 = self.endpoint.local_addr()?.is_ipv6();
        let mut addresses = tokio::net::lookup_host(&source.address).await?;
        let address = addresses.find(|address| has_ipv6 || address.is_ipv4());
        let address = address.ok_or(io::ErrorKind::AddrNotAvailable)?;
        let connecting = self.endpoint.connect(address, &(self.server_name)(source.node));
        Ok(Arc::new(accept(connecting.map_err(io::Error::other)?.await?)))
    }
}

/// Serves every receiver that the endpoint admits, until it is closed. Dropping it closes their connections.
pub async fn serve(endpoint: Endpoint, transfers: Transfers) {
    let mut connections = JoinSet::new();
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some(incoming) = endpoint.accept().await {
        while connections.try_join_next().is_some() {}
        // Dropping it refuses it.
        let Ok(handshake) = handshakes.clone().try_acquire_owned() else { continue };

        let transfers = transfers.clone();
        connections.spawn(async move {
            let connection = incoming.await?;
            drop(handshake);
            transfers.serve(accept(connection)).await;
            io::Result::Ok(())
        });
    }
}

/// Makes a connection for [`Transfers::serve`], if you accept them yourself.
pub fn accept(connection: quinn::Connection) -> impl Connection {
    QuicConnection { connection }
}

struct QuicConnection {
    connection: quinn::Connection,
}

#[async_trait]
impl Connection for QuicConnection {
    async fn open(&self) -> io::Result<Stream> {
        let (send, receive) = self.connection.open_bi().await?;
        Ok((Box::new(Writer { stream: send, is_finished: false }), Box::new(Reader(receive))))
    }

    async fn accept(&self) -> io::Result<Stream> {
        let (send, receive) = self.connection.accept_bi().await?;
        Ok((Box::new(Writer { stream: send, is_finished: false }), Box::new(Reader(receive))))
    }

    fn close(&self, reason: &str) {
        self.connection.close(VarInt::default(), reason.as_bytes());
    }

    async fn closed(&self) -> String {
        self.connection.closed().await.to_string()
    }
}

struct Writer {
    stream: quinn::SendStream,
    is_finished: bool,
}

#[async_trait]
impl SendStream for Writer {
    async fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        Ok(self.stream.write_chunk(bytes).await?)
    }

    async fn finish(&mut self) -> io::Result<()> {
        self.is_finished = true;
        Ok(self.stream.finish()?)
    }
}

/// Resets an unfinished stream. Otherwise quinn would keep the queued bytes, for a receiver that
/// may never read them.
impl Drop for Writer {
    fn drop(&mut self) {
        if !self.is_finished {
            // This fails only if the stream has already ended.
            let _ = self.stream.reset(VarInt::default());
        }
    }
}

struct Reader(quinn::RecvStream);

#[async_trait]
impl RecvStream for Reader {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        Ok(self.0.read_chunk(bytes_max, true).await?.map(|chunk| chunk.bytes))
    }
}
