//! Connections to the S3 endpoint. Until one has sent a signed request, its time is short, and it cannot
//! displace those that have.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::{Body, Incoming};
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, EXPECT, HeaderValue};
use hyper::server::conn::http1;
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{HttpResponse, S3Result, s3_error};
use slog::{Logger, info};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::Endpoint;
use super::content::{CONTENT_SHA256, UnsizedBody, text};
use crate::config;
use crate::net::{LogLimit, Slots, accept_tcp, server_tls};
use crate::node::{Handle, spawn};
use ratoon_core::limits::{ANONYMOUS_REQUEST_MS_MAX, API_IDLE_MS_MAX, MIB, S3_CONNECTIONS_MAX};
use ratoon_core::types::{Code, Failure, Name};

pub(super) const IDLE: Duration = Duration::from_millis(API_IDLE_MS_MAX);
/// Enough for the list of 10,000 parts.
const XML_BYTES_MAX: usize = 4 * MIB;
/// How long a signed URL may be valid, and by how much the clock of its signer may be ahead.
const URL_SECONDS_MAX: u64 = 7 * 24 * 3_600;
const SKEW_SECONDS_MAX: u64 = 15 * 60;
/// Extensions of Ceph. The library would ignore them.
const UNSUPPORTED_PARAMETERS: [&str; 3] = ["allow-unordered", "read-stats", "usage"];

/// Cancelled when a request of the connection has a valid signature.
#[derive(Clone, Default)]
pub(super) struct Authenticated(pub CancellationToken);

struct NamespaceNames;

impl NameValidation for NamespaceNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        Name::parse("bucket", name).is_ok()
    }
}

/// Serves until the result is dropped. None: the endpoint is not configured.
pub async fn serve(
    settings: &config::S3,
    handle: Handle,
    logger: Logger,
) -> Result<Option<BoxFuture<'static, Result<(), Failure>>>, Failure> {
    if settings.listen.is_empty() {
        return Ok(None);
    }
    let unusable = |problem: String| {
        Failure::new(Code::LocalFault, format!("cannot serve S3 on {}: {problem}", settings.listen))
            .hint("check the section [s3] of ratoon.toml")
    };
    let tls = match (settings.certificate_file.as_str(), settings.key_file.as_str()) {
        ("", "") => None,
        (certificate, key) => {
            Some(TlsAcceptor::from(server_tls(certificate, key).map_err(unusable)?))
        }
    };
    let address =
        settings.listen.parse::<SocketAddr>().map_err(|error| unusable(error.to_string()))?;
    let tcp = TcpListener::bind(address).await.map_err(|error| unusable(error.to_string()))?;
    info!(logger, "S3 listens"; "address" => %tcp.local_addr().unwrap_or(address), "tls" => tls.is_some());
    let (mut builder, mut limits) =
        (S3ServiceBuilder::new(Endpoint(handle.clone())), S3Config::default());
    limits.xml_max_body_size = XML_BYTES_MAX;
    builder.set_config(Arc::new(StaticConfigProvider::new(limits.into())));
    builder.set_auth(Endpoint(handle.clone()));
    builder.set_access(Endpoint(handle));
    builder.set_validation(NamespaceNames);
    Ok(Some(spawn(accept_all(tcp, tls, builder.build(), LogLimit::new(logger, 1)))))
}

async fn accept_all(
    tcp: TcpListener,
    tls: Option<TlsAcceptor>,
    service: S3Service,
    log: LogLimit,
) -> Result<(), Failure> {
    let (anonymous, known) = (
        Slots::new(S3_CONNECTIONS_MAX, ANONYMOUS_REQUEST_MS_MAX),
        Arc::new(Semaphore::new(S3_CONNECTIONS_MAX)),
    );
    let mut connections = JoinSet::new();
    loop {
        let (socket, from) = accept_tcp(&tcp, &log).await;
        while connections.try_join_next().is_some() {}
        let (slot, known, authenticated) =
            (anonymous.take(from.ip()), known.clone(), Authenticated::default());
        let mut serving =
            Box::pin(converse(socket, tls.clone(), service.clone(), authenticated.clone()));
        // An error of the connection concerns only the client, which sees it, too.
        connections.spawn(async move {
            if let Some(None) = slot.run(authenticated.0.run_until_cancelled(&mut serving)).await
                && let Ok(_permit) = known.try_acquire()
            {
                serving.await;
            }
        });
    }
}

async fn converse(
    socket: TcpStream,
    tls: Option<TlsAcceptor>,
    service: S3Service,
    authenticated: Authenticated,
) -> Option<()> {
    socket.set_nodelay(true).ok()?;
    // Ends a download whose client takes nothing.
    socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(5 * IDLE)).ok()?;
    let stream = match tls {
        Some(tls) => Either::Left(tls.accept(socket).await.ok()?),
        None => Either::Right(socket),
    };
    let answering = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(authenticated.clone());
        answer(service.clone(), request)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .serve_connection(TokioIo::new(stream), answering)
        .await
        .ok()
}

