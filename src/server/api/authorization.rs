//! The API's middleware: authorizes callers and limits the resources of each request.
//!
//! It checks the caller's certificate before a service sees the request, and limits the number of
//! requests, their bytes and their time. It also converts errors of the gRPC library, such as a
//! malformed message or an unknown method, to a `Failure`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use slog::{Logger, debug, info};
use tonic::Status;

use super::answers::Answers;
use super::budget::{Budget, Reservation};
use super::listener::{ConnectionInfo, connection_of};
use super::methods::{Access, Effect, Method, methods};
use super::pool::{Pool, Units};
use crate::net::{Certified, ConnectionLimiter, Permit, Subject, host_of};
use ratoon_client::status::{failure_in_status, failure_to_status};
use ratoon_core::limits;
use ratoon_core::types::{ClusterId, Code, Failure, Name, RegisteredClient};

/// What a request holds of the limits of its caller; None: nothing was left.
enum Permits {
    Client(Option<Units>),
    Anonymous(Option<Permit<IpAddr>>),
}

pub(super) struct Authorization {
    cluster: ClusterId,
    methods: BTreeMap<String, Method>,
    find_client: FindClient,
    requests: Pool,
    /// Bytes of requests and answers.
    memory: Pool,
    answers: Arc<Answers>,
    /// Requests of anonymous clients, limited by source address, so that no client can exclude the
    /// others.
    anonymous: ConnectionLimiter<IpAddr>,
    logger: Logger,
}

/// Finds the registered client with a name and the hash of a key.
pub(super) type FindClient = Arc<
    dyn Fn(Name, [u8; 32]) -> BoxFuture<'static, Result<RegisteredClient, Failure>> + Send + Sync,
>;

impl Authorization {
    pub(super) fn new(cluster: ClusterId, find_client: FindClient, logger: Logger) -> Self {
        Authorization {
            cluster,
            methods: methods(),
            find_client,
            requests: Pool::new(limits::API_REQUESTS_MAX),
            memory: Budget::pool(limits::API_MEMORY_BYTES_MAX),
            answers: Answers::start(),
            anonymous: ConnectionLimiter::new(
                limits::ANONYMOUS_REQUESTS_PER_SOURCE_MAX,
                limits::ANONYMOUS_REQUESTS_MAX,
            ),
            logger,
        }
    }

    /// The subject of the caller's certificate, and the hash of its key; None for an anonymous caller
    /// of an open method.
    fn authenticate(
        &self,
        connection: &ConnectionInfo,
        is_open: bool,
    ) -> Result<Option<Certified>, Failure> {
        let Some(leaf) = &connection.leaf else {
            if is_open {
                return Ok(None);
            }
            return Err(unauthenticated("the call has no client certificate".to_owned()));
        };
        match &leaf.parsed {
            Ok((subject, _)) if subject.cluster() != self.cluster => Err(unauthenticated(format!(
                "the certificate of {subject} belongs to cluster {}, but this is cluster {}",
                subject.cluster(),
                self.cluster
            ))),
            // Nodes do not need the API: they call each other on other ports.
            Ok((Subject::Node { node, .. }, _)) if !is_open => Err(unauthenticated(format!(
                "the certificate belongs to node {node}, not to a client"
            ))),
            Ok(certificate) => Ok(Some(certificate.clone())),
            Err(_) if is_open => Ok(None),
            Err(problem) => Err(unauthenticated(problem.clone())),
        }
    }

    /// The registered client with this certificate, if it may call the method.
    async fn authorize(
        &self,
        certificate: Option<&Certified>,
        access: Access,
    ) -> Result<Option<RegisteredClient>, Failure> {
        let Some((Subject::Client { name, .. }, key)) = certificate else { return Ok(None) };
        if access == Access::Anyone {
            return Ok(None);
        }
        let client = (self.find_client)(name.clone(), *key).await?;
        match access {
            Access::Anyone | Access::Client => {}
            Access::Operator => client.require_operate()?,
            Access::Administrator => client.require_admin()?,
        }
        Ok(Some(client))
    }

    /// Runs a request within the limits of its client; None: a node, or a caller without a certificate.
    async fn run(
        &self,
        client: Option<&Name>,
        request: Request,
        next: Next,
        mut method: Method,
    ) -> Result<Response, Failure> {
        if method.is_stream {
            return Ok(next.run(request).await);
        }
        let connection = connection_of(request.extensions()).clone();
        let (permit, budget, mut answer_ms) = match client {
            Some(client) => {
                let units = self.requests.share_of(client).try_take(1);
                let budget = Budget::new(self.memory.share_of(client));
                (Permits::Client(units), budget, limits::API_ANSWER_MS_MAX)
            }
            None => {
                let from = host_of(connection.address.ip());
                method.limit_ms = method.limit_ms.min(limits::ANONYMOUS_REQUEST_MS_MAX);
                let budget = Budget::pool(2 * limits::ENROLLMENT_MESSAGE_BYTES_MAX).whole();
                let permit = self.anonymous.acquire(from);
                (Permits::Anonymous(permit), Budget::new(budget), limits::ANONYMOUS_ANSWER_MS_MAX)
            }
        };
        if matches!(permit, Permits::Client(None) | Permits::Anonymous(None)) {
            return Err(too_many_requests());
        }
        let mut response = answer(&budget, request, next, method).await?;
        let reserved = response.extensions_mut().remove::<Reservation>();
        if let Some(reserved) = &reserved {
            answer_ms += reserved.bytes() as u64 / limits::API_ANSWER_BYTES_PER_MS_MIN;
        }
        let expected =
            self.answers.expect(connection.close.clone(), Duration::from_millis(answer_ms));
        Ok(keep_until_sent(response, (permit, reserved, expected)))
    }

