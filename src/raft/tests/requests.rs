//! Reads, and requests that wait for a leader.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use ratoon_model::limits::{APPEND_BYTES_MAX, FORWARDED_COMMANDS_MAX, KIB, REQUEST_BYTES_MAX};
use ratoon_model::log::{HardState, LogWrite};
use ratoon_model::storage::LogStorage as _;
use ratoon_model::types::{Code, EncodedResponse, NodeId, Term};

use super::{ELECTION_TICKS, Tester, boot, entry, message};
use crate::core::Core;
use crate::io::{Answer, ClientRequest, Input, Output, RequestId, Route};
use crate::proposals::{FORWARDED_BYTES_MAX, REQUESTS_WAITING_BYTES_MAX};
use crate::wire;

impl Tester {
    /// A follower that has just asked whether it is up to date.
    pub(super) fn up_to_date() -> Tester {
        let mut node = Tester::follower(2);
        let probe = node.take_sent(MessageType::MsgReadIndex).pop().unwrap();
        node.confirm(&probe);
        node
    }

    /// Requests that arrive in one cycle of the core.
    fn together(&mut self, requests: impl IntoIterator<Item = ClientRequest>) -> Vec<RequestId> {
        let first = self.last_request + 1;
        let mut requests = Vec::from_iter(requests);
        let last = requests.pop().unwrap();
        for request in requests {
            self.last_request += 1;
            let input =
                Input::Client { request_id: self.last_request, request, route: Route::AnyLeader };
            self.core.handle(self.now, input).unwrap();
        }
        self.request(last);
        (first..=self.last_request).collect()
    }

    /// The number of requests in each call to the leader. It discards all outputs.
    fn take_calls(&mut self) -> Vec<usize> {
        let calls = self.outputs.drain(..).filter_map(|output| match output {
            Output::Forward { requests, .. } => Some(requests.len()),
            _ => None,
        });
        calls.collect()
    }

    /// The number of entries in each append to node 2 that has any.
    fn take_appends(&mut self) -> Vec<usize> {
        let appends =
            self.take_sent(MessageType::MsgAppend).into_iter().filter(|append| append.to == 2);
        appends.map(|append| append.entries.len()).filter(|entries| *entries > 0).collect()
    }

    pub(super) fn read(&mut self) -> RequestId {
        self.last_request += 1;
        self.input(Input::Read { request_id: self.last_request });
        self.last_request
    }

    /// The leader's response to a read.
    fn confirm(&mut self, read: &Message) {
        let mut response = message(MessageType::MsgReadIndexResp, 1, read.from, 2);
        response.index = 6;
        response.entries = read.entries.clone();
        self.deliver(response);
    }

    fn is_served(&self, read: RequestId) -> bool {
        self.outputs.iter().any(
            |output| matches!(output, Output::ReadReady { request_id, .. } if *request_id == read),
        )
    }
}

#[test]
fn a_dropped_read_index_request_is_repeated() {
    let mut node = Tester::up_to_date();
    let read = node.read();
    assert_eq!(node.take_sent(MessageType::MsgReadIndex).len(), 1);
    node.ticks(8);
    let sent = node.take_sent(MessageType::MsgReadIndex);
    assert_eq!(sent.len(), 1);
    assert!(!node.is_served(read));
    node.confirm(&sent[0]);
    assert!(node.is_served(read));
}

#[test]
fn a_read_is_served_if_the_network_is_slower_than_the_pause_between_attempts() {
    let mut node = Tester::up_to_date();
    let read = node.read();
    let first = node.take_sent(MessageType::MsgReadIndex);
    node.ticks(8);
    let second = node.take_sent(MessageType::MsgReadIndex);
    assert_ne!(first[0].entries, second[0].entries, "every attempt has its own context");
    assert!(!node.is_served(read));
    node.confirm(&first[0]);
    assert!(node.is_served(read));
    node.outputs.clear();
    node.confirm(&second[0]);
    assert!(!node.is_served(read), "a read is served once");
}

