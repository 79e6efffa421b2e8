//! Commands under retries, overload, and changes of the leader.

use std::time::Duration;

use raft::eraftpb::{Entry, MessageType};
use ratoon_model::codec;
use ratoon_model::limits::KIB;
use ratoon_model::types::{
    Action, Code, CollectionName, Command, Condition, EncodedResponse, Failure, Index, Name,
    NodeId, Principal, Request, SessionSequence, Term, Write, WriteBatch,
};

use super::{ELECTION_TICKS, TICK_MS, Tester, entry, message};
use crate::io::{Answer, AttemptId, ClientRequest, Input, Output, RequestId, Route};

/// A put of a client, in a session.
fn put(client: &str, sequence: u64, bytes: usize) -> ClientRequest {
    let write = Write {
        collection: CollectionName::parse("a", "b").unwrap(),
        key: "key".into(),
        condition: Condition::Always,
        action: Action::put(vec![7; bytes], String::new()),
    };
    ClientRequest::Propose(codec::encode_request(&Request {
        session: Some(SessionSequence { session: 1, sequence }),
        client: Some(Principal { name: Name::parse("client", client).unwrap(), key: [0; 8] }),
        command: Command::write(WriteBatch { writes: vec![write] }),
    }))
}

fn applied(index: Index) -> Option<Result<Answer, Failure>> {
    Some(Ok(Answer::Applied(index, EncodedResponse::default())))
}

impl Tester {
    fn last_index(&self) -> Index {
        self.core.cx.raw.raft.raft_log.last_index()
    }

    /// Lets time pass in which the followers answer heartbeats, but no append reaches them.
    fn congest(&mut self, ms: u64) {
        let peers = std::mem::take(&mut self.peers);
        for _ in 0..ms / TICK_MS {
            self.ticks(1);
            for peer in [2, 3] {
                self.deliver(message(MessageType::MsgHeartbeatResponse, peer, 1, self.term()));
            }
        }
        self.peers = peers;
    }

    /// Lets node 2 acknowledge the log up to this index.
    fn acknowledge_up_to(&mut self, index: Index) {
        let mut response = message(MessageType::MsgAppendResponse, 2, 1, self.term());
        response.index = index;
        self.deliver(response);
    }

    /// Removes the calls to leaders, and returns the leader and the id of each attempt.
    fn take_forwarded(&mut self) -> Vec<(u64, AttemptId)> {
        let calls = self.outputs.extract_if(.., |output| matches!(output, Output::Forward { .. }));
        let attempts = calls.flat_map(|call| match call {
            Output::Forward { to, requests, .. } => {
                requests.into_iter().map(move |(attempt, _)| (to.0, attempt))
            }
            _ => unreachable!(),
        });
        attempts.collect()
    }

    /// Lets node 3 lead in term 3, and commit these entries after entry 6.
    fn commit_by_new_leader(&mut self, entries: Vec<Entry>) {
        let mut append = message(MessageType::MsgAppend, 3, 2, 3);
        append.index = 6;
        append.log_term = 2;
        append.commit = 6 + entries.len() as u64;
        append.set_entries(entries.into());
        self.deliver(append);
    }

    /// A follower whose call to the leader has broken, with the request and its attempt.
    fn with_broken_call() -> (Tester, RequestId, AttemptId) {
        let mut node = Tester::up_to_date();
        let write = node.write(10);
        let [(1, attempt)] = node.take_forwarded()[..] else { panic!("not one call to node 1") };
        let result = Err(Failure::new(Code::OutcomeUnknown, "the connection is lost"));
        node.input(Input::Forwarded { attempt, result });
        assert_eq!(node.answer(write), None);
        (node, write, attempt)
    }
}

fn entry_of(attempt: AttemptId, index: Index, term: u64) -> Entry {
    let mut entry = entry(index, term, vec![7]);
    entry.context = attempt.encode().into();
    entry
}

#[test]
fn a_retry_waits_for_the_entry_of_the_first_attempt_even_after_that_has_timed_out() {
    let mut leader = Tester { peers: Vec::new(), ..Tester::leader() };
    let index = leader.last_index() + 1;
    let first = leader.request(put("a", 1, 100));
    let second = leader.request(put("a", 1, 100));
    leader.congest(11_000);
    assert_eq!([first, second].map(|id| leader.refusal(id)), [Some(Code::OutcomeUnknown); 2]);

    let third = leader.request(put("a", 1, 100));
    assert_eq!(leader.last_index(), index);
    leader.acknowledge_up_to(index);
    assert_eq!(leader.answer(third), applied(index));
}

