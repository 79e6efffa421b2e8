//! The middleware that every gRPC, HTTP and S3 request passes through. A protocol only converts
//! between its wire format and the services. Authentication, limits and deadlines are enforced
//! here.
//!
//! ```text
//! listener    accept, TLS, HTTP       descriptors, anonymous slots, CORS
//! http2       one task for a stream   windows, unfinished heads, unread bodies
//! connection  one for each socket     the client's share, revocation, unread responses
//! exchange    one for each request    deadline, panics, access log, metrics
//!   Protocol    finds the method and the credential
//! admission   returns the `Caller`    permissions, memory budget
//!   service     does the work
//! body        both directions         each byte counts until it is dropped
//! ```
//!
//! The types enforce this order. `listen` is the only way to a socket, every service needs a
//! `Caller`, and only the `Admission` that an `Exchange` hands out can make one.

mod access_log;
mod body;
mod budget;
mod coalescing;
mod connection;
mod exchange;
mod heads;
mod http2;
mod intake;
mod listener;
mod shares;
mod unread;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures::future::BoxFuture;
use hyper::Request;
use ratoon_api::limits::ANONYMOUS_REQUEST_TIMEOUT;
use ratoon_api::panics;
use ratoon_core::admin;
use ratoon_model::limits;
use ratoon_model::types::{ClusterId, Failure, RegisteredClient};
use ratoon_net::{ClientCertificate, Slots, Validity};
use ratoon_node::meters::Requests;
use ratoon_node::{Handle, MemoryPlan};
use slog::Logger;

use self::access_log::AccessLog;
pub(crate) use self::body::{RequestBody, holding};
pub(crate) use self::budget::{AnswerBuffer, Budget, exhausted};
pub(crate) use self::connection::Connection;
pub(crate) use self::exchange::{Admission, Caller, Exchange};
pub(crate) use self::listener::{Transport, listen};
use self::shares::Shares;
pub(crate) use self::shares::{Resource, Units};

/// Further requests of all anonymous connections that wait for their turn.
const ANONYMOUS_WAITING_MAX: usize = 64;
/// Lifetime of an anonymous gRPC connection. It takes requests only in its first five seconds.
const ANONYMOUS_CONNECTION_LIFETIME: Duration =
    ANONYMOUS_REQUEST_TIMEOUT.saturating_add(Duration::from_secs(10));

/// gRPC, HTTP or S3.
#[tonic::async_trait]
pub(crate) trait Protocol: Send + Sync {
    async fn respond(&self, exchange: &Arc<Exchange>, request: Request<RequestBody>) -> Response;
}

/// The clients of the cluster. `Handle` and `admin` document the methods.
#[tonic::async_trait]
pub(crate) trait Registry: Send + Sync {
    fn cluster(&self) -> ClusterId;

    async fn client(
        &self,
        certificate: &ClientCertificate,
    ) -> Result<(Arc<RegisteredClient>, Validity), Failure>;

    fn confirm_client(&self, client: &RegisteredClient) -> Result<(), Failure>;

    async fn confirm_denial(&self, client: &RegisteredClient) -> Result<(), Failure>;

    fn is_stopping(&self) -> bool {
        false
    }
}

/// What all listeners of a node share.
pub(crate) struct Pipeline {
    registry: Box<dyn Registry>,
    shares: Shares,
    /// Connections that have shown no credential yet.
    newcomers: Slots,
    /// gRPC connections whose handshake had no registered key.
    anonymous: Slots,
    /// Requests that wait for their turn on an anonymous connection.
    waiting: Slots,
    /// Unfinished HTTP/2 heads.
    heads: Slots,
    /// See `Options::idle_timeout`.
    idle_timeout: Duration,
    log: AccessLog,
    requests: Arc<Requests>,
}

impl Pipeline {
    pub fn new(
        registry: Box<dyn Registry>,
        requests: Arc<Requests>,
        memory: &MemoryPlan,
        idle_timeout: Duration,
        logger: Logger,
    ) -> Arc<Pipeline> {
        Arc::new(Pipeline {
            registry,
            shares: Shares::new(memory),
            newcomers: Slots::new(limits::NEW_CONNECTIONS_MAX, limits::ANONYMOUS_REQUEST_TIMEOUT),
            anonymous: Slots::new(limits::ANONYMOUS_CONNECTIONS_MAX, ANONYMOUS_CONNECTION_LIFETIME),
            waiting: Slots::new(ANONYMOUS_WAITING_MAX, limits::ANONYMOUS_REQUEST_TIMEOUT),
            heads: heads::slots(),
            idle_timeout,
            log: AccessLog::new(logger),
            requests,
        })
    }

    /// The idle timeout for HTTP. It is longer than that of a load balancer: if the node closed a
    /// connection first, the balancer could send a request into the closing connection.
    fn http_idle_timeout(&self) -> Duration {
        self.idle_timeout * 5 / 4
    }
}

#[tonic::async_trait]
impl Registry for Handle {
    fn is_stopping(&self) -> bool {
        Handle::is_stopping(self)
    }

    fn cluster(&self) -> ClusterId {
        Handle::cluster(self)
    }

    async fn client(
        &self,
        certificate: &ClientCertificate,
    ) -> Result<(Arc<RegisteredClient>, Validity), Failure> {
        Handle::client(self, certificate).await
    }

    fn confirm_client(&self, client: &RegisteredClient) -> Result<(), Failure> {
        Handle::confirm_client(self, client)
    }

    async fn confirm_denial(&self, client: &RegisteredClient) -> Result<(), Failure> {
        admin::confirm_denial(&self.host(), client).await
    }
}

/// Continues a request on threads that may block. The work is cancelled if the returned future is
/// dropped, and a panic in the work fails only the request.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> BoxFuture<'static, Result<T, Failure>> {
    ratoon_node::spawn(async { panics::contain_future(pin!(work)).await? })
}

/// Continues a request on the blocking pool. A panic in the work fails only the request.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> impl Future<Output = Result<T, Failure>> {
    ratoon_storage::objects::blocking(|| panics::contain(work)?)
}