fn parameter(uri: &Uri, wanted: &str) -> Option<String> {
    let mut query = url::form_urlencoded::parse(uri.query()?.as_bytes());
    query.find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned())
}

/// Refuses what the library would accept, but must not.
fn screen(request: &Request<Incoming>) -> S3Result<()> {
    let (uri, headers) = (request.uri(), request.headers());
    let begins = |name, start: &str| {
        headers
            .get(name)
            .is_some_and(|it| it.as_bytes().to_ascii_lowercase().starts_with(start.as_bytes()))
    };
    // The library would keep a whole form in memory before it checks the signature.
    if request.method() == Method::POST && begins(CONTENT_TYPE, "multipart/form-data") {
        return Err(s3_error!(NotImplemented, "upload with a signed PUT instead of a form"));
    }
    // It skips values that are not UTF-8. It must verify the very headers that this module reads.
    let is_repeated = |name: &str| headers.get_all(name).iter().count() > 1;
    if headers.values().any(|it| std::str::from_utf8(it.as_bytes()).is_err())
        || [AUTHORIZATION.as_str(), CONTENT_SHA256].into_iter().any(is_repeated)
    {
        return Err(s3_error!(InvalidRequest, "a header is repeated, or is not UTF-8"));
    }
    // It does not check the date of version 2, so anybody could repeat such a request for ever.
    let is_complete = begins(AUTHORIZATION, "aws4-")
        && ["x-amz-date", CONTENT_SHA256].iter().all(|it| headers.contains_key(*it));
    if headers.contains_key(AUTHORIZATION) && !is_complete {
        return Err(s3_error!(
            NotImplemented,
            "sign with version 4, x-amz-date and {CONTENT_SHA256}"
        ));
    }
    let exceeds = |name, max: u64| {
        parameter(uri, name).is_some_and(|it| !it.parse().is_ok_and(|seconds: u64| seconds <= max))
    };
    let now = time::OffsetDateTime::now_utc().unix_timestamp().unsigned_abs();
    if exceeds("X-Amz-Expires", URL_SECONDS_MAX)
        || exceeds("Expires", now + URL_SECONDS_MAX + SKEW_SECONDS_MAX)
    {
        return Err(s3_error!(AccessDenied, "a signed URL is valid for 0 to 7 days"));
    }
    match UNSUPPORTED_PARAMETERS.iter().find(|it| parameter(uri, it).is_some()) {
        Some(name) => Err(s3_error!(NotImplemented, "the parameter {name} is not supported")),
        None => Ok(()),
    }
}

/// The library refuses an upload of unknown length. So it gets an empty body instead.
fn divert_body(request: Request<Incoming>) -> Request<s3s::Body> {
    let (mut head, body) = request.into_parts();
    let is_framed =
        text(&head.headers, CONTENT_SHA256).is_some_and(|it| it.starts_with("STREAMING"));
    if head.method != Method::PUT || body.size_hint().exact().is_some() || is_framed {
        return Request::from_parts(head, body.into());
    }
    head.extensions.insert(UnsizedBody(Arc::new(Mutex::new(Some(s3s::Body::from(body).into())))));
    Request::from_parts(head, s3s::Body::empty())
}

async fn answer(
    service: S3Service,
    request: Request<Incoming>,
) -> Result<HttpResponse, Infallible> {
    let has_body = matches!(*request.method(), Method::PUT | Method::POST);
    // Without a body, hyper sends no "100 Continue". Then boto3 misreads the next answer on the connection.
    let is_empty = request.headers().contains_key(EXPECT) && request.body().is_end_stream();
    let has_attributes = request.headers().contains_key("x-amz-object-attributes");
    let response = match screen(&request) {
        Ok(()) => service.call(divert_body(request)).await.ok(),
        Err(refusal) => refusal.to_http_response().ok(),
    };
    let mut response = response.unwrap_or_else(|| {
        let mut failed = HttpResponse::default();
        *failed.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        failed
    });
    let (id, is_error) = (rand::random::<u64>(), !response.status().is_success());
    if let Some(xml) = response.body().bytes().filter(|_| has_attributes || is_error) {
        let xml = String::from_utf8_lossy(&xml);
        let amended = match is_error {
            true => xml.replace("</Error>", &format!("<RequestId>{id}</RequestId></Error>")),
            // Only this answer has an ETag without quotes, which the library cannot write.
            false => xml.replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>"),
        };
        *response.body_mut() = amended.into();
    }
    if is_empty || (has_body && is_error) {
        // The body may be unread, and the client may not send it.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response.headers_mut().insert("x-amz-request-id", id.into());
    Ok(response)
}

/// The names that a signature of version 4 covers, separated by `;`. Version 2 covers all `x-amz-` headers.
pub(super) fn signed_headers(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    if parameter(uri, "X-Amz-Signature").is_some() {
        return Some(parameter(uri, "X-Amz-SignedHeaders").unwrap_or_default());
    }
    let (_, names) =
        text(headers, AUTHORIZATION.as_str())?.rsplit_once("SignedHeaders=").unwrap_or_default();
    names.split(',').next().map(str::to_owned)
}
