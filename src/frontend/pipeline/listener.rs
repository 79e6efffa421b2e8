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
use std::time::Duration;

use axum::body::Body;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use ratoon_core::limits::{self, KIB, MIB};
use ratoon_core::types::{Code, Failure};
use ratoon_net::{IdleStream, Slot, accept_tcp};
use ratoon_node::meters;
use ratoon_storage::open_files_max;
use slog::info;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::{Layer, ServiceExt};
use tower_http::cors::CorsLayer;

use super::body::{RequestBody, ResponseBody};
use super::coalescing::Coalescer;
use super::connection::GRACE;
use super::exchange::Arrival;
use super::{Connection, Exchange, Pipeline, Protocol};
use crate::ListenError;

/// A live gRPC client answers pings, or takes bytes, more often.
const GRPC_IDLE: Duration = Duration::from_millis(limits::API_IDLE_MS_MAX);
const GRPC_PING_EVERY: Duration = Duration::from_secs(15);
/// A ping may wait behind the bytes of a download, so only the idle timeout decides that a client is gone.
const GRPC_PING_TIMEOUT: Duration = Duration::from_millis(limits::API_LONG_REQUEST_MS_MAX);
/// Longer than the minute after which load balancers give up an idle connection: if the node closed it
/// first, they could send a request into the closing connection.
const HTTP_IDLE: Duration = Duration::from_secs(75);
/// A URL may have several keys, in percent-encoding.
const HTTP_HEAD_BYTES_MAX: usize = 64 * KIB;
/// hyper's limit for HTTP/1. In HTTP/2, one byte can repeat a header.
const HEADERS_MAX: usize = 100;

/// Where and how a protocol is served.
pub(crate) struct Transport {
    pub kind: meters::Protocol,
    /// Port 0 selects a free one.
    pub address: SocketAddr,
    pub tls: Option<Arc<rustls::ServerConfig>>,
    pub cors: Option<CorsLayer>,
}

struct Listener {
    transport: Transport,
    protocol: Arc<dyn Protocol>,
    pipeline: Arc<Pipeline>,
}

/// What a peer may send on an HTTP/2 connection before the node reads it.
struct Windows {
    streams: u32,
    stream_bytes: u32,
    connection_bytes: u32,
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Runs the streams of an HTTP/2 connection.
#[derive(Clone)]
struct Executor(Arc<Connection>);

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
            // The kernel assigns the lowest free number, so all below this one are in use.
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
            // Load balancers connect only to see that the port is open.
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
            Box::new(IdleStream::new(socket, GRPC_IDLE))
        } else {
            // Ends the event stream of a peer that has vanished.
            socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(HTTP_IDLE))?;
            Box::new(socket)
        };
        let Some(tls) = self.transport.tls.clone() else { return Ok(socket) };
        let socket = TlsAcceptor::from(tls).accept(socket).await?;
        if let Some([leaf, ..]) = socket.get_ref().1.peer_certificates() {
            connection.present(leaf).await;
        }
        Ok(Box::new(socket))
    }

    /// An error of the connection concerns only the peer, which sees it, too.
    async fn speak_http(self: &Arc<Self>, connection: &Arc<Connection>, socket: Box<dyn Socket>) {
        let coalescer = Coalescer::default();
        let service = service_fn(|request: Request<Incoming>| {
            if request.headers().len() > HEADERS_MAX {
                let failure =
                    Failure::new(Code::InvalidArgument, "the request has too many headers");
                return std::future::ready(Err(failure)).boxed();
            }
            let is_http2 = request.version() == Version::HTTP_2;
            let responding = self.clone().respond(connection.clone(), request);
            if is_http2 { coalescer.count(responding).boxed() } else { responding.boxed() }
        });
        let builder = http_builder(connection);
        let mut serving = pin!(builder.serve_connection(TokioIo::new(socket), service));
        if connection.drain.run_until_cancelled(coalescer.drive(serving.as_mut())).await.is_none() {
            serving.as_mut().graceful_shutdown();
            let _ended = serving.await;
        }
    }

    /// After a failure, the HTTP library resets the stream.
    async fn respond(
        self: Arc<Self>,
        connection: Arc<Connection>,
        request: Request<Incoming>,
    ) -> Result<Response<ResponseBody>, Failure> {
        let turn = connection.take_turn().await?;
        let exchange = Exchange::new(connection.clone(), arrival(&connection, &request), turn);
        let version = request.version();
        let is_head = request.method() == Method::HEAD;
        let request =
            request.map(|incoming| RequestBody { incoming, version, exchange: exchange.clone() });
        let respond = |request| self.protocol.respond(&exchange, request).map(Ok::<_, Infallible>);
        let Ok(mut response) = match &self.transport.cors {
            Some(cors) => cors.layer(tower::service_fn(respond)).oneshot(request).boxed().await,
            None => respond(request).await,
        };
        let is_anonymous =
            connection.owner().is_none() || response.status() == StatusCode::UNAUTHORIZED;
        if is_anonymous && !connection.uses_certificate() {
            if version == Version::HTTP_2 {
                connection.drain.cancel();
            } else {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
        }
        if is_head {
            *response.body_mut() = Body::empty();
        }
        Ok(response.map(|body| ResponseBody { body, exchange }))
    }
}

