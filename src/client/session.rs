//! Sessions, which make repeated writes safe, and the writes that run in them.
//!
//! The cluster remembers only the last answer of each session, so each concurrent write needs its
//! own session. The request of a cancelled write may still arrive. The client therefore never uses
//! its sequence number for another write.

use std::time::Instant;

use parking_lot::Mutex;
use ratoon_api::proto::{WriteRequest, v1};
use ratoon_api::types::{Code, Failure, SessionSequence};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Request;

use super::Client;
use super::call::{AnyAnswer, Failed, Kind, Times, unknown};
use super::endpoints::Choice;
use super::rpc::{self, Method, Sending};

/// Starts one attempt of a write, with its sequence number.
type StartWrite<'a> =
    dyn Fn(Choice, Request<()>, SessionSequence) -> Sending<'a, AnyAnswer> + Sync + 'a;

/// Sessions opened by a client.
pub(super) struct Sessions {
    /// Idle sessions with their last sequence number. The session used last is reused first, so
    /// that the client needs few sessions.
    idle: Mutex<Vec<SessionSequence>>,
    permits: Semaphore,
}

/// Exclusive use of a session.
pub(super) struct SessionLease<'a> {
    sessions: &'a Sessions,
    /// None until a session is opened, and after it has expired.
    session: Option<SessionSequence>,
    _permit: SemaphorePermit<'a>,
}

impl Sessions {
    /// Allows `writes_max` concurrent writes, but at least one.
    pub(super) fn new(writes_max: usize) -> Self {
        let permits = Semaphore::new(writes_max.clamp(1, Semaphore::MAX_PERMITS));
        Sessions { idle: Mutex::new(Vec::new()), permits }
    }

    /// Waits for a permit, then reuses an idle session if there is one.
    pub(super) async fn lease(&self) -> SessionLease<'_> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let session = self.idle.lock().pop();
        SessionLease { sessions: self, session, _permit: permit }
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
    }
}

impl Drop for SessionLease<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.session.take() {
            self.sessions.idle.lock().push(session);
        }
    }
}

impl Client {
    /// Sends a write in a session, which is opened if necessary.
    pub(super) async fn write_in_session<
        Message: WriteRequest + Clone + Sync,
        Answer: Send + 'static,
    >(
        &self,
        message: Message,
        method: Method<Message, Answer>,
    ) -> Result<Answer, Failure> {
        self.write_in_session_at(message, |choice, request| method(choice.channel, request))
            .await
            .map_err(|failed| failed.failure)
    }

    /// Like `write_in_session`, with any way to send an attempt.
    pub(super) async fn write_in_session_at<
        'a,
        Message: WriteRequest + Clone + Sync,
        Answer: Send + 'static,
    >(
        &self,
        message: Message,
        send: impl Fn(Choice, Request<Message>) -> Sending<'a, Answer> + Sync,
    ) -> Result<Answer, Failed> {
        let start = |choice, request: Request<()>, sequence| {
            let mut message = message.clone();
            *message.session_mut() = Some(sequence);
            AnyAnswer::of(send(choice, request.map(|()| message)))
        };
        Ok(self.retry_in_session(&start).await?.downcast())
    }

    async fn retry_in_session(&self, start: &StartWrite<'_>) -> Result<AnyAnswer, Failed> {
        let not_sent = |failure| Failed { failure, earlier_may_have_run: false };
        let deadline = Instant::now() + self.options.timeout;
        let waiting = tokio::time::timeout(self.options.timeout, self.sessions.lease());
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
            let times = Times::until(deadline, self.attempt_max(Kind::Session));
            let answer = self
                .retry(Kind::Session, times, &|choice, request| start(choice, request, sequence))
                .await;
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

    async fn open_session(&self, deadline: Instant) -> Result<u64, Failure> {
        let times = Times::until(deadline, self.attempt_max(Kind::Read));
        let request = v1::OpenSessionRequest {};
        // This may be retried like a read: the cluster evicts superfluous sessions.
        let send = |choice: Choice, request| rpc::records::open_session(choice.channel, request);
        match self.call_within(Kind::Read, request, times, send).await {
            Ok(answer) => Ok(answer.session),
            Err(failure) if failure.code == Code::OutcomeUnknown => {
                Err(Failure::new(Code::Unavailable, failure.message)
                    .hint("nothing was written; try again"))
            }
            Err(failure) => Err(failure),
        }
    }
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
