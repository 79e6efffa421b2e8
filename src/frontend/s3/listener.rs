//! Accepts the HTTP connections of the S3 endpoint, and passes their requests to "the library": the
//! crate `s3s`, which parses them, verifies their signatures, and calls `Endpoint`.
//!
//! A new connection is *anonymous*, and has a short time limit. Its first validly signed request
//! makes it *authenticated*. The two kinds have separate limits (*slots*), so anonymous connections
//! cannot displace authenticated ones.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, EXPECT, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::HttpResponse;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use slog::{Logger, info};
use time::OffsetDateTime;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tower::{Layer, ServiceExt};
use tower_http::cors::{Any, CorsLayer};

use super::{Endpoint, admission, content};
use ratoon_core::limits::{ANONYMOUS_REQUEST_MS_MAX, API_IDLE_MS_MAX, MIB, S3_CONNECTIONS_MAX};
use ratoon_core::types::{Code, Failure, Name};
use ratoon_net::{CertificateFiles, LogLimit, Slots, accept_tcp, cors};
use ratoon_node::meters::{Protocol, Requests, trace};
use ratoon_node::{Handle, spawn};

/// How long the endpoint waits for the head of a request, or for more of its body.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_millis(API_IDLE_MS_MAX);
/// Ends a download whose client has stopped reading.
const SEND_TIMEOUT: Duration = IDLE_TIMEOUT.saturating_mul(5);
/// Enough for the list of 10,000 parts.
const XML_BYTES_MAX: usize = 4 * MIB;

/// Set when a request of the connection has a valid signature. The token serves as a flag that can
/// be awaited; it cancels nothing.
#[derive(Clone, Default)]
pub(super) struct Authenticated(CancellationToken);

impl Authenticated {
    pub fn set(&self) {
        self.0.cancel();
    }
}

#[derive(Clone)]
struct Service {
    library: S3Service,
    requests: Arc<Requests>,
    cors: Option<CorsLayer>,
}

/// Every namespace is a bucket, even if S3 would not permit its name.
struct NamespaceNames;

impl NameValidation for NamespaceNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        Name::parse("bucket", name).is_ok()
    }
}

/// Address and certificate of the S3 endpoint.
pub struct S3Options {
    /// `IP:PORT`.
    pub listen: String,
    /// None: plain HTTP.
    pub certificate: Option<CertificateFiles>,
    /// Web pages of these origins may call the endpoint.
    pub cors_origins: Vec<String>,
}

/// Serves until the result is dropped. Fails if the address or the certificate cannot be used.
pub async fn serve(
    options: S3Options,
    handle: Handle,
    logger: Logger,
) -> Result<BoxFuture<'static, Result<(), Failure>>, Failure> {
    let unusable = |problem: String| {
        Failure::new(Code::LocalFault, format!("cannot serve S3 on {}: {problem}", options.listen))
            .hint("check the section [s3] of ratoon.toml")
    };
    let certificate = options
        .certificate
        .map(|files| files.load(logger.clone()))
        .transpose()
        .map_err(unusable)?;
    certificate.iter().for_each(|certificate| handle.watch_certificate(certificate.clone()));
    let tls = certificate.map(|certificate| TlsAcceptor::from(certificate.server_tls(&[])));
    let address =
        options.listen.parse::<SocketAddr>().map_err(|error| unusable(error.to_string()))?;
    let tcp = TcpListener::bind(address).await.map_err(|error| unusable(error.to_string()))?;
    info!(logger, "S3 listens";
        "address" => %tcp.local_addr().unwrap_or(address), "tls" => tls.is_some());
    let requests = handle.requests().clone();
    let cors = cors(&options.cors_origins, Any);
    let service = Service { requests, cors, library: service(Endpoint { handle }) };
    Ok(spawn(accept_all(tcp, tls, service, LogLimit::new(logger, 1))))
}

fn service(endpoint: Endpoint) -> S3Service {
    let mut limits = S3Config::default();
    limits.xml_max_body_size = XML_BYTES_MAX;
    let mut builder = S3ServiceBuilder::new(endpoint.clone());
    builder.set_config(Arc::new(StaticConfigProvider::new(limits.into())));
    builder.set_auth(endpoint.clone());
    builder.set_access(endpoint);
    builder.set_validation(NamespaceNames);
    builder.build()
}