#[test]
fn an_answer_to_a_read_before_a_restart_is_ignored() {
    let mut node = Tester::up_to_date();
    let read = node.read();
    let sent = node.take_sent(MessageType::MsgReadIndex);
    // Read numbers restart with each boot.
    let mut earlier = sent[0].clone();
    let mut context = earlier.get_entries()[0].data.to_vec();
    context[15] -= 1;
    earlier.mut_entries()[0].data = context.into();
    node.confirm(&earlier);
    assert!(!node.is_served(read));
    node.confirm(&sent[0]);
    assert!(node.is_served(read));
}

#[test]
fn a_learner_that_is_cut_off_knows_no_leader_and_is_not_up_to_date() {
    let mut learner = Tester::follower(4);
    let begun_at = learner.now.instant;
    assert_eq!(learner.core.caught_up_at(), None);
    let probe = learner.take_sent(MessageType::MsgReadIndex).pop().unwrap();
    learner.ticks(2);
    learner.confirm(&probe);
    assert_eq!(learner.core.caught_up_at(), Some(begun_at));
    learner.ticks(3 * ELECTION_TICKS);
    assert_eq!(learner.core.status().leader, None);
    assert_eq!(learner.core.caught_up_at(), Some(begun_at));
    learner.deliver(message(MessageType::MsgHeartbeat, 1, 4, 2));
    assert_eq!(learner.core.status().leader, Some(NodeId(1)));
}

#[test]
fn requests_waiting_for_a_leader_are_bounded_and_time_out() {
    let mut node = Tester::new(2);
    let bytes = 8 << 20;
    // An entry is a little larger than its command.
    let fitting = REQUESTS_WAITING_BYTES_MAX / bytes - 1;
    let requests: Vec<RequestId> = (0..20).map(|_| node.write(bytes)).collect();
    let refused = |node: &Tester, code| {
        requests.iter().filter(|request| node.refusal(**request) == Some(code)).count()
    };
    assert_eq!(refused(&node, Code::Overloaded), 20 - fitting);
    node.ticks(3 * ELECTION_TICKS);
    assert_eq!(refused(&node, Code::NoQuorum), 0, "a leader may still be elected");
    node.ticks(1);
    assert_eq!(refused(&node, Code::NoQuorum), fitting);
    let again = node.write(bytes);
    assert_eq!(node.answer(again), None, "the next request is accepted");
}

#[test]
fn without_a_quorum_requests_fail_soon_and_name_the_reason() {
    let mut node = Tester::leader();
    node.peers = vec![4];
    let write = node.write(10);
    let read = node.read();
    node.ticks(5 * ELECTION_TICKS);
    assert_eq!(node.refusal(write), Some(Code::OutcomeUnknown), "the others may have the entry");
    assert_eq!(node.refusal(read), Some(Code::NoQuorum));
    let late = node.write(10);
    node.ticks(1);
    let failure = node.answer(late).unwrap().unwrap_err();
    assert_eq!(failure.message, "no leader: 1 of 3 voters is reachable");
    node.peers = vec![2, 4];
    node.ticks(3 * ELECTION_TICKS);
    let write = node.write(10);
    assert!(node.answer(write).unwrap().is_ok());
}

#[test]
fn a_read_goes_to_a_new_leader_at_once() {
    let mut node = Tester::up_to_date();
    node.read();
    node.outputs.clear();
    node.deliver(message(MessageType::MsgHeartbeat, 3, 2, 3));
    node.ticks(1);
    assert_eq!(node.take_sent(MessageType::MsgReadIndex)[0].to, 3);
}

#[test]
fn entries_replayed_at_boot_are_applied_in_batches() {
    // raft-rs returns committed entries with every Ready, however many are being applied.
    let mut node = Tester::new(2);
    let entry = |index| wire::encode_entry(&entry(index, 1, vec![7; 1 << 20]));
    let hard_state = HardState { term: Term(1), vote: 0, commit: 205 };
    let write = LogWrite { entries: (6..=205).map(entry).collect(), hard_state: Some(hard_state) };
    node.log.write(&[write]).unwrap();
    node.holds_applies = true;
    node.core = super::start(2, boot(hard_state, 5), &node.log, node.now).unwrap();
    let applying = |core: &Core| core.applying.last - core.applied_index();
    assert!((64..=90).contains(&applying(&node.core)), "{} MiB", applying(&node.core));
    node.ticks(1);
    node.release();
    assert_eq!(node.core.applied_index(), 205);
}

