//! What every request passes on the way to its service: authorization, limits, and the log.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::HeaderName;
use slog::{Logger, info, warn};

use super::ApiOptions;
use super::authorization::Authorization;
use super::budget::{Budget, Metered};
use super::grpc::endpoints::EndpointsHeader;
use super::grpc::no_such_method;
use super::listener::ConnectionInfo;
use super::methods::{Access, Effect, Method, methods};
use super::server::Routes;
use super::shares::Shares;
use ratoon_client::status::{DATA_AGE_HEADER, ENDPOINTS_HEADER, RENEW_HEADER, failure_to_status};
use ratoon_core::files::User;
use ratoon_core::limits;
use ratoon_core::types::{Code, Failure, Name, RegisteredClient};
use ratoon_net::{LogLimit, Validity, shortened};
use ratoon_node::meters::{Protocol, Requests, trace};

pub(super) struct Middleware {
    pub authorization: Authorization,
    pub shares: Shares,
    pub client_log: LogLimit,
    pub anonymous_log: LogLimit,
    pub methods: BTreeMap<String, Method>,
    pub requests: Arc<Requests>,

    headers: NodeHeaders,
    logger: Logger,
}

/// What every response says about the node.
pub(super) struct NodeHeaders {
    /// See `Handle::data_age_ms`. It is for callers with stale reads.
    pub data_age_ms: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    pub endpoints: EndpointsHeader,
}

/// The authorized client of a request, for its service.
#[derive(Clone)]
pub(super) struct Caller {
    client: Arc<RegisteredClient>,
    pub budget: Arc<Budget>,
}

impl Caller {
    pub fn new(client: Arc<RegisteredClient>, budget: Arc<Budget>) -> Caller {
        Caller { client, budget }
    }

    pub fn user(&self, namespace: Name) -> User {
        User { namespace, client: Some(self.client.clone()) }
    }
}

impl Deref for Caller {
    type Target = RegisteredClient;

    fn deref(&self) -> &RegisteredClient {
        &self.client
    }
}

impl Middleware {
    pub fn new(
        authorization: Authorization,
        headers: NodeHeaders,
        options: &ApiOptions,
        logger: Logger,
    ) -> Self {
        Middleware {
            authorization,
            shares: Shares::new(&options.memory),
            requests: options.requests.clone(),
            client_log: LogLimit::new(logger.clone(), limits::CLIENT_REFUSALS_LOGGED_MAX),
            anonymous_log: LogLimit::new(logger.clone(), 1),
            methods: methods(),

            headers,
            logger,
        }
    }

    pub async fn answer(
        self: Arc<Self>,
        routes: Arc<Routes>,
        connection: Arc<ConnectionInfo>,
        request: Request<Incoming>,
    ) -> Response<Metered<Body>> {
        // A future that is passed by value is copied into each one that wraps it, and these are large.
        self.requests.measure(Protocol::Grpc, pin!(self.serve(&routes, connection, request))).await
    }

    /// Serves a request of a multiplexed stream like a call of the method at `path`. `bytes` is its size.
    /// The budget counts the request and its result until it is dropped.
    pub async fn answer_multiplexed<T, Work: Future<Output = Result<T, Failure>>>(
        &self,
        connection: &Arc<ConnectionInfo>,
        (path, bytes): (&str, usize),
        work: impl FnOnce(Caller) -> Work,
    ) -> (Result<T, Failure>, Option<Arc<Budget>>) {
        let method = self.methods[path];
        let mut held = None;
        let serving = async {
            let (caller, _) =
                self.admit(connection, method.access).await?.ok_or_else(no_such_method)?;
            let client = caller.client.clone();
            let _request_bytes = held.insert(caller.budget.clone()).hold(bytes)?;
            let is_denied = |result: &Result<T, Failure>| {
                result.as_ref().is_err_and(|failure| failure.code == Code::PermissionDenied)
            };
            self.perform(Some(&client), method, pin!(work(caller)), is_denied).await?
        };
        let logging = async {
            trace::note_method(method.name, method.pace);
            let result = serving.await;
            self.log(connection, path, method.effect, result.as_ref().err());
            result
        };
        let result = self.requests.measure(Protocol::Grpc, Box::pin(logging)).await;
        (result, held)
    }

    /// Finds the client of a request, and counts the request against its share. None: the method is open
    /// to anyone.
    async fn admit(
        &self,
        connection: &Arc<ConnectionInfo>,
        access: Access,
    ) -> Result<Option<(Caller, Validity)>, Failure> {
        let Some((client, validity)) = self.authorization.client(connection, access).await? else {
            return Ok(None);
        };
        trace::note_client(&client.name);
        let budget = match &connection.client {
            Some((_, unit)) => Budget::new(unit.share(), connection.clone())?,
            // The client was not known at the handshake, or has too many connections.
            None => Budget::new(&self.shares.of(&client.name), connection.clone())?,
        };
        Ok(Some((Caller { client, budget }, validity)))
    }

    pub fn data_age_ms(&self) -> Option<u64> {
        (self.headers.data_age_ms)()
    }

