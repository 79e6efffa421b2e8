//! Sessions, which deduplicate retried writes, and the writes that run in them.
//!
//! The cluster remembers only the last response of each session, so each concurrent write needs its
//! own session.
//!
//! An attempt without a response may still arrive, long after its call has ended or was cancelled.
//! Its session is then *in doubt*, and the client sends no new write until it has *fenced* that
//! session: it sends a command that does nothing, with the next sequence number. The cluster
//! refuses lower numbers from then on.
//!
//! ```text
//! session 7, number 4:  put "old" ------------ stalled ------------> refused as stale
//! session 7, number 5:       (cancelled)  fence -->
//! any session:                                      put "new" -->
//! ```

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use ratoon_api::rpc::WriteRequest;
use ratoon_api::types::{Code, Failure, SessionSequence};
use ratoon_api::v1;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout_at;
use tonic::Request;

use super::Client;
use super::call::{AnyAnswer, Failed, Kind, Times, unknown};
use super::endpoints::Choice;
use super::rpc::{self, Sending};
use super::status::SESSION_HEADER;

/// Starts one attempt of a write, with its sequence number.
type StartWrite<'a> =
    dyn Fn(Choice, Request<()>, SessionSequence) -> Sending<'a, AnyAnswer> + Sync + 'a;

/// How the attempts of a write are sent.
#[derive(Clone, Copy)]
struct Attempts {
    kind: Kind,
    /// The timeout of each attempt.
    limit: Duration,
    /// Whether each attempt has its own sequence number. The session then orders the attempts, but
    /// does not deduplicate them.
    are_numbered: bool,
}

/// Sessions opened by a client.
pub(super) struct Sessions {
    /// Idle sessions with their last sequence number. The session used last is reused first, so
    /// that the client needs few sessions.
    idle: Mutex<Vec<SessionSequence>>,
    /// Sessions in doubt. Each stays here until its fence is acknowledged, so that the write that
    /// sends the fence may safely be cancelled, too.
    in_doubt: Mutex<Vec<SessionSequence>>,
    permits: Semaphore,
    /// How long the last successful attempt of a write has taken.
    latency: Mutex<Duration>,
}

/// Exclusive use of a session.
pub(super) struct SessionLease<'a> {
    sessions: &'a Sessions,
    /// The session and its sequence number; `None` until a session is opened, and after it has
    /// expired.
    session: Option<SessionSequence>,
    /// The number of attempts that had their own sequence numbers, counted from the number in
    /// `session`.
    numbered_attempts: AtomicU64,
    is_in_doubt: bool,
    _permit: SemaphorePermit<'a>,
}

impl Sessions {
    /// Allows `writes_max` concurrent writes, but at least one.
    pub(super) fn new(writes_max: usize) -> Self {
        let permits = Semaphore::new(writes_max.clamp(1, Semaphore::MAX_PERMITS));
        Sessions {
            idle: Mutex::default(),
            in_doubt: Mutex::default(),
            permits,
            latency: Mutex::default(),
        }
    }

    pub(super) fn latency(&self) -> Duration {
        *self.latency.lock()
    }

    pub(super) fn note_latency(&self, latency: Duration) {
        *self.latency.lock() = latency;
    }

    /// Waits for a permit, then reuses an idle session if there is one.
    pub(super) async fn lease(&self) -> SessionLease<'_> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let session = self.idle.lock().pop();
        SessionLease {
            sessions: self,
            session,
            numbered_attempts: AtomicU64::new(0),
            is_in_doubt: false,
            _permit: permit,
        }
    }

    /// Lets a session that was in doubt continue after its fence.
    fn note_fenced(&self, doubtful: SessionSequence, fence: SessionSequence) {
        let mut in_doubt = self.in_doubt.lock();
        // A pinned copy of the client may have sent the same fence.
        if let Some(position) = in_doubt.iter().position(|session| *session == doubtful) {
            in_doubt.swap_remove(position);
            self.idle.lock().push(fence);
        }
    }
}

impl SessionLease<'_> {
    /// The sequence number of the next write; None if a session must be opened first.
    pub(super) fn next(&mut self) -> Option<SessionSequence> {
        let session = self.session.as_mut()?;
        session.sequence += 1;
        Some(*session)
    }

    /// Starts to use a newly opened session; returns the sequence number of its first write.
    pub(super) fn opened(&mut self, session: u64) -> SessionSequence {
        *self.session.insert(SessionSequence { session, sequence: 1 })
    }

    /// Forgets the session, which the cluster no longer knows.
    pub(super) fn expired(&mut self) {
        self.session = None;
        *self.numbered_attempts.get_mut() = 0;
    }
}

