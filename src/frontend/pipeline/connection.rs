//! One connection of any protocol.
//!
//! It is *anonymous* until it shows a credential: a registered key in its TLS handshake, or an
//! access token or a signature in a request. Until then it is short-lived, is limited to two
//! concurrent requests, and competes only with other anonymous connections. Afterwards it counts
//! against the share of that client. That gives the connection no permission: each request is still
//! authenticated.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use ratoon_api::in_flight::InFlight;
use ratoon_api::panics;
use ratoon_model::limits;
use ratoon_model::types::{Code, Failure, Name, RegisteredClient};
use ratoon_net::{ClientCertificate, Quiet, Validity};
use ratoon_node::meters;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Pipeline;
use super::shares::{Resource, Share, Units};

/// Time for requests in flight when the node shuts down, or when a client has lost its access.
pub(super) const GRACE: Duration = Duration::from_secs(5);
/// Interval between checks that a client reads its responses and is still registered.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// Time to find the client of a certificate. The lookup waits for the leader if this node does not
/// know the client.
const LOOKUP: Duration = Duration::from_secs(1);
const FLOODED: &str = "too many refusals are unread";
/// A client must read a response, or the next part of a stream, within this time plus what that
/// takes at the minimum speed.
const API_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum speed at which a client must read large responses: 64 KB/s.
const API_ANSWER_BYTES_PER_MS_MIN: u64 = 64;

pub(crate) struct Connection {
    /// The peer's address.
    pub address: SocketAddr,
    pub(super) protocol: meters::Protocol,
    pub(super) pipeline: Arc<Pipeline>,
    pub(super) deadlines: Deadlines,
    /// The requests with a valid credential, until their responses are sent.
    pub(super) admitted: InFlight,
    /// Tells the peer to send further requests on a new connection.
    pub(super) drain: CancellationToken,
    /// Cancelled when `owner` is set.
    pub(super) authenticated: CancellationToken,
    /// While it lasts, the connection gets no pings, and is not closed as idle.
    pub(super) quiet: Quiet,
    certificate: OnceLock<Result<ClientCertificate, Failure>>,
    /// The first client that has used the connection, and the connection's slot in that client's
    /// share.
    owner: OnceLock<(Arc<RegisteredClient>, Units)>,
    anonymous_turns: Arc<Semaphore>,
    /// Cancelled when there is no room even for the refusal of a request.
    flooded: CancellationToken,
}

/// The admission slot of a request that has no memory budget yet.
pub(super) enum Turn {
    Anonymous { _permit: OwnedSemaphorePermit },
    OfClient { _place: Units },
}

impl Connection {
    /// Whether no network can read its traffic. `is_encrypted` describes its listener.
    pub fn is_private(&self, is_encrypted: bool) -> bool {
        is_encrypted || self.address.ip().to_canonical().is_loopback()
    }

    pub(super) fn new(
        pipeline: Arc<Pipeline>,
        protocol: meters::Protocol,
        address: SocketAddr,
        drain: CancellationToken,
    ) -> Arc<Connection> {
        Arc::new(Connection {
            address,
            protocol,
            pipeline,
            deadlines: Deadlines::default(),
            admitted: InFlight::default(),
            drain,
            authenticated: CancellationToken::new(),
            quiet: Quiet::default(),
            certificate: OnceLock::new(),
            owner: OnceLock::new(),
            flooded: CancellationToken::new(),
            anonymous_turns: Arc::new(Semaphore::new(limits::ANONYMOUS_STREAMS_MAX as usize)),
        })
    }

    /// Runs a task of this connection. A panic ends only the task.
    pub fn spawn(self: &Arc<Self>, mut task: BoxFuture<'static, ()>) {
        let connection = self.clone();
        tokio::spawn(async move {
            if let Err(failure) = panics::contain_future(task.as_mut()).await {
                connection.pipeline.log.panicked(connection.address, &failure);
            }
        });
    }

    /// Expects nothing from the peer until it has had the response of a long poll of this length.
    pub fn permit_silence(&self, poll: Duration) {
        self.quiet.set(poll + API_ANSWER_TIMEOUT);
    }

    /// Whether the credential belongs to the connection instead of each request.
    pub(super) fn uses_certificate(&self) -> bool {
        self.protocol == meters::Protocol::Grpc
    }

    pub fn certificate(&self) -> Result<&ClientCertificate, Failure> {
        match self.certificate.get() {
            Some(certificate) => certificate.as_ref().map_err(Failure::clone),
            None => Err(wrong_certificate("the call has no client certificate")),
        }
    }

    /// Finds the client that is registered with the key of the connection's certificate.
    pub(super) async fn certified_client(
        &self,
    ) -> Result<(Arc<RegisteredClient>, Validity), Failure> {
        self.pipeline.registry.client(self.certificate()?).await
    }

    /// Checks the certificate (DER) that the peer presented in the handshake. If the certificate is
    /// refused, the peer learns why with its first request.
    pub(super) async fn present(&self, der: &[u8]) {
        let parsed = ClientCertificate::parse(der, self.pipeline.registry.cluster());
        self.certificate.get_or_init(|| parsed.map_err(wrong_certificate));
        if let Ok(Ok((client, _))) = timeout(LOOKUP, self.certified_client()).await
            && self.count_for(&client).is_err()
        {
            self.pipeline.log.closed(self.address, Some(&client.name), "too many are open", None);
        }
    }

