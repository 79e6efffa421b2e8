//! Offering and building snapshots as leader.

use raft::eraftpb::MessageType;
use raft::{ProgressState, Storage as _};
use ratoon_model::limits::{BUILD_RETRY_PAUSE, OFFER_PAUSE_MAX};
use ratoon_model::log::HardState;
use ratoon_model::storage::memory::MemoryLog;
use ratoon_model::types::{ClusterId, MembershipChange, NodeId, Term};
use ratoon_snapshot_proto::SnapshotSource;

use super::{LEASE, START, TICK_MS, Tester, message, offer_at, snapshot_at, ticks_in};
use crate::io::{Answer, ClientRequest, Condition, Input, Output, SnapshotMeta};
use crate::log_view::LogView;

pub(super) const LEASE_TICKS: usize = ticks_in(LEASE);

impl Tester {
    /// A leader with an empty learner, node 4, to which it cannot offer a snapshot yet.
    fn leader_of_empty_peer() -> Tester {
        let mut leader = Tester { peers: vec![2, 3, 4], empty_peer: 4, ..Tester::new(1) };
        leader.ticks(30);
        leader
    }

    /// A leader that has offered node 4 a snapshot.
    pub(super) fn with_an_offer() -> (Tester, SnapshotMeta) {
        let mut leader = Tester::leader_of_empty_peer();
        assert_eq!(leader.builds(), 1);
        let offer = offer_at(leader.core.applied_index());
        leader.input(Input::SnapshotBuilt(offer.clone()));
        leader.ticks(5);
        assert_eq!((leader.offers(), leader.state()), (1, ProgressState::Snapshot));
        (leader, offer.meta)
    }

    fn builds(&mut self) -> usize {
        self.take(|output| matches!(output, Output::BuildSnapshot))
    }

    pub(super) fn offers(&mut self) -> usize {
        self.take_sent(MessageType::MsgSnapshot).len()
    }

    fn state(&self) -> ProgressState {
        self.core.cx.progress(NodeId(4)).unwrap().state
    }

    pub(super) fn report(&mut self, index: u64, ok: bool) {
        self.input(Input::SnapshotReport { from: NodeId(4), index, ok });
    }
}

