//! The HTTP API with JSON, and the metrics and probes on the same port.
//!
//! A route only translates: it calls the gRPC services in this process, and passes the same middleware. So
//! both protocols have the same rights, limits and failures.
//!
//! | to | see |
//! |---|---|
//! | add a route, which also adds it to `/openapi.json` | `routes.rs` |
//! | serve the files of the console | `console.rs` |
//! | accept connections | `listener.rs` |
//! | read paths, headers and bodies | `call.rs`, `input.rs` |
//! | write responses and failures | `output.rs`, `problem.rs` |

mod call;
mod changes;
mod collections;
mod console;
mod content;
mod diff;
mod events;
mod input;
mod json;
mod listener;
mod monitoring;
mod openapi;
mod output;
mod problem;
mod records;
mod route;
mod routes;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use ratoon_core::types::{BearerToken, Code, Failure, RegisteredClient};
use slog::{Logger, info};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::call::Call;
use self::input::RequestBody;
use self::listener::Connection;
pub use self::openapi::openapi;
use self::problem::Problem;
use self::route::{Matched, Route};
use super::budget::{Budget, Metered};
use super::methods::Effect;
use super::middleware::{Caller, Middleware};
use super::services::Services;
use super::{ApiError, Server};
use ratoon_node::Handle;
use ratoon_node::meters::{Protocol, trace};

const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const INDEX: &str = "ratoon: /console/, /openapi.json, /v1/..., /metrics, /healthz, /readyz\n";

#[derive(Clone)]
pub struct HttpOptions {
    /// TCP address; port 0 selects a free one.
    pub listen: SocketAddr,
    /// None: plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    pub is_behind_tls_proxy: bool,
    /// As browsers send them.
    pub cors_origins: Vec<String>,
}

/// What all requests share.
struct Api {
    options: HttpOptions,
    handle: Handle,
    services: Services,
    middleware: Arc<Middleware>,
    routes: Vec<Route>,
}

/// Listens, and serves until `shutdown`.
pub(super) async fn serve(
    options: HttpOptions,
    handle: Handle,
    services: Services,
    middleware: Arc<Middleware>,
    logger: &Logger,
    shutdown: CancellationToken,
) -> Result<Server, ApiError> {
    let refused = |cause| ApiError::ListenHttp { address: options.listen, cause };
    let tcp = TcpListener::bind(options.listen).await.map_err(refused)?;
    let address = tcp.local_addr().map_err(refused)?;
    info!(logger, "HTTP listens"; "address" => address.to_string(), "tls" => options.tls.is_some());
    let api = Arc::new(Api { options, handle, services, middleware, routes: routes::all() });
    let task = tokio::spawn(async move {
        listener::serve(tcp, api, shutdown).await;
        Ok(())
    });
    Ok(Server { address, task })
}

impl Api {
    async fn answer(
        self: Arc<Self>,
        connection: Arc<Connection>,
        request: Request<Incoming>,
    ) -> Response {
        let (head, body) = request.into_parts();
        if let Some(page) = self.page(&connection, &head).await {
            return page.unwrap_or_else(Problem::into_response);
        }
        let expects_events = events::are_accepted(&head.headers);
        let serving = async {
            let matched = route::find(&self.routes, &head.method, head.uri.path())
                .inspect_err(note_problem)?;
            let is_event_stream = matched.route.is_event_stream;
            match self
                .clone()
                .call(&connection, matched, head, body)
                .await
                .inspect_err(note_problem)
            {
                Err(problem) if is_event_stream && expects_events => Ok(events::refusal(problem)),
                answer => answer,
            }
        };
        self.middleware
            .requests
            .measure(Protocol::Http, serving)
            .await
            .unwrap_or_else(Problem::into_response)
    }

    /// The paths outside the API. None: the request is for none of them.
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
            "/readyz" => Ok(match self.handle.health().not_ready {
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

    /// Metrics name collections and backups. So they need a token once the listener is set up for the public.
    async fn metrics(&self, connection: &Connection, head: &Parts) -> Result<Response, Problem> {
        if self.is_encrypted() {
            self.authenticate(connection, head, false).await?.1.require_operate()?;
        }
        Ok(([(CONTENT_TYPE, METRICS_TYPE)], self.handle.metrics()).into_response())
    }

    /// Authenticates a request, runs its route, and logs the result.
    async fn call(
        self: Arc<Self>,
        connection: &Connection,
        Matched { route, parameters }: Matched<'_>,
        head: Parts,
        body: Incoming,
    ) -> Result<Response, Problem> {
        let middleware = &self.middleware;
        let from = connection.info.address;
        let method = middleware.methods[&route.rule];
        trace::note_method(route.name, method.pace);
        let authenticating = self.authenticate(connection, &head, route.is_event_stream);
        let (token, client) = authenticating.await.inspect_err(|failure| {
            middleware.log_request(from, None, &route.rule, Effect::Nothing, Some(failure));
        })?;
        trace::note_client(&client.name);
        let share = middleware.shares.of(&client.name);
        connection.count_in(&share)?;
        let budget = Budget::new(&share, connection.info.clone())?;
        let caller = Caller::new(Arc::new(client), budget.clone());
        let frames = Metered { body, budget: Some(budget.clone()) };
        let body = RequestBody { frames, version: head.version };
        let call = Call { api: self.clone(), caller: caller.clone(), token, head, parameters };
        let work = route.run(call, body);
        let is_denied = |done: &Result<_, Problem>| {
            done.as_ref().is_err_and(|problem| problem.failure().code == Code::PermissionDenied)
        };
        let done = middleware.perform(Some(&caller), method, work, is_denied).await;
        let done = done.unwrap_or_else(|failure| Err(failure.into()));
        budget.release_request();
        let failure = done.as_ref().err().map(Problem::failure);
        middleware.log_request(from, Some(&caller.name), &route.rule, method.effect, failure);
        done
    }

    /// `may_be_in_query`: an `EventSource` of a browser cannot send headers.
    async fn authenticate(
        &self,
        connection: &Connection,
        head: &Parts,
        may_be_in_query: bool,
    ) -> Result<(BearerToken, RegisteredClient), Failure> {
        if !self.is_encrypted() && !connection.info.address.ip().to_canonical().is_loopback() {
            let message =
                "this node accepts access tokens over plain HTTP only from its own machine";
            let hint = "set http.certificate_file and http.key_file, or http.behind_tls_proxy; revoke a token \
                        that has crossed the network";
            return Err(Failure::new(Code::Unauthenticated, message).hint(hint));
        }
        let token = token_of(head, may_be_in_query)?;
        let client = self.handle.bearer(&token).await?;
        Ok((token, client))
    }

    fn is_encrypted(&self) -> bool {
        self.options.tls.is_some() || self.options.is_behind_tls_proxy
    }
}

fn note_problem(problem: &Problem) {
    trace::note_failure(Some(problem.failure().code));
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
