//! The gRPC server: TLS, limits, authorization, health, reflection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use slog::{Logger, info};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server as TonicServer;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use super::authorization::{Authorization, FindClient, authorize};
use super::{ApiError, ApiOptions, grpc, health, listener};
use crate::node::Health;
use ratoon_core::limits;
use ratoon_core::types::{ClusterId, causes};

/// Time for requests in progress at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// Keepalive interval of an idle connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Keepalive timeout, after which the connection is closed.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
const STREAM_WINDOW_BYTES: u32 = 2 * limits::MIB as u32;
const CONNECTION_WINDOW_BYTES: u32 = 8 * limits::MIB as u32;

#[derive(Debug)]
pub struct Server {
    /// The listen address, with the actual port.
    pub address: SocketAddr,
    /// Ends after shutdown, or with an error.
    pub task: JoinHandle<Result<(), ApiError>>,
}

/// Listens, and serves `routes` to callers with a certificate of `cluster`.
pub(super) async fn serve_routes(
    options: ApiOptions,
    routes: Routes,
    cluster: ClusterId,
    find_client: FindClient,
    probe: impl Fn() -> Health + Send + 'static,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Server, ApiError> {
    let listen = options.listen;
    let refused = |cause| ApiError::Listen { address: listen, cause };
    let mut builder = builder();
    let reporter = HealthReporter::new();
    health::set_all(&reporter, probe().not_ready.is_none()).await;
    let routes =
        authorized(with_common_services(routes, &reporter)?, cluster, find_client, &logger);

    let tcp = TcpListener::bind(listen).await.map_err(refused)?;
    let address = tcp.local_addr().map_err(refused)?;
    info!(logger, "the API listens"; "address" => address.to_string());
    let incoming = Box::pin(listener::connections(tcp, options.tls, logger));
    let serving = builder
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, shutdown.clone().cancelled_owned());
    let task = tokio::spawn(async move {
        tokio::pin!(serving);
        tokio::select! {
            ended = &mut serving => return stopped(ended),
            () = health::report(reporter, probe, shutdown) => {}
        }
        match tokio::time::timeout(SHUTDOWN_GRACE, serving).await {
            Ok(ended) => stopped(ended),
            // Open streams, such as a watched health status, end with their connection.
            Err(_) => Ok(()),
        }
    });
    Ok(Server { address, task })
}

fn stopped(ended: Result<(), tonic::transport::Error>) -> Result<(), ApiError> {
    ended.map_err(|error| ApiError::Stopped(causes(&error)))
}

fn builder() -> TonicServer {
    TonicServer::builder()
        .max_concurrent_streams(limits::API_STREAMS_PER_CONNECTION_MAX)
        .http2_max_header_list_size(limits::API_HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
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
    let health = HealthServer::new(HealthService::from_health_reporter(reporter.clone()))
        .max_decoding_message_size(limits::ENROLLMENT_MESSAGE_BYTES_MAX);
    Ok(routes
        .add_service(health)
        .add_service(reflection().build_v1().map_err(broken)?)
        .add_service(reflection().build_v1alpha().map_err(broken)?))
}

fn authorized(
    routes: Routes,
    cluster: ClusterId,
    find_client: FindClient,
    logger: &Logger,
) -> Routes {
    let authorization = Arc::new(Authorization::new(cluster, find_client, logger.clone()));
    let layer = axum::middleware::from_fn_with_state(authorization, authorize);
    Routes::from(routes.into_axum_router().layer(layer))
}
