//! Purges, recursive drops, and the TTL of clones.

use std::time::Duration;

use ratoon_model::kv::Family;
use ratoon_model::limits::RETENTIONS_PER_LAYER_MAX;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_store::read;
use ratoon_store::tables::{CLONE_AUDIT, EVENTS};
use ratoon_store::transaction::audit::AuditPart;
use ratoon_testkit::*;

fn clone_default(target: &str, ttl_ms: u64, grants: &[&str]) -> v1::CreateCloneRequest {
    let source = "default".into();
    let target = target.into();
    let grants = grants.iter().map(|grant| (*grant).to_owned()).collect();
    v1::CreateCloneRequest { source, target, ttl_ms, grants, ..Default::default() }
}

fn put_in(namespace: &str) -> Command {
    let collection = CollectionName::parse(namespace, "c").unwrap();
    Command::write(vec![Write { collection, ..put("k", "v") }].into())
}

fn namespaces(replica: &Replica) -> Vec<String> {
    read::list_namespaces(&replica.view()).unwrap().into_iter().map(|found| found.name).collect()
}

/// The number of rows, without those that record past events.
fn content_rows(replica: &Replica) -> usize {
    let meta = replica.count(Family::Meta) - replica.count_in(&[&EVENTS, &CLONE_AUDIT]);
    meta + replica.count(Family::Records) + replica.count(Family::Changes)
}

#[test]
fn a_purge_of_a_namespace_leaves_nothing_for_the_collector() {
    let mut replica = Replica::with_records();
    let before = content_rows(&replica);
    replica.run(clone_default("pr", 60_000, &[])).unwrap();
    replica.run(put_in("pr")).unwrap();
    replica.run(Command::purge_namespace(name("pr"))).unwrap();
    assert_eq!(content_rows(&replica), before);
}

#[test]
fn a_purged_collection_cannot_be_restored_but_its_clones_keep_their_records() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(Command::purge_collection(collection("c"))).unwrap();
    assert_refused(replica.run(restore_dropped("c")), Code::CollectionNotFound);
    replica.run_steps_after(10_000);
    replica.assert_shows("d", "a=1 b=1 c=1");
    replica.run(Command::purge_collection(collection("d"))).unwrap();
    replica.run_steps_after(10_000);
    assert_eq!(replica.count(Family::Records), 0);
}

#[test]
fn a_recursive_drop_without_a_purge_can_be_undone() {
    let mut replica = Replica::with_records();
    let drop =
        v1::DropNamespaceRequest { name: "default".into(), recursive: true, ..Default::default() };
    replica.run(drop).unwrap();
    replica.run(Command::create_namespace(name("default"))).unwrap();
    replica.run(restore_dropped("c")).unwrap();
    replica.assert_shows("c", "a=1 b=1 c=1");
}

#[test]
fn a_watch_of_the_namespace_survives_a_purge() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    let scope = Scope::from(&name("default"));
    let from = replica.state.applied();
    replica.edit("d", "lost=1");
    replica.run(Command::purge_collection(collection("d"))).unwrap();
    replica.put("kept", "1");
    let view = replica.view();
    let mut cursor =
        ratoon_watches::start_watch(&view, &scope, &Revision::Index(from), false).unwrap();
    let page = ratoon_watches::watch(
        &view,
        &scope,
        &mut cursor,
        false,
        read::ScanBudget { rows: 9, bytes: 999 },
    );
    let kinds: Vec<_> = page.unwrap().events.iter().map(v1::Event::kind).collect();
    assert_eq!(kinds, [Kind::Drop, Kind::Put]);
}

#[test]
#[ignore = "slow: make test-all"]
fn dropped_clones_never_use_up_the_clones_of_their_source() {
    let mut replica = Replica::with_records();
    for _ in 0..=RETENTIONS_PER_LAYER_MAX {
        replica.run(clone_now("c", "d")).unwrap();
        replica.run(Command::drop_collection(collection("d"))).unwrap();
        replica.write_batch();
    }
    replica.run(create_tag("c", "release", Revision::Now)).unwrap();
    replica.run(restore_dropped("d")).unwrap();
}

