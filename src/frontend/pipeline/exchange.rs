//! One request and its response, in any protocol.

use std::borrow::Borrow;
use std::ops::Deref;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::http::request::Parts;
use parking_lot::Mutex;
use ratoon_api::in_flight::Entered;
use ratoon_api::panics;
use ratoon_core::features::files::User;
use ratoon_core::store::read;
use ratoon_model::kv::View;
use ratoon_model::limits::ANONYMOUS_REQUEST_TIMEOUT;
use ratoon_model::types::{Code, Failure, Name, RegisteredClient, SessionSequence};
use ratoon_net::Validity;
use ratoon_node::Handle;
use ratoon_node::meters::trace;
use tokio::time::{Instant, timeout_at};

use super::body::SmallParts;
use super::connection::Turn;
use super::{Budget, Connection, Resource, Units, exhausted};
use crate::methods::{Access, Effect, Method};

/// The state of one request. It lives until the client has read the last byte of the response.
pub(crate) struct Exchange {
    pub connection: Arc<Connection>,
    pub(super) small_parts: SmallParts,
    arrival: Arrival,
    method: OnceLock<Method>,
    client: OnceLock<Arc<RegisteredClient>>,
    admitted: OnceLock<Entered>,
    budget: OnceLock<Arc<Budget>>,
    /// The admission slot of the request until it has a budget.
    turn: Mutex<Option<Turn>>,
}

/// The memory that a request takes before anybody knows its client.
pub(super) struct Arrival {
    received_bytes: usize,
    /// What the client may send before the node reads it.
    window_bytes: usize,
}

/// Lets a protocol say what a request is, and who has sent it.
#[derive(Clone)]
pub(crate) struct Admission(Arc<Exchange>);

/// The client of an admitted request. A service checks its permissions in the namespaces that the request names.
#[derive(Clone)]
pub(crate) struct Caller {
    client: Arc<RegisteredClient>,
    pub budget: Arc<Budget>,
    pub connection: Arc<Connection>,
    /// The session or the idempotency key from a header, for a write whose message has none.
    pub session: Option<SessionSequence>,
}

impl Arrival {
    /// Computes the memory of an arriving request. `length` is the announced length of the body.
    pub fn of(head: &Parts, length: Option<u64>, window_bytes: usize) -> Arrival {
        let target_bytes = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        let header_bytes: usize =
            head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        Arrival {
            received_bytes: target_bytes + header_bytes,
            window_bytes: window_bytes.min(length.unwrap_or(u64::MAX) as usize),
        }
    }
}

impl Exchange {
    pub(super) fn new(connection: Arc<Connection>, arrival: Arrival) -> Arc<Exchange> {
        Arc::new(Exchange {
            connection,
            small_parts: SmallParts::default(),
            arrival,
            method: OnceLock::new(),
            client: OnceLock::new(),
            admitted: OnceLock::new(),
            budget: OnceLock::new(),
            turn: Mutex::default(),
        })
    }

    /// Creates the exchange for a request that has arrived on the multiplexed stream of `outer`,
    /// and takes `bytes` of memory.
    pub fn multiplexed(outer: &Caller, bytes: usize) -> Arc<Exchange> {
        Exchange::new(outer.connection.clone(), Arrival { received_bytes: bytes, window_bytes: 0 })
    }

    /// Returns the memory budget; `None` if the request counts against no client.
    pub fn budget(&self) -> Option<&Arc<Budget>> {
        self.budget.get()
    }

    /// Waits until its connection may have another request.
    pub(super) async fn take_turn(&self) -> Result<(), Failure> {
        let turn = self.connection.take_turn().await?;
        *self.turn.lock() = Some(turn);
        Ok(())
    }

    /// Reserves memory for bytes of the body that the service has not read yet. None: they need no reservation.
    pub(super) fn reserve_unread(&self, bytes: usize) -> Result<Option<Units>, Failure> {
        match (self.budget(), self.connection.owner()) {
            // The request has reserved its whole window up front, so that it does not fail halfway.
            (Some(_), _) if self.method().streams_requests => Ok(None),
            (Some(budget), _) => budget.hold(bytes).map(Some),
            (None, Some(owner)) => {
                let reserved =
                    self.connection.share_of(owner).try_take(Resource::RequestBytes, bytes);
                reserved.ok_or_else(exhausted).map(Some)
            }
            // An anonymous connection has a small window.
            (None, None) => Ok(None),
        }
    }

    /// Does the work of the request within its deadline, contains its panics, and logs and counts its result.
    pub async fn serve_within_deadline<T, E, Work>(
        self: &Arc<Self>,
        work: impl FnOnce(Admission) -> Work,
    ) -> Result<T, E>
    where
        E: From<Failure> + Borrow<Failure>,
        Work: Future<Output = Result<T, E>> + Send,
    {
        // A future that is passed by value is copied into each future that wraps it, and these
        // futures are large.
        let work = pin!(work(Admission(self.clone())));
        let serving = pin!(async {
            let ended = self.in_time(panics::contain_future(work)).await;
            let mut result = ended.unwrap_or_else(|failure| Err(failure.into()));
            if result.as_ref().is_err_and(|error| error.borrow().code == Code::PermissionDenied)
                && let Some(client) = self.client.get()
                && let Err(lag) = self.connection.pipeline.registry.confirm_denial(client).await
            {
                result = Err(lag.into());
            }
            self.finish(result.as_ref().err().map(E::borrow));
            result
        });
        self.connection.pipeline.requests.measure(self.connection.protocol, serving).await
    }

