//! Accepts connections, and speaks TLS and HTTP on them. One task serves each connection.
//!
//! A node that cannot open a file must stop. So sockets never get the last quarter of the file descriptors,
//! and anonymous connections and each client get only a part of the rest.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use ratoon_model::limits::KIB;
use ratoon_model::types::Failure;
use ratoon_net::{IdleStream, Slot, accept_tcp};
use ratoon_node::meters;
use ratoon_storage::open_files_max;
use slog::info;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::{Layer, ServiceExt};
use tower_http::cors::CorsLayer;

use super::body::{RequestBody, ResponseBody, Source};
use super::connection::GRACE;
use super::exchange::Arrival;
use super::{Connection, Exchange, Pipeline, Protocol, http2};
use crate::ListenError;

/// The size limit for the head of a request. A URL may have several percent-encoded keys.
pub(super) const HTTP_HEAD_BYTES_MAX: usize = 64 * KIB;
/// The start of the HTTP/2 preface, which no HTTP/1 request has.
const HTTP2_START: &[u8] = b"PRI";

/// Where and how a protocol is served.
pub(crate) struct Transport {
    pub kind: meters::Protocol,
    /// The address to bind; port 0 selects a free port.
    pub address: SocketAddr,
    pub tls: Option<Arc<rustls::ServerConfig>>,
    pub cors: Option<CorsLayer>,
}

pub(super) struct Listener {
    transport: Transport,
    protocol: Arc<dyn Protocol>,
    pipeline: Arc<Pipeline>,
}

pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Binds the address, and returns it with its actual port. The future serves connections until `shutdown`, then
/// gives their requests a few seconds.
pub(crate) async fn listen(
    pipeline: &Arc<Pipeline>,
    transport: Transport,
    protocol: Arc<dyn Protocol>,
    shutdown: &CancellationToken,
) -> Result<(SocketAddr, BoxFuture<'static, ()>), ListenError> {
    let name = transport.kind.name();
    let refused = |cause| ListenError { protocol: name, address: transport.address, cause };
    let tcp = TcpListener::bind(transport.address).await.map_err(refused)?;
    let address = tcp.local_addr().map_err(refused)?;
    info!(pipeline.log.logger, "listening"; "protocol" => name, "address" => %address, "tls" => transport.tls.is_some());
    let listener = Arc::new(Listener { transport, protocol, pipeline: pipeline.clone() });
    Ok((address, listener.accept_all(tcp, shutdown.clone()).boxed()))
}

impl Listener {
    async fn accept_all(self: Arc<Self>, tcp: TcpListener, shutdown: CancellationToken) {
        let Pipeline { log, newcomers, .. } = &*self.pipeline;
        let tasks = TaskTracker::new();
        while let Some((socket, from)) =
            shutdown.run_until_cancelled(accept_tcp(&tcp, &log.anonymous)).await
        {
            let descriptors = open_files_max();
            // The kernel assigns the lowest free number, so all lower descriptors are in use.
            if socket.as_raw_fd() as usize >= descriptors / 4 * 3 {
                log.closed(from, None, "few file descriptors are left; raise `ulimit -n`", None);
                continue;
            }
            let slot = newcomers.take_within(from.ip(), descriptors / 8);
            let connection = Connection::new(
                self.pipeline.clone(),
                self.transport.kind,
                from,
                shutdown.child_token(),
            );
            let serving = self.clone().serve(connection.clone(), socket, slot);
            connection.spawn(tasks.track_future(serving).boxed());
        }
        drop(tcp);
        tasks.close();
        // Open streams, such as a watched health status, end with the process.
        let _late = timeout(GRACE, tasks.wait()).await;
    }

    async fn serve(
        self: Arc<Self>,
        connection: Arc<Connection>,
        socket: TcpStream,
        mut slot: Slot,
    ) {
        const EVICTED: &str = "it was anonymous for too long, or too many are open";
        let log_end = |reason, detail| {
            self.pipeline.log.closed(connection.address, connection.owner(), reason, detail);
        };

        // The large futures are boxed, so that a connection needs only the memory of its current phase.
        let handshake = slot.guard(Box::pin(self.handshake(&connection, socket)));
        let socket = match connection.drain.run_until_cancelled(handshake).await {
            Some(Some(Ok(socket))) => socket,
            Some(Some(Err(error))) if error.kind() == io::ErrorKind::InvalidData => {
                return log_end("the TLS handshake failed", Some(error.to_string()));
            }
            Some(None) => return log_end(EVICTED, None),
            // Load balancers' health checks connect only to see that the port is open.
            Some(Some(Err(_))) | None => return,
        };

        if connection.uses_certificate() && connection.owner().is_none() {
            slot =
                self.pipeline.anonymous.take_within(connection.address.ip(), open_files_max() / 16);
        }

        let eviction = async {
            slot.run(connection.authenticated.cancelled()).await;
            if connection.owner().is_some() {
                std::future::pending().await
            }
        };
        tokio::select! {
            biased;
            () = Box::pin(self.speak_http(&connection, socket)) => {}
            () = eviction => log_end(EVICTED, None),
            reason = connection.supervise() => log_end(reason, None),
        }
    }

