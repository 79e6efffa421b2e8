//! The gRPC API: all services, reflection and health, on one TLS port.
//!
//! A service validates a request, passes it to the node's `Handle`, and converts the result. It has
//! no state of its own.

mod answers;
mod authorization;
mod budget;
mod codec;
mod health;
mod listener;
mod methods;
mod pool;
mod server;
mod services;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use slog::Logger;
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::node::Handle;
use ratoon_client::status::DATA_AGE_HEADER;
use ratoon_core::types::Name;

pub mod grpc {
    #![allow(clippy::all, clippy::too_many_lines)]
    tonic::include_proto!("ratoon.v1");

    pub const FILE_DESCRIPTOR_SET: &[u8] =
        include_bytes!(concat!(env!("OUT_DIR"), "/api_descriptors.bin"));
}

pub use server::Server;

/// Address and certificates of the API.
#[derive(Clone)]
pub struct ApiOptions {
    /// TCP address; port 0 selects a free one.
    pub listen: SocketAddr,
    /// Must offer the protocol `h2`.
    pub tls: Arc<rustls::ServerConfig>,
}

/// Why the API could not start, or has stopped.
#[derive(Debug, Error)]
pub enum ApiError {
    /// The operator must free the address or configure another.
    #[error("cannot listen for the API on {address}: {cause}")]
    Listen { address: SocketAddr, cause: std::io::Error },
    /// A bug in ratoon: the node must halt.
    #[error("the API stopped: {0}")]
    Stopped(String),
}

/// Adds the age of this node's data to every response. It matters to callers with stale reads.
fn with_data_age(routes: Routes, handle: Handle) -> Routes {
    let layer = axum::middleware::map_response(move |mut response: axum::response::Response| {
        if let Some(age_ms) = handle.data_age_ms() {
            response.headers_mut().insert(DATA_AGE_HEADER, age_ms.into());
        }
        std::future::ready(response)
    });
    Routes::from(routes.into_axum_router().layer(layer))
}

/// Serves until `shutdown`, then rejects new requests and gives those in progress a few seconds.
/// Must be called inside a tokio runtime.
pub async fn serve(
    options: ApiOptions,
    handle: Handle,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Server, ApiError> {
    let cluster = handle.cluster();
    let routes = with_data_age(services::routes(&handle, &logger)?, handle.clone());
    let probed = handle.clone();
    let probe = move || probed.health();
    let find_client = Arc::new(move |name: Name, key: [u8; 32]| -> BoxFuture<'static, _> {
        let handle = handle.clone();
        Box::pin(async move { handle.client(&name, &key).await })
    });
    server::serve_routes(options, routes, cluster, find_client, probe, logger, shutdown).await
}
