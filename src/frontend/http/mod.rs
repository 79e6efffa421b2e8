//! The HTTP API, and the console, the metrics and the probes on the same port.
//!
//! Every method of the API is served by one handler, with the Connect protocol. Records, files,
//! watches and locks also have routes that suit curl and browsers. Both only convert a request, and
//! call the services of gRPC on the same pipeline, so they have the same permissions and limits.
//!
//! | for | see |
//! |---|---|
//! | every method | `connect.rs` |
//! | the routes, and `/openapi.json` | `routes.rs` |
//! | their paths, headers, queries and bodies | `call.rs`, `query.rs`, `input.rs` |
//! | responses and failures | `output.rs`, `problem.rs` |

mod call;
mod connect;
mod console;
mod content;
mod events;
#[cfg(test)]
mod fuzz;
mod input;
mod json;
mod locks;
mod openapi;
mod output;
mod patch;
mod problem;
mod query;
mod records;
mod route;
mod routes;

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::header::{self, AUTHORIZATION, CONTENT_TYPE, HeaderName};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode};
use ratoon_core::admin;
use ratoon_model::limits::MIB;
use ratoon_model::types::{BearerToken, Code, Failure, RegisteredClient};
use ratoon_node::Handle;
use tokio::sync::Semaphore;

use self::call::Call;
pub use self::console::page as console_page;
pub use self::openapi::openapi;
use self::problem::Problem;
use self::route::{Matched, Route};
use crate::pipeline::{Admission, Connection, Exchange, Protocol, RequestBody, exhausted, holding};
use crate::services::Services;
use crate::{Options, methods};

/// The headers that pages of other origins may read.
pub(crate) const EXPOSED_HEADERS: [HeaderName; 4] =
    [header::ETAG, header::CONTENT_RANGE, header::ACCEPT_RANGES, header::RETRY_AFTER];
/// Memory for metrics responses that their callers have not read yet. The callers may be anonymous,
/// and so have no budget.
const METRICS_BYTES_MAX: usize = 16 * MIB;
const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const INDEX: &str = "ratoon: /console/, /openapi.json, /v1/..., /ratoon.v1.SERVICE/METHOD, /metrics, /healthz, /readyz\n";

pub(crate) struct Http(Arc<Api>);

/// What all requests share.
struct Api {
    is_encrypted: bool,
    is_on_loopback: bool,
    handle: Handle,
    services: Services,
    routes: Vec<Route>,
    metrics_bytes: Arc<Semaphore>,
}

impl Http {
    pub fn new(options: &Options, handle: Handle, services: Services) -> Http {
        Http(Arc::new(Api {
            is_encrypted: options.is_encrypted(&options.http),
            is_on_loopback: options.http.address.ip().is_loopback(),
            handle,
            services,
            routes: routes::all(),
            metrics_bytes: Semaphore::new(METRICS_BYTES_MAX).into(),
        }))
    }
}

#[tonic::async_trait]
impl Protocol for Http {
    async fn respond(&self, exchange: &Arc<Exchange>, request: Request<RequestBody>) -> Response {
        let api = &self.0;
        let connection = &*exchange.connection;
        let (head, body) = request.into_parts();
        if let Some(page) = api.page(connection, &head).await {
            return page.unwrap_or_else(Problem::into_response);
        }

        if connect::has(head.uri.path()) {
            let encoding = connect::Encoding::of(&head);
            let serve = async |admission: Admission| {
                let method = connect::find(&head)?;
                admission.set_method(methods::Method::of(method));
                let call = api.admit(&admission, connection, head, false).await?;
                connect::serve(method, call, body).await
            };
            let serving = Box::pin(exchange.serve_within_deadline(serve));
            return serving.await.unwrap_or_else(|problem| encoding.refusal(problem));
        }

        let matched = route::find(&api.routes, &head.method, head.uri.path());
        let is_event_stream = matched.as_ref().is_ok_and(|matched| matched.route.is_event_stream);
        let expects_events = is_event_stream && events::are_accepted(&head.headers);
        let serve = async |admission: Admission| {
            let Matched { route, parameters } = matched?;
            admission.set_method(route.rule);
            let call = api.admit(&admission, connection, head, is_event_stream).await?;
            route.run(Call { parameters, ..call }, body).await
        };
        match exchange.serve_within_deadline(serve).await {
            Ok(response) => response,
            Err(problem) if expects_events => events::refusal(problem),
            Err(problem) => problem.into_response(),
        }
    }
}

