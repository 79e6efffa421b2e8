//! Installing a snapshot on its receiver.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use ratoon_model::log::InstallPlan;
use ratoon_model::storage::LogStorage as _;
use ratoon_model::types::{Code, CommitTime, NodeId, Role, SnapshotId, Term};
use ratoon_snapshot_proto::{SnapshotReference, SnapshotSource};

use super::{Tester, entry, members, message, snapshot_at};
use crate::io::{Condition, Input, InstalledState, Output, SnapshotMeta};
use crate::wire::conf_state_to_raft;

fn offer(meta: &SnapshotMeta, term: u64) -> Message {
    let source = SnapshotSource { node: 1, address: "node1:7002".to_owned() };
    let reference = SnapshotReference {
        id: meta.id,
        cluster: ratoon_snapshot_proto::ClusterId([7; 16]),
        total_bytes: 1 << 40,
        parts: 9,
        manifest_bytes: 900,
        sources: vec![source],
    };
    let mut offer = message(MessageType::MsgSnapshot, 1, 2, term);
    offer.mut_snapshot().data = reference.encode().unwrap();
    let metadata = offer.mut_snapshot().mut_metadata();
    metadata.index = meta.index;
    metadata.term = meta.term.0;
    metadata.set_conf_state(conf_state_to_raft(&meta.conf_state));
    offer
}

impl Tester {
    fn fetches(&mut self) -> usize {
        self.take(|output| matches!(output, Output::FetchSnapshot { .. }))
    }

    fn discards(&mut self, of: SnapshotId) -> bool {
        self.take(|output| matches!(output, Output::DiscardSnapshot { id } if *id == of)) > 0
    }

    fn reports(&mut self) -> Vec<bool> {
        let is_report = |output: &mut Output| matches!(output, Output::SendReport { .. });
        let reports = self.outputs.extract_if(.., is_report);
        reports.map(|output| matches!(output, Output::SendReport { ok: true, .. })).collect()
    }

    fn plan(&self) -> Option<InstallPlan> {
        self.outputs.iter().find_map(|output| match output {
            Output::Install(plan) => Some(plan.clone()),
            _ => None,
        })
    }

    /// Reports a pulled snapshot as complete, and prepares it.
    fn prepare(&mut self, meta: &SnapshotMeta) {
        self.input(Input::SnapshotDurable(meta.clone()));
        self.input(Input::SnapshotPrepared { id: meta.id, generation: 2 });
    }

    fn finish_install(&mut self) {
        let plan = self.plan().unwrap();
        self.log.reset_to(plan.start, plan.hard_state).unwrap();
        self.report_installed(plan.generation);
    }

    fn report_installed(&mut self, generation: u64) {
        let time = self.clock.time;
        let state =
            InstalledState { generation, conf_state: members(), time, ..Default::default() };
        self.input(Input::Installed(state));
    }

    /// Reports a state at an entry of term 2 as repaired, and prepares it if the core asks for that.
    fn repair(&mut self, index: u64) -> SnapshotId {
        let meta = SnapshotMeta { term: Term(2), ..snapshot_at(index) };
        let id = meta.id;
        self.input(Input::RepairDurable(meta));
        if self.take(|output| matches!(output, Output::PrepareSnapshot { .. })) > 0 {
            self.input(Input::SnapshotPrepared { id, generation: 2 });
        }
        id
    }

    fn replays_up_to(&mut self, last: u64) -> bool {
        self.take(|output| matches!(output, Output::ReplaceState { index, .. } if *index == last))
            == 1
    }

    /// Node 1 sends the entry after the last one, and a commit index.
    fn append_next(&mut self, commit: u64) {
        let (_, last) = self.core.log_range();
        let mut append = message(MessageType::MsgAppend, 1, 2, 2);
        append.index = last;
        append.log_term = 2;
        append.commit = commit;
        append.mut_entries().push(entry(last + 1, 2, Vec::new()));
        self.deliver(append);
    }
}

