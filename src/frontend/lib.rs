//! What clients connect to: gRPC with reflection and health, HTTP with JSON and the console, and S3.
//!
//! A service validates a request, passes it to the node's `Handle`, and converts the result. It has
//! no state of its own.

mod authorization;
mod budget;
mod coalescing;
pub mod grpc;
mod http;
mod listener;
mod methods;
mod middleware;
pub mod s3;
mod server;
mod services;
mod shares;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use slog::Logger;
use thiserror::Error;
use tokio_util::sync::CancellationToken;

use ratoon_node::Handle;

pub use http::{HttpOptions, openapi};
pub use server::Server;

/// Address and certificates of the API.
#[derive(Clone)]
pub struct ApiOptions {
    /// TCP address; port 0 selects a free one.
    pub listen: SocketAddr,
    /// Must offer the protocol `h2`.
    pub tls: Arc<rustls::ServerConfig>,
    pub requests: Arc<ratoon_node::meters::Requests>,
    pub memory: ratoon_node::MemoryPlan,
}

/// Why the API could not start, or has stopped.
#[derive(Debug, Error)]
pub enum ApiError {
    /// The operator must free the address or configure another.
    #[error("cannot listen for the API on {address}: {cause}")]
    Listen { address: SocketAddr, cause: std::io::Error },
    /// The same for HTTP.
    #[error("cannot listen for HTTP on {address}: {cause}")]
    ListenHttp { address: SocketAddr, cause: std::io::Error },
    /// A bug in ratoon: the node must halt.
    #[error("the API stopped: {0}")]
    Stopped(String),
}

#[derive(Debug)]
pub struct Servers {
    pub grpc: Server,
    pub http: Server,
}

/// Serves until `shutdown`, then rejects new requests and gives those in progress a few seconds.
/// Must be called inside a tokio runtime.
pub async fn serve(
    options: ApiOptions,
    http_options: HttpOptions,
    handle: Handle,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Servers, ApiError> {
    let cluster = handle.cluster();

    let aged = handle.clone();
    let headers = middleware::NodeHeaders {
        data_age_ms: Box::new(move || aged.data_age_ms()),
        endpoints: grpc::endpoints::EndpointsHeader::new(handle.watch_nodes()),
    };
    let probed = handle.clone();
    let probe = move || probed.health();
    let confirming = handle.clone();
    let confirm_denial: authorization::ConfirmDenial = Box::new(move |client| {
        let handle = confirming.clone();
        Box::pin(async move { handle.confirm_denial(client).await })
    });
    let finding = handle.clone();
    let find_client: authorization::FindClient = Box::new(move |certificate| {
        let handle = finding.clone();
        Box::pin(async move { handle.client(certificate).await })
    });
    let authorization = authorization::Authorization { cluster, find_client, confirm_denial };
    let middleware =
        Arc::new(middleware::Middleware::new(authorization, headers, &options, logger.clone()));
    let (routes, services) = services::routes(&handle, middleware.clone(), shutdown.clone());
    let grpc = server::serve_routes(
        options,
        routes,
        middleware.clone(),
        probe,
        logger.clone(),
        shutdown.clone(),
    )
    .await?;
    let http = http::serve(http_options, handle, services, middleware, &logger, shutdown).await?;
    Ok(Servers { grpc, http })
}
