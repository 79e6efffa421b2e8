//! Elections and membership changes.

use raft::eraftpb::MessageType;
use ratoon_model::codec::encode_request;
use ratoon_model::log::HardState;
use ratoon_model::types::{Code, Command, MembershipChange, Name, NodeId, Role, Term};

use super::{ELECTION_TICKS, TICK_MS, Tester, boot, entry, message, ticks_in};
use crate::conf_changes::FIRST_ANSWER_DELAY_MAX;
use crate::io::{CheckedClient, ClientRequest, Input};

#[test]
fn a_node_with_many_unapplied_entries_does_not_campaign() {
    // Before it campaigns, raft-rs searches all committed but unapplied entries for a membership
    // change, and reads them into memory together.
    let mut node = Tester::follower(2);
    node.holds_applies = true;
    for index in 7..107 {
        let mut append = message(MessageType::MsgAppend, 1, 2, 2);
        append.index = index - 1;
        append.log_term = 2;
        append.commit = index;
        append.mut_entries().push(entry(index, 2, vec![7; 1 << 20]));
        node.deliver(append);
    }
    let applying = node.core.applying.last - node.core.applied_index();
    assert!((64..=90).contains(&applying), "{applying} MiB of entries are being applied");
    node.deliver(message(MessageType::MsgTimeoutNow, 1, 2, 2));
    node.ticks(6 * ELECTION_TICKS);
    assert_eq!((node.core.status().role, node.term()), (Role::Follower, 2));
    node.release();
    assert_eq!(node.core.applied_index(), 106);
    node.ticks(6 * ELECTION_TICKS);
    assert_eq!(node.core.status().role, Role::Candidate);
}

#[test]
fn a_leader_with_a_hanging_disk_steps_down_until_the_disk_works() {
    let mut node = Tester::leader();
    node.holds_writes = true;
    node.write(10);
    node.ticks(9 * ELECTION_TICKS);
    assert_eq!(node.core.status().role, Role::Leader, "a short hang is tolerated");
    node.ticks(20 * ELECTION_TICKS);
    assert_eq!(node.core.status().role, Role::Follower);
    node.release();
    node.ticks(6 * ELECTION_TICKS);
    assert_eq!(node.core.status().role, Role::Leader, "no other node campaigned");
}

#[test]
fn a_connected_node_is_always_reachable() {
    // At the end of each election timeout, raft-rs forgets which peers were active.
    let mut leader = Tester::leader();
    let mut forgotten = 0;
    for round in 0..70 {
        // Some heartbeats are lost, but never all within an election timeout.
        leader.peers = if round % 7 < 4 { Vec::new() } else { vec![2, 3, 4] };
        leader.ticks(1);
        let core = &leader.core;
        forgotten += usize::from(!core.cx.progress(NodeId(2)).unwrap().recent_active);
        assert!(core.membership.is_reachable(&core.cx, NodeId(2)));
    }
    assert!(forgotten > 0, "raft-rs no longer forgets active peers: remove `is_reachable`");
    // Node 3 is unreachable. Without node 2, only one of two voters would be reachable, so node 2
    // must stay; node 3 can be removed.
    leader.peers = vec![2, 4];
    leader.ticks(2 * ELECTION_TICKS);
    let remove = |id| ClientRequest::Membership(MembershipChange::Remove(NodeId(id)), None);
    let refused = leader.request(remove(2));
    assert_eq!(leader.refusal(refused), Some(Code::MembershipRefused));
    let removed = leader.request(remove(3));
    assert!(leader.answer(removed).unwrap().is_ok());
    assert_eq!(leader.core.status().conf_state.voters, [1, 2]);
}