    async fn handshake(
        &self,
        connection: &Connection,
        socket: TcpStream,
    ) -> io::Result<Box<dyn Socket>> {
        let socket: Box<dyn Socket> = if self.transport.kind == meters::Protocol::Grpc {
            let socket = IdleStream::new(socket, self.pipeline.idle_timeout);
            Box::new(socket.with_quiet(connection.quiet.clone()))
        } else {
            // Ends the event stream of a peer that has vanished.
            socket2::SockRef::from(&socket)
                .set_tcp_user_timeout(Some(self.pipeline.http_idle_timeout()))?;
            Box::new(socket)
        };
        let Some(tls) = self.transport.tls.clone() else { return Ok(socket) };
        let socket = TlsAcceptor::from(tls).accept(socket).await?;
        if let Some([leaf, ..]) = socket.get_ref().1.peer_certificates() {
            connection.present(leaf).await;
        }
        Ok(Box::new(socket))
    }

    async fn speak_http(self: &Arc<Self>, connection: &Arc<Connection>, socket: Box<dyn Socket>) {
        let (is_http2, socket) = match connection.protocol {
            meters::Protocol::Grpc => (true, socket),
            meters::Protocol::S3 => (false, socket),
            meters::Protocol::Http => {
                // Later reads are larger than this buffer, and bypass it.
                let mut socket = BufReader::with_capacity(HTTP2_START.len(), socket);
                let Some(Ok(start)) = connection.drain.run_until_cancelled(socket.fill_buf()).await
                else {
                    return;
                };
                (start == HTTP2_START, Box::new(socket) as Box<dyn Socket>)
            }
        };
        if is_http2 {
            http2::serve(self, connection, socket).await;
        } else {
            self.speak_http1(connection, socket).await;
        }
    }

    /// Serves an HTTP/1 connection. An error of the connection concerns only the peer, which sees
    /// it, too.
    async fn speak_http1(self: &Arc<Self>, connection: &Arc<Connection>, socket: Box<dyn Socket>) {
        let service = service_fn(|request: Request<Incoming>| {
            let (head, incoming) = request.into_parts();
            let length = incoming.size_hint().exact();
            let exchange =
                Exchange::new(connection.clone(), Arrival::of(&head, length, HTTP_HEAD_BYTES_MAX));
            let body = RequestBody { source: Source::Http1(incoming), length, exchange };
            self.clone().respond(Request::from_parts(head, body)).boxed()
        });
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.pipeline.http_idle_timeout())
            .max_buf_size(HTTP_HEAD_BYTES_MAX)
            // Otherwise hyper may copy a response to a buffer of its own, where no budget counts it.
            .writev(true)
            .serve_connection(TokioIo::new(socket), service);
        let mut serving = pin!(serving);
        if connection.drain.run_until_cancelled(serving.as_mut()).await.is_none() {
            serving.as_mut().graceful_shutdown();
            let _ended = serving.await;
        }
    }

    /// Passes a request to the protocol, once its connection may have another request. Fails if the
    /// request gets no turn; nothing of it was executed then.
    pub async fn respond(
        self: Arc<Self>,
        request: Request<RequestBody>,
    ) -> Result<Response<ResponseBody>, Failure> {
        let exchange = request.body().exchange.clone();
        let connection = &exchange.connection;
        exchange.take_turn().await?;
        let version = request.version();
        let is_head = request.method() == Method::HEAD;
        let respond = |request| self.protocol.respond(&exchange, request).map(Ok::<_, Infallible>);
        let Ok(mut response) = match &self.transport.cors {
            Some(cors) => cors.layer(tower::service_fn(respond)).oneshot(request).boxed().await,
            None => respond(request).await,
        };
        let is_anonymous =
            connection.owner().is_none() || response.status() == StatusCode::UNAUTHORIZED;
        let is_last = is_anonymous && !connection.uses_certificate();
        if version == Version::HTTP_2 {
            if is_last {
                connection.drain.cancel();
            }
        } else if is_last || self.pipeline.registry.is_stopping() {
            // HTTP/1 has no other way to end a connection without a race with the next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if is_head {
            *response.body_mut() = Body::empty();
        }
        Ok(response.map(|body| ResponseBody { body, exchange }))
    }
}
