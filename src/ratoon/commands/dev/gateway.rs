//! The HTTP server of `ratoon dev` itself. It listens on loopback, and outlives every node.
//!
//! | request | response |
//! |---|---|
//! | `POST /dev/step`, with the words of a step | when it is done: `message`, `node` and `nodes` |
//! | `POST /dev/check` | the report |
//! | `GET /dev/check` | `steps`: what the running check has done so far |
//! | `GET /dev/nodes` | `nodes`: what was done to each |
//! | `GET /v1/...`, `POST /ratoon.v1.SERVICE/METHOD` | that of a node which runs, with the header `Ratoon-Dev` |
//! | any other `GET` | the console |
//!
//! `/dev` needs one of the two access tokens that `ratoon dev` has printed. So neither another user
//! of the machine nor a web page can reach it. Requests pass the same pipeline as at a node, where
//! those without one of these tokens are anonymous.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::steps::Step;
use ratoon_client::Client;
use ratoon_frontend::serve_gateway;
use ratoon_harness::Ports;
use ratoon_model::proto::v1::{AccessToken, ListAccessTokensRequest};
use ratoon_model::types::{BearerToken, Code, Failure};
use ratoon_runner::StepError;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use url::Url;

use super::directory::Credentials;
use super::session::DevNode;

const REQUESTS_QUEUED_MAX: usize = 16;
/// Timeout of a forwarded request. A node that was paused during a request never responds.
const NODE_SILENCE_MAX: Duration = Duration::from_secs(60);
/// How soon the gateway learns that an access token was revoked.
const TOKENS_EVERY: Duration = Duration::from_millis(500);

pub struct Request {
    /// The step to execute; `None` if the request is a check.
    pub step: Option<Step>,
    pub answer: oneshot::Sender<Result<Value, StepError>>,
}

pub struct Gateway {
    pub address: SocketAddr,
    nodes: watch::Sender<Vec<DevNode>>,
    check_steps: watch::Sender<Vec<String>>,
    _tasks: JoinSet<()>,
}

struct Shared {
    /// The hashes of the printed access tokens, which are compared in constant time.
    printed: Vec<blake3::Hash>,
    /// The administrator's access tokens, as the cluster has last listed them.
    listed: watch::Receiver<Vec<AccessToken>>,
    nodes: watch::Receiver<Vec<DevNode>>,
    check_steps: watch::Receiver<Vec<String>>,
    requests: mpsc::Sender<Request>,
    client: reqwest::Client,
}

impl Gateway {
    /// Listens at the address of the last run, if that is free.
    pub async fn open(
        credentials: &Credentials,
        admin: Client,
    ) -> Result<(Gateway, mpsc::Receiver<Request>), CliError> {
        let tokens = credentials.console_token.iter().chain([&credentials.token]);
        let listed = watch::Sender::new(list_tokens(&admin).await?);
        let (requests, queue) = mpsc::channel(REQUESTS_QUEUED_MAX);
        let nodes = watch::Sender::default();
        let check_steps = watch::Sender::default();
        let shared = Arc::new(Shared {
            printed: tokens.map(|token| blake3::hash(token.as_bytes())).collect(),
            listed: listed.subscribe(),
            nodes: nodes.subscribe(),
            check_steps: check_steps.subscribe(),
            requests,
            client: local_client()
                .read_timeout(NODE_SILENCE_MAX)
                .build()
                .map_err(CliError::defect)?,
        });

        let routes = Router::new()
            .route("/dev/step", post(step))
            .route("/dev/check", post(check).get(list_check_steps))
            .route("/dev/nodes", get(list_nodes))
            .route("/v1/{*path}", get(forward))
            .route("/ratoon.v1.{service}/{method}", post(forward))
            .fallback(get(async |uri: Uri| ratoon_frontend::console_page(uri.path())))
            .with_state(shared.clone());
        let is_owner = move |headers: &HeaderMap| shared.authenticate(headers).is_ok();
        let listen = |address| serve_gateway(address, routes.clone(), is_owner.clone());

        let mut ports = Ports::default();
        let mut address = credentials.gateway.unwrap_or_else(|| ports.draw());
        let mut serving = listen(address).await;
        if serving.is_err() {
            address = ports.draw();
            serving = listen(address).await;
        }
        let failed = CliError::file("could not listen on 127.0.0.1");
        let mut tasks = JoinSet::new();
        tasks.spawn(serving.map_err(|error| failed(error.cause))?);
        tasks.spawn(follow_tokens(admin, listed));
        Ok((Gateway { address, nodes, check_steps, _tasks: tasks }, queue))
    }