    fn audit(&self, path: &str, caller: Option<&Subject>, response: &Response) {
        let caller = caller.map_or_else(|| "without certificate".to_owned(), Subject::to_string);
        let outcome = match Status::from_header_map(response.headers()) {
            None => "done".to_owned(),
            Some(status) if status.code() == tonic::Code::Ok => "done".to_owned(),
            Some(status) => match failure_in_status(&status) {
                Some(failure) => failure.to_string(),
                None => status.message().to_owned(),
            },
        };
        info!(self.logger, "administrative request";
            "method" => path, "caller" => caller, "outcome" => outcome);
    }
}

pub(super) async fn authorize(
    State(authorization): State<Arc<Authorization>>,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let Some((path, method)) = authorization.methods.get_key_value(path) else {
        // The path is not logged: anybody can send any number of long ones.
        return refusal(&no_such_method());
    };
    let method = *method;
    let refuse = |failure: Failure| {
        debug!(authorization.logger, "request refused";
            "method" => path, "reason" => failure.to_string());
        refusal(&failure)
    };
    let connection = connection_of(request.extensions());
    let certificate = match authorization.authenticate(connection, method.access == Access::Anyone)
    {
        Ok(certificate) => certificate,
        Err(failure) => return refuse(failure),
    };
    let client = match authorization.authorize(certificate.as_ref(), method.access).await {
        Ok(client) => client,
        Err(failure) => return refuse(failure),
    };
    let name = client.as_ref().map(|client| client.name.clone());
    if let Some(client) = client {
        request.extensions_mut().insert(Arc::new(client));
    }
    let answered = authorization.run(name.as_ref(), request, next, method).await;
    let response = match answered {
        Ok(response) if method.is_standard => response,
        Ok(response) => with_details(response),
        Err(failure) => refusal(&failure),
    };
    if method.effect == Effect::Administration {
        let caller = certificate.as_ref().map(|(subject, _)| subject);
        authorization.audit(path, caller, &response);
    }
    response
}

fn no_such_method() -> Failure {
    Failure::new(Code::InvalidArgument, "this node has no such method")
        .hint("reflection lists the methods; a newer client may need newer nodes")
}

/// Passes a request to its service. The bytes of the request are reserved from `budget`.
async fn answer(
    budget: &Budget,
    request: Request,
    next: Next,
    method: Method,
) -> Result<Response, Failure> {
    let (mut parts, body) = request.into_parts();
    parts.extensions.insert(budget.clone());
    let (body, meter) = budget.meter(body);
    let answer = next.run(Request::from_parts(parts, body));
    let answered = tokio::time::timeout(Duration::from_millis(method.limit_ms), answer).await;
    drop(meter);
    answered.map_err(|_| out_of_time(method))
}

fn too_many_requests() -> Failure {
    Failure::new(Code::Overloaded, "too many concurrent requests at this node")
        .hint("retry in a moment, or use another node")
}

fn unauthenticated(message: String) -> Failure {
    Failure::new(Code::Unauthenticated, message)
        .hint("use a profile with a client certificate of this cluster")
}

fn out_of_time(method: Method) -> Failure {
    let message = format!("the request took longer than {} s", method.limit_ms / 1000);
    if method.effect != Effect::Nothing {
        Failure::new(Code::OutcomeUnknown, message)
            .hint("retry in the same session, or read the affected keys first")
    } else {
        Failure::new(Code::Unavailable, message).hint("retry, or use another node")
    }
}

fn refusal(failure: &Failure) -> Response {
    failure_to_status(failure).into_http::<Body>()
}

/// Keeps `kept` until the client has taken the whole response.
fn keep_until_sent(response: Response, kept: impl Send + Sync + 'static) -> Response {
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _dropped_with_the_body = &kept;
            frame
        }))
    })
}

/// Converts an error of the gRPC library to a `Failure`, as clients get it from the services.
fn with_details(response: Response) -> Response {
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    if status.code() == tonic::Code::Ok || !status.details().is_empty() {
        return response;
    }
    refusal(&explain(&status))
}

/// Converts a status of the gRPC library to a failure.
fn explain(status: &Status) -> Failure {
    let message = status.message();
    match status.code() {
        tonic::Code::Unimplemented if message.is_empty() => no_such_method(),
        tonic::Code::OutOfRange | tonic::Code::ResourceExhausted => {
            Failure::new(Code::BatchTooLarge, message).hint("send several smaller requests")
        }
        tonic::Code::Internal | tonic::Code::Unimplemented | tonic::Code::InvalidArgument => {
            Failure::new(Code::InvalidArgument, message)
                .hint("the request is not a message of this method; check the client")
        }
        tonic::Code::Cancelled | tonic::Code::DeadlineExceeded => {
            Failure::new(Code::OutcomeUnknown, message)
        }
        _ => Failure::new(Code::Internal, message),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn after_a_timeout_a_write_is_unknown_and_a_read_may_be_retried() {
        let methods = methods();
        let code = |method: &str| out_of_time(methods[&format!("/ratoon.v1.{method}")]).code;
        assert_eq!(code("Records/Put"), Code::OutcomeUnknown);
        assert_eq!(code("Collections/DropCollection"), Code::OutcomeUnknown);
        assert_eq!(code("Records/Get"), Code::Unavailable);
    }

    #[test]
    fn a_malformed_message_becomes_an_invalid_argument_with_details() {
        let status = Status::internal("failed to decode Protobuf message: invalid wire type");
        let response = with_details(status.into_http::<Body>());
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        assert_eq!(failure_in_status(&status).unwrap().code, Code::InvalidArgument);
    }
}