#[test]
fn a_large_retry_that_arrives_just_too_late_gets_the_result_without_an_entry() {
    let mut leader = Tester::leader();
    leader.request(put("a", 1, 100 * KIB));
    let index = leader.last_index();

    let retry = leader.request(put("a", 1, 100 * KIB));
    assert_eq!((leader.answer(retry), leader.last_index()), (applied(index), index));
    let other_client = leader.request(put("b", 1, 100 * KIB));
    assert_eq!(leader.answer(other_client), applied(index + 1));

    leader.ticks((60_000 / TICK_MS) as usize);
    let after_a_timeout = leader.request(put("a", 1, 100 * KIB));
    assert_eq!(leader.answer(after_a_timeout), applied(index));

    leader.ticks((300_000 / TICK_MS) as usize);
    let late = leader.request(put("a", 1, 100 * KIB));
    assert_eq!(leader.answer(late), applied(leader.last_index()), "the state decides");
}

#[test]
fn a_large_command_has_the_time_that_a_slow_link_needs() {
    let mut leader = Tester { peers: Vec::new(), ..Tester::leader() };
    let write = leader.request(put("a", 1, 4_000 * KIB));
    leader.congest(130_000);
    leader.acknowledge_up_to(leader.last_index());
    assert_eq!(leader.answer(write), applied(leader.last_index()));
}

#[test]
fn the_commit_of_a_large_command_is_progress_before_it_is_applied() {
    let mut leader = Tester { peers: Vec::new(), ..Tester::leader() };
    leader.request(put("a", 1, 4_000 * KIB));
    let small = leader.request(put("b", 1, 100));
    leader.congest(20_000);

    leader.holds_applies = true;
    leader.acknowledge_up_to(leader.last_index());
    leader.congest(1_000);
    leader.release();
    assert_eq!(leader.answer(small), applied(leader.last_index()));
}

#[test]
fn commands_and_reads_wait_while_a_new_leader_brings_its_quorum_up_to_date() {
    let (mut node, write, attempt) = Tester::with_broken_call();
    let read = node.read();
    let mut heartbeat = message(MessageType::MsgHeartbeat, 3, 2, 3);
    heartbeat.commit = 6;
    for _ in 0..60_000 / TICK_MS {
        node.deliver(heartbeat.clone());
        node.ticks(1);
    }
    assert_eq!([write, read].map(|id| node.answer(id)), [None, None]);
    assert!(node.take_sent(MessageType::MsgReadIndex).len() > 20, "the read is repeated often");

    node.commit_by_new_leader(vec![entry_of(attempt, 7, 2), entry(8, 3, Vec::new())]);
    assert_eq!(node.answer(write), applied(7));
}

#[test]
fn no_request_times_out_before_its_node_can_miss_a_dead_leader() {
    let mut node = Tester::up_to_date();
    node.core.cx.config.request_timeout = Duration::from_millis(500);
    let requests = [node.read(), node.request(put("a", 1, 100))];
    node.ticks(2 * ELECTION_TICKS);
    assert_eq!(requests.map(|id| node.refusal(id)), [None, None]);
}

#[test]
fn a_node_that_the_new_leader_does_not_hear_fails_its_requests() {
    let (mut node, write, _) = Tester::with_broken_call();
    for _ in 0..11_000 / TICK_MS {
        node.deliver(message(MessageType::MsgHeartbeat, 3, 2, 3));
        node.ticks(1);
    }
    assert_eq!(node.refusal(write), Some(Code::OutcomeUnknown));
}

#[test]
fn leaders_that_come_and_go_without_a_commit_do_not_keep_a_request_waiting() {
    let (mut node, write, _) = Tester::with_broken_call();
    let read = node.read();
    for tick in 0..45_000 / TICK_MS {
        let term = 3 + tick * TICK_MS / 2_000;
        node.deliver(message(MessageType::MsgHeartbeat, 3, 2, term));
        node.ticks(1);
    }
    assert_eq!(node.refusal(write), Some(Code::OutcomeUnknown));
    assert_eq!(node.refusal(read), Some(Code::Unavailable));
}

#[test]
fn a_confirmed_read_does_not_wait_for_a_node_whose_log_stands_still() {
    let mut node = Tester::up_to_date();
    let mut heartbeat = message(MessageType::MsgHeartbeat, 3, 2, 3);
    heartbeat.commit = 6;
    node.deliver(heartbeat.clone());
    node.take_sent(MessageType::MsgReadIndex);

    let [read, cancelled] = [(); 2].map(|()| node.read());
    node.input(Input::Cancelled { request_id: cancelled });
    node.ticks(1);
    assert_eq!([read, cancelled].map(|id| node.refusal(id)), [None, Some(Code::Unavailable)]);

    for _ in 0..6_000 / TICK_MS {
        for request in node.take_sent(MessageType::MsgReadIndex) {
            let mut response = message(MessageType::MsgReadIndexResp, 3, 2, 3);
            response.index = 9;
            response.entries = request.entries;
            node.deliver(response);
        }
        node.deliver(heartbeat.clone());
        node.ticks(1);
    }
    assert_eq!(node.refusal(read), Some(Code::Unavailable));
}

