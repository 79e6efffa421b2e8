//! The TCP listener of the API. It limits the number of connections, in total and by source
//! address.
//!
//! A connection above the limit is closed at once. If it were queued instead, legitimate clients
//! would wait behind a flood. An idle connection is closed after a timeout.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::StreamExt;
use rustls_pki_types::CertificateDer;
use slog::{Logger, debug, warn};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use crate::net::{Certified, ConnectionLimiter, IdleStream, Permit, host_of, parse_certificate};
use ratoon_core::limits;

/// Pause after a failed accept, for example when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between log messages about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Idle timeout. A live client answers pings more often.
const IDLE: Duration = Duration::from_millis(limits::API_IDLE_MS_MAX);

pub(super) fn connections(
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    logger: Logger,
) -> impl futures::Stream<Item = Result<Connection, io::Error>> {
    let listener = Listener {
        listener,
        limiter: ConnectionLimiter::new(
            limits::API_CONNECTIONS_PER_SOURCE_MAX,
            limits::API_CONNECTIONS_MAX,
        ),
        warned: None,
        logger,
    };
    futures::stream::unfold(listener, |mut listener| async move {
        Some((listener.accept().await, listener))
    })
    .map(move |(socket, address)| tokio::spawn(handshake(tls.clone().into(), socket, address)))
    .buffer_unordered(limits::API_CONNECTIONS_MAX)
    .filter_map(|ended| std::future::ready(ended.ok().flatten().map(Ok)))
}

/// None: the handshake failed or took too long. TLS sends the reason to the client.
async fn handshake(tls: TlsAcceptor, socket: Socket, address: SocketAddr) -> Option<Connection> {
    let close = socket.closer();
    let limit = Duration::from_millis(limits::API_HANDSHAKE_MS_MAX);
    let stream = tokio::time::timeout(limit, tls.accept(socket)).await.ok()?.ok()?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let leaf = leaf.map(|der| Leaf {
        der: der.clone(),
        parsed: parse_certificate(der).map_err(|error| error.to_string()),
    });
    Some(Connection { stream, info: Arc::new(ConnectionInfo { address, close, leaf }) })
}

struct Listener {
    listener: TcpListener,
    limiter: ConnectionLimiter<IpAddr>,
    /// Time of the last warning about refused connections.
    warned: Option<Instant>,
    logger: Logger,
}

impl Listener {
    async fn accept(&mut self) -> (Socket, SocketAddr) {
        loop {
            let (stream, from) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    warn!(self.logger, "the API cannot accept a connection";
                        "error" => error.to_string());
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(permit) = self.limiter.acquire(host_of(from.ip())) else {
                self.warn_of_refusal(from);
                continue;
            };
            if let Err(error) = stream.set_nodelay(true) {
                // Without TCP_NODELAY only latency suffers.
                debug!(self.logger, "no TCP_NODELAY"; "error" => error.to_string());
            }
            return (IdleStream::new(stream, IDLE, permit), from);
        }
    }

    fn warn_of_refusal(&mut self, from: SocketAddr) {
        if self.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            warn!(self.logger, "connections to the API are refused: too many are open";
                "from" => from.to_string(), "open" => self.limiter.count(),
                "of_one_source_max" => limits::API_CONNECTIONS_PER_SOURCE_MAX);
        }
    }
}

/// A TCP connection that counts towards the limit.
type Socket = IdleStream<Permit<IpAddr>>;

pub(super) struct Connection {
    stream: TlsStream<Socket>,
    info: Arc<ConnectionInfo>,
}

/// Describes the connection of a request.
pub(super) struct ConnectionInfo {
    /// The client's address.
    pub address: SocketAddr,
    /// Closes the connection.
    pub close: CancellationToken,
    pub leaf: Option<Leaf>,
}

/// The certificate of a client. The client has proved that it holds the key.
pub(super) struct Leaf {
    #[allow(dead_code)]
    pub der: CertificateDer<'static>,
    pub parsed: Result<Certified, String>,
}

pub(super) fn connection_of(request: &axum::http::Extensions) -> &Arc<ConnectionInfo> {
    request.get().expect("the server adds the connection to every request")
}

impl Connected for Connection {
    type ConnectInfo = Arc<ConnectionInfo>;

    fn connect_info(&self) -> Arc<ConnectionInfo> {
        self.info.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