#[test]
fn a_new_leader_refuses_no_change_for_the_silence_of_a_node_that_had_no_time_to_answer() {
    for (change, refusal) in [
        (MembershipChange::Remove(NodeId(3)), Code::MembershipRefused),
        (MembershipChange::Promote(NodeId(4)), Code::NotCaughtUp),
    ] {
        let mut leader = Tester { peers: vec![3], ..Tester::new(1) };
        while leader.core.status().role != Role::Leader {
            leader.ticks(1);
        }
        for _ in 0..ticks_in(FIRST_ANSWER_DELAY_MAX) {
            let early = leader.request(ClientRequest::Membership(change, None));
            assert_eq!(leader.refusal(early), Some(Code::Unavailable));
            leader.ticks(1);
        }
        leader.ticks(1);
        let late = leader.request(ClientRequest::Membership(change, None));
        assert_eq!(leader.refusal(late), Some(refusal));
    }
}

#[test]
fn a_node_without_a_leader_learns_from_others_what_is_committed() {
    let mut node = Tester::follower(2);
    let mut append = message(MessageType::MsgAppend, 1, 2, 2);
    append.index = 6;
    append.log_term = 2;
    append.commit = 6;
    append.mut_entries().push(entry(7, 2, vec![7]));
    node.deliver(append);
    assert_eq!(node.core.applied_index(), 6);
    node.input(Input::Committed(7, Term(1)));
    assert_eq!(node.core.applied_index(), 6, "this node has another entry there");
    node.input(Input::Committed(7, Term(2)));
    assert_eq!(node.core.applied_index(), 7);
}

#[test]
fn a_membership_change_is_refused_if_a_client_has_changed_since_its_check() {
    let name = Name::parse("client", "alice").unwrap();
    let removal = |index| {
        let client = Some(CheckedClient { name: name.clone(), index });
        ClientRequest::Membership(MembershipChange::Remove(NodeId(4)), client)
    };
    let disable = Command::update_client(name.clone(), None, None, Some(true));
    for command in [disable, Command::drop_client(name.clone())] {
        let mut leader = Tester::leader();
        let of_earlier_term = leader.request(removal(1));
        assert_eq!(leader.refusal(of_earlier_term), Some(Code::Unavailable));

        let before = leader.core.applied_index();
        leader.request(ClientRequest::Propose(encode_request(&command.into())));
        let outdated = leader.request(removal(before));
        assert_eq!(leader.refusal(outdated), Some(Code::Unavailable));

        let after = leader.core.applied_index();
        leader.request(ClientRequest::Propose(encode_request(&Command::OPEN_SESSION.into())));
        let current = leader.request(removal(after));
        assert!(leader.answer(current).unwrap().is_ok());
    }
}

/// Node 1 leads; node 4 is a learner.
fn leader_with_priorities(priorities: [i32; 4]) -> Tester {
    let mut leader = Tester::leader();
    let mut nodes = boot(HardState::default(), 0).nodes;
    nodes.iter_mut().zip(priorities).for_each(|(node, priority)| node.priority = priority);
    leader.core.membership.set_nodes(&mut leader.core.cx, nodes);
    leader
}

fn successors_within(leader: &mut Tester, seconds: u64) -> Vec<u64> {
    leader.ticks((seconds * 1_000 / TICK_MS) as usize);
    let mut successors: Vec<_> =
        leader.take_sent(MessageType::MsgTimeoutNow).iter().map(|it| it.to).collect();
    successors.dedup();
    successors
}

#[test]
fn a_leader_hands_over_to_the_voter_with_the_highest_priority_above_its_own() {
    let cases: [(_, &[u64]); 4] =
        [([0, 0, 0, 9], &[]), ([1, 1, -1, 0], &[]), ([0, 2, 1, 9], &[2]), ([-1, -5, 0, 0], &[3])];
    for (priorities, expected) in cases {
        let mut leader = leader_with_priorities(priorities);
        assert!(successors_within(&mut leader, 9).is_empty());
        assert_eq!(successors_within(&mut leader, 2), expected, "{priorities:?}");
    }
}

#[test]
fn a_preferred_voter_that_comes_and_goes_does_not_get_the_leadership() {
    let mut leader = leader_with_priorities([0, 5, 0, 0]);
    for peers in [vec![2, 3], vec![3], vec![2, 3], vec![3], vec![2, 3]] {
        leader.peers = peers;
        assert!(successors_within(&mut leader, 6).is_empty());
    }
    assert_eq!(successors_within(&mut leader, 6), [2]);
}
