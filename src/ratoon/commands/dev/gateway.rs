//! The HTTP server of `ratoon dev` itself. It listens on loopback, and outlives every node.
//!
//! | request | response |
//! |---|---|
//! | `POST /dev/step`, with the words of a step | when it is done: `message`, `node` and `nodes` |
//! | `POST /dev/check` | the report |
//! | `GET /dev/nodes` | `nodes`: what was done to each |
//! | `GET /v1/...` | that of a node which runs, with the header `Ratoon-Dev` |
//! | any other `GET` | the console |
//!
//! `/dev` needs one of the two access tokens that `ratoon dev` has printed. So neither another user
//! of the machine nor a web page can reach it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::steps::Step;
use ratoon_harness::Ports;
use ratoon_runner::StepError;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use super::directory::Credentials;
use super::session::DevNode;

const REQUESTS_QUEUED_MAX: usize = 16;
/// Timeout of a forwarded request. A node that was paused during a request never responds.
const NODE_SILENCE_MAX: Duration = Duration::from_secs(60);

pub struct Request {
    /// The step to execute; `None` if the request is a check.
    pub step: Option<Step>,
    pub answer: oneshot::Sender<Result<Value, StepError>>,
}

pub struct Gateway {
    pub address: SocketAddr,
    nodes: watch::Sender<Vec<DevNode>>,
    _serving: AbortOnDropHandle<std::io::Result<()>>,
}

struct Shared {
    /// The accepted values of the `Authorization` header, hashed and compared in constant time.
    authorizations: Vec<blake3::Hash>,
    nodes: watch::Receiver<Vec<DevNode>>,
    requests: mpsc::Sender<Request>,
    client: reqwest::Client,
}

impl Gateway {
    /// Listens at the address of the last run, if that is free.
    pub async fn open(
        credentials: &Credentials,
    ) -> Result<(Gateway, mpsc::Receiver<Request>), CliError> {
        let failed = || CliError::file("could not listen on 127.0.0.1");
        let mut ports = Ports::default();
        let candidates: Vec<_> = credentials.gateway.into_iter().chain([ports.draw()]).collect();
        let listener = TcpListener::bind(&candidates[..]).await.map_err(failed())?;
        let address = listener.local_addr().map_err(failed())?;
        let tokens = credentials.console_token.iter().chain([&credentials.token]);
        let (requests, queue) = mpsc::channel(REQUESTS_QUEUED_MAX);
        let nodes = watch::Sender::default();
        let shared = Shared {
            authorizations: tokens
                .map(|token| blake3::hash(format!("Bearer {token}").as_bytes()))
                .collect(),
            nodes: nodes.subscribe(),
            requests,
            client: local_client()
                .read_timeout(NODE_SILENCE_MAX)
                .build()
                .map_err(CliError::defect)?,
        };
        let router = Router::new()
            .route("/dev/step", post(step))
            .route("/dev/check", post(check))
            .route("/dev/nodes", get(list_nodes))
            .route("/v1/{*path}", get(forward))
            .fallback(get(async |uri: Uri| ratoon_frontend::console_page(uri.path())))
            .with_state(Arc::new(shared));
        let serving = tokio::spawn(axum::serve(listener, router).into_future());
        Ok((Gateway { address, nodes, _serving: AbortOnDropHandle::new(serving) }, queue))
    }

    pub fn publish(&self, nodes: Vec<DevNode>) {
        self.nodes.send_replace(nodes);
    }
}

/// An HTTP client for the servers that `ratoon dev` has started on this machine. It does not verify
/// certificates, because a node may have one for a public name.
pub fn local_client() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_danger_accept_invalid_certs(true)
}

/// A problem document, like those of a node.
struct Problem(StatusCode, &'static str, String);

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Problem(status, code, detail) = self;
        let document = json!({"status": status.as_u16(), "code": code, "detail": detail});
        (status, [(header::CONTENT_TYPE, "application/problem+json")], document.to_string())
            .into_response()
    }
}

fn document(value: &Value) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], value.to_string()).into_response()
}

impl Shared {
    fn authenticate(&self, headers: &HeaderMap) -> Result<(), Problem> {
        let given = headers.get(header::AUTHORIZATION).map(|value| blake3::hash(value.as_bytes()));
        if given.is_some_and(|given| self.authorizations.contains(&given)) {
            return Ok(());
        }
        let detail = "faults need a token that `ratoon dev` has printed";
        Err(Problem(StatusCode::FORBIDDEN, "permission_denied", detail.to_owned()))
    }

    async fn ask(&self, step: Option<Step>) -> Result<Response, Problem> {
        let stopping = || unavailable("`ratoon dev` is stopping");
        let (answer, answered) = oneshot::channel();
        self.requests.send(Request { step, answer }).await.map_err(|_| stopping())?;
        let error = match answered.await.map_err(|_| stopping())? {
            Ok(value) => return Ok(document(&value)),
            Err(error) => error,
        };
        let (status, code) = match error {
            StepError::Refused(_) => (StatusCode::CONFLICT, "step_refused"),
            StepError::Missed(_) => (StatusCode::CONFLICT, "fault_missed"),
            StepError::Failed(_) => (StatusCode::INTERNAL_SERVER_ERROR, "local_fault"),
        };
        Err(Problem(status, code, error.to_string()))
    }
}

fn unavailable(detail: &str) -> Problem {
    Problem(StatusCode::SERVICE_UNAVAILABLE, "unavailable", detail.to_owned())
}

async fn step(
    State(shared): State<Arc<Shared>>,
    headers: HeaderMap,
    words: String,
) -> Result<Response, Problem> {
    shared.authenticate(&headers)?;
    let step =
        words.parse().map_err(|problem| Problem(StatusCode::BAD_REQUEST, "usage", problem))?;
    shared.ask(Some(step)).await
}

async fn check(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Result<Response, Problem> {
    shared.authenticate(&headers)?;
    shared.ask(None).await
}

async fn list_nodes(
    State(shared): State<Arc<Shared>>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    shared.authenticate(&headers)?;
    Ok(document(&json!({"nodes": *shared.nodes.borrow()})))
}

/// Forwards to the node with the fewest faults. That node checks the access token.
async fn forward(State(shared): State<Arc<Shared>>, uri: Uri, mut headers: HeaderMap) -> Response {
    let mut nodes = shared.nodes.borrow().clone();
    nodes.retain(|node| node.state.pid.is_some() && !node.state.is_paused);
    nodes.sort_by_key(|node| (node.state.cut_from.len(), !node.state.link.is_empty()));
    headers.remove(header::HOST);
    let mut response = unavailable("no node runs").into_response();
    for node in nodes {
        let request = shared.client.get(format!("{}{uri}", node.url)).headers(headers.clone());
        // A node that has just been killed, or is starting, refuses the connection.
        if let Ok(answer) = request.send().await {
            response = axum::http::Response::from(answer).map(Body::new);
            break;
        }
    }
    response.headers_mut().insert("ratoon-dev", HeaderValue::from_static("1"));
    response
}
