//! gRPC as a protocol of the pipeline, with the standard services for health and reflection.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::header::{CONTENT_TYPE, HeaderName};
use hyper::{HeaderMap, Request};
use ratoon_api::rpc::FILE_DESCRIPTOR_SET;
use ratoon_client::status::{
    DATA_AGE_HEADER, ENDPOINTS_HEADER, HIGHEST_LEVEL_HEADER, RENEW_HEADER, SESSION_HEADER,
    failure_to_status,
};
use ratoon_model::limits::ENROLLMENT_MESSAGE_BYTES_MAX;
use ratoon_model::proto::{invalid, session_from};
use ratoon_model::types::{Failure, Release, SessionSequence};
use ratoon_net::Validity;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tower::ServiceExt;

use super::endpoints::EndpointsHeader;
use super::framing::{self, ResponseBody};
use super::{Call, Dispatch, no_such_method};
use crate::methods::{Access, METHODS, Method};
use crate::pipeline::{Admission, Caller, Exchange, Protocol, RequestBody};

pub(crate) struct Grpc {
    pub services: Box<dyn Dispatch>,
    /// Serves health and reflection; see `standard_services`.
    pub standard: Router,
    pub endpoints: EndpointsHeader,
    /// Returns `Handle::data_age_ms`, which tells callers with stale reads how old the data is.
    pub data_age_ms: Box<dyn Fn() -> Option<u64> + Send + Sync>,
}

#[tonic::async_trait]
impl Protocol for Grpc {
    async fn respond(&self, exchange: &Arc<Exchange>, request: Request<RequestBody>) -> Response {
        // None: the caller is anonymous.
        let mut validity = None;
        let serve = async |admission: Admission| {
            let path = request.uri().path();
            let method = METHODS.get(path).ok_or_else(no_such_method)?;
            admission.set_method(*method);
            if method.access == Access::Anyone {
                admission.admit_anyone()?;
                return self.call(exchange, method, None, request).await;
            }

            let (mut caller, of_certificate) = admission.admit_by_certificate().await?;
            validity = Some(of_certificate);
            caller.session = session_in(request.headers())?;
            self.call(exchange, method, Some(caller), request).await
        };

        let result = exchange.serve_within_deadline(serve).await;
        let mut response = result.unwrap_or_else(|failure| failure_to_status(&failure).into_http());

        let headers = response.headers_mut();
        let level = Release::THIS.levels.highest;
        headers.insert(const { HeaderName::from_static(HIGHEST_LEVEL_HEADER) }, level.into());
        if let Some(age_ms) = (self.data_age_ms)() {
            headers.insert(const { HeaderName::from_static(DATA_AGE_HEADER) }, age_ms.into());
        }

        // Anonymous callers do not learn where the other nodes are.
        if validity.is_some()
            && let Some(endpoints) = self.endpoints.value()
        {
            headers.insert(const { HeaderName::from_static(ENDPOINTS_HEADER) }, endpoints);
        }
        if validity == Some(Validity::RenewalDue) {
            headers.insert(RENEW_HEADER, 1.into());
        }
        response
    }
}

impl Grpc {
    async fn call(
        &self,
        exchange: &Exchange,
        method: &Method,
        caller: Option<Caller>,
        request: Request<RequestBody>,
    ) -> Result<Response, Failure> {
        let budget = exchange.budget().cloned();
        if method.service.starts_with("grpc.") {
            if let Some(budget) = budget {
                budget.keep(ENROLLMENT_MESSAGE_BYTES_MAX)?;
            }
            let request = request.map(|body| Body::from_stream(body.into_pieces()));
            let Ok(response) = Box::pin(self.standard.clone().oneshot(request)).await;
            return Ok(response);
        }

        let pieces = request.into_body().into_pieces();
        let messages = framing::split(pieces, method.message_bytes_max, budget.clone());
        let connection = exchange.connection.clone();
        let responses = self
            .services
            .call(Call { method: method.name, caller, connection, budget, messages })
            .await?;
        let body = Body::new(ResponseBody::Messages(responses));
        Ok(([(CONTENT_TYPE, GRPC_CONTENT_TYPE)], body).into_response())
    }
}

fn session_in(headers: &HeaderMap) -> Result<Option<SessionSequence>, Failure> {
    let Some(value) = headers.get(SESSION_HEADER) else { return Ok(None) };
    let position = value.to_str().ok().and_then(|text| {
        let (session, sequence) = text.split_once('/')?;
        Some(SessionSequence { session: session.parse().ok()?, sequence: sequence.parse().ok()? })
    });
    let malformed = || invalid(format!("the header {SESSION_HEADER} must be SESSION/SEQUENCE"));
    session_from(Some(position.ok_or_else(malformed)?))
}

/// Builds the health and reflection services. Their clients expect standard errors, without
/// details.
pub(crate) fn standard_services(reporter: &HealthReporter) -> Router {
    const VALID: &str = "the build has encoded the descriptors";
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Each version of the reflection service lists both versions.
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(
                tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
            )
            .include_reflection_service(false)
    };
    let bytes_max = ENROLLMENT_MESSAGE_BYTES_MAX;
    let health = HealthServer::new(HealthService::from_health_reporter(reporter.clone()))
        .max_decoding_message_size(bytes_max);
    let v1 = reflection().build_v1().expect(VALID).max_decoding_message_size(bytes_max);
    let v1alpha = reflection().build_v1alpha().expect(VALID).max_decoding_message_size(bytes_max);
    let routes = tonic::service::Routes::new(health).add_service(v1).add_service(v1alpha);
    routes.prepare().into_axum_router()
}
