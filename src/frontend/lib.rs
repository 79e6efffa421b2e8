//! What clients connect to: gRPC with reflection and health, HTTP with JSON and the console, and S3.
//!
//! All three protocols run on one `pipeline`, which has the rules for connections and requests. A service
//! validates a request, passes it to the node's `Handle`, and converts the result.

mod content;
mod gateway;
mod grpc;
mod http;
mod methods;
mod pipeline;
mod s3;
mod services;
#[cfg(test)]
mod testing;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use ratoon_net::cors;
use ratoon_node::meters::Protocol;
use ratoon_node::{Handle, MemoryPlan};
use slog::Logger;
use thiserror::Error;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use self::gateway::serve_gateway;
use self::grpc::endpoints::EndpointsHeader;
use self::grpc::server::{Grpc, standard_services};
pub use self::http::{console_page, openapi};
use self::pipeline::{Pipeline, Transport, listen};

/// The listeners of a node.
pub struct Options {
    /// The gRPC listener. Its TLS configuration must offer the protocol `h2`, and ask for client
    /// certificates.
    pub grpc: Endpoint,
    pub http: Endpoint,
    pub s3: Option<Endpoint>,
    /// Whether a proxy terminates TLS, so that HTTP and S3 serve other machines without a
    /// certificate.
    pub is_behind_tls_proxy: bool,
    /// Web pages of these origins may call HTTP and S3.
    pub cors_origins: Vec<String>,
    pub memory: MemoryPlan,
    /// A connection is closed if its client neither answers a ping nor reads pending bytes for this
    /// time.
    pub idle_timeout: Duration,
}

impl Options {
    fn is_encrypted(&self, endpoint: &Endpoint) -> bool {
        endpoint.tls.is_some() || self.is_behind_tls_proxy
    }
}

pub struct Endpoint {
    /// TCP address; port 0 selects a free one.
    pub address: SocketAddr,
    /// The TLS configuration; `None` for no encryption.
    pub tls: Option<Arc<rustls::ServerConfig>>,
}

/// An address could not be bound. The operator must free the address or configure another.
#[derive(Debug, Error)]
#[error("cannot listen for {protocol} on {address}: {cause}")]
pub struct ListenError {
    pub protocol: &'static str,
    pub address: SocketAddr,
    pub cause: std::io::Error,
}

/// The running listeners. Their addresses have the actual ports.
pub struct Listeners {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    /// The task that serves all listeners. It ends after the shutdown.
    pub task: JoinHandle<()>,
}

/// Serves until `shutdown`, then rejects new requests and gives those in flight a few seconds.
/// Must be called inside a tokio runtime.
pub async fn serve(
    options: Options,
    handle: Handle,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Listeners, ListenError> {
    let requests = handle.requests().clone();
    let pipeline = Pipeline::new(
        Box::new(handle.clone()),
        requests,
        &options.memory,
        options.idle_timeout,
        logger,
    );
    let services = services::Services::start(handle.clone(), &options.memory, shutdown.clone());
    let probed = handle.clone();
    let reporter = grpc::health::start(move || probed.health(), shutdown.clone()).await;
    let aged = handle.clone();
    let grpc = Arc::new(Grpc {
        services: Box::new(services.clone()),
        standard: standard_services(&reporter),
        endpoints: EndpointsHeader::new(handle.watch_nodes()),
        data_age_ms: Box::new(move || aged.data_age_ms()),
    });
    let http = Arc::new(http::Http::new(&options, handle.clone(), services));
    let is_s3_encrypted = options.s3.as_ref().is_some_and(|s3| options.is_encrypted(s3));
    let transport = |kind, Endpoint { address, tls }, cors| Transport { kind, address, tls, cors };

    let for_grpc = transport(Protocol::Grpc, options.grpc, None);
    let (grpc, serving_grpc) = listen(&pipeline, for_grpc, grpc, &shutdown).await?;
    let for_http =
        transport(Protocol::Http, options.http, cors(&options.cors_origins, http::EXPOSED_HEADERS));
    let (http, serving_http) = listen(&pipeline, for_http, http, &shutdown).await?;
    let mut serving = vec![serving_grpc, serving_http];
    if let Some(endpoint) = options.s3 {
        let for_s3 =
            transport(Protocol::S3, endpoint, cors(&options.cors_origins, tower_http::cors::Any));
        let server = Arc::new(s3::Server::new(handle, is_s3_encrypted));
        let (_, serving_s3) = listen(&pipeline, for_s3, server, &shutdown).await?;
        // S3 reads the state in the tasks of its connections, so they run on the threads that may block.
        serving.push(ratoon_node::spawn(serving_s3.map(Ok)).map(drop).boxed());
    }
    let task = tokio::spawn(futures::future::join_all(serving).map(drop));
    Ok(Listeners { grpc, http, task })
}
