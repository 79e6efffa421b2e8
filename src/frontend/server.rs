//! Starts the gRPC server, with the standard services for health and reflection.

use std::net::SocketAddr;
use std::sync::Arc;

use slog::{Logger, info};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use super::authorization::Authorization;
use super::middleware::{Middleware, NodeHeaders};
use super::{ApiError, ApiOptions, grpc, health, listener};
use ratoon_core::limits;
use ratoon_node::Health;

#[derive(Debug)]
pub struct Server {
    /// The listen address, with the actual port.
    pub address: SocketAddr,
    /// Ends after shutdown, or with an error.
    pub task: JoinHandle<Result<(), ApiError>>,
}

/// Listens, and serves `routes` to authorized callers. Other protocols share the returned middleware.
pub(super) async fn serve_routes(
    options: ApiOptions,
    routes: Routes,
    authorization: Authorization,
    headers: NodeHeaders,
    probe: impl Fn() -> Health + Send + 'static,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<(Server, Arc<Middleware>), ApiError> {
    let listen = options.listen;
    let refused = |cause| ApiError::Listen { address: listen, cause };
    let reporter = HealthReporter::new();
    health::set_all(&reporter, probe().not_ready.is_none()).await;
    let routes = with_common_services(routes, &reporter)?;

    let tcp = TcpListener::bind(listen).await.map_err(refused)?;
    let address = tcp.local_addr().map_err(refused)?;
    info!(logger, "the API listens"; "address" => address.to_string());
    let middleware = Arc::new(Middleware::new(routes, authorization, headers, &options, logger));
    let serving = listener::serve(tcp, options.tls.into(), middleware.clone(), shutdown.clone());
    let task = tokio::spawn(async move {
        tokio::join!(serving, health::report(reporter, probe, shutdown));
        Ok(())
    });
    Ok((Server { address, task }, middleware))
}

fn with_common_services(routes: Routes, reporter: &HealthReporter) -> Result<Routes, ApiError> {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(grpc::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Each version of the reflection service lists both versions.
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(
                tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
            )
            .include_reflection_service(false)
    };
    let broken = |error: tonic_reflection::server::Error| {
        ApiError::Stopped(format!("the descriptors of the API are damaged: {error}"))
    };
    let bytes_max = limits::ENROLLMENT_MESSAGE_BYTES_MAX;
    let health = HealthServer::new(HealthService::from_health_reporter(reporter.clone()))
        .max_decoding_message_size(bytes_max);
    Ok(routes
        .add_service(health)
        .add_service(reflection().build_v1().map_err(broken)?.max_decoding_message_size(bytes_max))
        .add_service(
            reflection().build_v1alpha().map_err(broken)?.max_decoding_message_size(bytes_max),
        ))
}
