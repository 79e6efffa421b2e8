//! The connections of the HTTP API. One task serves each.
//!
//! A connection is anonymous until a request has a valid access token: it is short-lived, gets one answer,
//! and competes only with other anonymous ones. Then it counts against the share of that token's client.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt;
use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Request, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use ratoon_core::limits;
use ratoon_core::types::{Code, Failure};
use slog::warn;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::{Layer, ServiceExt};
use tower_http::cors::CorsLayer;

use super::Api;
use crate::listener::{CHECK_EVERY, ConnectionInfo, GRACE};
use crate::shares::{Resource, Share, Units};
use ratoon_net::{Slot, Slots, accept_tcp, cors};

/// Longer than the minute after which load balancers give up an idle connection: if the node closed it
/// first, they could send a request into the closing connection.
const IDLE: Duration = Duration::from_secs(75);
const WINDOW_BYTES: u32 = limits::MIB as u32;
const STREAMS_MAX: u32 = 256;
const BUFFER_BYTES_MAX: usize = 4 * limits::API_HEADER_BYTES_MAX as usize;
const EXPOSED_HEADERS: [HeaderName; 4] =
    [header::ETAG, header::CONTENT_RANGE, header::ACCEPT_RANGES, header::RETRY_AFTER];

pub(super) struct Connection {
    pub info: Arc<ConnectionInfo>,
    /// Its place in the share of the first client that has used it.
    counted: OnceLock<Units>,
    authenticated: CancellationToken,
    /// Tells the peer to send further requests on a new connection.
    drain: CancellationToken,
}

impl Connection {
    /// Notes a request with a valid token.
    pub fn count_in(&self, share: &Arc<Share>) -> Result<(), Failure> {
        if self.counted.get().is_none() {
            let unit = share.try_take(Resource::Connections, 1);
            let unit = unit.ok_or_else(|| {
                Failure::new(Code::Overloaded, "the client has too many connections")
            })?;
            self.counted.get_or_init(|| unit);
            self.authenticated.cancel();
        }
        Ok(())
    }

    /// Returns when the client has left an answer unread for too long.
    async fn missed_deadline(&self) {
        while !self.info.deadlines.is_one_missed(Instant::now()) {
            sleep(CHECK_EVERY).await;
        }
    }
}

struct Listener {
    api: Arc<Api>,
    anonymous: Slots,
    cors: Option<CorsLayer>,
}

/// Serves connections until `shutdown`, then gives their requests a few seconds.
pub(super) async fn serve(tcp: TcpListener, api: Arc<Api>, shutdown: CancellationToken) {
    let anonymous = Slots::new(limits::HTTP_CONNECTIONS_MAX, limits::HTTP_CONNECTION_MS_MAX);
    let cors = cors(&api.options.cors_origins, EXPOSED_HEADERS);
    let listener = Arc::new(Listener { cors, api, anonymous });
    let tasks = TaskTracker::new();
    let log = &listener.api.middleware.anonymous_log;
    while let Some((socket, from)) = shutdown.run_until_cancelled(accept_tcp(&tcp, log)).await {
        let slot = listener.anonymous.take(from.ip());
        tasks.spawn(listener.clone().connection(socket, from, slot, shutdown.child_token()));
    }
    drop(tcp);
    tasks.close();
    // Later requests end with the process.
    let _late = timeout(GRACE, tasks.wait()).await;
}

impl Listener {
    async fn connection(
        self: Arc<Self>,
        socket: TcpStream,
        from: SocketAddr,
        slot: Slot,
        drain: CancellationToken,
    ) {
        let connection = Arc::new(Connection {
            info: Arc::new(ConnectionInfo::without_certificate(from)),
            counted: OnceLock::new(),
            authenticated: CancellationToken::new(),
            drain,
        });
        let mut serving = Box::pin(self.clone().speak_http(socket, connection.clone()));
        let log_end = |reason: &'static str| {
            if let Some(logger) = self.api.middleware.anonymous_log.admit(reason) {
                warn!(logger, "closed an HTTP connection"; "from" => %from, "reason" => reason);
            }
        };
        match slot.run(connection.authenticated.run_until_cancelled(&mut serving)).await {
            // It has ended while it was anonymous.
            Some(Some(_)) => return,
            None if !connection.authenticated.is_cancelled() => {
                return log_end("it took too long, or too many are open");
            }
            _ => self.anonymous.add_known(from.ip()),
        }
        tokio::select! {
            _ = serving => {}
            () = connection.missed_deadline() => log_end("an answer was not taken in time"),
        }
    }

    /// None: the connection has failed. The error concerns only the peer, which sees it, too.
    async fn speak_http(
        self: Arc<Self>,
        socket: TcpStream,
        connection: Arc<Connection>,
    ) -> Option<()> {
        // Ends the event stream of a peer that has vanished.
        socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(IDLE)).ok()?;
        let drain = connection.drain.clone();
        let stream = match self.api.options.tls.clone().map(TlsAcceptor::from) {
            Some(tls) => Either::Left(drain.run_until_cancelled(tls.accept(socket)).await?.ok()?),
            None => Either::Right(socket),
        };
        let service = hyper::service::service_fn(move |request| {
            self.clone().respond(connection.clone(), request).map(Ok::<_, Infallible>)
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE)
            .max_buf_size(BUFFER_BYTES_MAX);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_header_list_size(BUFFER_BYTES_MAX as u32)
            .keep_alive_interval(IDLE);
        let mut serving = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
        if let Some(ended) = drain.run_until_cancelled(serving.as_mut()).await {
            return ended.ok();
        }
        serving.as_mut().graceful_shutdown();
        serving.await.ok()
    }

    async fn respond(
        self: Arc<Self>,
        connection: Arc<Connection>,
        request: Request<Incoming>,
    ) -> Response {
        let version = request.version();
        let is_head = request.method() == Method::HEAD;
        let answer =
            |request| self.api.clone().answer(connection.clone(), request).map(Ok::<_, Infallible>);
        let Ok(mut response) = match &self.cors {
            Some(cors) => cors.layer(tower::service_fn(answer)).oneshot(request).await,
            None => answer(request).await,
        };
        if !connection.authenticated.is_cancelled() || response.status() == StatusCode::UNAUTHORIZED
        {
            if version == Version::HTTP_2 {
                connection.drain.cancel();
            } else {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        }
        if is_head { response.map(|_| Body::empty()) } else { response }
    }
}
