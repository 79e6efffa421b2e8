//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod failures;
mod idle;
mod old_disks;
mod pushed_mirrors;
mod reports;
mod sites;
mod state;
mod without_files;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use ratoon_jobs::host::{Host, Priority};
use ratoon_mirrors::*;
use ratoon_model::kv::{Batch, Family};
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::Flip;
use ratoon_testkit::*;
use ratoon_testkit::{Cluster, noise, shown_in};

const SCOPE: &str = "default/c";

/// A source with the records "a=1 b=2", and a receiver. Each knows the other as a remote.
fn pair() -> (Cluster, Cluster) {
    let source = Cluster::of(1).with_jobs();
    source.edit("a=1 b=2");
    let receiver = source.neighbour().with_jobs();
    receiver.connect("source", &source);
    source.connect("receiver", &receiver);
    (source, receiver)
}

fn options(remote: &str) -> v1::StartReplicationRequest {
    let scope = SCOPE.into();
    let source = SCOPE.into();
    let remote = remote.into();
    v1::StartReplicationRequest { scope, source, remote, ..Default::default() }
}

fn mirror_of(remote: &str) -> v1::StartReplicationRequest {
    v1::StartReplicationRequest { mirror: true, ..options(remote) }
}

/// A cluster with one replication.
trait Replications {
    fn start_replication(&self, options: v1::StartReplicationRequest);

    fn change_replication(&self, action: ReplicationAction);

    fn replication(&self) -> v1::Replication;

    fn until_replication_is(&self, state: ReplicationState);

    fn push(&self, options: v1::StartReplicationRequest) -> Result<SinglePush, Failure>;

    fn drop_push(&self);

    /// The codes of the health conditions that fail the health check.
    fn warnings(&self) -> String;

    /// Drops the responses from `other` whose number satisfies `is_lost`.
    fn lose_answers(&self, remote: &str, other: &Cluster, is_lost: fn(u64) -> bool);
}

impl Replications for Cluster {
    fn start_replication(&self, options: v1::StartReplicationRequest) {
        self.run(options).unwrap();
    }

    fn change_replication(&self, action: ReplicationAction) {
        self.run(Command::change_replication(&SCOPE.parse().unwrap(), action)).unwrap();
    }

    fn replication(&self) -> v1::Replication {
        let replication = next_request(
            &*self.view(),
            &SCOPE.parse().unwrap(),
            self.host().now(),
            &self.host().contacts(),
        );
        replication.map(|(replication, _)| replication).unwrap_or_default()
    }

    #[track_caller]
    fn until_replication_is(&self, state: ReplicationState) {
        self.until(|| self.replication().state() == state);
    }

    fn push(&self, options: v1::StartReplicationRequest) -> Result<SinglePush, Failure> {
        let request = v1::PushRequest { remote: "receiver".into(), replication: Some(options) };
        self.machine.run(SinglePush::new(self.host(), RegisteredClient::first([0; 32]), request))
    }

    fn drop_push(&self) {
        self.run(v1::DropPushRequest {
            remote: "receiver".into(),
            scope: SCOPE.into(),
            session: None,
        })
        .unwrap();
    }

    fn warnings(&self) -> String {
        let mut conditions = self.health_conditions();
        conditions.retain(|condition| condition.severity() > Severity::Notice);
        conditions.into_iter().map(|condition| condition.code).collect::<Vec<_>>().join(" ")
    }

    fn lose_answers(&self, remote: &str, other: &Cluster, is_lost: fn(u64) -> bool) {
        let wire = Lossy { node: other.host(), answers: AtomicU64::new(0), is_lost };
        let profile = ratoon_mirrors::remote(&*self.view(), remote).unwrap();
        self.machine
            .add_remote(remote, Arc::new(Direct::new(self.host(), Arc::new(wire), profile)));
    }
}

struct Lossy {
    node: Arc<dyn Host>,
    answers: AtomicU64,
    is_lost: fn(u64) -> bool,
}

