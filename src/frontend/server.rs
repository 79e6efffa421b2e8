//! Starts the gRPC server, with the standard services for health and reflection.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use slog::{Logger, info};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tower::ServiceExt;

use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use super::budget::Metered;
use super::grpc::framing::{self, ResponseBody};
use super::grpc::{self, Call, Service, health, no_such_method};
use super::listener::{self, ConnectionInfo};
use super::methods::Method;
use super::middleware::{Caller, Middleware};
use super::{ApiError, ApiOptions};
use ratoon_core::limits;
use ratoon_core::types::Failure;
use ratoon_node::Health;

#[derive(Debug)]
pub struct Server {
    /// The listen address, with the actual port.
    pub address: SocketAddr,
    /// Ends after shutdown, or with an error.
    pub task: JoinHandle<Result<(), ApiError>>,
}

pub(super) struct Routes {
    services: Vec<Box<dyn Service>>,
    /// Health and reflection.
    standard: Router,
}

impl Routes {
    pub async fn call(
        &self,
        method: Method,
        caller: Option<Caller>,
        connection: &Arc<ConnectionInfo>,
        request: Request<Metered<Incoming>>,
    ) -> Result<Response, Failure> {
        if method.is_standard {
            let Ok(response) = self.standard.clone().oneshot(request).await;
            return Ok(response);
        }
        let service = self.services.iter().find(|service| service.name() == method.service);
        let body = Box::pin(request.into_body().into_data_stream());
        let messages = framing::split(body, method.message_bytes_max);
        let call = Call { method: method.name, caller, connection: connection.clone(), messages };
        let responses = service.ok_or_else(no_such_method)?.call(call).await?;
        let body = Body::new(ResponseBody::Messages(responses));
        Ok(([(CONTENT_TYPE, GRPC_CONTENT_TYPE)], body).into_response())
    }
}

/// Listens, and serves `services` to authorized callers.
pub(super) async fn serve_routes(
    options: ApiOptions,
    services: Vec<Box<dyn Service>>,
    middleware: Arc<Middleware>,
    probe: impl Fn() -> Health + Send + 'static,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Server, ApiError> {
    let listen = options.listen;
    let refused = |cause| ApiError::Listen { address: listen, cause };
    let reporter = HealthReporter::new();
    health::set_all(&reporter, probe().not_ready.is_none()).await;
    let routes = Arc::new(Routes { services, standard: standard_services(&reporter)? });

    let tcp = TcpListener::bind(listen).await.map_err(refused)?;
    let address = tcp.local_addr().map_err(refused)?;
    info!(logger, "the API listens"; "address" => address.to_string());
    let serving = listener::serve(tcp, options.tls.into(), routes, middleware, shutdown.clone());
    let task = tokio::spawn(async move {
        tokio::join!(serving, health::report(reporter, probe, shutdown));
        Ok(())
    });
    Ok(Server { address, task })
}

fn standard_services(reporter: &HealthReporter) -> Result<Router, ApiError> {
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
    let v1 = reflection().build_v1().map_err(broken)?.max_decoding_message_size(bytes_max);
    let v1alpha =
        reflection().build_v1alpha().map_err(broken)?.max_decoding_message_size(bytes_max);
    let routes = tonic::service::Routes::new(health).add_service(v1).add_service(v1alpha);
    Ok(routes.prepare().into_axum_router())
}