    /// Marks the connection as authenticated, and counts it against this client.
    pub(super) fn count_for(&self, client: &Arc<RegisteredClient>) -> Result<(), Failure> {
        if self.owner.get().is_none() {
            let share = self.pipeline.shares.of(&client.name);
            let place = share.take_connection(ratoon_storage::open_files_max());
            let too_many = || Failure::new(Code::Overloaded, "the client has too many connections");
            let place = place.ok_or_else(too_many)?;
            self.owner.get_or_init(|| (client.clone(), place));
            self.pipeline.newcomers.add_known(self.address.ip());
            self.authenticated.cancel();
        }
        Ok(())
    }

    pub(super) fn owner(&self) -> Option<&Name> {
        self.owner.get().map(|(client, _)| &client.name)
    }

    pub(super) fn share_of(&self, client: &Name) -> Arc<Share> {
        match self.owner.get() {
            Some((owner, place)) if owner.name == *client => place.share().clone(),
            _ => self.pipeline.shares.of(client),
        }
    }

    /// Waits until the connection may have another request.
    pub(super) async fn take_turn(&self) -> Result<Turn, Failure> {
        if let Some(permit) = self.take_anonymous_turn().await? {
            return Ok(Turn::Anonymous { _permit: permit });
        }
        let place =
            self.owner.get().and_then(|(_, place)| place.share().try_take(Resource::Unadmitted, 1));
        let Some(place) = place else {
            self.flooded.cancel();
            return Err(Failure::new(Code::Overloaded, FLOODED));
        };
        Ok(Turn::OfClient { _place: place })
    }

    /// Waits until an anonymous connection may have another request. Returns `None` if the
    /// connection is not anonymous.
    async fn take_anonymous_turn(&self) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        if self.owner.get().is_some() {
            return Ok(None);
        }
        if let Ok(turn) = self.anonymous_turns.clone().try_acquire_owned() {
            return Ok(Some(turn));
        }
        let turn =
            self.authenticated.run_until_cancelled(self.anonymous_turns.clone().acquire_owned());
        match Box::pin(self.pipeline.waiting.take(self.address.ip()).run(turn)).await {
            Some(turn) => Ok(turn.and_then(Result::ok)),
            None => Err(Failure::new(Code::Overloaded, "too many anonymous requests wait")),
        }
    }

    /// Returns, with the reason, when the connection must be closed.
    pub(super) async fn supervise(&self) -> &'static str {
        loop {
            if timeout(CHECK_EVERY, self.flooded.cancelled()).await.is_ok() {
                return FLOODED;
            }
            if self.deadlines.is_one_missed(Instant::now()) {
                return "an answer was not taken in time";
            }
            match self.owner.get() {
                None => self.drain.cancel(),
                Some((owner, _)) if self.is_revoked(owner).await => {
                    self.drain.cancel();
                    sleep(GRACE).await;
                    // The connection of a proxy may also have requests of other clients. The
                    // requests of this client fail at their next read or write.
                    if self.uses_certificate() || self.admitted.is_empty() {
                        return "the client has lost its access";
                    }
                }
                Some(_) => {}
            }
        }
    }

    async fn is_revoked(&self, owner: &RegisteredClient) -> bool {
        match self.pipeline.registry.confirm_client(owner) {
            Err(failure) if failure.code == Code::Unauthenticated => true,
            _ => matches!(
                timeout(LOOKUP, self.certified_client()).await,
                Ok(Ok((_, Validity::Outdated)))
            ),
        }
    }
}

fn wrong_certificate(problem: impl ToString) -> Failure {
    Failure::new(Code::Unauthenticated, problem.to_string())
        .hint("use a profile with a client certificate of this cluster")
}

/// The requests of a connection whose responses wait for the client.
#[derive(Default)]
pub(super) struct Deadlines(Mutex<BTreeMap<usize, Waiting>>);

struct Waiting {
    bytes: usize,
    /// When the client last read a part of this response.
    since: Instant,
}

impl Deadlines {
    fn is_one_missed(&self, now: Instant) -> bool {
        self.0.lock().values().any(|waiting| {
            let transfer =
                Duration::from_millis(waiting.bytes as u64 / API_ANSWER_BYTES_PER_MS_MIN);
            waiting.since + API_ANSWER_TIMEOUT + transfer <= now
        })
    }

    pub fn add(&self, request: usize, bytes: usize, now: Instant) {
        self.0.lock().entry(request).or_insert(Waiting { bytes: 0, since: now }).bytes += bytes;
    }

    pub fn note_taken(&self, request: usize, bytes: usize, now: Instant) {
        let mut requests = self.0.lock();
        if let Some(waiting) = requests.remove(&request).filter(|waiting| waiting.bytes > bytes) {
            requests.insert(request, Waiting { bytes: waiting.bytes - bytes, since: now });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_for_an_answer_counts_from_the_last_part_of_it_that_was_taken() {
        let deadlines = Deadlines::default();
        let began = Instant::now();
        let after = |limits: u32| began + API_ANSWER_TIMEOUT * limits;
        deadlines.add(1, 3, began);
        deadlines.note_taken(1, 1, after(5));
        assert!(!deadlines.is_one_missed(after(5)));
        deadlines.add(2, 1, after(6));
        deadlines.note_taken(2, 1, after(6));
        assert!(deadlines.is_one_missed(after(6)), "another answer is no excuse");
        deadlines.note_taken(1, 2, after(6));
        assert!(!deadlines.is_one_missed(after(99)));
    }
}
