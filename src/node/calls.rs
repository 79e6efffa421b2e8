//! Calls between nodes: requests this node sends to its peers, and its responses to theirs.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use ratoon_core::FEATURES;
use ratoon_core::replica::calls::{self, Call, Forwarding};
use ratoon_model::limits;
use ratoon_model::proto::internal::v1::{
    CancelTransferCall, DigestCall, EventLog, FindObjectCall, StatusCall, peer_request,
    peer_response,
};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Failure, Index, NodeId, Term};
use ratoon_raft::ClientRequest;

use super::peers::CallError;
use super::shared::Shared;
use super::{Handle, addresses, status, store_access};

/// Timeout for a peer's status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1000);
/// Timeout for a peer's look into a directory. A client waits meanwhile, and must not time out.
const FIND_OBJECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a peer's content digest; the same as a client's.
const DIGEST_TIMEOUT: Duration = limits::API_LONG_REQUEST_TIMEOUT;
/// Only a backstop: the leader answers when its log makes no progress, and a dead leader's
/// connection breaks.
const FORWARD_TIMEOUT: Duration = limits::API_LONG_REQUEST_TIMEOUT;

pub(super) type Response = Result<Option<peer_response::Body>, Failure>;

pub(super) async fn call(shared: &Shared, to: NodeId, request: Bytes, limit: Duration) -> Response {
    decode_answer(to, shared.peers.call(to, request, limit).await)
}

pub(super) fn decode_answer(to: NodeId, answer: Result<Bytes, CallError>) -> Response {
    calls::decode_response(to, answer.map_err(failure_of)?)
}

fn failure_of(error: CallError) -> Failure {
    let code = match error {
        CallError::NeverSent { .. } => Code::Unavailable,
        CallError::Overloaded { .. } => Code::Overloaded,
        CallError::OutcomeUnknown { .. } => Code::OutcomeUnknown,
    };
    Failure::new(code, error.to_string())
}

async fn ask(shared: &Shared, to: NodeId, body: peer_request::Body, limit: Duration) -> Response {
    call(shared, to, calls::encode_body(body), limit).await
}

/// Sends a request to the core of a peer, which need not be the leader.
pub(super) async fn send(shared: &Shared, to: NodeId, request: &ClientRequest) -> Response {
    let limit = shared.options.raft.request_timeout;
    call(shared, to, calls::encode_request(request), limit).await
}

/// Forwards requests of clients to the leader, and reports their results to the core.
pub(super) async fn forward(shared: Arc<Shared>, forwarding: Forwarding) {
    let calling = shared.peers.call(forwarding.leader, forwarding.encode(), FORWARD_TIMEOUT);
    let response = tokio::select! {
        response = calling => response.map_err(failure_of),
        // The core has the outcome from the log. An upload would only compete with its repetition.
        () = commit_after(&shared, forwarding.term) => {
            Err(Failure::new(Code::OutcomeUnknown, "the leader has changed"))
        }
    };
    for input in forwarding.finish(response) {
        shared.inbox.report(input);
    }
}

/// Waits until an entry of a later term is committed. It polls, because most calls end sooner, and
/// should not wake up at each change of the status.
async fn commit_after(shared: &Shared, term: Term) {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (_, committed_term) = shared.published.borrow().last_committed;
        if committed_term > term {
            return;
        }
    }
}

pub(super) async fn status_of(
    shared: &Shared,
    peer: NodeId,
    call: StatusCall,
) -> Result<v1::NodeStatus, Failure> {
    match ask(shared, peer, peer_request::Body::Status(call), STATUS_TIMEOUT).await? {
        Some(peer_response::Body::Status(status)) => Ok(status),
        _ => Err(Failure::new(Code::Internal, format!("node {peer} answered without its status"))),
    }
}

/// Gives a peer the latest events of this node.
pub(super) async fn send_events(
    shared: &Shared,
    peer: NodeId,
    events: Vec<v1::ClusterEvent>,
) -> Result<(), Failure> {
    let limit = shared.options.raft.request_timeout;
    ask(shared, peer, peer_request::Body::Events(EventLog { events }), limit).await.map(drop)
}

/// Fetches a peer's content digest at `index`.
pub(super) async fn digest_of(
    shared: &Shared,
    peer: NodeId,
    index: Index,
) -> Result<v1::NodeDigest, Failure> {
    let body = peer_request::Body::Digest(DigestCall { index });
    match ask(shared, peer, body, DIGEST_TIMEOUT).await? {
        Some(peer_response::Body::Digest(digest)) => Ok(digest),
        _ => Err(Failure::new(Code::Internal, format!("node {peer} answered without a digest"))),
    }
}

/// Asks a peer to cancel its pull.
pub(super) async fn cancel_transfer_of(shared: &Shared, peer: NodeId) -> Result<(), Failure> {
    let body = peer_request::Body::CancelTransfer(CancelTransferCall {});
    ask(shared, peer, body, STATUS_TIMEOUT).await.map(|_| ())
}

/// Asks a peer whether it sees an object.
pub(super) async fn find_object_on(
    shared: &Shared,
    peer: NodeId,
    call: FindObjectCall,
) -> Result<(), Failure> {
    ask(shared, peer, peer_request::Body::FindObject(call), FIND_OBJECT_TIMEOUT).await.map(drop)
}

/// Handles a call of the node `from`, which calls from the address `caller`.
pub(super) async fn answer(
    shared: &Arc<Shared>,
    from: NodeId,
    caller: IpAddr,
    request: Bytes,
) -> Bytes {
    let call = shared.refuse_removed(from).and_then(|()| calls::decode(FEATURES, from, request));
    let body = match call {
        Ok(Call::Client(request, route)) => {
            return calls::encode_result(shared.submit(request, route).await);
        }
        Ok(Call::Commands(commands)) => {
            let results = commands.into_iter().map(|command| async {
                let (request, route) = command?;
                shared.submit(request, route).await
            });
            return calls::encode_results(join_all(results).await);
        }
        Ok(Call::Status { events }) => {
            Ok(Some(peer_response::Body::Status(status::answer(shared, StatusCall { events }))))
        }
        Ok(Call::Events(events)) => {
            shared.jobs.conditions.events().keep_copy(from, events);
            Ok(None)
        }
        Ok(Call::Digest(index)) => {
            let digest = status::local_digest(shared, index).await;
            Ok(Some(peer_response::Body::Digest(digest)))
        }
        Ok(Call::Scrub(call)) => {
            let answer = Handle { shared: shared.clone() }.answer_scrub(call).await;
            answer.map(|answer| Some(peer_response::Body::Scrub(answer)))
        }
        Ok(Call::CancelTransfer) => shared.snapshots.cancel().map(|()| None),
        Ok(Call::FindObject(call)) => store_access::answer(&call, shared.id()).await.map(|()| None),
        Ok(Call::Addresses(known)) => addresses::answer(shared, from, caller, known)
            .map(|known| Some(peer_response::Body::Addresses(known))),
        Err(failure) => {
            slog::warn!(shared.logger, "refused a call"; "peer" => from.0, "error" => %failure);
            Err(failure)
        }
    };
    calls::encode_response(body)
}
