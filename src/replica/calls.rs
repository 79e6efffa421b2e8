//! Encoding of calls between nodes and of their responses.

use bytes::Bytes;
use ratoon_model::codec;
use ratoon_model::codec::peer::{decode_answer, decode_call, encode_answer, encode_call};
use ratoon_model::proto::internal::v1::{
    Done, FindObjectCall, Forwarded, KnownAddresses, MembershipCall, NodeAddresses, PeerRequest,
    PeerResponse, ProposeAnswer, ProposeCall, ProposeGroupAnswer, ProposeGroupCall, ScrubAnswer,
    ScrubCall, TransferLeaderCall, peer_request, peer_response,
};
use ratoon_model::proto::v1::ClusterEvent;
use ratoon_model::proto::{addresses_from, client_from, failure_from_proto, failure_to_proto};
use ratoon_model::types::{
    Addresses, Code, EncodedResponse, Failure, Index, MembershipChange, NodeId, Request, Term,
};
use ratoon_raft::{Answer, AttemptId, CheckedClient, ClientRequest, Input, Route};
use ratoon_store::Features;

use super::refuse_loopback;

/// A call from another node.
#[derive(Debug)]
pub enum Call {
    /// A request for the Raft core.
    Client(ClientRequest, Route),
    /// Forwarded commands for the Raft core, or why this node refuses each. See `encode_results`.
    Commands(Vec<Result<(ClientRequest, Route), Failure>>),
    Status {
        events: bool,
    },
    /// The latest events of the caller.
    Events(Vec<ClusterEvent>),
    /// The content digest at an index.
    Digest(Index),
    CancelTransfer,
    FindObject(FindObjectCall),
    Scrub(ScrubCall),
    /// The addresses that the caller knows. The response contains what this node knows.
    Addresses(Known),
}

/// The request that proposes a command for which the caller has no plan.
pub fn proposal(features: &Features, request: &Request) -> ClientRequest {
    ClientRequest::proposal(codec::encode_request(request), features.stores_data(&request.command))
}

/// Encodes a client's request for another node.
pub fn encode_request(request: &ClientRequest) -> Bytes {
    encode_body(body_of(request))
}

/// Encodes a call that forwards nothing.
pub fn encode_body(body: peer_request::Body) -> Bytes {
    encode_call(&PeerRequest { body: Some(body), forwarded: None })
}

fn body_of(request: &ClientRequest) -> peer_request::Body {
    match request {
        ClientRequest::Propose(request) | ClientRequest::ProposeData(request) => {
            peer_request::Body::Propose(ProposeCall { request: request.clone() })
        }
        ClientRequest::Membership(change, client) => {
            let client = client.as_ref();
            peer_request::Body::Membership(MembershipCall {
                change: Some((*change).into()),
                client: client.map(|client| client.name.to_string()).unwrap_or_default(),
                checked_index: client.map_or(0, |client| client.index),
            })
        }
        ClientRequest::TransferLeader(to) => {
            peer_request::Body::TransferLeader(TransferLeaderCall { to: to.0 })
        }
        ClientRequest::CompactLog | ClientRequest::BuildSnapshot => {
            unreachable!("the core never forwards requests about a single node")
        }
    }
}