async fn accept_all(
    tcp: TcpListener,
    tls: Option<TlsAcceptor>,
    service: Service,
    log: LogLimit,
) -> Result<(), Failure> {
    let anonymous_slots = Slots::new(S3_CONNECTIONS_MAX, ANONYMOUS_REQUEST_MS_MAX);
    let authenticated_slots = Arc::new(Semaphore::new(S3_CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    loop {
        let (socket, from) = accept_tcp(&tcp, &log).await;
        // The set keeps a finished task until it is joined.
        while connections.try_join_next().is_some() {}
        let anonymous_slot = anonymous_slots.take(from.ip());
        let authenticated_slots = authenticated_slots.clone();
        let authenticated = Authenticated::default();
        let mut serving =
            Box::pin(serve_connection(socket, tls.clone(), service.clone(), authenticated.clone()));
        connections.spawn(async move {
            // Serve in an anonymous slot until the flag is set, and then go on in an authenticated
            // one.
            let until_signed = async {
                let closed = authenticated.0.run_until_cancelled(&mut serving).await;
                closed.is_none()
            };
            let is_signed = anonymous_slot.run(until_signed).await == Some(true);
            if is_signed && let Ok(_slot) = authenticated_slots.try_acquire() {
                serving.await;
            }
        });
    }
}

/// None: the connection has failed. The error concerns only the client, which sees it too.
async fn serve_connection(
    socket: TcpStream,
    tls: Option<TlsAcceptor>,
    service: Service,
    authenticated: Authenticated,
) -> Option<()> {
    socket.set_nodelay(true).ok()?;
    socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(SEND_TIMEOUT)).ok()?;
    let stream = match tls {
        Some(tls) => Either::Left(tls.accept(socket).await.ok()?),
        None => Either::Right(socket),
    };
    let responder = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(authenticated.clone());
        respond_with_cors(service.clone(), request)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    http.serve_connection(TokioIo::new(stream), responder).await.ok()
}

async fn respond_with_cors(
    service: Service,
    request: Request<Incoming>,
) -> Result<HttpResponse, Infallible> {
    let Some(cors) = service.cors.clone() else { return respond(service, request).await };
    let inner = tower::service_fn(move |request| respond(service.clone(), request));
    cors.layer(inner).oneshot(request).await
}

async fn respond(service: Service, request: Request<Incoming>) -> Result<HttpResponse, Infallible> {
    let amendments = Amendments::for_request(&request);
    let (head, body) = request.into_parts();
    let now_unix_seconds = OffsetDateTime::now_utc().unix_timestamp().unsigned_abs();
    let serving = async {
        // Both calls fail only if the library cannot serialize an error.
        let response = match admission::screen(&head, now_unix_seconds) {
            Ok(()) => service.library.call(content::divert_unsized_body(head, body)).await.ok(),
            Err(refusal) => refusal.0.to_http_response().ok(),
        };
        let response = response.unwrap_or_else(internal_error);
        trace::note_failure(
            code_of(response.status()).map(|code| trace::failure().unwrap_or(code)),
        );
        response
    };
    Ok(amendments.apply(service.requests.measure(Protocol::S3, serving).await, rand::random()))
}

/// For refusals of the library, which are no `Failure`. None: the request has succeeded.
fn code_of(status: StatusCode) -> Option<Code> {
    Some(match status.as_u16() {
        ..400 => return None,
        403 => Code::PermissionDenied,
        404 => Code::RecordNotFound,
        412 => Code::ConditionFailed,
        500 => Code::Internal,
        503 => Code::Unavailable,
        _ => Code::InvalidArgument,
    })
}

fn internal_error() -> HttpResponse {
    let mut response = HttpResponse::default();
    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    response
}

/// Corrections to the library's response that some S3 clients need. They depend on the request.
struct Amendments {
    /// After an error, the body may be unread or never arrive, so the connection must be closed.
    may_have_body: bool,
    /// hyper sends no "100 Continue" for an empty body. Then boto3 misreads the next response on
    /// the connection.
    misses_continue: bool,
    /// Only this response has an ETag without quotes, which the library cannot write.
    is_get_attributes: bool,
}

impl Amendments {
    fn for_request(request: &Request<Incoming>) -> Amendments {
        let headers = request.headers();
        Amendments {
            may_have_body: matches!(*request.method(), Method::PUT | Method::POST),
            misses_continue: headers.contains_key(EXPECT) && request.body().is_end_stream(),
            is_get_attributes: headers.contains_key("x-amz-object-attributes"),
        }
    }

    fn apply(self, mut response: HttpResponse, request_id: u64) -> HttpResponse {
        let is_error = !response.status().is_success();
        if is_error {
            let with_id = format!("<RequestId>{request_id}</RequestId></Error>");
            replace_in_xml(&mut response, "</Error>", &with_id);
        } else if self.is_get_attributes {
            replace_in_xml(&mut response, "<ETag>\"", "<ETag>");
            replace_in_xml(&mut response, "\"</ETag>", "</ETag>");
        }
        let headers = response.headers_mut();
        if self.misses_continue || (self.may_have_body && is_error) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        headers.insert("x-amz-request-id", request_id.into());
        response
    }
}

/// Changes only bodies that are in memory. The content of an object is a stream, and stays as it
/// is.
fn replace_in_xml(response: &mut HttpResponse, old: &str, new: &str) {
    if let Some(xml) = response.body().bytes() {
        *response.body_mut() = String::from_utf8_lossy(&xml).replace(old, new).into();
    }
}