#[test]
fn a_clone_is_purged_after_its_ttl_unless_that_is_changed() {
    let mut replica = Replica::with_records();
    for target in ["expires", "extended", "kept"] {
        replica.run(clone_default(target, 1_000, &[])).unwrap();
    }
    replica.run(Command::set_ttl("extended", Duration::from_secs(9))).unwrap();
    replica.run(Command::set_ttl("kept", Duration::ZERO)).unwrap();
    replica.run_steps_after(999);
    assert_eq!(namespaces(&replica).len(), 4);
    replica.run_steps_after(1);
    assert_eq!(namespaces(&replica), ["default", "extended", "kept"]);
    replica.run_steps_after(8_000);
    assert_eq!(namespaces(&replica), ["default", "kept"]);
}

#[test]
fn only_a_clone_expires_and_not_after_it_was_renamed() {
    let mut replica = Replica::with_records();
    assert_refused(
        replica.run(Command::set_ttl("default", Duration::from_millis(1))),
        Code::InvalidArgument,
    );
    assert_refused(
        replica.run(Command::set_ttl("default/c", Duration::from_millis(1))),
        Code::InvalidArgument,
    );
    for clone in ["d", "e"] {
        replica.run(clone_now("c", clone)).unwrap();
        replica.run(Command::set_ttl(&format!("default/{clone}"), Duration::from_secs(1))).unwrap();
    }
    replica.run(rename("d", "promoted")).unwrap();
    replica.run_steps_after(1_000);
    replica.assert_shows("promoted", "a=1 b=1 c=1");
    assert_refused(replica.shown_at("e", Revision::Now), Code::CollectionNotFound);
}

#[test]
fn a_clone_that_cannot_be_dropped_yet_expires_later() {
    let mut replica = Replica::with_records();
    replica.run(clone_default("pr", 1_000, &[])).unwrap();
    let scope = Scope::from(&name("pr"));
    replica.run(Command::change_replication(&scope, ReplicationAction::Fence)).unwrap();
    replica.run_steps_after(1_000);
    assert_eq!(namespaces(&replica), ["default", "pr"]);
    replica.run(Command::change_replication(&scope, ReplicationAction::Drop)).unwrap();
    replica.run_steps_after(60_000);
    assert_eq!(namespaces(&replica), ["default"]);
}

#[test]
fn disposable_clones_have_their_own_part_of_the_audit() {
    let mut replica = Replica::with_records();
    let client = Some(RegisteredClient::first([0; 32]).principal());
    let run = |replica: &mut Replica, command: Command| {
        replica.request(&Request { session: None, client: client.clone(), command }).reply.unwrap();
    };
    for target in ["test", "old"] {
        run(&mut replica, clone_default(target, 0, &[]).into());
    }
    run(&mut replica, Command::truncate_collection("test/c".parse().unwrap()));
    run(&mut replica, Command::purge_namespace(name("test")));
    replica.clock_ms += 24 * 3_600_000;
    run(&mut replica, Command::purge_namespace(name("old")));
    let data = AuditPart::Data.table().scan().all(&replica.view()).unwrap();
    assert_eq!(data.iter().map(|(_, entry)| &*entry.object).collect::<Vec<_>>(), ["old"]);
    let all = audit_log(&replica);
    assert_eq!((all.len(), all.iter().filter(|entry| !entry.of_clone).count()), (5, data.len()));
}

#[test]
fn a_collection_may_expire_together_with_its_namespace() {
    let mut replica = Replica::with_records();
    replica.run(clone_default("pr", 10_000, &[])).unwrap();
    replica.run(Command::set_ttl("pr/c", Duration::from_secs(11))).unwrap();
    replica.run_steps_after(20_000);
    assert_eq!(namespaces(&replica), ["default"]);
}