#[test]
fn raft_gets_a_snapshot_only_after_its_data_is_pulled() {
    let mut node = Tester::follower(2);
    let meta = snapshot_at(50);
    let before = (node.core.commit_index(), node.core.log_range());
    for _ in 0..100 {
        // The offers themselves keep the node from campaigning.
        node.deliver(offer(&meta, 2));
        node.ticks(5);
    }
    assert_eq!(node.fetches(), 100);
    assert_eq!((node.core.commit_index(), node.core.log_range()), before);
    assert_eq!(node.core.status().role, Role::Follower);
    node.prepare(&meta);
    node.finish_install();
    assert_eq!((node.core.applied_index(), node.core.log_range()), (50, (51, 50)));
    assert_eq!(node.reports(), [true]);
}

#[test]
fn an_offer_without_data_or_with_a_lower_term_is_ignored() {
    let mut node = Tester::follower(2);
    let good = offer(&snapshot_at(50), 2);
    let mut empty = good.clone();
    empty.mut_snapshot().data.clear();
    node.deliver(empty);
    node.deliver(Message { term: 1, ..good.clone() });
    assert_eq!((node.fetches(), node.core.applied_index()), (0, 6));
    node.deliver(good);
    assert_eq!(node.fetches(), 1);
}

#[test]
fn raft_is_paused_during_an_install() {
    let mut node = Tester::follower(2);
    node.prepare(&snapshot_at(50));
    // The install may already have deleted the old log: a campaign would read missing entries.
    node.deliver(message(MessageType::MsgTimeoutNow, 1, 2, 2));
    node.ticks(100);
    assert_eq!((node.core.status().role, node.term()), (Role::Follower, 2));
    let request = node.write(1);
    assert_eq!(node.refusal(request), Some(Code::NotReady));
    node.finish_install();
    // A late result of the replaced state is ignored: raft-rs would panic, because the applied
    // index would decrease.
    let replies = Vec::new();
    let late = Input::Applied {
        generation: 1,
        index: 6,
        replies,
        pins: None,
        nodes: None,
        time: CommitTime::default(),
        unconfirmed: Duration::ZERO,
    };
    node.input(late);
    assert_eq!(node.core.applied_index(), 50);
    node.ticks(100);
    assert_eq!(node.core.status().role, Role::Candidate, "raft runs again");
}

#[test]
fn a_snapshot_offered_by_an_old_leader_is_installed_under_a_new_one() {
    // raft-rs ignores a MsgSnapshot of a lower term, so the core must pass it with the current one.
    let mut node = Tester::follower(2);
    node.deliver(offer(&snapshot_at(50), 2));
    node.deliver(message(MessageType::MsgHeartbeat, 3, 2, 4));
    node.prepare(&snapshot_at(50));
    // Commit index, vote and the log's new start become durable atomically.
    let plan = node.plan().unwrap();
    assert_eq!((plan.start.index, plan.hard_state.commit, plan.hard_state.term), (50, 50, Term(4)));
}

#[test]
fn one_snapshot_is_prepared_and_installed_at_a_time() {
    let mut node = Tester::follower(2);
    let first = snapshot_at(50);
    let second = snapshot_at(60);
    node.input(Input::SnapshotDurable(first.clone()));
    for _ in 0..2 {
        node.input(Input::SnapshotDurable(second.clone()));
        assert!(node.discards(second.id), "while the first one is prepared");
    }
    node.prepare(&first);
    node.input(Input::SnapshotDurable(second.clone()));
    assert!(node.discards(second.id), "while the first one is installed");
    assert_eq!(node.plan().unwrap().id, first.id);
    node.finish_install();
    node.input(Input::SnapshotDurable(second));
    assert_eq!(node.take(|output| matches!(output, Output::PrepareSnapshot { .. })), 2);
}

#[test]
fn a_snapshot_older_than_the_log_is_discarded() {
    let mut node = Tester::follower(2);
    let old = snapshot_at(6);
    node.input(Input::SnapshotDurable(old.clone()));
    assert!(node.discards(old.id));
    assert_eq!(node.reports(), [false]);
    let progress =
        |id, index| Input::Pulling { id, index, source: NodeId(1), wants_new_offer: false };
    node.input(progress(old.id, old.index));
    assert!(node.discards(old.id), "its pull ends, too");
    // During its install, the new snapshot is not ahead of the commit index either, but must stay.
    let new = snapshot_at(50);
    node.prepare(&new);
    node.input(progress(new.id, new.index));
    assert!(!node.discards(new.id));
    node.finish_install();
    node.input(progress(new.id, new.index));
    assert_eq!(node.reports(), [true], "late progress does not make the success a failure");
}

