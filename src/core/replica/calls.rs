//! Encoding of calls between nodes and of their responses.

use bytes::Bytes;

use super::refuse_loopback;
use crate::codec::peer::{decode_answer, decode_call, encode_answer, encode_call};
use crate::codec::{self, decode_reply, encode_reply};
use crate::proto::internal::v1::{
    KnownAddresses, MembershipCall, NodeAddresses, PeerRequest, PeerResponse, ProposeAnswer,
    ProposeCall, ProposeGroupAnswer, ProposeGroupCall, ScrubAnswer, ScrubCall, TransferLeaderCall,
    membership_call, peer_request, peer_response,
};
use crate::proto::v1::ClusterEvent;
use crate::proto::{addresses_from, client_from, failure_from_proto, failure_to_proto};
use crate::raft::{Answer, CheckedClient, ClientRequest, Input, RequestId};
use crate::state::{plan_request, stores_data};
use crate::types::{Addresses, Code, Failure, Index, MembershipChange, NodeId, Request, Term};

/// A call from another node.
#[derive(Debug)]
pub enum Call {
    /// A request for the Raft core.
    Client {
        request: ClientRequest,
        /// Whether another node has already forwarded the request, so that it must not be forwarded
        /// again.
        forwarded: bool,
    },
    /// Forwarded commands for the Raft core, or why this node refuses each. See `encode_results`.
    Commands(Vec<Result<ClientRequest, Failure>>),
    Status {
        events: bool,
    },
    /// The latest events of the caller.
    Events(Vec<ClusterEvent>),
    /// The content digest at an index.
    Digest(Index),
    CancelTransfer,
    Scrub(ScrubCall),
    /// The addresses that the caller knows. The response contains what this node knows.
    Addresses(Known),
}

/// The request that proposes a command.
pub fn proposal(request: &Request) -> ClientRequest {
    proposal_of(codec::encode_request(request), stores_data(&request.command))
}

fn proposal_of(encoded: Bytes, stores_data: bool) -> ClientRequest {
    match stores_data {
        true => ClientRequest::ProposeData(encoded),
        false => ClientRequest::Propose(encoded),
    }
}

/// Encodes a client's request for another node.
pub fn encode_request(request: &ClientRequest) -> Bytes {
    use membership_call::Kind;
    let body = match request {
        ClientRequest::Propose(request) | ClientRequest::ProposeData(request) => {
            peer_request::Body::Propose(ProposeCall { request: request.clone() })
        }
        ClientRequest::Membership(change, client) => {
            let (kind, node) = match change {
                MembershipChange::AddLearner(node) => (Kind::AddLearner, node),
                MembershipChange::Promote(node) => (Kind::Promote, node),
                MembershipChange::Remove(node) => (Kind::Remove, node),
            };
            let client = client.as_ref();
            peer_request::Body::Membership(MembershipCall {
                kind: kind.into(),
                node: node.0,
                client: client.map(|client| client.name.to_string()).unwrap_or_default(),
                checked_index: client.and_then(|client| client.index).unwrap_or(0),
            })
        }
        ClientRequest::TransferLeader(to) => {
            peer_request::Body::TransferLeader(TransferLeaderCall { to: to.0 })
        }
        ClientRequest::CompactLog | ClientRequest::BuildSnapshot => {
            unreachable!("the core never forwards requests about a single node")
        }
    };
    encode_call(&PeerRequest { body: Some(body) })
}

pub fn decode(bytes: Bytes) -> Result<Call, Failure> {
    use peer_request::Body;
    let invalid = |problem: String| Failure::new(Code::InvalidArgument, problem);
    let call = decode_call(bytes).map_err(|error| invalid(error.to_string()))?;
    let body = call
        .body
        .ok_or_else(|| invalid("this release does not know a call of this kind".to_owned()))?;
    Ok(match body {
        Body::Propose(call) => {
            Call::Client { request: decode_command(call.request)?, forwarded: true }
        }
        Body::ProposeGroup(call) => {
            Call::Commands(call.requests.into_iter().map(decode_command).collect())
        }
        Body::Membership(call) => {
            let node = NodeId(call.node);
            let change = match call.kind() {
                membership_call::Kind::AddLearner => MembershipChange::AddLearner(node),
                membership_call::Kind::Promote => MembershipChange::Promote(node),
                membership_call::Kind::Remove => MembershipChange::Remove(node),
            };
            let index = (call.checked_index > 0).then_some(call.checked_index);
            let client = match &*call.client {
                "" => None,
                name => Some(CheckedClient { name: client_from(name)?, index }),
            };
            // A joining node sends this to any other node, which may have to forward it.
            Call::Client { request: ClientRequest::Membership(change, client), forwarded: false }
        }
        Body::TransferLeader(call) => {
            let request = ClientRequest::TransferLeader(NodeId(call.to));
            Call::Client { request, forwarded: true }
        }
        Body::Scrub(call) => Call::Scrub(call),
        Body::Status(call) => Call::Status { events: call.events },
        Body::Events(log) => Call::Events(log.events),
        Body::Digest(call) => Call::Digest(call.index),
        Body::CancelTransfer(_) => Call::CancelTransfer,
        Body::Addresses(known) => Call::Addresses(decode_known(known)?),
    })
}

