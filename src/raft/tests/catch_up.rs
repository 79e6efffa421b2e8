//! How long the log is kept for a member that is absent.

use raft::eraftpb::MessageType;
use ratoon_model::limits::MIB;
use ratoon_model::types::{Index, Role};

use super::{ELECTION_TICKS, Tester, entry, message};
use crate::io::{ClientRequest, Input, Output};

/// Far above the hard budget of the log.
const STATE_BYTES: u64 = 10 * MIB as u64;

impl Tester {
    /// A leader whose learner has just left. Also returns the last index of that learner.
    fn without_learner() -> (Tester, Index) {
        let mut leader = Tester { state_bytes: STATE_BYTES, ..Tester::leader() };
        leader.write_mebibytes(1);
        leader.peers = vec![2, 3];
        leader.ticks(2 * ELECTION_TICKS);
        let last = leader.core.log_range().1;
        (leader, last)
    }

    fn write_mebibytes(&mut self, count: usize) {
        for _ in 0..count {
            self.write(MIB);
            self.ticks(2);
        }
    }

    fn has_entries_after(&self, index: Index) -> bool {
        self.core.cx.log_start() <= index
    }
}

#[test]
fn the_log_is_kept_for_an_absent_member_until_it_is_larger_than_the_state() {
    let (mut leader, left_at) = Tester::without_learner();
    leader.write_mebibytes(8);
    assert!(leader.has_entries_after(left_at));
    let announced = leader.outputs.iter().rev().find_map(|output| match output {
        Output::Send { needed_after, .. } => Some(*needed_after),
        _ => None,
    });
    assert_eq!(announced, Some(Some(left_at)));
    leader.write_mebibytes(3);
    assert!(!leader.has_entries_after(left_at));
    // The member needs a snapshot now, so later entries are of no use to it.
    leader.write_mebibytes(5);
    assert!(leader.core.log_bytes() <= leader.core.cx.config.log_bytes_hard);
}

#[test]
fn a_full_disk_and_an_operator_do_not_wait_for_an_absent_member() {
    let causes: [fn(&mut Tester); 2] = [
        |leader| leader.input(Input::DiskSpace { spare_bytes: MIB as u64 }),
        |leader| _ = leader.request(ClientRequest::CompactLog),
    ];
    for cause in causes {
        let (mut leader, left_at) = Tester::without_learner();
        leader.write_mebibytes(4);
        cause(&mut leader);
        leader.ticks(2);
        assert!(!leader.has_entries_after(left_at));
    }
}

#[test]
fn a_follower_keeps_what_its_leader_announces_even_after_it_is_elected() {
    for announced in [Some(6), None] {
        let mut node = Tester { state_bytes: STATE_BYTES, ..Tester::follower(2) };
        node.needed_after = announced;
        node.deliver(message(MessageType::MsgHeartbeat, 1, 2, 2));
        for index in 7..12 {
            let mut append = message(MessageType::MsgAppend, 1, 2, 2);
            append.index = index - 1;
            append.log_term = 2;
            append.commit = index;
            append.mut_entries().push(entry(index, 2, vec![7; MIB]));
            node.deliver(append);
            node.ticks(2);
        }
        assert_eq!(node.has_entries_after(6), announced.is_some());
        node.peers = vec![1, 3];
        node.ticks(3 * ELECTION_TICKS);
        assert_eq!(node.core.status().role, Role::Leader);
        node.write_mebibytes(2);
        assert_eq!(node.has_entries_after(6), announced.is_some());
        // The member has never responded to this leader, and is given up only once.
        node.write_mebibytes(10);
        assert!(node.core.log_bytes() <= node.core.cx.config.log_bytes_hard);
    }
}
