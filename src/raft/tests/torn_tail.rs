use super::*;

/// Node 2, whose log ends at `START` after it has dropped its tail.
fn torn() -> Tester {
    let mut node = Tester::new(2);
    let boot = Boot { has_torn_tail: true, ..boot(node.log.hard_state(), START.index) };
    node.core = start(2, boot, &node.log, node.now).unwrap();
    node
}

/// Whether the node supports a candidate whose log ends at `last`.
fn supports(node: &mut Tester, candidate: u64, last: Index) -> bool {
    let mut request = message(MessageType::MsgRequestPreVote, candidate, 2, 2);
    request.index = last;
    request.log_term = START.term.0;
    node.deliver(request);
    node.take_sent(MessageType::MsgRequestPreVoteResponse).iter().any(|response| !response.reject)
}

#[test]
fn only_the_longest_log_of_all_voters_gets_the_vote() {
    let mut node = torn();
    assert!(!supports(&mut node, 3, START.index), "node 1 may have the dropped entry");
    assert!(supports(&mut node, 1, START.index + 1));
    assert!(!supports(&mut node, 3, START.index), "node 1 has it");
}

#[test]
fn the_node_leads_only_once_it_knows_that_no_voter_has_more() {
    for (last_of_first, leads) in [(None, false), (Some(6), false), (Some(START.index), true)] {
        let mut node = Tester { peers: vec![3], ..torn() };
        supports(&mut node, 3, START.index);
        if let Some(last) = last_of_first {
            supports(&mut node, 1, last);
        }
        node.ticks(3 * ELECTION_TICKS);
        assert_eq!(node.core.status().role == Role::Leader, leads, "{last_of_first:?}");
        assert_eq!(node.take(|output| matches!(output, Output::TailRestored)), usize::from(leads));
    }
}