impl Windows {
    fn of(connection: &Connection) -> Windows {
        const MEBIBYTE: u32 = MIB as u32;
        /// The smallest window that a new HTTP/2 connection can have.
        const SMALLEST: u32 = 65_535;
        match (connection.protocol, connection.owner()) {
            (meters::Protocol::Grpc, Some(_)) => Windows {
                streams: limits::API_STREAMS_PER_CONNECTION_MAX,
                stream_bytes: 2 * MEBIBYTE,
                connection_bytes: 8 * MEBIBYTE,
            },
            (meters::Protocol::Grpc, None) => Windows {
                streams: limits::ANONYMOUS_STREAMS_MAX,
                stream_bytes: SMALLEST,
                connection_bytes: SMALLEST,
            },
            _ => Windows { streams: 256, stream_bytes: MEBIBYTE, connection_bytes: MEBIBYTE },
        }
    }
}

fn arrival(connection: &Connection, request: &Request<Incoming>) -> Arrival {
    let target_bytes = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let headers = request.headers().iter();
    let header_bytes: usize = headers.map(|(name, value)| name.as_str().len() + value.len()).sum();
    let window_bytes = match request.version() {
        Version::HTTP_2 => Windows::of(connection).stream_bytes as usize,
        _ => HTTP_HEAD_BYTES_MAX,
    };
    let body_bytes_max = request.body().size_hint().upper().unwrap_or(u64::MAX) as usize;
    Arrival {
        received_bytes: target_bytes + header_bytes,
        window_bytes: window_bytes.min(body_bytes_max),
    }
}

fn http_builder(connection: &Arc<Connection>) -> auto::Builder<Executor> {
    let windows = Windows::of(connection);
    let mut builder = auto::Builder::new(Executor(connection.clone()));
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HTTP_IDLE)
        .max_buf_size(HTTP_HEAD_BYTES_MAX)
        // Otherwise hyper may copy an answer to a buffer of its own, where no budget counts it.
        .writev(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(windows.streams)
        .initial_stream_window_size(windows.stream_bytes)
        .initial_connection_window_size(windows.connection_bytes)
        .max_header_list_size(HTTP_HEAD_BYTES_MAX as u32)
        .keep_alive_interval(HTTP_IDLE);
    match connection.protocol {
        meters::Protocol::Grpc => {
            builder
                .http2()
                .auto_date_header(false)
                .max_header_list_size(limits::API_HEADER_BYTES_MAX)
                .keep_alive_interval(GRPC_PING_EVERY)
                .keep_alive_timeout(GRPC_PING_TIMEOUT);
            builder.http2_only()
        }
        meters::Protocol::Http => builder,
        meters::Protocol::S3 => builder.http1_only(),
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        // The block drops the stream while its panics are still contained.
        #[allow(clippy::redundant_async_block)]
        self.0.spawn(Box::pin(async { stream.await }));
    }
}