fn command(bytes: usize) -> ClientRequest {
    ClientRequest::Propose(vec![7; bytes].into())
}

#[test]
fn commands_that_wait_together_share_an_append_but_not_their_fate() {
    let mut node = Tester::leader();
    node.outputs.clear();
    let last = node.core.commit_index();
    let requests =
        node.together([command(10), command(REQUEST_BYTES_MAX + 1), command(10), command(10)]);
    assert_eq!(node.take_appends(), [3]);
    let applied = |index| Some(Ok(Answer::Applied(index, EncodedResponse::default())));
    assert_eq!(node.answer(requests[0]), applied(last + 1));
    assert_eq!(node.refusal(requests[1]), Some(Code::BatchTooLarge));
    assert_eq!(node.answer(requests[2]), applied(last + 2));
    assert_eq!(node.answer(requests[3]), applied(last + 3));
}

#[test]
fn commands_that_fill_several_appends_are_sent_without_waiting_for_answers() {
    let mut node = Tester::leader();
    node.widen_window();
    node.peers.clear();
    node.together([400, 400, 400, 400, 2_000, 1].map(|kib| command(kib * KIB)));
    assert_eq!(node.take_appends(), [2, 2, 1, 1]);
}

#[test]
fn a_small_group_waits_for_a_larger_one() {
    let mut node = Tester::leader();
    node.request(command(10));
    node.outputs.clear();
    node.peers.clear();
    node.together(vec![command(10); 3]);
    node.together(vec![command(10); 2]);
    assert_eq!(node.take_appends(), [3]);
    node.request(command(10));
    node.request(command(10));
    assert_eq!(node.take_appends(), [3]);
    node.request(command(APPEND_BYTES_MAX as usize));
    assert_eq!(node.take_appends(), [1, 1]);
}

#[test]
fn a_command_waits_for_the_applier_but_not_for_long() {
    let mut node = Tester::leader();
    node.request(command(10));
    node.holds_applies = true;
    node.together(vec![command(10); 3]);
    let committed = node.core.commit_index();
    let began = node.now.instant;
    node.request(command(10));
    while node.core.cx.raw.raft.raft_log.last_index() == committed {
        node.time_out();
    }
    assert_eq!(node.now.instant - began, Duration::from_millis(50));
}

#[test]
fn only_small_commands_share_a_call_to_the_leader() {
    let mut node = Tester::up_to_date();
    let transfer = ClientRequest::TransferLeader(NodeId(3));
    node.together([command(10), command(10), transfer, command(FORWARDED_BYTES_MAX)]);
    assert_eq!(node.take_calls(), [1, 2, 1]);
    node.together(vec![command(10); FORWARDED_COMMANDS_MAX + 1]);
    assert_eq!(node.take_calls(), [FORWARDED_COMMANDS_MAX, 1]);
}

#[test]
fn a_series_of_writes_sends_its_commit_index_alone_only_after_the_last() {
    let mut node = Tester::leader();
    node.request(command(10));
    node.outputs.clear();
    let before = node.core.commit_index();
    // The number of entries and the commit index of each append.
    let appends = |node: &mut Tester| -> Vec<_> {
        let sent = node.take_sent(MessageType::MsgAppend).into_iter();
        let sent = sent.filter(|append| append.to == 2);
        sent.map(|append| (append.entries.len(), append.commit)).collect()
    };
    node.request(command(10));
    node.request(command(10));
    assert_eq!(appends(&mut node), [(1, before), (1, before + 1)]);
    node.time_out();
    assert_eq!((appends(&mut node), node.core.wake_at()), (vec![(0, before + 2)], None));
}

#[test]
fn a_leader_that_the_state_does_not_list_yet_counts_as_a_leader() {
    let mut node = Tester::follower(2);
    for _ in 0..10 * ELECTION_TICKS {
        node.deliver(message(MessageType::MsgHeartbeat, 9, 2, 3));
        node.ticks(1);
    }
    let read = node.read();
    node.ticks(2);
    assert_eq!(node.refusal(read), None);
}
