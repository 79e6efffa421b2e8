//! Which snapshots the gate steps, and in the name of which leader. `examples/sqlite.rs` tests whole nodes.

use raft::prelude::{ConfState, Message, MessageType, SnapshotMetadata};
use raft::storage::MemStorage;
use raft::{RawNode, Storage};
use ratoon_snapshot::ClusterId;
use ratoon_snapshot::raft_rs::{self, Gate, GateError, SnapshotStorage};

use super::*;

const FOLLOWER: NodeId = 2;

struct Follower {
    gate: Gate,
    raft: RawNode<SnapshotStorage<MemStorage>>,
}

impl Follower {
    fn new(node: &Node) -> Follower {
        let gate = Gate::new(node.transfers.clone());
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let storage = gate.storage(MemStorage::new());
        Follower {
            raft: RawNode::new(&raft::Config::new(FOLLOWER), storage, &logger).unwrap(),
            gate,
        }
    }

    fn step(&mut self, message: Message) {
        self.gate.step(&mut self.raft, message).unwrap();
    }

    /// The index of the snapshot that Raft has taken, and the leader to which it will say so.
    fn restored(&mut self) -> (u64, NodeId) {
        self.gate.poll(&mut self.raft).unwrap();
        (self.raft.raft.raft_log.committed, self.raft.raft.leader_id)
    }

    /// Like `restored`, but waits until Raft has taken a snapshot.
    async fn await_restored(&mut self) -> (u64, NodeId) {
        let polling = async {
            while self.restored() == (0, 0) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, polling).await.unwrap();
        self.restored()
    }

    /// Asserts that Raft takes no snapshot, even after the time that its verification needs.
    async fn assert_takes_nothing(&mut self) {
        assert_eq!(self.restored(), (0, 0));
        sleep(Duration::from_millis(300)).await;
        assert_eq!(self.restored(), (0, 0));
    }
}

fn applied(index: u64, voters: &[NodeId]) -> SnapshotMetadata {
    let mut applied = SnapshotMetadata { index, term: 1, ..Default::default() };
    applied.set_conf_state(ConfState { voters: voters.to_vec(), ..Default::default() });
    applied
}

/// A log that begins after this index.
fn compacted_log(index: u64) -> MemStorage {
    let mut snapshot = raft::prelude::Snapshot::default();
    snapshot.set_metadata(applied(index, &[1, 2, 3]));
    let log = MemStorage::new();
    log.wl().apply_snapshot(snapshot).unwrap();
    log
}