#[test]
fn under_overload_a_client_is_refused_before_its_commands_are_sent_and_others_overtake_it() {
    let mut leader = Tester { peers: Vec::new(), ..Tester::leader() };
    let before = leader.last_index();
    let flood: Vec<_> =
        (1..=10).map(|number| leader.request(put("a", number, 400 * KIB))).collect();
    let small = leader.request(put("b", 1, 100));
    leader.congest(6_000);
    assert_eq!(leader.last_index(), before + 2);
    leader.acknowledge_up_to(before + 2);

    assert_eq!(
        [flood[0], small].map(|id| leader.answer(id)),
        [before + 1, before + 2].map(applied)
    );
    assert_eq!(leader.answer(flood[1]), None, "it is next, and so it may wait");
    assert!(flood[2..].iter().all(|id| leader.refusal(*id) == Some(Code::Overloaded)));
}

#[test]
fn a_queued_command_is_dropped_once_all_its_callers_have_left() {
    let mut leader = Tester { peers: Vec::new(), ..Tester::leader() };
    let [sent, first, retry] = [1, 2, 2].map(|number| leader.request(put("a", number, 400 * KIB)));
    let index = leader.last_index();
    for request_id in [sent, first, retry] {
        assert_eq!(leader.answer(retry), None);
        leader.input(Input::Cancelled { request_id });
        leader.congest(TICK_MS);
    }
    assert_eq!(leader.refusal(retry), Some(Code::Unavailable));

    leader.acknowledge_up_to(index);
    assert_eq!((leader.answer(sent), leader.last_index()), (applied(index), index));
}

#[test]
fn a_command_that_the_old_leader_has_appended_is_answered_from_the_log() {
    let (mut node, write, attempt) = Tester::with_broken_call();
    node.commit_by_new_leader(vec![entry_of(attempt, 7, 2), entry(8, 3, Vec::new())]);
    assert_eq!((node.answer(write), node.take_forwarded()), (applied(7), Vec::new()));
}

#[test]
fn a_command_that_the_old_leader_has_lost_goes_to_the_new_one_but_only_once_that_is_certain() {
    let (mut node, write, _) = Tester::with_broken_call();
    node.commit_by_new_leader(Vec::new());
    node.ticks(3);
    assert_eq!(node.take_forwarded(), [], "the new leader may still commit the old entry");

    node.commit_by_new_leader(vec![entry(7, 3, Vec::new())]);
    node.ticks(1);
    let [(3, attempt)] = node.take_forwarded()[..] else { panic!("not one call to node 3") };
    node.input(Input::Forwarded { attempt, result: applied(8).unwrap() });
    assert_eq!(node.answer(write), applied(8));
}

#[test]
fn a_broken_call_to_a_leader_that_stays_has_an_unknown_outcome() {
    let (mut node, write, _) = Tester::with_broken_call();
    for _ in 0..3 * ELECTION_TICKS {
        node.deliver(message(MessageType::MsgHeartbeat, 1, 2, 2));
        node.ticks(1);
    }
    assert_eq!(node.refusal(write), Some(Code::OutcomeUnknown));
    assert_eq!(node.take_forwarded(), []);
}

#[test]
fn a_leader_declines_what_was_forwarded_for_another_term() {
    let mut leader = Tester::leader();
    let before = leader.last_index();
    let attempt = AttemptId { node: NodeId(2), boot: 1, number: 1 };
    let route = Route::Forwarded { attempt, term: Term(leader.term() - 1) };
    leader.input(Input::Client { request_id: 9, request: put("a", 1, 10), route });
    assert_eq!((leader.answer(9), leader.last_index()), (Some(Ok(Answer::Declined)), before));
}

#[test]
fn commands_that_arrive_during_a_handover_go_to_the_next_leader() {
    let mut node = Tester { peers: Vec::new(), ..Tester::leader() };
    let transfer = node.request(ClientRequest::TransferLeader(NodeId(2)));
    let write = node.write(10);
    node.deliver(message(MessageType::MsgHeartbeat, 2, 1, node.term() + 1));

    assert_eq!(node.answer(transfer), Some(Ok(Answer::Leader(NodeId(2)))));
    assert!(matches!(node.take_forwarded()[..], [(2, _)]));
    assert_eq!(node.answer(write), None);
}