/// Decodes a call of the node `from`.
pub fn decode(features: &Features, from: NodeId, bytes: Bytes) -> Result<Call, Failure> {
    use peer_request::Body;
    let invalid = |problem: String| Failure::new(Code::InvalidArgument, problem);
    let call = decode_call(bytes).map_err(|error| invalid(error.to_string()))?;
    let body = call
        .body
        .ok_or_else(|| invalid("this release does not know a call of this kind".to_owned()))?;

    let Forwarded { term, boot, attempts } = call.forwarded.unwrap_or_default();
    let mut routes = attempts
        .into_iter()
        .map(|number| AttemptId { node: from, boot, number })
        .map(|attempt| Route::Forwarded { attempt, term: Term(term) });
    let mut route_or = |otherwise| routes.next().unwrap_or(otherwise);

    Ok(match body {
        Body::Propose(call) => {
            Call::Client(decode_command(features, call.request)?, route_or(Route::OnlyThisNode))
        }
        Body::ProposeGroup(call) => {
            let commands = call.requests.into_iter().map(|request| {
                let route = route_or(Route::OnlyThisNode);
                Ok((decode_command(features, request)?, route))
            });
            Call::Commands(commands.collect())
        }
        Body::Membership(call) => {
            let change = MembershipChange::try_from(call.change.unwrap_or_default())?;
            let index = call.checked_index;
            let client = match &*call.client {
                "" => None,
                name => Some(CheckedClient { name: client_from(name)?, index }),
            };
            // A joining node sends this to any other node, which may have to forward it.
            Call::Client(ClientRequest::Membership(change, client), route_or(Route::AnyLeader))
        }
        Body::TransferLeader(call) => {
            let request = ClientRequest::TransferLeader(NodeId(call.to));
            Call::Client(request, route_or(Route::OnlyThisNode))
        }
        Body::Scrub(call) => Call::Scrub(call),
        Body::Status(call) => Call::Status { events: call.events },
        Body::Events(log) => Call::Events(log.events),
        Body::Digest(call) => Call::Digest(call.index),
        Body::CancelTransfer(_) => Call::CancelTransfer,
        Body::FindObject(call) => Call::FindObject(call),
        Body::Addresses(known) => Call::Addresses(decode_known(known)?),
    })
}

/// Refuses a request that this node cannot decode. If the request were committed, and only a newer
/// release could decode it, this node would halt.
fn decode_command(features: &Features, request: Bytes) -> Result<ClientRequest, Failure> {
    let stores_data = features.plan_request(request.clone())?.plan.stores_data();
    Ok(ClientRequest::proposal(request, stores_data))
}

/// What nodes without a leader report to each other.
#[derive(Debug)]
pub struct Known {
    /// The content of the address book.
    pub addresses: Vec<(NodeId, Addresses)>,
    /// Index and term of the last entry known to be committed.
    pub committed: (Index, Term),
}

impl Known {
    /// Fails if `from`, which calls from another machine, advertises a loopback address.
    pub fn admit_from_other_machine(&self, from: NodeId) -> Result<(), Failure> {
        match self.addresses.iter().find(|(node, _)| *node == from) {
            Some((_, own)) => refuse_loopback(&format!("node {from}"), own),
            None => Ok(()),
        }
    }
}

/// Encodes `known` for a call or its response.
pub fn encode_known(known: Known) -> KnownAddresses {
    let nodes = known
        .addresses
        .into_iter()
        .map(|(node, addresses)| NodeAddresses { node: node.0, addresses: Some(addresses) });
    let (commit_index, commit_term) = known.committed;
    KnownAddresses { nodes: nodes.collect(), commit_index, commit_term: commit_term.0 }
}

pub fn decode_known(known: KnownAddresses) -> Result<Known, Failure> {
    let nodes = known.nodes.into_iter();
    let addresses = nodes.map(|known| Ok((NodeId(known.node), addresses_from(known.addresses)?)));
    let addresses = addresses.collect::<Result<_, Failure>>()?;
    Ok(Known { addresses, committed: (known.commit_index, Term(known.commit_term)) })
}

/// Encodes the core's answer to a call.
pub fn encode_result(result: Result<Answer, Failure>) -> Bytes {
    encode_response(result.map(|answer| match answer {
        Answer::Applied(index, EncodedResponse(reply)) => {
            Some(peer_response::Body::Propose(ProposeAnswer { index, reply }))
        }
        Answer::Declined => Some(peer_response::Body::Declined(Done {})),
        Answer::Leader(_) | Answer::Compacted(_) | Answer::Snapshot(_) => None,
    }))
}

/// Encodes the core's answers to `Call::Commands`, in the order of the commands.
pub fn encode_results(results: Vec<Result<Answer, Failure>>) -> Bytes {
    let responses = results.into_iter().map(encode_result).collect();
    encode_response(Ok(Some(peer_response::Body::ProposeGroup(ProposeGroupAnswer { responses }))))
}

pub fn encode_response(result: Result<Option<peer_response::Body>, Failure>) -> Bytes {
    encode_answer(&match result {
        Ok(body) => PeerResponse { failure: None, body },
        Err(failure) => PeerResponse { failure: Some(failure_to_proto(&failure)), body: None },
    })
}

