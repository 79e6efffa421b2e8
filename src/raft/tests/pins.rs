//! Pins: how long the log is kept for the receiver of a snapshot.

use ratoon_model::codec::encode_request;
use ratoon_model::types::{ClusterTime, Command, Index, NodeId, Pin, Request, Role};

use super::snapshots::LEASE_TICKS;
use super::{ELECTION_TICKS, START, Tester, offer_at, snapshot_at, ticks_in};
use crate::io::{Answer, ClientRequest, Input, SnapshotMeta};

impl Tester {
    /// The nodes for which the log is pinned.
    fn receivers(&self) -> Vec<u64> {
        self.pins.iter().map(|pin| pin.receiver.0).collect()
    }

    /// Compacts the log as far as possible; returns its new start.
    fn compact(&mut self) -> Index {
        let request = self.request(ClientRequest::CompactLog);
        match self.answer(request) {
            Some(Ok(Answer::Compacted(start))) => start,
            other => panic!("a compaction was answered with {other:?}"),
        }
    }

    fn report_progress(&mut self, meta: &SnapshotMeta) {
        let from = NodeId(4);
        let source = NodeId(1);
        let id = meta.id;
        let index = meta.index;
        self.input(Input::PullProgress { from, id, index, source, wants_new_offer: false });
    }

    fn age_ticks(&self) -> usize {
        ticks_in(self.core.cx.config.pin_age_max)
    }
}

#[test]
fn the_log_is_kept_for_a_receiver_until_it_has_caught_up() {
    let (mut leader, meta) = Tester::with_an_offer();
    (0..30).for_each(|_| _ = leader.write(1000));
    // For `LEASE` after a build, the leader keeps the entries after the snapshot even without a
    // pin. The reports continue for longer, so that only the pin can keep these entries.
    for _ in 0..2 {
        leader.report_progress(&meta);
        leader.ticks(LEASE_TICKS - 1);
    }
    assert_eq!(leader.compact(), meta.index, "the receiver needs the next entry");
    leader.empty_peer = 0;
    leader.report(meta.index, true);
    leader.ticks(20);
    assert!(leader.pins.is_empty(), "{:?}", leader.pins);
    assert_eq!(leader.compact(), leader.core.applied_index());
}

#[test]
fn a_pin_is_released_if_its_receiver_is_silent_for_a_long_time() {
    let (mut leader, meta) = Tester::with_an_offer();
    leader.peers = vec![2, 3];
    leader.write(10);
    leader.ticks(leader.age_ticks() / 2);
    assert_eq!(leader.compact(), meta.index, "the receiver may return");
    leader.ticks(leader.age_ticks());
    assert!(leader.pins.is_empty(), "{:?}", leader.pins);
    assert!(leader.compact() > meta.index);
}

#[test]
fn a_pin_is_not_released_while_its_renewal_is_applied() {
    let (mut leader, meta) = Tester::with_an_offer();
    leader.ticks(leader.age_ticks() - LEASE_TICKS);
    leader.holds_applies = true;
    leader.report_progress(&meta);
    // The lease expires, and the pin looks old.
    leader.ticks(LEASE_TICKS + 10);
    leader.release();
    leader.ticks(10);
    assert_eq!(leader.receivers(), [4]);
}

#[test]
fn only_the_oldest_pin_is_released_if_the_log_is_over_its_budget() {
    // cockroach #76295: a slow receiver filled the disk of the leader.
    let (mut leader, meta) = Tester::with_an_offer();
    leader.report_progress(&meta);
    leader.peers = vec![2, 4];
    let megabytes = leader.core.cx.config.pin_bytes_max >> 20;
    (0..megabytes - 1).for_each(|_| _ = leader.write(1 << 20));
    leader.ticks(5);
    assert_eq!(leader.receivers(), [4], "the log is within its budget");
    let newer = snapshot_at(leader.core.applied_index());
    let snapshot = Some((newer.id, NodeId(1)));
    let command = Command::set_pin(NodeId(3), newer.index, snapshot);
    let request = encode_request(&Request::from(command));
    leader.request(ClientRequest::Propose(request));
    (0..2).for_each(|_| _ = leader.write(1 << 20));
    leader.ticks(20);
    assert_eq!(leader.receivers(), [3]);
    assert_eq!(leader.compact(), newer.index);
}

#[test]
fn a_new_leader_waits_for_the_progress_of_a_pinned_receiver() {
    // The receiver may still pull the snapshot that the previous leader offered.
    let mut leader = Tester { peers: vec![2, 3, 4], empty_peer: 4, ..Tester::new(1) };
    let offer = offer_at(START.index);
    let snapshot = Some((offer.meta.id, NodeId(2)));
    let receiver = NodeId(4);
    let renewed_at = leader.now.unix;
    leader.pins = vec![Pin {
        receiver,
        index: START.index,
        snapshot,
        renewed_at: ClusterTime::from_millis(renewed_at.as_millis()),
    }];
    leader.core.progress.set_pins(&mut leader.core.cx, leader.pins.clone());
    leader.input(Input::SnapshotBuilt(offer));
    leader.ticks(3 * ELECTION_TICKS);
    assert_eq!((leader.core.status().role, leader.offers()), (Role::Leader, 0));
    leader.ticks(LEASE_TICKS);
    assert_ne!(leader.offers(), 0);
}