#[test]
fn the_result_of_a_snapshot_is_reported_after_a_restart() {
    // The node crashed during the install, and completed it at boot.
    let mut node = Tester::new(2);
    node.input(Input::SnapshotDurable(SnapshotMeta {
        id: ratoon_snapshot_proto::Digest([7; 32]),
        ..snapshot_at(5)
    }));
    assert!(node.reports().is_empty(), "it knows no leader");
    node.deliver(message(MessageType::MsgHeartbeat, 1, 2, 2));
    assert_eq!(node.reports(), [false]);
}

#[test]
fn clients_whose_entries_a_snapshot_covers_are_answered() {
    let mut node = Tester::leader();
    node.peers.clear();
    let request = node.write(10);
    node.deliver(message(MessageType::MsgHeartbeat, 2, 1, 9));
    assert_eq!(node.answer(request), None, "it may still be committed");
    node.prepare(&snapshot_at(50));
    node.finish_install();
    assert_eq!(node.refusal(request), Some(Code::OutcomeUnknown));
}

#[test]
fn an_install_waits_until_earlier_entries_are_durable_and_applied() {
    for holds_writes in [true, false] {
        let mut node = Tester::follower(2);
        node.holds_writes = holds_writes;
        node.holds_applies = !holds_writes;
        let mut append = message(MessageType::MsgAppend, 1, 2, 2);
        append.index = 6;
        append.log_term = 2;
        append.commit = 7;
        append.mut_entries().push(entry(7, 2, Vec::new()));
        node.deliver(append);
        node.prepare(&snapshot_at(50));
        assert_eq!(node.plan(), None, "writes delayed: {holds_writes}");
        node.release();
        assert!(node.plan().is_some());
    }
}

#[test]
fn a_failed_pull_is_never_reported_as_installed() {
    let mut node = Tester::follower(2);
    let SnapshotMeta { id, index, .. } = snapshot_at(50);
    node.input(Input::PullFailed { id, index, reason: "the disk is gone".to_owned() });
    assert_eq!(node.reports(), [false]);
    node.input(Input::SnapshotDurable(snapshot_at(50)));
    node.input(Input::PrepareFailed { id, reason: "a file is corrupt".to_owned() });
    assert!(node.discards(id));
    assert_eq!(node.reports(), [false]);
}

#[test]
fn a_repaired_state_catches_up_while_the_node_stores_further_entries() {
    let mut node = Tester::follower(2);
    (7..=9).for_each(|commit| node.append_next(commit));
    node.repair(7);
    assert!(node.replays_up_to(9));
    node.append_next(10);
    assert_eq!((node.core.applied_index(), node.core.log_range()), (9, (6, 10)));
    node.report_installed(2);
    assert_eq!((node.core.applied_index(), node.core.log_range()), (10, (6, 10)));
    assert_eq!((node.term(), node.reports()), (2, Vec::new()));
}

#[test]
fn a_frozen_node_skips_to_its_repaired_state_and_keeps_the_entries_after_it() {
    let mut node = Tester::follower(2);
    node.input(Input::Health { condition: Condition::Frozen, is_doubted: true });
    (7..=9).for_each(|_| node.append_next(6));
    node.repair(8);
    assert!(node.replays_up_to(8));
    node.holds_writes = true;
    node.append_next(6);
    node.report_installed(2);
    assert_eq!(node.core.applied_index(), 6, "raft-rs must start from a durable log");
    node.holds_writes = false;
    for output in std::mem::take(&mut node.outputs) {
        node.execute_output(output).into_iter().for_each(|input| node.input(input));
    }
    assert_eq!((node.core.applied_index(), node.core.commit_index()), (8, 8));
    assert_eq!(node.core.log_range(), (6, 10));
}

#[test]
fn a_repaired_state_needs_its_entry_in_the_log_and_excludes_a_snapshot() {
    let mut node = Tester::follower(2);
    let beyond_the_log = node.repair(7);
    assert!(node.discards(beyond_the_log));
    node.repair(6);
    let snapshot = snapshot_at(50);
    node.input(Input::SnapshotDurable(snapshot.clone()));
    assert!(node.discards(snapshot.id));
}
