//! The connections of the API. One task serves each, from its TLS handshake to its end.
//!
//! After its handshake, the connection of a registered client counts against the share of that client.
//! Any other connection is anonymous: it is small and short-lived, and competes only with other
//! anonymous ones.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use slog::warn;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::budget::Deadlines;
use super::coalescing::Coalescer;
use super::methods::Access;
use super::middleware::Middleware;
use super::server::Routes;
use super::shares::{Resource, Units};
use ratoon_core::limits;
use ratoon_core::types::{Code, Failure, Name};
use ratoon_net::{ClientCertificate, IdleStream, Slot, Slots, accept_tcp, shortened};

/// Time for requests in progress when the node shuts down, or when a client has lost its access.
pub(super) const GRACE: Duration = Duration::from_secs(5);
/// Idle timeout. A live client answers pings, or takes bytes, more often.
const IDLE: Duration = Duration::from_millis(limits::API_IDLE_MS_MAX);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A ping may wait behind the bytes of a download, so only the idle timeout decides that a client is gone.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(limits::API_LONG_REQUEST_MS_MAX);
/// Interval between checks that a client takes its answers and is still registered.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(5);
/// Time to find the client of a connection. This waits for the leader if the client is unknown here.
const LOOKUP: Duration = Duration::from_secs(1);
pub(super) const STREAM_WINDOW_BYTES: u32 = 2 * limits::MIB as u32;
const CONNECTION_WINDOW_BYTES: u32 = 8 * limits::MIB as u32;
/// The smallest window that a new HTTP/2 connection can have.
const ANONYMOUS_WINDOW_BYTES: u32 = 65_535;
const EVICTED: &str = "it took too long, or too many are open";

/// Describes the connection of a request.
pub(super) struct ConnectionInfo {
    /// The client's address.
    pub address: SocketAddr,
    /// The client, and this connection in its share. None: the connection is anonymous. It grants no
    /// rights: each request is authorized.
    pub client: Option<(Name, Units)>,
    pub deadlines: Deadlines,
    certificate: Result<ClientCertificate, Failure>,
}

impl ConnectionInfo {
    /// For a protocol whose requests carry their own credentials.
    pub fn without_certificate(address: SocketAddr) -> ConnectionInfo {
        let certificate =
            Err(Failure::new(Code::Unauthenticated, "the connection has no certificate"));
        ConnectionInfo { address, client: None, deadlines: Deadlines::default(), certificate }
    }

    pub fn certificate(&self) -> Result<&ClientCertificate, Failure> {
        self.certificate.as_ref().map_err(Failure::clone)
    }
}

/// Serves connections until `shutdown`, then gives their requests a few seconds.
pub(super) async fn serve(
    tcp: TcpListener,
    tls: TlsAcceptor,
    routes: Arc<Routes>,
    middleware: Arc<Middleware>,
    shutdown: CancellationToken,
) {
    let listener = Arc::new(Listener {
        tls,
        routes,
        middleware,
        handshakes: Slots::new(limits::API_HANDSHAKES_MAX, limits::API_HANDSHAKE_MS_MAX),
        anonymous: Slots::new(
            limits::ANONYMOUS_CONNECTIONS_MAX,
            limits::ANONYMOUS_CONNECTION_MS_MAX,
        ),
    });
    let tasks = TaskTracker::new();
    let log = &listener.middleware.anonymous_log;
    while let Some((socket, from)) = shutdown.run_until_cancelled(accept_tcp(&tcp, log)).await {
        let slot = listener.handshakes.take(from.ip());
        tasks.spawn(listener.clone().connection(socket, from, slot, shutdown.child_token()));
    }
    drop(tcp);
    tasks.close();
    // Open streams, such as a watched health status, end with the process.
    let _late = timeout(GRACE, tasks.wait()).await;
}

type Stream = Box<tokio_rustls::server::TlsStream<IdleStream>>;

struct Listener {
    tls: TlsAcceptor,
    routes: Arc<Routes>,
    middleware: Arc<Middleware>,
    handshakes: Slots,
    anonymous: Slots,
}