#[async_trait]
impl Wire for Lossy {
    fn deliver(&self, call: Call) {
        self.node.start(Priority::Normal, call(self.node.clone()));
    }

    async fn carry_back(&self) -> bool {
        !(self.is_lost)(self.answers.fetch_add(1, Ordering::Relaxed))
    }
}

#[test]
fn a_fetch_copies_records_and_files_and_leaves_a_writable_collection() {
    let (source, receiver) = pair();
    source.write_file("f", &noise(1, 3_000));
    receiver.start_replication(options("source"));
    receiver.until_replication_is(ReplicationState::Copied);
    assert_eq!(receiver.shown(), "a=1 b=2 f=file(3000)");
    assert_eq!(receiver.read_file("f"), Ok(noise(1, 3_000)));
    receiver.edit("c=3");
    receiver.until(|| receiver.jobs("replication").is_empty());
}

#[test]
fn a_mirror_follows_its_source_through_lost_answers_and_a_change_of_its_leader() {
    let (source, mut receiver) = pair();
    receiver.lose_answers("source", &source, |number| number % 3 == 1);
    receiver.start_replication(mirror_of("source"));
    receiver.until(|| receiver.shown() == "a=1 b=2");
    assert_refused(receiver.run(put_to("c", "x", "1")), Code::ReadOnly);
    source.edit("a- c=3");
    receiver.restart_jobs();
    source.write_file("f", &noise(1, 600));
    receiver.until(|| receiver.shown() == "b=2 c=3 f=file(600)");
    assert_eq!(receiver.read_file("f"), Ok(noise(1, 600)));
}

#[test]
fn a_replication_that_cannot_reach_its_source_shows_that_and_so_does_its_job() {
    let (source, receiver) = pair();
    receiver.lose_answers("source", &source, |number| number < 8);
    receiver.start_replication(mirror_of("source"));
    receiver.until_replication_is(ReplicationState::Disconnected);
    assert_eq!(receiver.jobs("replication")[0].state(), v1::job::State::Failing);
    receiver.until_replication_is(ReplicationState::Following);
    assert_eq!(receiver.replication().failure, None);
}

#[test]
fn a_failover_loses_nothing_and_the_old_source_follows_the_new_one() {
    let (old, new) = pair();
    new.start_replication(mirror_of("source"));
    new.until_replication_is(ReplicationState::Following);
    old.edit("c=3");
    new.change_replication(ReplicationAction::Promote);
    new.until_replication_is(ReplicationState::Promoted);
    assert_eq!(old.replication().state(), ReplicationState::Fenced);
    assert_refused(old.run(put_to("c", "x", "1")), Code::ReadOnly);
    new.edit("d=4");
    old.start_replication(mirror_of("receiver"));
    old.until(|| old.shown() == "a=1 b=2 c=3 d=4");
}

#[test]
fn after_a_forced_promotion_the_old_source_is_fenced_and_keeps_its_last_writes_in_a_clone() {
    let (old, mut new) = pair();
    new.start_replication(mirror_of("source"));
    new.until_replication_is(ReplicationState::Following);
    new.stop_jobs();
    old.edit("unsent=1");
    new.change_replication(ReplicationAction::ForcePromote);
    new.edit("c=3");
    let failback = || old.run(mirror_of("receiver"));
    assert_refused(failback(), Code::AlreadyExists);
    new.restart_jobs();
    old.until_replication_is(ReplicationState::Fenced);
    failback().unwrap();
    old.until(|| old.shown() == "a=1 b=2 c=3");
    let lost: CollectionName = old.replication().lost.parse().unwrap();
    assert_eq!(shown_in(&*old.view(), lost.name.as_str()).unwrap(), "a=1 b=2 unsent=1");
}

