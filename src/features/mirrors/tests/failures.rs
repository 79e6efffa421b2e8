//! What remains visible of a fetch or a push that has failed.

use ratoon_store::read;

use super::*;

#[test]
fn a_failed_fetch_is_a_condition_until_it_is_dismissed() {
    let (_source, receiver) = pair();
    receiver.start_replication(v1::StartReplicationRequest {
        source: "default/none".into(),
        ..options("source")
    });
    receiver.machine.pass(60_000);
    assert_eq!(receiver.warnings(), "copy_failed");
    receiver.change_replication(ReplicationAction::Drop);
    assert_eq!(receiver.warnings(), "");
}

#[test]
fn a_refused_push_is_a_condition_at_both_ends_until_one_succeeds() {
    let (source, receiver) = pair();
    let push = |options| source.machine.run(source.push(options).unwrap().run());
    push(options("")).unwrap();
    receiver.edit("a=booked");
    assert_refused(push(options("")), Code::Diverged);
    assert_eq!([source.warnings(), receiver.warnings()], ["copy_failed"; 2]);

    let overwrite = read::scope_id(&*receiver.view(), &SCOPE.parse().unwrap()).unwrap();
    push(v1::StartReplicationRequest { overwrite, ..options("") }).unwrap();
    source.machine.pass(60_000);
    assert_eq!([source.warnings(), receiver.warnings()], [""; 2]);
}

#[test]
fn an_offline_push_names_its_remote_and_stays_visible_without_its_command() {
    let (source, receiver) = pair();
    source.lose_answers("receiver", &receiver, |_| true);
    let push = source.push(options("")).unwrap();
    let shown = push.observer();
    let running = source.host().spawn(Priority::Normal, push.run());
    source.until(|| shown().failure.is_some());
    assert!(shown().failure.unwrap().message.starts_with("remote receiver: "));

    drop(running);
    assert!(source.until(|| source.warnings() == "mirror_disconnected") < 60_000);
    source.drop_push();
    assert_eq!(source.warnings(), "");
}

#[test]
fn no_hint_advises_to_overwrite_a_promoted_mirror() {
    let (source, receiver) = pair();
    receiver.start_replication(mirror_of("source"));
    receiver.until_replication_is(ReplicationState::Following);
    source.run(rename("c", "old")).unwrap();
    source.run(Command::create_collection(collection("c"))).unwrap();
    receiver.until_replication_is(ReplicationState::Diverged);
    assert!(receiver.replication().failure.unwrap().hint.contains("--overwrite"));

    receiver.change_replication(ReplicationAction::ForcePromote);
    receiver.until(|| receiver.replication().failure.is_some());
    assert!(!receiver.replication().failure.unwrap().hint.contains("--overwrite"));
}