impl Drop for SessionLease<'_> {
    fn drop(&mut self) {
        let Some(mut session) = self.session else { return };
        session.sequence += *self.numbered_attempts.get_mut();
        if self.is_in_doubt {
            self.sessions.in_doubt.lock().push(session);
        } else {
            self.sessions.idle.lock().push(session);
        }
    }
}

impl Client {
    /// Sends an encoded write in a session, which is opened if necessary. `field` is the number of
    /// the session in the request.
    pub(super) async fn write_in_session(
        &self,
        path: &'static str,
        message: Bytes,
        field: u32,
    ) -> Result<Bytes, Failure> {
        let client = self.after_earlier_writes(self.write_order.orphans_ended()).await?;
        let start = |choice: Choice, request: Request<()>, position: SessionSequence| {
            let mut message = message.to_vec();
            prost::encoding::message::encode(field, &position, &mut message);
            AnyAnswer::of(rpc::encoded(choice.channel, path, request.map(|()| message.into())))
        };
        let kind = Kind::Session;
        let attempts = Attempts { kind, limit: self.attempt_max(kind), are_numbered: false };
        let answer = client.retry_in_session(attempts, &start).await;
        answer.map(AnyAnswer::downcast).map_err(|failed| failed.failure)
    }

    /// Sends a replicated write whose message has no session. It gets its place in the order of
    /// writes through a header.
    pub(super) async fn call_in_order(
        &self,
        kind: Kind,
        path: &'static str,
        message: Bytes,
    ) -> Result<Bytes, Failure> {
        let client = self.after_earlier_writes(self.write_order.orphans_ended()).await?;
        let start = |choice: Choice, mut request: Request<()>, position: SessionSequence| {
            let text = format!("{}/{}", position.session, position.sequence);
            request.metadata_mut().insert(SESSION_HEADER, text.parse().expect("it is ASCII"));
            AnyAnswer::of(rpc::encoded(choice.channel, path, request.map(|()| message.clone())))
        };
        // A node makes a new secret for each attempt of some of these writes. Under one number, the
        // session would refuse the second as another command.
        let attempts = Attempts { kind, limit: self.attempt_max(kind), are_numbered: true };
        let answer = client.retry_in_session(attempts, &start).await;
        answer.map(AnyAnswer::downcast).map_err(|failed| failed.failure)
    }

    /// Waits until earlier writes have `ended`. Returns this client with the time that is left for the call.
    pub(super) async fn after_earlier_writes(
        &self,
        ended: impl Future<Output = ()>,
    ) -> Result<Client, Failure> {
        let deadline = Instant::now() + self.options.timeout;
        timeout_at(deadline.into(), ended).await.map_err(|_| behind_earlier_write())?;
        let mut client = self.clone();
        client.options.timeout = deadline.saturating_duration_since(Instant::now());
        Ok(client)
    }

    /// Like `write_in_session`, with any way to send an attempt. The caller keeps the order of writes.
    pub(super) async fn write_in_session_at<'a, Message: WriteRequest, Answer: Send + 'static>(
        &self,
        limit: Duration,
        message: Message,
        send: impl Fn(Choice, Request<Message>) -> Sending<'a, Answer> + Sync,
    ) -> Result<Answer, Failed> {
        let start = |choice, request: Request<()>, sequence| {
            let mut message = message.clone();
            *message.session_mut() = Some(sequence);
            AnyAnswer::of(send(choice, request.map(|()| message)))
        };
        let attempts = Attempts { kind: Kind::Session, limit, are_numbered: false };
        Ok(self.retry_in_session(attempts, &start).await?.downcast())
    }