#[test]
fn a_row_that_the_source_cannot_read_does_not_end_a_mirror() {
    let (mut source, receiver) = pair();
    source.stop_jobs();
    let (key, _) = rows_of(&*source.view(), Family::Records).pop_first().unwrap();
    let db = &source.nodes[0].db;
    let mut batch = Batch::default();
    batch.put(
        Family::Records,
        key.clone(),
        rows_of(&*source.view(), Family::Records)[&key].to_vec(),
    );
    db.flip(Family::Records, &key, Flip::Unreadable);
    receiver.start_replication(mirror_of("source"));
    receiver.until(|| receiver.replication().failure.is_some());
    assert_eq!(receiver.replication().state(), ReplicationState::Disconnected);
    StateStorage::write(db, &batch).unwrap();
    receiver.until(|| receiver.shown() == "a=1 b=2");
}

#[test]
fn a_dropped_mirror_frees_its_slot_at_the_source() {
    let (source, receiver) = pair();
    receiver.start_replication(mirror_of("source"));
    receiver.until_replication_is(ReplicationState::Following);
    let replication = receiver.replication();
    receiver.change_replication(ReplicationAction::Drop);
    receiver.machine.pass(5_000);
    let drop_slot = || receiver.machine.run(drop_remote_slot(&receiver.host(), &replication));
    assert_eq!(drop_slot(), Ok(()));
    assert!(drop_slot().is_err(), "it is gone");
    source.edit("c=3");
    receiver.edit("d=4");
    assert_eq!(receiver.shown(), "a=1 b=2 d=4");
}

#[test]
fn a_push_sends_records_and_files_through_lost_answers() {
    let (source, receiver) = pair();
    source.write_file("f", &noise(1, 3_000));
    source.lose_answers("receiver", &receiver, |number| number % 3 == 2 && number < 20);
    let push = source.push(options("")).unwrap();
    let replication = push.observer();
    assert_eq!(source.machine.run(push.run()), Ok(()));
    assert_eq!(replication().state(), ReplicationState::Copied);
    assert_eq!(receiver.read_file("f"), Ok(noise(1, 3_000)));
}

#[test]
fn a_push_does_not_continue_with_a_namesake_of_its_source() {
    let (source, _receiver) = pair();
    let push = source.push(options("")).unwrap();
    source.run(Command::drop_collection(collection("c"))).unwrap();
    source.run(Command::create_collection(collection("c"))).unwrap();
    assert_refused(source.machine.run(push.run()), Code::Diverged);
}

#[test]
fn a_push_of_a_missing_source_leaves_the_receiver_alone() {
    let (source, receiver) = pair();
    let missing = v1::StartReplicationRequest { source: "default/none".into(), ..options("") };
    assert_refused(source.push(missing).map(drop), Code::CollectionNotFound);
    assert_eq!(receiver.replication(), v1::Replication::default());
}

#[test]
fn a_push_without_a_node_gives_up_only_after_failures_in_a_row() {
    let push_with = |is_lost| {
        let (source, receiver) = pair();
        source.lose_answers("receiver", &receiver, is_lost);
        source.machine.run(source.push(options("")).unwrap().push.run_alone(2))
    };
    assert_eq!(push_with(|number| matches!(number, 1 | 2 | 4 | 5)), Ok(()));
    assert_refused(push_with(|number| number > 0), Code::Unavailable);
}

#[test]
fn what_a_node_has_learned_of_a_remote_does_not_undo_a_new_key_or_a_removal() {
    let (_source, receiver) = pair();
    let stored = remote(&*receiver.view(), "source").unwrap();
    let moved = v1::Remote { endpoints: "moved:1".into(), ..stored.clone() };
    let announce = |remote: &v1::Remote| receiver.run(Command::set_remote(remote.clone(), true));
    assert!(announce(&moved).is_ok());
    let with_old_key = v1::Remote { key_pem: "old".into(), ..moved.clone() };
    assert_refused(announce(&with_old_key), Code::ConditionFailed);
    let removal = v1::Remote { endpoints: String::new(), ..stored };
    receiver.run(Command::set_remote(removal, false)).unwrap();
    assert_refused(announce(&moved), Code::ConditionFailed);
}
