//! Runs the HTTP routes of a program that is no node, which is `ratoon dev`, on the pipeline.
//!
//! It applies a node's limits to the callers. It authorizes nothing: each route must do that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use hyper::{HeaderMap, Request, StatusCode};
use ratoon_client::status::http_status;
use ratoon_model::limits::{GIB, KIB};
use ratoon_model::types::{ClusterId, Code, Failure, RegisteredClient};
use ratoon_net::{ClientCertificate, Validity};
use ratoon_node::{MemoryPlan, meters};
use slog::Logger;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::ListenError;
use crate::methods::Method;
use crate::pipeline::{
    Admission, Exchange, Pipeline, Protocol, Registry, RequestBody, Transport, listen,
};

/// A route gets the whole body, also that of an anonymous request, so it must be small.
const BODY_BYTES_MAX: usize = 32 * KIB;

struct Gateway<F> {
    routes: Router,
    is_owner: F,
}

/// A gateway has no TLS, and its routes check each request.
struct NoCertificates;

/// Binds the address, and returns the future that serves it. A request for whose headers `is_owner` is false has
/// the limits of an anonymous one.
pub async fn serve_gateway(
    address: SocketAddr,
    routes: Router,
    is_owner: impl Fn(&HeaderMap) -> bool + Send + Sync + 'static,
) -> Result<BoxFuture<'static, ()>, ListenError> {
    let logger = Logger::root(slog::Discard, slog::o!());
    let requests = Arc::new(meters::Requests::new(None, logger.clone()));
    let memory = MemoryPlan::new(GIB as u64);
    let idle_timeout = Duration::from_mins(1);
    let pipeline = Pipeline::new(Box::new(NoCertificates), requests, &memory, idle_timeout, logger);

    let transport = Transport { kind: meters::Protocol::Http, address, tls: None, cors: None };
    let gateway = Arc::new(Gateway { routes, is_owner });
    let (_, serving) = listen(&pipeline, transport, gateway, &CancellationToken::new()).await?;
    Ok(serving)
}

#[tonic::async_trait]
impl<F: Fn(&HeaderMap) -> bool + Send + Sync> Protocol for Gateway<F> {
    async fn respond(&self, exchange: &Arc<Exchange>, request: Request<RequestBody>) -> Response {
        let (head, body) = request.into_parts();
        let serve = async |admission: Admission| {
            admission.set_method(Method::UNKNOWN.without_deadline());
            if (self.is_owner)(&head.headers) {
                admission.admit(Arc::new(RegisteredClient::first([0; 32]))).await?;
            }

            let request = Request::from_parts(head, read_small(body).await?);
            let Ok(response) = self.routes.clone().oneshot(request).await;
            Ok(response)
        };
        exchange.serve_within_deadline(serve).await.unwrap_or_else(|failure: Failure| {
            let status = StatusCode::from_u16(http_status(failure.code));
            (status.expect("the table has valid numbers"), failure.message).into_response()
        })
    }
}

async fn read_small(body: RequestBody) -> Result<Body, Failure> {
    let mut bytes = Vec::new();
    let mut pieces = body.into_pieces();
    while let Some(piece) = pieces.try_next().await? {
        if bytes.len() + piece.len() > BODY_BYTES_MAX {
            let message = format!("a body at this port has at most {BODY_BYTES_MAX} bytes");
            return Err(Failure::new(Code::ValueTooLarge, message));
        }
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes.into())
}

#[tonic::async_trait]
impl Registry for NoCertificates {
    fn cluster(&self) -> ClusterId {
        ClusterId([0; 16])
    }

    async fn client(
        &self,
        _: &ClientCertificate,
    ) -> Result<(Arc<RegisteredClient>, Validity), Failure> {
        Err(Failure::new(Code::Unauthenticated, "this port accepts no certificates"))
    }

    fn confirm_client(&self, _: &RegisteredClient) -> Result<(), Failure> {
        Ok(())
    }

    async fn confirm_denial(&self, _: &RegisteredClient) -> Result<(), Failure> {
        Ok(())
    }
}