    async fn retry_in_session(
        &self,
        attempts: Attempts,
        start: &StartWrite<'_>,
    ) -> Result<AnyAnswer, Failed> {
        let not_sent = |failure| Failed { failure, earlier_may_have_run: false };
        let deadline = Instant::now() + self.options.timeout;
        let in_doubt = self.sessions.in_doubt.lock().clone();
        if !in_doubt.is_empty() {
            Box::pin(self.fence_all(in_doubt, deadline)).await.map_err(not_sent)?;
        }

        // Under overload, the oldest waiting write is next. Without this margin, each would be sent
        // just before its deadline, and none would be acknowledged.
        let last_start = deadline - self.time_for_write(Duration::ZERO);
        let waiting = timeout_at(last_start.into(), self.sessions.lease());
        let mut lease = waiting.await.map_err(|_| {
            not_sent(Failure::new(Code::Overloaded, "too many writes of this client are waiting"))
        })?;

        loop {
            let sequence = match lease.next() {
                Some(sequence) => sequence,
                None => {
                    lease.opened(Box::pin(self.open_session(deadline)).await.map_err(not_sent)?)
                }
            };
            let times = Times::until(deadline, attempts.limit);
            let numbered_attempts = &lease.numbered_attempts;
            let start = |choice, request| {
                let mut position = sequence;
                if attempts.are_numbered {
                    position.sequence += numbered_attempts.fetch_add(1, Ordering::Relaxed);
                }
                start(choice, request, position)
            };
            let answer = self.retry(attempts.kind, times, &start, &mut lease.is_in_doubt).await;
            let failed = match answer {
                Ok(answer) => return Ok(answer),
                Err(failed) => failed,
            };
            if failed.failure.code != Code::SessionExpired {
                return Err(failed);
            }
            lease.expired();
            if failed.earlier_may_have_run {
                let failure = unknown("the session expired while the write was retried".to_owned());
                return Err(Failed { failure, ..failed });
            }
            // The cluster rejects every write of an expired session, so this write was not
            // executed. Retry it in a new session.
        }
    }

    async fn fence_all(
        &self,
        mut sessions: Vec<SessionSequence>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let waiting = timeout_at(deadline.into(), self.fencing.lock());
        let _fencing = waiting.await.map_err(|_| behind_earlier_write())?;
        sessions.retain(|session| self.sessions.in_doubt.lock().contains(session));
        let fences: Vec<_> =
            sessions.into_iter().map(|session| self.fence(session, deadline)).collect();
        try_join_all(fences).await.map(drop)
    }

    async fn fence(&self, doubtful: SessionSequence, deadline: Instant) -> Result<(), Failure> {
        let fence = SessionSequence { sequence: doubtful.sequence + 1, ..doubtful };
        let request = v1::OpenSessionRequest { session: Some(fence) };
        match self.call_before_write(request, deadline).await {
            // Only these responses come from the session.
            Ok(_) | Err(Failure { code: Code::SequenceStale | Code::SessionExpired, .. }) => {
                self.sessions.note_fenced(doubtful, fence);
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }

    /// Opens a session. Retrying this is safe, because the cluster evicts superfluous sessions.
    async fn open_session(&self, deadline: Instant) -> Result<u64, Failure> {
        let request = v1::OpenSessionRequest { session: None };
        Ok(self.call_before_write(request, deadline).await?.session)
    }

    /// A retryable call that prepares a write. However it fails, the write was not executed.
    async fn call_before_write(
        &self,
        request: v1::OpenSessionRequest,
        deadline: Instant,
    ) -> Result<v1::OpenSessionResponse, Failure> {
        let times = Times::until(deadline, self.attempt_max(Kind::Preparation));
        let send = |choice: Choice, request| rpc::unary(choice.channel, request);
        match self.call_within(Kind::Preparation, request, times, send).await {
            Ok(answer) => Ok(answer),
            Err(failure) if failure.code == Code::OutcomeUnknown => {
                Err(Failure::new(Code::Unavailable, failure.message)
                    .hint("nothing was written; try again"))
            }
            Err(failure) => Err(failure),
        }
    }
}

fn behind_earlier_write() -> Failure {
    Failure::new(Code::Unavailable, "an earlier write of this client is still unanswered")
        .hint("nothing was written; try again")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_sequence_number_is_never_reused_even_after_a_cancelled_write() {
        let sessions = Sessions::new(1);
        let mut lease = sessions.lease().await;
        assert_eq!(lease.next(), None);
        assert_eq!(lease.opened(7), SessionSequence { session: 7, sequence: 1 });
        // The call is cancelled, but its request may still arrive.
        drop(lease);
        let mut lease = sessions.lease().await;
        assert_eq!(lease.next(), Some(SessionSequence { session: 7, sequence: 2 }));
    }

    #[tokio::test]
    async fn concurrent_writes_use_separate_sessions() {
        let sessions = Sessions::new(2);
        let mut first = sessions.lease().await;
        first.opened(1);
        let mut second = sessions.lease().await;
        assert_eq!(second.next(), None);
        second.opened(2);
        let waiting = tokio::time::timeout(std::time::Duration::from_millis(20), sessions.lease());
        assert!(waiting.await.is_err(), "a third write waits for a session");
        drop(second);
        let mut third = sessions.lease().await;
        assert_eq!(third.next().unwrap().session, 2);
    }

    #[tokio::test]
    async fn an_expired_session_is_not_reused() {
        let sessions = Sessions::new(1);
        let mut lease = sessions.lease().await;
        lease.opened(1);
        lease.expired();
        drop(lease);
        assert_eq!(sessions.lease().await.next(), None);
    }
}