/// Refuses a request that this node cannot decode. If the request were committed, and only a newer
/// release could decode it, this node would halt.
fn decode_command(request: Bytes) -> Result<ClientRequest, Failure> {
    let stores_data = plan_request(request.clone())?.plan.stores_data();
    Ok(proposal_of(request, stores_data))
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
    KnownAddresses { nodes: nodes.collect(), commit_index, commit_term }
}

pub fn decode_known(known: KnownAddresses) -> Result<Known, Failure> {
    let nodes = known.nodes.into_iter();
    let addresses = nodes.map(|known| Ok((NodeId(known.node), addresses_from(known.addresses)?)));
    let addresses = addresses.collect::<Result<_, Failure>>()?;
    Ok(Known { addresses, committed: (known.commit_index, known.commit_term) })
}

/// Encodes the core's answer to a call.
pub fn encode_result(result: Result<Answer, Failure>) -> Bytes {
    encode_response(result.map(|answer| match answer {
        Answer::Applied(index, reply) => {
            let reply = encode_reply(&reply);
            Some(peer_response::Body::Propose(ProposeAnswer { index, reply }))
        }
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
    pub requests: Vec<(RequestId, ClientRequest)>,
}

impl Forwarding {
    pub fn encode(&self) -> Bytes {
        if let [(_, request)] = &self.requests[..] {
            return encode_request(request);
        }
        let commands = self.requests.iter().map(|(_, request)| {
            request.command().expect("the core forwards only commands together").clone()
        });
        let call = ProposeGroupCall { requests: commands.collect() };
        encode_call(&PeerRequest { body: Some(peer_request::Body::ProposeGroup(call)) })
    }

    /// Takes the outcome of the call. Returns `Input::Forwarded` for each request.
    pub fn finish(self, response: Result<Option<peer_response::Body>, Failure>) -> Vec<Input> {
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
            self.requests.into_iter().zip(responses).map(|((request_id, request), response)| {
                Input::Forwarded { request_id, result: forwarded(leader, &request, response) }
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
    let body = response.map_err(|failure| match failure.code {
        // The leader does not know this node any more, which is not the client's fault.
        Code::Unauthenticated => Failure::new(Code::Unavailable, failure.message)
            .hint("ask another node: this one was removed"),
        _ => failure,
    })?;
    let unknown = |problem: String| Failure::new(Code::OutcomeUnknown, problem);
    match (request, body) {
        (ClientRequest::TransferLeader(to), _) => Ok(Answer::Leader(*to)),
        (_, Some(peer_response::Body::Propose(answer))) => {
            let reply = decode_reply(answer.reply).map_err(|error| {
                unknown(format!("node {leader} sent an invalid answer: {error}"))
            })?;
            Ok(Answer::Applied(answer.index, reply))
        }
        _ => Err(unknown(format!("node {leader} answered without a result"))),
    }
}

pub fn encode_scrub(call: ScrubCall) -> Bytes {
    encode_call(&PeerRequest { body: Some(peer_request::Body::Scrub(call)) })
}

pub fn scrub_answer(body: Option<peer_response::Body>) -> Result<ScrubAnswer, Failure> {
    match body {
        Some(peer_response::Body::Scrub(answer)) => Ok(answer),
        _ => Err(Failure::new(Code::Internal, "the node has answered without a result")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Command, Reply};

    const LEADER: NodeId = NodeId(1);

    /// A valid command, a malformed one, and a valid one.
    fn forwarding() -> Forwarding {
        let valid = || proposal(&Request::from(Command::OPEN_SESSION));
        let malformed = ClientRequest::Propose(Bytes::from_static(b"\xff"));
        Forwarding { leader: LEADER, requests: vec![(7, valid()), (8, malformed), (9, valid())] }
    }

    /// For each request, its index or the code of its failure.
    fn outcomes(response: Result<Bytes, Failure>) -> Vec<(RequestId, Result<Index, Code>)> {
        let inputs = forwarding().finish(response.and_then(|bytes| decode_response(LEADER, bytes)));
        let outcome = |input| match input {
            Input::Forwarded { request_id, result: Ok(Answer::Applied(index, _)) } => {
                (request_id, Ok(index))
            }
            Input::Forwarded { request_id, result: Err(failure) } => {
                (request_id, Err(failure.code))
            }
            _ => panic!("not the result of a command"),
        };
        inputs.into_iter().map(outcome).collect()
    }

    #[test]
    fn commands_in_one_call_succeed_or_fail_alone() {
        let Ok(Call::Commands(commands)) = decode(forwarding().encode()) else { panic!() };
        let results = commands.into_iter().zip(20..);
        let results =
            results.map(|(command, index)| command.map(|_| Answer::Applied(index, Reply::Done)));
        assert_eq!(
            outcomes(Ok(encode_results(results.collect()))),
            [(7, Ok(20)), (8, Err(Code::InvalidArgument)), (9, Ok(22))]
        );
    }

    #[test]
    fn the_failure_of_a_call_is_that_of_all_its_commands() {
        let all = |code| [7, 8, 9].map(|request_id| (request_id, Err(code)));
        assert_eq!(outcomes(Err(Failure::new(Code::Overloaded, ""))), all(Code::Overloaded));
        let too_few = encode_results(vec![Ok(Answer::Applied(20, Reply::Done))]);
        assert_eq!(outcomes(Ok(too_few)), all(Code::OutcomeUnknown));
    }
}
