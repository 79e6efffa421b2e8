//! Which snapshots the gate steps, and in the name of which leader. `examples/sqlite.rs` tests whole nodes.

use raft::prelude::{ConfState, Message, MessageType, SnapshotMetadata};
use raft::storage::MemStorage;
use raft::{RawNode, Storage};
use ratoon_snapshot::ClusterId;
use ratoon_snapshot::raft_rs::{self, Gate, GateError, SnapshotStorage};

use super::*;

const FOLLOWER: u64 = 2;

struct Follower {
    /// Its states are the content of the file `state`.
    gate: Gate<Vec<u8>>,
    raft: RawNode<SnapshotStorage<MemStorage>>,
}

impl Follower {
    fn new(node: &Node) -> Follower {
        Follower::with(gate(node).with_durable_state())
    }

    fn with(gate: Gate<Vec<u8>>) -> Follower {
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
    fn restored(&mut self) -> (u64, u64) {
        self.gate.poll(&mut self.raft).unwrap();
        (self.raft.raft.raft_log.committed, self.raft.raft.leader_id)
    }

    /// Like `restored`, but waits until Raft has taken a snapshot.
    async fn await_restored(&mut self) -> (u64, u64) {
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

fn gate(node: &Node) -> Gate<Vec<u8>> {
    Gate::new(node.transfers.clone(), |_, snapshot| {
        fs::read(snapshot.directory().unwrap().join("state"))
    })
}

fn applied(index: u64, voters: &[u64]) -> SnapshotMetadata {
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
    offer_with_log(leader, term, index, compacted_log(index))
}

fn offer_with_log(leader: &Node, term: u64, index: u64, log: MemStorage) -> Message {
    let content = files(&[(&index.to_string(), 2 * MIB)]).pop_first().unwrap().1;
    let info = raft_rs::info(&applied(index, &[1, 2, 3]));
    leader.transfers.save_reader(info, "state", &content[..]).unwrap();
    let storage = gate(leader).storage(log);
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
        let log = compacted_log(4);
        let entries =
            (5..=20).map(|index| raft::prelude::Entry { index, term: 1, ..Default::default() });
        log.wl().append(&Vec::from_iter(entries)).unwrap();
        follower.step(offer_with_log(&new, 3, index, log));
        assert_eq!(follower.restored(), (0, 0));
        old.link.limit(0);
        until(|| !node.transfers.snapshots().is_empty()).await;
        assert_eq!(follower.await_restored().await, (10, 3));
        let ready = follower.raft.ready();
        assert!(
            follower.gate.take(ready.snapshot()).unwrap().unwrap()
                == files(&[("10", 2 * MIB)])["10"]
        );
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
    until(|| !node.transfers.snapshots().is_empty()).await;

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
    for (index, voters, would_help) in [(9, [1, 2], false), (10, [1, 3], false), (10, [1, 2], true)]
    {
        let gate = gate(&leader);
        let storage = gate.storage(compacted_log(10));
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
    let Follower { mut gate, raft } = Follower::new(&node);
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
    until(|| !node.transfers.snapshots().is_empty()).await;
    leader.link.cut(true);
    follower.raft.raft.pending_request_snapshot = 15;
    follower.step(offer(&leader, 2, 20));
    follower.assert_takes_nothing().await;
}

#[tokio::test]
async fn a_stored_snapshot_with_other_metadata_does_not_block_an_offer() {
    let leader = Node::start(1).await;
    let node = Node::start(2).await;
    let info = SnapshotInfo::new(5, 1).with_metadata(vec![0xff; 3]);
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
    let pulled = node.pull(Offer::decode(message.get_snapshot().get_data()).unwrap()).await;
    let right = fs::read(pulled.directory().unwrap().join("state")).unwrap();
    fs::write(pulled.directory().unwrap().join("state"), vec![9; right.len()]).unwrap();
    drop(pulled);

    let mut follower = Follower::new(&node);
    let offering = async {
        while follower.raft.snap().is_none() {
            follower.step(message.clone());
            drop(follower.gate.poll(&mut follower.raft));
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(PATIENCE, offering).await.unwrap();
    assert!(follower.gate.take(follower.raft.snap().unwrap()).unwrap() == Some(right));
}

/// The directory has outlived an earlier log.
#[tokio::test]
async fn a_snapshot_that_contradicts_the_log_is_not_offered() {
    let leader = Node::start(1).await;
    let earlier = SnapshotMetadata { term: 7, ..applied(10, &[1, 2]) };
    leader.transfers.save_reader(raft_rs::info(&earlier), "state", &b""[..]).unwrap();
    let gate = gate(&leader);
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
    let node = Node::with(1, |config| config.idle_timeout = patience).await;
    let Follower { mut gate, raft } = Follower::new(&node);
    raft.store().snapshot(0, 3).unwrap_err();
    sleep(patience).await;
    raft.store().snapshot(0, 3).unwrap_err();
    assert_eq!(gate.compaction_limit(&raft, 50), 50);
}

#[tokio::test]
async fn a_pull_that_the_log_of_a_new_leader_would_not_continue_is_given_up_at_once() {
    let (old, new, node) = (Node::start(1).await, Node::start(3).await, Node::start(2).await);
    let mut follower = Follower::new(&node);
    old.link.limit(20_000);
    follower.step(offer(&old, 2, 10));
    until_staged(&node.transfers, 1).await;
    follower.step(offer(&new, 3, 20));
    assert_eq!(follower.await_restored().await, (20, 3));
}

/// lni/dragonboat#325. The test itself would hang if a call of the gate waited.
#[tokio::test]
async fn neither_a_save_nor_a_preparation_blocks_the_node_and_their_failures_are_reported() {
    let (leader, node) = (Node::start(1).await, Node::start(2).await);
    let (release, released) = std::sync::mpsc::channel::<()>();
    let released = std::sync::Arc::new(parking_lot::Mutex::new(released));
    let fail_late =
        move || released.lock().recv().map_or(Ok(()), |()| Err(std::io::Error::other("full")));

    let preparing = fail_late.clone();
    let gate = Gate::new(node.transfers.clone(), move |_, _| preparing().map(|()| Vec::new()));
    let mut follower = Follower::with(gate);
    follower.step(offer(&leader, 2, 10));
    until(|| !node.transfers.snapshots().is_empty()).await;
    follower.gate.save(raft_rs::info(&applied(1, &[1])), move |_| fail_late());
    follower.assert_takes_nothing().await;

    let mut errors = Vec::new();
    (0..2).for_each(|_| release.send(()).unwrap());
    while errors.len() < 2 {
        errors.extend(follower.gate.poll(&mut follower.raft).err().map(|error| error.to_string()));
        sleep(Duration::from_millis(5)).await;
    }
    errors.sort();
    assert_eq!(errors, ["preparing a snapshot", "saving a snapshot"]);
    assert_eq!(follower.restored(), (0, 0), "the log is kept");

    drop(release);
    assert_eq!(follower.await_restored().await, (10, 1));
}

/// baidu/braft#461.
#[tokio::test]
async fn the_log_of_a_state_in_memory_is_compacted_only_up_to_a_snapshot() {
    let node = Node::with(2, |config| config.keep = 1).await;
    let Follower { mut gate, mut raft } = Follower::with(gate(&node));
    raft.store().wl().apply_snapshot(compacted_log(10).snapshot(0, 0).unwrap()).unwrap();
    assert_eq!(gate.compaction_limit(&raft, 10), 0);
    assert!(gate.wants_snapshot());

    gate.save(raft_rs::info(&applied(10, &[2])), |directory| {
        fs::write(directory.join("state"), "10")
    });
    assert!(!gate.wants_snapshot());
    while gate.compaction_limit(&raft, 10) == 0 {
        gate.poll(&mut raft).unwrap();
        sleep(Duration::from_millis(5)).await;
    }
    assert!(!gate.wants_snapshot());

    // A snapshot that is pulled but not installed neither counts, nor replaces the one that does.
    save(&node.transfers, 99, &files(&[]));
    gate.poll(&mut raft).unwrap();
    assert_eq!(gate.compaction_limit(&raft, 50), 10);
    assert_eq!(raft_rs::latest(&node.transfers, raft.store()).unwrap().index(), 10);
}

#[tokio::test]
async fn during_a_migration_each_release_understands_the_one_before() {
    let (leader, node) = (Node::start(1).await, Node::start(2).await);
    let mut inline = offer(&leader, 2, 10);
    let first_release = gate(&leader).migrating(true).storage(compacted_log(10));
    inline.set_snapshot(first_release.snapshot(0, FOLLOWER).unwrap());
    assert_eq!(inline.get_snapshot(), &compacted_log(10).snapshot(0, FOLLOWER).unwrap());

    for sends_inline in [true, false] {
        for (message, is_offer) in [(inline.clone(), false), (offer(&leader, 2, 10), true)] {
            let mut follower = Follower::with(gate(&node).migrating(sends_inline));
            follower.step(message);
            assert_eq!(follower.await_restored().await, (10, 1));
            assert_eq!(
                follower.gate.take(follower.raft.snap().unwrap()).unwrap().is_some(),
                is_offer
            );
        }
    }
}