impl Listener {
    /// Cancelling `drain` tells the peer to send further requests on a new connection.
    async fn connection(
        self: Arc<Self>,
        socket: TcpStream,
        from: SocketAddr,
        slot: Slot,
        drain: CancellationToken,
    ) {
        // The large futures are boxed, so that a connection needs only the memory of its current phase.
        let handshake = slot.run(Box::pin(self.handshake(socket, from)));
        let (stream, info) = match drain.run_until_cancelled(handshake).await {
            Some(Some(Ok(established))) => established,
            // Load balancers connect only to see that the port is open.
            Some(Some(Err(error))) if error.kind() != std::io::ErrorKind::InvalidData => return,
            Some(Some(Err(error))) => {
                return self.log_anonymous("TLS handshake failed", from, &error);
            }
            Some(None) => return self.log_anonymous("TLS handshake ended", from, &EVICTED),
            None => return,
        };
        let serving = Box::pin(self.http2(stream, &info, &drain));
        if let Some((client, _)) = &info.client {
            tokio::select! {
                () = serving => {}
                reason = self.watch(&info, &drain) => self.log_client(client, from, reason),
            }
            return;
        }
        let retire = async {
            sleep(Duration::from_millis(limits::ANONYMOUS_DRAIN_AFTER_MS)).await;
            drain.cancel();
            std::future::pending().await
        };
        let served = tokio::select! {
            served = self.anonymous.take(from.ip()).run(serving) => served,
            never = retire => never,
        };
        if served.is_none() {
            self.log_anonymous("anonymous connection ended", from, &EVICTED);
        }
    }

    async fn handshake(
        &self,
        socket: TcpStream,
        address: SocketAddr,
    ) -> std::io::Result<(Stream, Arc<ConnectionInfo>)> {
        let stream = Box::new(self.tls.accept(IdleStream::new(socket, IDLE)).await?);
        let leaf = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let certificate = self.middleware.authorization.certificate(leaf.map(AsRef::as_ref));
        let mut info =
            ConnectionInfo { address, client: None, deadlines: Deadlines::default(), certificate };
        let found =
            timeout(LOOKUP, self.middleware.authorization.client(&info, Access::RegisteredKey))
                .await;
        // After a failure, the peer learns the reason with its first request.
        if let Ok(Ok(Some((client, _)))) = found {
            self.handshakes.add_known(address.ip());
            match self.middleware.shares.of(&client.name).try_take(Resource::Connections, 1) {
                Some(unit) => info.client = Some((client.name.clone(), unit)),
                None => self.log_client(&client.name, address, "too many connections are open"),
            }
        }
        Ok((stream, Arc::new(info)))
    }

    async fn http2(&self, stream: Stream, info: &Arc<ConnectionInfo>, drain: &CancellationToken) {
        let (streams, stream_window, window) = match info.client {
            Some(_) => (
                limits::API_STREAMS_PER_CONNECTION_MAX,
                STREAM_WINDOW_BYTES,
                CONNECTION_WINDOW_BYTES,
            ),
            None => (limits::ANONYMOUS_STREAMS_MAX, ANONYMOUS_WINDOW_BYTES, ANONYMOUS_WINDOW_BYTES),
        };
        let coalescer = Coalescer::default();
        let service = service_fn(|request| {
            // The HTTP library and the runtime move this large future several times.
            let answering = Box::pin(self.middleware.clone().answer(
                self.routes.clone(),
                info.clone(),
                request,
            ));
            coalescer.count(answering).map(Ok::<_, Infallible>)
        });
        let connection = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(streams)
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(window)
            .max_header_list_size(limits::API_HEADER_BYTES_MAX)
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);
        // An error of the connection concerns only the peer, which sees it, too.
        if drain.run_until_cancelled(coalescer.drive(connection.as_mut())).await.is_none() {
            connection.as_mut().graceful_shutdown();
            let _ended = connection.await;
        }
    }

    /// Returns, with the reason, when the connection of a client must be closed.
    async fn watch(&self, info: &ConnectionInfo, drain: &CancellationToken) -> &'static str {
        loop {
            sleep(CHECK_EVERY).await;
            if info.deadlines.is_one_missed(Instant::now()) {
                return "an answer was not taken in time";
            }
            let found =
                timeout(LOOKUP, self.middleware.authorization.client(info, Access::Client)).await;
            if let Ok(Err(Failure {
                code: Code::Unauthenticated | Code::CertificateOutdated,
                ..
            })) = found
            {
                drain.cancel();
                sleep(GRACE).await;
                return "the client has lost its access";
            }
        }
    }

    fn log_client(&self, client: &Name, from: SocketAddr, reason: &str) {
        if let Some(logger) = self.middleware.client_log.admit(&format!("connections of {client}"))
        {
            warn!(logger, "ending a connection of a client";
                "from" => %from, "client" => %client, "reason" => reason);
        }
    }

    fn log_anonymous(&self, what: &'static str, from: SocketAddr, reason: &impl ToString) {
        if let Some(logger) = self.middleware.anonymous_log.admit(what) {
            warn!(logger, "{}", what; "from" => %from, "reason" => shortened(reason));
        }
    }
}