    pub fn publish(&self, nodes: Vec<DevNode>) {
        self.nodes.send_replace(nodes);
    }

    pub fn publish_check_steps(&self, steps: Vec<String>) {
        self.check_steps.send_replace(steps);
    }
}

/// An HTTP client for the servers that `ratoon dev` has started on this machine. It does not verify
/// certificates, because a node may have one for a public name.
pub fn local_client() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_danger_accept_invalid_certs(true)
}

pub async fn list_tokens(admin: &Client) -> Result<Vec<AccessToken>, Failure> {
    let request = ListAccessTokensRequest { client: "admin".to_owned(), consistency: None };
    Ok(admin.call(request).await?.tokens)
}

/// Whether an access token is among those that the cluster has listed, and has not expired since.
pub fn is_valid(token: &str, listed: &[AccessToken]) -> bool {
    let Ok(token) = token.parse::<BearerToken>() else { return false };
    listed.iter().any(|listed| {
        let expiry = UNIX_EPOCH + Duration::from_millis(listed.expires_unix_ms);
        listed.id == token.id().to_string() && SystemTime::now() < expiry
    })
}

/// Keeps the list of access tokens current. A step cannot ask the cluster itself: it may be the
/// one that brings the nodes back.
async fn follow_tokens(admin: Client, listed: watch::Sender<Vec<AccessToken>>) {
    loop {
        tokio::time::sleep(TOKENS_EVERY).await;
        match list_tokens(&admin).await {
            Ok(tokens) => listed.send_replace(tokens),
            // The administrator was disabled or dropped, which ends its tokens.
            Err(Failure { code: Code::Unauthenticated, .. }) => listed.send_replace(Vec::new()),
            // Without a quorum, nobody can revoke a token, so the last list holds.
            Err(_) => continue,
        };
    }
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
        let given = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = given.and_then(|given| given.strip_prefix("Bearer ")).unwrap_or_default();
        let is_printed = self.printed.contains(&blake3::hash(token.as_bytes()));
        if is_printed && is_valid(token, &self.listed.borrow()) {
            return Ok(());
        }
        let detail = "faults need a token that `ratoon dev` has printed, and that is still valid";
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

async fn list_check_steps(
    State(shared): State<Arc<Shared>>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    shared.authenticate(&headers)?;
    Ok(document(&json!({"steps": *shared.check_steps.borrow()})))
}

async fn list_nodes(
    State(shared): State<Arc<Shared>>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    shared.authenticate(&headers)?;
    Ok(document(&json!({"nodes": *shared.nodes.borrow()})))
}

async fn forward(State(shared): State<Arc<Shared>>, head: Parts, body: Bytes) -> Response {
    let mut response = ask_node(&shared, head, body).await.into_response();
    remove_hop_headers(response.headers_mut());
    response.headers_mut().insert("ratoon-dev", HeaderValue::from_static("1"));
    response
}

/// Sends a request to the node with the fewest faults. That node checks the access token.
async fn ask_node(shared: &Shared, mut head: Parts, body: Bytes) -> Result<Response, Problem> {
    let mut nodes = shared.nodes.borrow().clone();
    nodes.retain(|node| node.state.pid.is_some() && !node.state.is_paused);
    nodes.sort_by_key(|node| (node.state.cut_from.len(), !node.state.link.is_empty()));
    remove_hop_headers(&mut head.headers);

    for node in nodes {
        // A URL resolves `..`, so the node could get a path that no route here has matched.
        let url = Url::parse(&node.url).and_then(|url| url.join(head.uri.path()));
        let Some(mut url) = url.ok().filter(|url| url.path() == head.uri.path()) else {
            let detail = "the path is not in its normal form".to_owned();
            return Err(Problem(StatusCode::BAD_REQUEST, "invalid_argument", detail));
        };
        url.set_query(head.uri.query());

        let request = shared.client.request(head.method.clone(), url).headers(head.headers.clone());
        match request.body(body.clone()).send().await {
            Ok(answer) => return Ok(axum::http::Response::from(answer).map(Body::new)),
            // A node that has just been killed, or is starting, refuses the connection.
            Err(error) if error.is_connect() || head.method != Method::POST => {}
            Err(_) => {
                let detail = "the node has got the request, and has not answered".to_owned();
                return Err(Problem(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", detail));
            }
        }
    }
    Err(unavailable("no node runs"))
}

/// Removes the headers that concern only one connection.
fn remove_hop_headers(headers: &mut HeaderMap) {
    for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING] {
        headers.remove(name);
    }
}