impl Api {
    /// Admits the client of a request. An `Idempotency-Key` applies to whatever the request writes.
    async fn admit(
        self: &Arc<Self>,
        admission: &Admission,
        connection: &Connection,
        head: Parts,
        may_have_token_in_query: bool,
    ) -> Result<Call, Problem> {
        let client = self.authenticate(connection, &head, may_have_token_in_query).await?;
        let caller = admission.admit(Arc::new(client)).await?;
        let mut call = Call { api: self.clone(), caller, head, parameters: Vec::new() };
        call.caller.session = call.idempotency_key()?;
        Ok(call)
    }

    /// Serves the paths outside the API. Returns `None` if the request is for none of them.
    async fn page(
        &self,
        connection: &Connection,
        head: &Parts,
    ) -> Option<Result<Response, Problem>> {
        const PAGES: [&str; 5] = ["/", "/healthz", "/readyz", "/openapi.json", "/metrics"];
        let path = head.uri.path();
        if !PAGES.contains(&path) && !console::has(path) {
            return None;
        }
        if !matches!(head.method, Method::GET | Method::HEAD) {
            return Some(Err(Problem::method_not_allowed(&[&Method::GET])));
        }
        Some(match path {
            "/" if console::is_wanted(&head.headers) => Ok(console::page("/console")),
            "/" => Ok(INDEX.into_response()),
            "/healthz" => Ok("ok\n".into_response()),
            "/readyz" => Ok(match self.handle.answer_probe().not_ready {
                None => "ready\n".into_response(),
                Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n"))
                    .into_response(),
            }),
            "/openapi.json" => {
                Ok(([(CONTENT_TYPE, "application/json")], Body::from(openapi())).into_response())
            }
            "/metrics" => self.metrics(connection, head).await,
            _ => Ok(console::page(path)),
        })
    }

    /// Serves the metrics, with names only for the grant `operate`. Other callers get nothing if the
    /// listener has TLS, which means that it is set up for the public. Nor do they on a loopback
    /// listener under a foreign host name: a web page can make its own name resolve to that address
    /// (DNS rebinding).
    async fn metrics(&self, connection: &Connection, head: &Parts) -> Result<Response, Problem> {
        let client = self.authenticate(connection, head, false).await;
        let permission = client.and_then(|client| client.require_operate());
        let shows_names = permission.is_ok();
        if self.is_encrypted || (self.is_on_loopback && !names_this_machine(head)) {
            permission?;
        }
        let text = self.handle.metrics(shows_names);
        let bytes = text.len().min(METRICS_BYTES_MAX) as u32;
        let reserved =
            self.metrics_bytes.clone().try_acquire_many_owned(bytes).map_err(|_| exhausted())?;
        Ok(([(CONTENT_TYPE, METRICS_TYPE)], holding(text.into(), reserved)).into_response())
    }

    /// Finds the client of the request's access token. `may_be_in_query` also accepts the token as
    /// a query parameter, because a browser's `EventSource` cannot send headers.
    async fn authenticate(
        &self,
        connection: &Connection,
        head: &Parts,
        may_be_in_query: bool,
    ) -> Result<RegisteredClient, Failure> {
        if !connection.is_private(self.is_encrypted) {
            let message =
                "this node accepts access tokens over plain HTTP only from its own machine";
            let hint = "set http.certificate_file and http.key_file, or http.behind_tls_proxy; revoke a token \
                        that has crossed the network";
            return Err(Failure::new(Code::Unauthenticated, message).hint(hint));
        }
        let token = token_of(head, may_be_in_query)?;
        admin::authenticate_bearer(&self.handle.host(), &token).await
    }
}

fn names_this_machine(head: &Parts) -> bool {
    let authority = match (head.uri.authority(), head.headers.get(header::HOST)) {
        (Some(authority), _) => Ok(authority.clone()),
        (None, Some(host)) => Authority::try_from(host.as_bytes()),
        // Browsers always send a host name.
        (None, None) => return true,
    };
    authority.is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<IpAddr>().is_ok()
    })
}

fn token_of(head: &Parts, may_be_in_query: bool) -> Result<BearerToken, Failure> {
    let header =
        head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    if let Some((_, token)) = header.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) {
        return token.trim().parse();
    }
    let query = if may_be_in_query { head.uri.query().unwrap_or_default() } else { "" };
    match url::form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "access_token") {
        Some((_, token)) => token.parse(),
        None => Err(Failure::new(Code::Unauthenticated, "the request has no access token").hint(
            "send `Authorization: Bearer TOKEN`; `ratoon client token create CLIENT` makes a token",
        )),
    }
}