/// Decodes the response of `to`. If `to` has reported a failure, returns that failure.
pub fn decode_response(to: NodeId, bytes: Bytes) -> Result<Option<peer_response::Body>, Failure> {
    let response = decode_answer(bytes)
        .map_err(|error| Failure::new(Code::OutcomeUnknown, format!("node {to}: {error}")))?;
    match response.failure {
        Some(failure) => Err(failure_from_proto(failure)),
        None => Ok(response.body),
    }
}

/// The call for `Output::Forward`.
#[derive(Debug)]
pub struct Forwarding {
    pub leader: NodeId,
    pub term: Term,
    /// At least one request. All are attempts of one process.
    pub requests: Vec<(AttemptId, ClientRequest)>,
}

impl Forwarding {
    pub fn encode(&self) -> Bytes {
        let body = if let [(_, request)] = &self.requests[..] {
            body_of(request)
        } else {
            let commands = self.requests.iter().map(|(_, request)| {
                request.command().expect("the core forwards only commands together").clone()
            });
            peer_request::Body::ProposeGroup(ProposeGroupCall { requests: commands.collect() })
        };

        let boot = self.requests[0].0.boot;
        let attempts = self.requests.iter().map(|(attempt, _)| attempt.number).collect();
        let forwarded = Forwarded { term: self.term.0, boot, attempts };
        encode_call(&PeerRequest { body: Some(body), forwarded: Some(forwarded) })
    }

    /// Takes the outcome of the call. Returns `Input::Forwarded` for each request.
    ///
    /// The call may fail with `Unavailable` or `Overloaded` only if the leader did not get it.
    pub fn finish(self, response: Result<Bytes, Failure>) -> Vec<Input> {
        let response = match response {
            Ok(bytes) => decode_response(self.leader, bytes),
            Err(failure) if failure.code == Code::OutcomeUnknown => Err(failure),
            Err(_) => {
                let decline =
                    |(attempt, _)| Input::Forwarded { attempt, result: Ok(Answer::Declined) };
                return self.requests.into_iter().map(decline).collect();
            }
        };

        let leader = self.leader;
        let count = self.requests.len();
        let responses = match response {
            response if count == 1 => vec![response],
            Ok(Some(peer_response::Body::ProposeGroup(group)))
                if group.responses.len() == count =>
            {
                group.responses.into_iter().map(|bytes| decode_response(leader, bytes)).collect()
            }
            // The outcome of each request is unknown.
            Ok(_) => vec![Ok(None); count],
            Err(failure) => vec![Err(failure); count],
        };
        let inputs =
            self.requests.into_iter().zip(responses).map(|((attempt, request), response)| {
                Input::Forwarded { attempt, result: forwarded(leader, &request, response) }
            });
        inputs.collect()
    }
}

/// The result of a client's request that was forwarded to `leader`.
fn forwarded(
    leader: NodeId,
    request: &ClientRequest,
    response: Result<Option<peer_response::Body>, Failure>,
) -> Result<Answer, Failure> {
    if response.as_ref().is_err_and(|failure| failure.code == Code::ShuttingDown) {
        return Ok(Answer::Declined);
    }
    let body = response.map_err(|failure| match failure.code {
        // The leader does not know this node any more, which is not the client's fault.
        Code::Unauthenticated => Failure::new(Code::Unavailable, failure.message)
            .hint("ask another node: this one was removed"),
        _ => failure,
    })?;
    let unknown = |problem: String| Failure::new(Code::OutcomeUnknown, problem);
    match (request, body) {
        (_, Some(peer_response::Body::Declined(_))) => Ok(Answer::Declined),
        (ClientRequest::TransferLeader(to), _) => Ok(Answer::Leader(*to)),
        (_, Some(peer_response::Body::Propose(answer))) => {
            Ok(Answer::Applied(answer.index, EncodedResponse(answer.reply)))
        }
        _ => Err(unknown(format!("node {leader} answered without a result"))),
    }
}

pub fn encode_scrub(call: ScrubCall) -> Bytes {
    encode_body(peer_request::Body::Scrub(call))
}

pub fn scrub_answer(body: Option<peer_response::Body>) -> Result<ScrubAnswer, Failure> {
    match body {
        Some(peer_response::Body::Scrub(answer)) => Ok(answer),
        _ => Err(Failure::new(Code::Internal, "the node has answered without a result")),
    }
}