fn offer(leader: &Node, term: u64, index: u64) -> Message {
    let content = files(&[(&index.to_string(), 2 * MIB)]).pop_first().unwrap().1;
    let info = raft_rs::info(&applied(index, &[1, 2, 3]));
    leader.transfers.save_reader(info, "state", &content[..]).unwrap();
    let storage = Gate::new(leader.transfers.clone()).storage(compacted_log(index));
    let mut message =
        Message { from: leader.config.node, to: FOLLOWER, term, ..Default::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    message.set_snapshot(storage.snapshot(0, FOLLOWER).unwrap());
    message
}

#[tokio::test]
async fn the_snapshot_of_an_old_leader_is_finished_and_stepped_under_the_new_one() {
    // The new leader's snapshot may be older or newer.
    for index in [5, 20] {
        let old = Node::start(1).await;
        let new = Node::start(3).await;
        let node = Node::start(2).await;
        let mut follower = Follower::new(&node);
        old.link.limit(100_000);
        follower.step(offer(&old, 2, 10));
        until_staged(&node.transfers, 1).await;
        follower.step(offer(&new, 3, index));
        assert_eq!(follower.restored(), (0, 0));
        old.link.limit(0);
        until(|| node.transfers.newest().is_some()).await;
        assert_eq!(follower.await_restored().await, (10, 3));
        let ready = follower.raft.ready();
        assert_eq!(follower.gate.snapshot(ready.snapshot()).unwrap().index(), 10);
    }
}

/// Its log may differ at that index, and it would count the follower as a copy of its own entries.
#[tokio::test]
async fn a_deposed_leader_is_not_told_of_a_later_snapshot() {
    let deposed = Node::start(1).await;
    let new = Node::start(3).await;
    let node = Node::start(2).await;
    let mut follower = Follower::new(&node);
    deposed.link.cut(true);
    let stale = offer(&deposed, 2, 10);
    follower.step(offer(&new, 3, 20));
    follower.step(stale.clone());
    until(|| node.transfers.newest().is_some()).await;

    // After a restart, the follower no longer knows the term in which it was offered.
    let mut restarted = Follower::new(&node);
    restarted.step(stale);
    restarted.assert_takes_nothing().await;
    assert_eq!(follower.await_restored().await, (20, 3));
}

#[tokio::test]
async fn a_snapshot_without_an_offer_never_reaches_raft() {
    let leader = Node::start(1).await;
    let node = Node::start(2).await;
    let mut follower = Follower::new(&node);
    let mut message = offer(&leader, 2, 10);
    message.mut_snapshot().data.clear();
    assert!(matches!(follower.gate.step(&mut follower.raft, message), Err(GateError::Offer(_))));
    assert_eq!(follower.restored(), (0, 0));
}

#[tokio::test]
async fn a_new_snapshot_is_wanted_unless_a_stored_one_would_help() {
    let leader = Node::start(1).await;
    let gate = Gate::new(leader.transfers.clone());
    let storage = gate.storage(compacted_log(10));
    for (index, voters, would_help) in [(9, [1, 2], false), (10, [1, 3], false), (10, [1, 2], true)]
    {
        leader
            .transfers
            .save_reader(raft_rs::info(&applied(index, &voters)), "s", &b""[..])
            .unwrap();
        assert_eq!(storage.snapshot(0, FOLLOWER).is_ok(), would_help);
        assert_eq!(gate.wants_snapshot(), !would_help);
    }
}

#[tokio::test]
async fn the_log_is_kept_while_a_wanted_snapshot_is_being_saved() {
    let node = Node::start(1).await;
    let Follower { gate, raft } = Follower::new(&node);
    assert_eq!(gate.compaction_limit(&raft, 50), 50);
    raft.store().snapshot(0, 3).unwrap_err();
    assert_eq!(gate.compaction_limit(&raft, 50), 0);
}

/// raft-rs would replace the whole log, with entries that the follower has acknowledged.
#[tokio::test]
async fn a_requested_snapshot_is_not_replaced_by_an_older_one() {
    let leader = Node::start(1).await;
    let node = Node::start(2).await;
    let mut follower = Follower::new(&node);
    follower.step(offer(&leader, 2, 10));
    until(|| node.transfers.newest().is_some()).await;
    leader.link.cut(true);
    follower.raft.raft.pending_request_snapshot = 15;
    follower.step(offer(&leader, 2, 20));
    follower.assert_takes_nothing().await;
}

#[tokio::test]
async fn a_stored_snapshot_with_other_metadata_does_not_block_an_offer() {
    let leader = Node::start(1).await;
    let node = Node::start(2).await;
    let info = SnapshotInfo { index: 5, term: 1, metadata: vec![0xff; 3].into() };
    node.transfers.save_reader(info, "state", &b""[..]).unwrap();
    let mut follower = Follower::new(&node);
    follower.step(offer(&leader, 2, 10));
    until(|| node.transfers.snapshots().len() == 2).await;
    assert_eq!(follower.await_restored().await, (10, 1));
}

/// A state in memory reads the files without `restore`, which would verify them.
#[tokio::test]
async fn a_snapshot_that_has_decayed_since_its_pull_is_pulled_again() {
    let leader = Node::start(1).await;
    let node = Node::start(2).await;
    let message = offer(&leader, 2, 10);
    let pulled = node.pull(SnapshotOffer::decode(message.get_snapshot().get_data()).unwrap()).await;
    let right = fs::read(pulled.directory().join("state")).unwrap();
    fs::write(pulled.directory().join("state"), vec![9; right.len()]).unwrap();
    drop(pulled);

    let mut follower = Follower::new(&node);
    let offering = async {
        while follower.restored() == (0, 0) {
            follower.step(message.clone());
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(PATIENCE, offering).await.unwrap();
    let stepped = follower.gate.snapshot(follower.raft.snap().unwrap()).unwrap();
    assert!(fs::read(stepped.directory().join("state")).unwrap() == right);
}

/// The directory has outlived an earlier log.
#[tokio::test]
async fn a_snapshot_that_contradicts_the_log_is_not_offered() {
    let leader = Node::start(1).await;
    let earlier = SnapshotMetadata { term: 7, ..applied(10, &[1, 2]) };
    leader.transfers.save_reader(raft_rs::info(&earlier), "state", &b""[..]).unwrap();
    let gate = Gate::new(leader.transfers.clone());
    gate.storage(compacted_log(10)).snapshot(0, FOLLOWER).unwrap_err();
    assert!(gate.wants_snapshot());
}

#[tokio::test]
async fn the_application_learns_why_an_offer_is_refused() {
    let leader = Node::start(1).await;
    let node = Node::with(2, |config| config.cluster = ClusterId([1; 16])).await;
    let mut follower = Follower::new(&node);
    let refusal = follower.gate.step(&mut follower.raft, offer(&leader, 2, 10)).unwrap_err();
    assert!(matches!(refusal, GateError::Refused(reason) if reason.contains("another cluster")));
}

#[tokio::test]
async fn a_save_that_never_succeeds_does_not_keep_the_log_for_ever() {
    let patience = Duration::from_millis(200);
    let node = Node::with(1, |config| config.retention.pin_idle_max = patience).await;
    let Follower { gate, raft } = Follower::new(&node);
    raft.store().snapshot(0, 3).unwrap_err();
    sleep(patience).await;
    raft.store().snapshot(0, 3).unwrap_err();
    assert_eq!(gate.compaction_limit(&raft, 50), 50);
}
