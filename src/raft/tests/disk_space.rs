//! Commands that store data while a disk is almost full.

use bytes::Bytes;
use ratoon_model::types::{Code, MembershipChange, NodeId};

use super::{ELECTION_TICKS, Tester};
use crate::io::{ClientRequest, Input};

impl Tester {
    /// Whether the leader accepts a command of this size that stores data.
    fn accepts(&mut self, bytes: usize) -> bool {
        let id = self.request(ClientRequest::ProposeData(Bytes::from(vec![7; bytes])));
        match self.refusal(id) {
            None => true,
            Some(Code::DiskFull) => false,
            Some(other) => panic!("{other:?}"),
        }
    }

    fn peers_report(&mut self, disk_bytes: u64) {
        self.peer_disk_bytes = disk_bytes;
        self.ticks(4);
    }
}

#[test]
fn only_commands_that_store_data_are_refused_while_a_voter_has_no_space() {
    let mut leader = Tester::leader();
    assert!(leader.accepts(100));
    leader.peers_report(0);
    assert!(!leader.accepts(100));
    let deletion = leader.write(100);
    assert_eq!(leader.refusal(deletion), None);
    let removal = ClientRequest::Membership(MembershipChange::Remove(NodeId(3)), None);
    let removal = leader.request(removal);
    assert_eq!(leader.refusal(removal), None);
    leader.peers_report(u64::MAX);
    assert!(leader.accepts(100));
    leader.input(Input::DiskSpace { spare_bytes: 0 });
    assert!(!leader.accepts(100), "the leader is a voter, too");
}

#[test]
fn a_voter_that_is_down_does_not_count() {
    let mut leader = Tester::leader();
    leader.peers_report(0);
    leader.peers = vec![3];
    leader.peer_disk_bytes = u64::MAX;
    leader.ticks(2 * ELECTION_TICKS);
    assert!(leader.accepts(100));
}

#[test]
fn commands_count_until_the_voters_have_reported_again() {
    let mut leader = Tester::leader();
    leader.peers_report(1_000);
    assert!(leader.accepts(300));
    assert!(!leader.accepts(300));
    leader.peers_report(1_000);
    leader.peers_report(1_000);
    assert!(leader.accepts(300));
}
