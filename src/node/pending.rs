//! Pending requests of this node's clients.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use ratoon_model::types::{Code, Failure};
use ratoon_raft::{Answer, RequestId};
use tokio::sync::oneshot;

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

impl PendingRequests {
    /// Registers a request; returns its id and the channel for its outcome.
    pub fn add(&self, origin: Origin) -> (RequestId, oneshot::Receiver<Outcome>) {
        let request_id = 2 * self.next.fetch_add(1, Ordering::Relaxed) + origin as u64;
        let (sender, receiver) = oneshot::channel();
        self.lock().insert(request_id, sender);
        (request_id, receiver)
    }

    pub fn remove(&self, request_id: RequestId) {
        self.lock().remove(&request_id);
    }

    /// Requests since the start.
    pub fn count(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Whether more than one request waits.
    pub fn are_several(&self) -> bool {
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
