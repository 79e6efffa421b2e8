use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_model::proto::client_from;
use ratoon_model::types::{
    Code, Command, EncodedResponse, Failure, MembershipChange, NodeId, Request, Term,
};
use ratoon_raft::{Answer, AttemptId, CheckedClient, ClientRequest, Input, Route};
use ratoon_replica::calls::{Call, Forwarding, decode, encode_request, encode_results, proposal};

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);

fn attempt(number: u64) -> AttemptId {
    AttemptId { node: FOLLOWER, boot: 5, number }
}

#[test]
fn a_forwarded_membership_change_keeps_the_check_of_its_client() {
    let client = CheckedClient { name: client_from("alice").unwrap(), index: 7 };
    let removal = ClientRequest::Membership(MembershipChange::Remove(LEADER), Some(client));
    let received = decode(FEATURES, FOLLOWER, encode_request(&removal));
    assert!(matches!(received, Ok(Call::Client(request, _)) if request == removal));
}

/// A valid command, a malformed one, and a valid one.
fn forwarding() -> Forwarding {
    let valid = || proposal(FEATURES, &Request::from(Command::OPEN_SESSION));
    let malformed = ClientRequest::Propose(Bytes::from_static(b"\xff"));
    let requests = vec![(attempt(7), valid()), (attempt(8), malformed), (attempt(9), valid())];
    Forwarding { leader: LEADER, term: Term(3), requests }
}

/// For each request, its answer or the code of its failure.
fn outcomes(response: Result<Bytes, Failure>) -> Vec<Result<Answer, Code>> {
    let outcome = |input| match input {
        Input::Forwarded { result, .. } => result.map_err(|failure| failure.code),
        _ => panic!("not the result of a command"),
    };
    forwarding().finish(response).into_iter().map(outcome).collect()
}

#[test]
fn commands_in_one_call_keep_their_attempts_and_succeed_or_fail_alone() {
    let Ok(Call::Commands(commands)) = decode(FEATURES, FOLLOWER, forwarding().encode()) else {
        panic!()
    };
    let route = |number| Route::Forwarded { attempt: attempt(number), term: Term(3) };
    let routes: Vec<_> = commands.iter().flatten().map(|(_, route)| *route).collect();
    assert_eq!(routes, [route(7), route(9)]);

    let applied = Answer::Applied(20, EncodedResponse::default());
    let answers = [applied.clone(), applied.clone(), Answer::Declined];
    let results =
        commands.into_iter().zip(answers).map(|(command, answer)| command.and(Ok(answer)));
    assert_eq!(
        outcomes(Ok(encode_results(results.collect()))),
        [Ok(applied), Err(Code::InvalidArgument), Ok(Answer::Declined)]
    );
}

#[test]
fn only_a_call_that_the_leader_did_not_get_may_be_repeated() {
    let failed = |code| outcomes(Err(Failure::new(code, "")));
    assert_eq!(failed(Code::Unavailable), vec![Ok(Answer::Declined); 3]);
    assert_eq!(failed(Code::OutcomeUnknown), vec![Err(Code::OutcomeUnknown); 3]);
    let too_few = encode_results(vec![Ok(Answer::Applied(20, EncodedResponse::default()))]);
    assert_eq!(outcomes(Ok(too_few)), vec![Err(Code::OutcomeUnknown); 3]);
}