#[test]
fn a_leader_whose_state_is_doubted_offers_no_snapshot() {
    let doubt = |is_doubted| Input::Health { condition: Condition::Intact, is_doubted };
    let (mut leader, SnapshotMeta { index, .. }) = Tester::with_an_offer();
    leader.input(doubt(true));
    leader.report(index, false);
    for is_doubted in [true, false] {
        leader.input(doubt(is_doubted));
        leader.ticks(ticks_in(OFFER_PAUSE_MAX + BUILD_RETRY_PAUSE));
        assert_eq!((leader.offers(), leader.builds()), (0, 1));
        leader.input(Input::SnapshotBuilt(offer_at(leader.core.applied_index())));
        leader.ticks(5);
        assert_eq!(leader.offers(), usize::from(!is_doubted));
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_receiver_keeps_its_lease_while_it_reports_progress() {
    let (mut leader, SnapshotMeta { id, index, .. }) = Tester::with_an_offer();
    let from = NodeId(4);
    let source = NodeId(1);
    for _ in 0..1_000 {
        leader.input(Input::PullProgress { from, id, index, source, wants_new_offer: false });
        leader.ticks(LEASE_TICKS - 1);
    }
    assert_eq!((leader.offers(), leader.state()), (0, ProgressState::Snapshot));
    leader.ticks(5);
    assert_eq!(leader.offers(), 1);
    leader.input(Input::PullProgress { from, id, index, source, wants_new_offer: true });
    leader.ticks(5);
    assert_eq!(leader.offers(), 1, "the receiver gets another offer immediately");
    assert_eq!(leader.builds(), 0, "the snapshot can still be offered");
}

#[test]
fn a_report_about_another_snapshot_does_not_end_an_offer() {
    // When a report says that the install succeeded, raft-rs continues with the entries after the
    // snapshot. When it failed, raft-rs starts over at index 1.
    for (older, ok) in [(0, true), (0, false), (1, true), (1, false)] {
        let (mut leader, meta) = Tester::with_an_offer();
        leader.peers.clear();
        leader.report(meta.index - older, ok);
        let next = leader.core.cx.progress(NodeId(4)).unwrap().next_idx;
        assert_eq!(next, if older == 0 && ok { meta.index + 1 } else { 1 }, "{older} {ok}");
    }
}

#[test]
fn replication_resumes_after_an_install_whose_report_is_lost() {
    // The receiver has installed the offered snapshot or an older one. raft-rs alone would not
    // resume.
    for (confirmed, committed) in [(START.index, 0), (0, START.index + 2)] {
        let (mut leader, meta) = Tester::with_an_offer();
        // The leader has written the empty entry of its term, and one with the time.
        assert_eq!(meta.index, START.index + 2);
        leader.input(Input::Unreachable(NodeId(4)));
        assert_eq!(leader.state(), ProgressState::Snapshot, "that alone does not end an offer");
        leader.empty_peer = 0;
        let kind = match confirmed {
            0 => MessageType::MsgHeartbeatResponse,
            _ => MessageType::MsgAppendResponse,
        };
        let mut response = message(kind, 4, 1, leader.term());
        response.index = confirmed;
        response.commit = committed;
        leader.deliver(response);
        leader.ticks(5);
        assert_eq!((leader.state(), leader.offers()), (ProgressState::Replicate, 0));
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn offers_to_a_failing_receiver_become_less_frequent() {
    let (mut leader, meta) = Tester::with_an_offer();
    let mut offers = 1;
    leader.report(meta.index, false);
    for _ in 0..100 * 1000 / TICK_MS {
        leader.ticks(1);
        if leader.offers() > 0 {
            offers += 1;
            leader.report(meta.index, false);
        }
    }
    assert!((5..=12).contains(&offers), "{offers} offers in 100 s");
    leader.ticks(ticks_in(OFFER_PAUSE_MAX) + 5);
    assert!(leader.offers() > 0, "the leader never gives up");
}

#[test]
fn a_snapshot_found_corrupt_is_not_offered_again() {
    let (mut leader, meta) = Tester::with_an_offer();
    leader.input(Input::SnapshotLost { id: meta.id });
    leader.report(meta.index, false);
    leader.ticks(20);
    assert_eq!((leader.offers(), leader.builds()), (0, 1));
}

#[test]
fn builds_do_not_overlap_and_pause_after_a_failure() {
    let mut leader = Tester::leader_of_empty_peer();
    let request = leader.request(ClientRequest::BuildSnapshot);
    assert_eq!(leader.builds(), 1, "for the peer and the client");
    leader.input(Input::SnapshotFailed { reason: "a file cannot be read".to_owned() });
    assert!(leader.answer(request).unwrap().is_err());
    let mut builds = 0;
    for _ in 0..ticks_in(3 * BUILD_RETRY_PAUSE) {
        leader.ticks(1);
        if leader.builds() > 0 {
            builds += 1;
            leader.input(Input::SnapshotFailed { reason: "a file cannot be read".to_owned() });
        }
    }
    assert!((2..=3).contains(&builds), "{builds} builds");
}

#[test]
fn no_snapshot_is_built_before_its_receiver_is_a_member() {
    // A receiver refuses a snapshot whose membership does not include the receiver.
    let mut leader = Tester { peers: vec![2, 3, 4, 5], empty_peer: 5, ..Tester::new(1) };
    leader.ticks(30);
    leader.holds_applies = true;
    leader.request(ClientRequest::Membership(MembershipChange::AddLearner(NodeId(5)), None));
    leader.ticks(10);
    assert_eq!(leader.builds(), 0);
    leader.release();
    leader.ticks(1);
    assert_eq!(leader.builds(), 1);
}

#[test]
fn the_log_is_kept_for_the_snapshot_that_is_being_built() {
    let mut leader = Tester::leader_of_empty_peer();
    // The build began at START, when this node was elected. If the log did not have the entries
    // after START, the receiver would need another snapshot.
    (0..50).for_each(|_| _ = leader.write(1000));
    let request = leader.request(ClientRequest::CompactLog);
    assert_eq!(leader.answer(request), Some(Ok(Answer::Compacted(START.index))));
    // After a failure the log is not kept.
    leader.input(Input::SnapshotFailed { reason: "a file cannot be read".to_owned() });
    let request = leader.request(ClientRequest::CompactLog);
    assert_eq!(leader.answer(request), Some(Ok(Answer::Compacted(leader.core.applied_index()))));
}

#[test]
fn without_an_offer_snapshots_are_temporarily_unavailable() {
    // raft-rs panics on any other error, and on a snapshot at index 0.
    let hard_state = HardState { term: Term(1), vote: 0, commit: START.index };
    let log = MemoryLog::create(START, hard_state);
    let mut view =
        LogView::new(std::sync::Arc::new(log), hard_state, snapshot_at(5).conf_state, usize::MAX);
    let unavailable = Err(raft::Error::Store(raft::StorageError::SnapshotTemporarilyUnavailable));
    let source = SnapshotSource { node: 1, address: "node1:7002".to_owned() };
    view.offering.source = Some((ClusterId([7; 16]), source));
    assert_eq!(view.snapshot(0, 2), unavailable, "none is built");
    view.offering.offer = Some(offer_at(9));
    assert_eq!(view.snapshot(0, 2).unwrap().get_metadata().index, 9);
    assert_eq!(view.snapshot(10, 2), unavailable, "older than requested");
    assert_eq!(view.snapshot(0, 5), unavailable, "node 5 is not in its membership");
    view.offering.busy.insert(NodeId(3));
    assert_eq!(view.snapshot(0, 3), unavailable, "the receiver pulls one already");
    // A snapshot from before the start of the log would be sent again and again.
    for index in [0, 4] {
        view.offering.offer = Some(offer_at(index));
        assert_eq!(view.snapshot(0, 2), unavailable, "{index}");
    }
}

#[test]
fn an_offer_that_is_repeated_after_a_timeout_embeds_nothing() {
    let (mut leader, SnapshotMeta { index, .. }) = Tester::with_an_offer();
    let embeds = |output: &Output| matches!(output, Output::Send { may_embed: Some(_), .. });

    leader.ticks(ticks_in(crate::tests::config(1).lease) + 5);
    assert_eq!((leader.take(embeds), leader.offers()), (0, 1));

    leader.report(index, false);
    leader.ticks(ticks_in(OFFER_PAUSE_MAX));
    assert_eq!(leader.take(embeds), 1);
}