    async fn serve(
        &self,
        routes: &Routes,
        connection: Arc<ConnectionInfo>,
        request: Request<Incoming>,
    ) -> Response<Metered<Body>> {
        let refuse = |path, effect, failure: Failure| {
            self.log(&connection, path, effect, Some(&failure));
            refusal(&failure).map(|body| Metered { body, budget: None })
        };
        let Some((path, method)) = self.methods.get_key_value(request.uri().path()) else {
            return refuse("unknown", Effect::Nothing, no_such_method());
        };
        trace::note_method(method.name, method.pace);
        let (mut response, budget) = match self.run(routes, &connection, request, *method).await {
            Ok(answered) => answered,
            Err(failure) => return refuse(path, method.effect, failure),
        };
        let failure = response.extensions_mut().remove::<Failure>();
        self.log(&connection, path, method.effect, failure.as_ref());
        if let Some(age_ms) = self.data_age_ms() {
            let name = const { HeaderName::from_static(DATA_AGE_HEADER) };
            response.headers_mut().insert(name, age_ms.into());
        }
        response.map(|body| Metered { body, budget })
    }

    /// Passes a request to its service, if it is authorized and within the limits of its client.
    async fn run(
        &self,
        routes: &Routes,
        connection: &Arc<ConnectionInfo>,
        request: Request<Incoming>,
        mut method: Method,
    ) -> Result<(Response, Option<Arc<Budget>>), Failure> {
        let (caller, validity) = self.admit(connection, method.access).await?.unzip();
        let client = caller.as_ref().map(|caller| caller.client.clone());
        let budget = match (&caller, &connection.client) {
            (Some(caller), _) => Some(caller.budget.clone()),
            (None, Some((_, unit))) => Some(Budget::new(unit.share(), connection.clone())?),
            (None, None) => {
                method.limit_ms = method.limit_ms.min(limits::ANONYMOUS_REQUEST_MS_MAX);
                None
            }
        };
        if method.streams_requests
            && let Some(budget) = &budget
        {
            budget.reserve_window()?;
        }
        let request = request.map(|body| Metered { body, budget: budget.clone() });
        let answer = routes.call(method, caller, connection, request);
        let is_denied = |answered: &Result<Response, Failure>| {
            answered.as_ref().is_err_and(|failure| failure.code == Code::PermissionDenied)
        };
        let answered = self.perform(client.as_deref(), method, answer, is_denied).await?;
        let mut response = answered.unwrap_or_else(|failure| {
            let mut response = refusal(&failure);
            response.extensions_mut().insert(failure);
            response
        });
        // Anonymous callers do not learn where the other nodes are.
        if client.is_some()
            && let Some(endpoints) = self.headers.endpoints.value()
        {
            let name = const { HeaderName::from_static(ENDPOINTS_HEADER) };
            response.headers_mut().insert(name, endpoints);
        }
        if validity == Some(Validity::RenewalDue) {
            response.headers_mut().insert(RENEW_HEADER, 1.into());
        }
        if !method.streams_requests
            && let Some(budget) = &budget
        {
            budget.release_request();
        }
        Ok((response, budget))
    }

    /// Does the work of a request of any protocol, if its client may call the method, and within the time
    /// limit of the method. `is_denied` tells whether the service has found a right missing.
    pub async fn perform<T>(
        &self,
        client: Option<&RegisteredClient>,
        method: Method,
        work: impl Future<Output = T>,
        is_denied: impl FnOnce(&T) -> bool,
    ) -> Result<T, Failure> {
        if let Some(client) = client {
            self.authorization.require(client, method.access).await?;
        }
        let done = tokio::time::timeout(Duration::from_millis(method.limit_ms), work).await;
        let done = done.map_err(|_| out_of_time(method))?;
        if let Some(client) = client
            && is_denied(&done)
        {
            (self.authorization.confirm_denial)(client).await?;
        }
        Ok(done)
    }

    fn log(
        &self,
        connection: &ConnectionInfo,
        path: &str,
        effect: Effect,
        failure: Option<&Failure>,
    ) {
        trace::note_failure(failure.map(|failure| failure.code));
        // Anybody can put a name in a certificate. These results show that the client is registered.
        let is_registered = failure.is_none_or(|failure| {
            failure.code == Code::PermissionDenied
                || (failure.code == Code::Unauthenticated
                    && failure.message.ends_with(" is disabled"))
        });
        let client = match &connection.client {
            Some((name, _)) => Some(name),
            None if is_registered => claimed_name(connection),
            None => None,
        };
        self.log_request(connection.address, client, path, effect, failure);
    }

    /// Logs administrative requests, refused access, and all failures of anonymous clients.
    pub fn log_request(
        &self,
        from: SocketAddr,
        client: Option<&Name>,
        path: &str,
        effect: Effect,
        failure: Option<&Failure>,
    ) {
        let Some(failure) = failure else {
            if effect == Effect::Administration {
                info!(self.logger, "administrative request"; "method" => path, "from" => %from,
                    "client" => client.map(Name::as_str));
            }
            return;
        };
        let is_denied = matches!(
            failure.code,
            Code::Unauthenticated | Code::PermissionDenied | Code::CertificateOutdated
        );
        let logger = match client {
            Some(name) if is_denied => self.client_log.admit(&format!("access of {name}")),
            Some(name) if effect == Effect::Administration => {
                self.client_log.admit(&format!("requests of {name}"))
            }
            Some(_) => None,
            None => self.anonymous_log.admit(failure.code.as_str()),
        };
        if let Some(logger) = logger {
            warn!(logger, "refused a request"; "method" => path, "from" => %from,
                "client" => client.map(Name::as_str), "code" => failure.code.as_str(),
                "reason" => shortened(&failure.message));
        }
    }
}

fn claimed_name(connection: &ConnectionInfo) -> Option<&Name> {
    connection.certificate().ok().map(|certificate| &certificate.name)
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
}
