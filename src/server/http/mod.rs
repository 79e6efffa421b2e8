//! HTTP server with Prometheus metrics and health probes. Read-only.
//!
//! It has no encryption or authentication. By default it therefore listens only on loopback, and it
//! never exposes records.

use std::net::SocketAddr;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use slog::{Logger, info, warn};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::net::{LogLimit, Slots, accept_tcp};
use crate::node::{Handle, Health};
use ratoon_core::limits;

/// The content type of the text that prometheus-client writes.
const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Debug, Error)]
pub enum HttpError {
    /// The operator must free the address or configure another.
    #[error("cannot listen for HTTP on {address}: {cause}")]
    Listen { address: SocketAddr, cause: std::io::Error },
}

#[derive(Debug)]
pub struct Server {
    /// The listen address, with the actual port.
    pub address: SocketAddr,
    /// Ends after shutdown.
    pub task: JoinHandle<()>,
}

/// Listens on `listen` (port 0: a free port) and serves until `shutdown`.
pub async fn serve(
    listen: SocketAddr,
    handle: Handle,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Server, HttpError> {
    let metrics = {
        let handle = handle.clone();
        move || handle.metrics()
    };
    serve_router(listen, router(metrics, move || handle.health()), logger, shutdown).await
}

async fn serve_router(
    listen: SocketAddr,
    router: Router,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Server, HttpError> {
    let refused = |cause| HttpError::Listen { address: listen, cause };
    let tcp = TcpListener::bind(listen).await.map_err(refused)?;
    let address = tcp.local_addr().map_err(refused)?;
    info!(logger, "HTTP listens"; "address" => address.to_string());
    let task = tokio::spawn(async move {
        // Probes and scrapes repeat at short intervals, so they need no graceful shutdown.
        shutdown.run_until_cancelled(accept_all(tcp, router, logger)).await;
    });
    Ok(Server { address, task })
}

/// Answers one request on each connection.
async fn accept_all(tcp: TcpListener, router: Router, logger: Logger) {
    let slots = Slots::new(limits::HTTP_CONNECTIONS_MAX, limits::HTTP_CONNECTION_MS_MAX);
    let log = LogLimit::new(logger, 1);
    loop {
        let (socket, from) = accept_tcp(&tcp, &log).await;
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(limits::API_HEADER_BYTES_MAX as usize)
            .serve_connection(TokioIo::new(socket), TowerToHyperService::new(router.clone()));
        let (slot, log) = (slots.take(from.ip()), log.clone());
        tokio::spawn(async move {
            // An error of the connection concerns only the peer, which sees it, too.
            if slot.run(connection).await.is_none()
                && let Some(logger) = log.admit("HTTP connection")
            {
                warn!(logger, "closed an HTTP connection: it took too long, or too many are open";
                    "from" => %from);
            }
        });
    }
}

/// Takes functions instead of a `Handle`, so that tests need no node.
fn router(
    metrics: impl Fn() -> String + Clone + Send + Sync + 'static,
    health: impl Fn() -> Health + Clone + Send + Sync + 'static,
) -> Router {
    let show_metrics = move || async move { ([(header::CONTENT_TYPE, METRICS_TYPE)], metrics()) };
    let ready = move || async move {
        match health().not_ready {
            None => (StatusCode::OK, "ready\n".to_owned()),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
        }
    };
    Router::new()
        .route("/", get(|| async { "ratoon: /metrics, /healthz, /readyz\n" }))
        .route("/metrics", get(show_metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(ready))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    async fn ask(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let text = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn metrics_and_probes_are_served_and_everything_else_is_refused() {
        let working = Arc::new(AtomicBool::new(false));
        let health = {
            let working = Arc::clone(&working);
            move || Health {
                not_ready: (!working.load(Ordering::Relaxed))
                    .then(|| "its snapshot is on the way".into()),
            }
        };
        let shutdown = CancellationToken::new();
        let listen = "127.0.0.1:0".parse().unwrap();
        let router = router(|| "raft_term 3\n# EOF\n".to_owned(), health);
        let logger = Logger::root(slog::Discard, slog::o!());
        let server = serve_router(listen, router, logger, shutdown.clone()).await.unwrap();

        let metrics = ask(server.address, "GET /metrics").await;
        assert!(metrics.starts_with("HTTP/1.1 200") && metrics.ends_with("raft_term 3\n# EOF\n"));
        assert!(metrics.contains(METRICS_TYPE));
        assert!(ask(server.address, "GET /healthz").await.starts_with("HTTP/1.1 200"));
        let not_ready = ask(server.address, "GET /readyz").await;
        assert!(not_ready.starts_with("HTTP/1.1 503") && not_ready.contains("on the way"));
        working.store(true, Ordering::Relaxed);
        assert!(ask(server.address, "GET /readyz").await.starts_with("HTTP/1.1 200"));
        assert!(ask(server.address, "POST /readyz").await.starts_with("HTTP/1.1 405"));
        assert!(ask(server.address, "GET /nothing").await.starts_with("HTTP/1.1 404"));

        shutdown.cancel();
        let ended = tokio::time::timeout(Duration::from_secs(5), server.task).await;
        assert!(ended.unwrap().is_ok());
    }
}
