//! Messages that arrive twice or late, or that no correct peer sends: without validation raft-rs
//! would panic.

use proptest::prelude::*;
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use ratoon_model::limits::{ENTRY_BYTES_MAX, REQUEST_BYTES_MAX};
use ratoon_model::types::{Code, NodeId, Term};

use super::{Tester, entry, message};
use crate::config::Halt;
use crate::io::Input;
use crate::message_validation::{LocalState, READ_CONTEXT_BYTES, TERM_LEAP_MAX, validate};

const LOCAL: LocalState = LocalState { node: NodeId(3), term: Term(3), last: 4, leads: true };

fn is_valid(message: &Message) -> bool {
    validate(message, NodeId(1), LOCAL).is_ok()
}

/// Breaks a valid message in different ways, all of which must be refused.
fn assert_refused(valid: &Message, spoil: &[fn(&mut Message)]) {
    assert!(is_valid(valid), "{valid:?}");
    for spoil in spoil {
        let mut spoiled = valid.clone();
        spoil(&mut spoiled);
        assert!(!is_valid(&spoiled), "{spoiled:?}");
    }
}

#[test]
fn invalid_appends_are_refused() {
    let mut append = message(MessageType::MsgAppend, 1, 3, 3);
    append.index = 4;
    append.log_term = 2;
    append.mut_entries().push(entry(5, 2, vec![]));
    append.mut_entries().push(entry(6, 3, vec![]));
    assert_refused(
        &append,
        &[
            |m| m.mut_entries()[1].index = 7,
            |m| m.mut_entries()[0].index = 6,
            |m| m.mut_entries()[0].term = 1,
            |m| m.mut_entries()[0].term = 0,
            |m| m.mut_entries()[1].term = 4,
            |m| m.mut_entries()[1].data = vec![0; ENTRY_BYTES_MAX].into(),
            |m| m.index = u64::MAX,
            |m| {
                m.index = u64::MAX;
                m.entries = Vec::new().into();
            },
        ],
    );
}

#[test]
fn invalid_senders_terms_confirmations_and_reads_are_refused() {
    let heartbeat = message(MessageType::MsgHeartbeat, 1, 3, 3);
    assert_refused(
        &heartbeat,
        &[
            |m| m.from = 2,
            |m| m.to = 2,
            |m| m.term = 0,
            |m| m.term = 3 + TERM_LEAP_MAX + 1,
            |m| m.term = u64::MAX,
        ],
    );
    let mut response = message(MessageType::MsgAppendResponse, 1, 3, 3);
    response.index = 4;
    assert_refused(&response, &[|m| m.index = 5, |m| m.index = u64::MAX]);
    let mut read = message(MessageType::MsgReadIndex, 1, 3, 0);
    let mut context = 1u64.to_be_bytes().to_vec();
    context.resize(READ_CONTEXT_BYTES, 0);
    read.mut_entries().push(entry(0, 0, context));
    assert_refused(
        &read,
        &[
            |m| m.mut_entries().clear(),
            |m| m.mut_entries()[0].data = vec![0; READ_CONTEXT_BYTES].into(),
            |m| m.mut_entries()[0].data = 1u64.to_be_bytes().to_vec().into(),
        ],
    );
}

#[test]
fn a_node_halts_if_it_lacks_entries_that_its_leader_expects() {
    // This is why ids are never reused: a wiped node with its old id would have lost acknowledged
    // entries.
    let mut node = Tester::follower(3);
    let mut heartbeat = message(MessageType::MsgHeartbeat, 4, 3, 2);
    heartbeat.commit = node.core.log_range().1 + 1;
    node.deliver(heartbeat.clone());
    heartbeat.from = 1;
    let halt = node.try_input(node.message_input(&heartbeat)).unwrap_err();
    assert!(matches!(halt, Halt::LogLost { .. }), "{halt}");
}

#[test]
fn a_command_larger_than_an_entry_is_refused_before_the_proposal() {
    let mut leader = Tester::leader();
    let last = leader.core.log_range().1;
    for bytes in [REQUEST_BYTES_MAX + 1, ENTRY_BYTES_MAX] {
        let request = leader.write(bytes);
        assert_eq!(leader.refusal(request), Some(Code::BatchTooLarge));
    }
    assert_eq!(leader.core.log_range().1, last);
    // `LogBounds` checks that the entry of the largest request fits.
    let request = leader.write(REQUEST_BYTES_MAX);
    assert!(leader.answer(request).unwrap().is_ok());
}

#[test]
fn a_duplicated_rejection_does_not_reset_the_progress_of_a_peer() {
    let mut leader = Tester::leader();
    (0..10).for_each(|_| _ = leader.write(10));
    let matched = leader.core.cx.progress(NodeId(3)).unwrap().matched;
    leader.input(Input::Unreachable(NodeId(3)));
    assert_eq!(leader.core.cx.progress(NodeId(3)).unwrap().state, ProgressState::Probe);
    // A late copy of a rejection that node 3 sent while its log ended at entry 4.
    let mut rejection = message(MessageType::MsgAppendResponse, 3, 1, leader.term());
    rejection.index = matched;
    rejection.reject = true;
    rejection.reject_hint = 4;
    leader.peers.clear();
    leader.deliver(rejection);
    let peer = leader.core.cx.progress(NodeId(3)).unwrap();
    assert!(peer.next_idx > peer.matched, "next {} <= matched {}", peer.next_idx, peer.matched);
}

fn any_number() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 0..16u64, 1 => Just(u64::MAX), 1 => any::<u64>()]
}

prop_compose! {
    fn any_message(to: u64)(
        // The number of the message type, as on the wire.
        kind in 0..=18,
        from in prop_oneof![Just(1u64), Just(2), Just(4), Just(9)],
        numbers in proptest::collection::vec(any_number(), 8),
        reject in any::<bool>(),
        entries in proptest::collection::vec((any_number(), any_number(), 0..30usize), 0..4),
        context in proptest::collection::vec(any::<u8>(), 0..30),
    ) -> Message {
        let kind: Option<MessageType> = protobuf::ProtobufEnum::from_i32(kind);
        let mut message = message(kind.expect("all kinds are numbered"), from, to, numbers[0]);
        message.log_term = numbers[1];
        message.index = numbers[2];
        message.commit = numbers[3];
        message.commit_term = numbers[4];
        message.request_snapshot = numbers[5];
        message.reject = reject;
        message.reject_hint = numbers[6];
        message.context = context.into();
        let entries = entries.into_iter();
        let entries = entries.map(|(index, term, bytes)| entry(index, term, vec![2; bytes]));
        message.set_entries(entries.collect());
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = numbers[2];
        metadata.term = numbers[7];
        metadata.mut_conf_state().set_voters(vec![to, numbers[7]]);
        message
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn no_message_makes_a_node_panic(
        messages in (1..=3u64)
            .prop_flat_map(|to| proptest::collection::vec(any_message(to), 1..12)),
    ) {
        let to = messages[0].to;
        let mut node = if to == 1 { Tester::leader() } else { Tester::follower(to) };
        for message in messages {
            match node.try_input(node.message_input(&message)) {
                Ok(()) => {}
                Err(Halt::LogLost { .. }) => return Ok(()),
                Err(halt) => panic!("halted: {halt}"),
            }
        }
    }
}
