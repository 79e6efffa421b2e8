use ratoon_model::types::Term;

use super::*;

/// Node 2 has acknowledged entry 9 to node 1 in term 2, and has forgotten both.
fn without_log() -> Tester {
    let mut node = Tester::new(2);
    let boot = Boot { has_lost_log: true, ..boot(node.log.hard_state(), START.index) };
    node.core = start(2, boot, &node.log, node.now).unwrap();
    node
}

fn hear_from_leader(node: &mut Tester) {
    let mut heartbeat = message(MessageType::MsgHeartbeat, 1, 2, 2);
    heartbeat.commit = 9;
    node.deliver(heartbeat);
}

fn abstaining() -> Tester {
    let mut node = without_log();
    hear_from_leader(&mut node);
    let mut confirmation = message(MessageType::MsgReadIndexResp, 1, 2, 2);
    confirmation.index = 9;
    confirmation.entries = node.take_sent(MessageType::MsgReadIndex).pop().unwrap().entries;
    node.deliver(confirmation);
    node
}

/// Entry 6 is from before the loss, and entry 7 from this term.
fn append(node: &mut Tester, term: u64, commit: Index) {
    let mut append = message(MessageType::MsgAppend, 1, 2, term);
    append.index = START.index;
    append.log_term = START.term.0;
    append.commit = commit;
    append.set_entries(vec![entry(6, 2, Vec::new()), entry(7, term, Vec::new())].into());
    node.deliver(append);
}

fn takes_part_in_elections(node: &mut Tester) -> bool {
    node.ticks(3 * ELECTION_TICKS);
    let mut request = message(MessageType::MsgRequestVote, 3, 2, node.term() + 1);
    request.index = 99;
    request.log_term = node.term();
    node.deliver(request);
    let campaigns = !node.take_sent(MessageType::MsgRequestPreVote).is_empty();
    let votes = !node.take_sent(MessageType::MsgRequestVoteResponse).is_empty();
    assert_eq!(campaigns, votes);
    votes
}

#[test]
fn a_leader_that_no_other_quorum_confirms_gets_no_help() {
    let mut node = without_log();
    hear_from_leader(&mut node);
    append(&mut node, 2, 7);
    assert!(!node.take_sent(MessageType::MsgReadIndex).is_empty());
    assert_eq!(node.take(|output| matches!(output, Output::Send { .. })), 0);
    assert!(!takes_part_in_elections(&mut node));
}

#[test]
fn the_leader_that_counts_the_lost_acknowledgements_is_deposed() {
    let mut node = abstaining();
    hear_from_leader(&mut node);
    let answer = node.take_sent(MessageType::MsgAppendResponse).remove(0);
    assert!(answer.term > 2);
    assert_eq!(node.log.hard_state().term, Term(answer.term));
}

#[test]
fn the_node_votes_again_only_with_a_committed_entry_of_a_new_leader() {
    let mut node = abstaining();
    let term = node.term() + 1;
    append(&mut node, term, 6);
    assert!(!takes_part_in_elections(&mut node));
    assert_eq!(node.take(|output| matches!(output, Output::Refilled)), 0);
    let mut heartbeat = message(MessageType::MsgHeartbeat, 1, 2, term);
    heartbeat.commit = 7;
    node.deliver(heartbeat);
    assert_eq!(node.take(|output| matches!(output, Output::Refilled)), 1);
    assert!(takes_part_in_elections(&mut node));
}

#[test]
fn a_confirmation_counts_however_long_the_node_has_waited_for_it() {
    // Node 9 has joined after the last entry of this node's state.
    for leader in [1, 9] {
        let mut node = without_log();
        for _ in 0..10 * ELECTION_TICKS {
            node.deliver(message(MessageType::MsgHeartbeat, leader, 2, 2));
            node.ticks(1);
        }
        let mut confirmation = message(MessageType::MsgReadIndexResp, leader, 2, 2);
        confirmation.index = 9;
        confirmation.entries = node.take_sent(MessageType::MsgReadIndex).pop().unwrap().entries;
        // The round trip is longer than a tick.
        node.ticks(1);
        node.deliver(confirmation);
        assert!(node.term() > 2, "the node is still silent under leader {leader}");
    }
}
