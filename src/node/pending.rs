//! Passes requests to the Raft core, and keeps them until it has answered.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use ratoon_core::replica::shutting_down;
use ratoon_model::codec::encode_request;
use ratoon_model::types::{Code, Failure, Request, Role};
use ratoon_raft::{Answer, ClientRequest, Executed, Input, RequestId, Route};
use tokio::sync::oneshot;

use super::Handle;
use super::shared::Shared;
use crate::meters::trace::{self, Stage};

pub(super) enum Outcome {
    Answer(Result<Answer, Failure>),
    /// A read may be served.
    ReadReady,
}

/// Who waits for a request. It is the lowest bit of the request's id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    /// A client of this node, mostly in a task of the API's runtime.
    Client,
    /// A task that answers a peer, or a job of the leader.
    Node,
}

impl Origin {
    pub fn of(request_id: RequestId) -> Origin {
        if request_id % 2 == Origin::Client as u64 { Origin::Client } else { Origin::Node }
    }
}

/// Pending requests by id.
#[derive(Default)]
pub(super) struct PendingRequests {
    next: AtomicU64,
    waiting: Mutex<HashMap<RequestId, oneshot::Sender<Outcome>>>,
}

/// Tells the core that the caller of a request has gone, for example because it has disconnected.
struct CancelOnDrop<'a> {
    shared: &'a Shared,
    request_id: RequestId,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        // The core never answers a request that has not reached its inbox.
        self.shared.pending.lock().remove(&self.request_id);
        self.shared.inbox.report(Input::Cancelled { request_id: self.request_id });
    }
}

impl Handle {
    /// Like `Host::propose`, for a command that `Features::admit` has already planned.
    pub async fn propose(&self, request: Request, stores_data: bool) -> Result<Executed, Failure> {
        let proposal = ClientRequest::proposal(encode_request(&request), stores_data);
        self.shared.submit(proposal, Route::AnyLeader).await?.into_executed()
    }
}

impl Shared {
    /// Passes a request to the core, and waits for its answer.
    pub async fn submit(&self, request: ClientRequest, route: Route) -> Result<Answer, Failure> {
        let began = Instant::now();
        let is_write = request.command().is_some();
        let origin = if route == Route::AnyLeader { Origin::Client } else { Origin::Node };
        let input = |request_id| Input::Client { request_id, request, route };
        let Outcome::Answer(result) = self.await_outcome(origin, input).await? else {
            unreachable!("a request is not answered like a read")
        };

        if is_write {
            self.measure_write(&result, began);
        }
        result.map_err(|failure| self.channels.explain(failure))
    }

    /// Waits until this node has applied everything that was committed before the call.
    pub async fn await_read_index(&self) -> Result<(), Failure> {
        let began = Instant::now();
        let input = |request_id| Input::Read { request_id };
        let outcome = self.await_outcome(Origin::Client, input).await?;

        self.timeline.note_wait(Stage::ReadIndex, began);
        match outcome {
            Outcome::ReadReady => Ok(()),
            Outcome::Answer(Err(failure)) => Err(self.channels.explain(failure)),
            Outcome::Answer(Ok(_)) => unreachable!("a read is not answered like a request"),
        }
    }

    async fn await_outcome(
        &self,
        origin: Origin,
        input: impl FnOnce(RequestId) -> Input,
    ) -> Result<Outcome, Failure> {
        let _waiting = trace::note_waiting_for_raft();
        let (request_id, outcome) = self.pending.add(origin);
        let unless_answered = CancelOnDrop { shared: self, request_id };

        let is_queued = if self.pending.are_several() {
            self.inbox.put_with_others(input(request_id)).await
        } else {
            self.inbox.put(input(request_id)).await
        };
        if !is_queued {
            return Err(shutting_down());
        }

        let outcome = outcome.await;
        std::mem::forget(unless_answered);
        outcome.map_err(|_| Failure::new(Code::OutcomeUnknown, "the node is shutting down"))
    }

    fn measure_write(&self, result: &Result<Answer, Failure>, began: Instant) {
        let leads = self.published.borrow().raft_status.role == Role::Leader;
        match result {
            _ if !leads => self.timeline.note_wait(Stage::Forward, began),
            Ok(Answer::Applied(index, _)) => self.timeline.note_write(*index, began),
            Err(failure) if failure.code == Code::OutcomeUnknown => {
                self.timeline.note_wait(Stage::Replication, began)
            }
            // A refusal has no index.
            _ => {}
        }
    }
}

impl PendingRequests {
    /// Registers a request; returns its id and the channel for its outcome.
    fn add(&self, origin: Origin) -> (RequestId, oneshot::Receiver<Outcome>) {
        let request_id = 2 * self.next.fetch_add(1, Ordering::Relaxed) + origin as u64;
        let (sender, receiver) = oneshot::channel();
        self.lock().insert(request_id, sender);
        (request_id, receiver)
    }

    /// Requests since the start.
    pub fn count(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Whether more than one request waits.
    fn are_several(&self) -> bool {
        self.lock().len() > 1
    }

    /// Completes requests.
    pub fn finish(&self, outcomes: impl IntoIterator<Item = (RequestId, Outcome)>) {
        for (request_id, outcome) in outcomes {
            // A thread that wakes up must not find the lock taken.
            let sender = self.lock().remove(&request_id);
            if sender.is_some_and(|sender| sender.send(outcome).is_err()) {
                // The client disconnected; the outcome stands.
            }
        }
    }

    /// Fails all pending requests, because the node is stopping.
    pub fn abandon(&self) {
        for (_, sender) in self.lock().drain() {
            let failure = Failure::new(Code::OutcomeUnknown, "the node is shutting down")
                .hint("retry at another node, in the same session");
            if sender.send(Outcome::Answer(Err(failure))).is_err() {
                // The client disconnected first.
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<RequestId, oneshot::Sender<Outcome>>> {
        self.waiting.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ_and_tell_their_origin() {
        let pending = PendingRequests::default();
        let origins = [Origin::Node, Origin::Client, Origin::Client, Origin::Node];
        let ids = origins.map(|origin| pending.add(origin).0);
        assert_eq!(ids.map(Origin::of), origins);
        assert!(ids.is_sorted_by(|one, next| one < next) && pending.count() == 4);
    }
}