    /// Runs work under the request's deadline. A request gets its method's timeout only once it
    /// counts against a client. That timeout restarts after each wait for a result that the Raft
    /// core times out itself, by the progress of the log.
    async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let mut work = pin!(work);
        let mut limit = ANONYMOUS_REQUEST_TIMEOUT;
        let mut deadline = began + limit;
        loop {
            if let Ok(result) = timeout_at(deadline, &mut work).await {
                return result;
            }
            if self.budget().is_some() {
                limit = limit.max(self.method().timeout);
                let since = trace::last_wait_for_raft().map_or(began, Instant::from_std);
                deadline = since + limit;
            }
            if deadline <= Instant::now() {
                return Err(out_of_time(self.method().effect, limit));
            }
        }
    }

    fn finish(&self, failure: Option<&Failure>) {
        if let Some(budget) = self.budget() {
            budget.release_working();
        }
        trace::note_failure(failure.map(|failure| failure.code));
        let Connection { address, pipeline, .. } = &*self.connection;
        let client = self.client.get().map(|client| &client.name);
        match failure {
            None => pipeline.log.succeeded(*address, client, self.method()),
            Some(failure) => {
                let client = client.or_else(|| self.former_client(failure));
                pipeline.log.failed(*address, client, self.method(), failure);
            }
        }
    }

    /// Returns the client name in a refused certificate, but only if its key was once registered,
    /// because anybody can put any name in a certificate.
    fn former_client(&self, failure: &Failure) -> Option<&Name> {
        let name = &self.connection.certificate().ok()?.name;
        let is_disabled =
            failure.code == Code::Unauthenticated && failure.message.ends_with(" is disabled");
        (is_disabled || self.connection.owner().is_some()).then_some(name)
    }

    pub fn method(&self) -> &Method {
        self.method.get().unwrap_or(&Method::UNKNOWN)
    }

    fn count_against(&self, client: &Name) -> Result<Arc<Budget>, Failure> {
        let budget = Budget::new(&self.connection.share_of(client))?;
        budget.keep(self.arrival.received_bytes)?;
        if self.method().streams_requests {
            budget.keep(self.arrival.window_bytes)?;
        }
        self.turn.lock().take();
        Ok(self.budget.get_or_init(|| budget).clone())
    }
}

impl Admission {
    /// Sets the method of the request. Call this first: the method has the rules for the other
    /// steps.
    pub fn set_method(&self, method: Method) {
        trace::note_method(method.label, method.pace);
        self.0.method.get_or_init(|| method);
    }

    /// Admits a request for a method that needs no credential. If the connection belongs to a
    /// client, the request counts against that client.
    pub fn admit_anyone(&self) -> Result<(), Failure> {
        match self.0.connection.owner() {
            Some(owner) => self.0.count_against(owner).map(drop),
            None => Ok(()),
        }
    }

    /// Admits the client whose key the connection has presented. Also returns the state of its certificate.
    pub async fn admit_by_certificate(&self) -> Result<(Caller, Validity), Failure> {
        let (client, mut validity) = self.0.connection.certified_client().await?;
        if self.0.method().access == Access::RegisteredKey {
            // The response to a renewal must not advise another renewal.
            validity = Validity::Valid;
        }
        if validity == Validity::Outdated {
            let message = format!(
                "the certificate of the client {} has expired, or is from an earlier authority",
                client.name
            );
            return Err(Failure::new(Code::CertificateOutdated, message));
        }
        Ok((self.admit(client).await?, validity))
    }

    /// Admits an authenticated client, if it may call the method and is within its limits. Waits for the working
    /// memory of the method.
    pub async fn admit(&self, client: Arc<RegisteredClient>) -> Result<Caller, Failure> {
        let exchange = &self.0;
        let connection = exchange.connection.clone();
        let method = exchange.method();
        trace::note_client(&client.name);
        exchange.client.get_or_init(|| client.clone());
        exchange.admitted.get_or_init(|| connection.admitted.enter());
        // A gRPC connection that was anonymous at its handshake keeps its small windows, so it must
        // close soon.
        if !connection.uses_certificate() {
            connection.count_for(&client)?;
        }
        let budget = exchange.count_against(&client.name)?;
        match method.access {
            Access::Anyone | Access::RegisteredKey | Access::Client => {}
            Access::Reader | Access::Writer | Access::Owner => {}
            Access::Operator => client.require_operate()?,
            Access::Administrator | Access::Unspecified => client.require_admin()?,
        }
        if client.is_read_only()
            && method.effect != Effect::Read
            && method.name != "RevokeAccessToken"
        {
            let message = "this access token is read-only";
            return Err(Failure::new(Code::PermissionDenied, message).hint("use another one"));
        }

        if method.working_bytes > 0 {
            budget.reserve_working(method.working_bytes).await;
        }
        Ok(Caller { client, budget, connection, session: None })
    }
}

impl Caller {
    /// Restricts a view to what this client may read, and to the records that have not expired by
    /// now. Every read of records for the client must use a restricted view.
    pub fn restrict(&self, view: Arc<dyn View>, handle: &Handle) -> Arc<dyn View> {
        read::view_at(self.client.clone(), view, handle.time_of_day())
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

fn out_of_time(effect: Effect, limit: Duration) -> Failure {
    let message = format!("the request took longer than {} s", limit.as_secs());
    match effect {
        Effect::Read => Failure::new(Code::Unavailable, message).hint("retry, or use another node"),
        _ => Failure::new(Code::OutcomeUnknown, message)
            .hint("retry in the same session, or read the affected keys first"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_timeout_a_write_is_unknown_and_a_read_may_be_retried() {
        let code = |effect| out_of_time(effect, Duration::from_millis(1)).code;
        assert_eq!(code(Effect::Write), Code::OutcomeUnknown);
        assert_eq!(code(Effect::Administration), Code::OutcomeUnknown);
        assert_eq!(code(Effect::Read), Code::Unavailable);
    }
}
