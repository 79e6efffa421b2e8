//! Quotas of namespaces.

use ratoon_model::proto::v1;
use ratoon_quotas::accounts;
use ratoon_testkit::charges::{filling, used};
use ratoon_testkit::*;

fn put_hundred(collection: &str, key: &str) -> Command {
    put_to(collection, key, &filling("v"))
}

/// The collection `c` has no history, and has used up the quota of its namespace.
fn full() -> Replica {
    let mut replica = Replica::with_history(0);
    replica.run(Command::set_quota("default", 200)).unwrap();
    replica.run(put_hundred("c", "a")).unwrap();
    replica.run(put_hundred("c", "b")).unwrap();
    replica
}

#[test]
fn a_batch_beyond_the_quota_is_refused_as_a_whole() {
    let mut replica = Replica::with_collection();
    replica.run(Command::set_quota("default", 150)).unwrap();
    assert_refused(
        replica.write(vec![put("a", &filling("v")), put("b", &filling("v"))]),
        Code::QuotaExceeded,
    );
    replica.assert_shows("c", "");
    assert_eq!(used(&replica, "default"), 0);
}

#[test]
fn a_full_namespace_accepts_deletions_and_clones_and_writes_again_after_collection() {
    let mut replica = full();
    assert_refused(replica.run(put_to("c", "x", "")), Code::QuotaExceeded);
    replica.run(delete_from("c", "a")).unwrap();
    assert_refused(replica.run(put_hundred("c", "a")), Code::QuotaExceeded);
    replica.run_steps_after(60_000);
    assert_eq!(used(&replica, "default"), 100);
    replica.run(put_hundred("c", "a")).unwrap();
    replica.run(clone_now("c", "d")).unwrap();
    assert_eq!(used(&replica, "default"), 200, "a clone costs nothing");
}

#[test]
fn neither_a_drop_nor_a_truncation_frees_what_can_be_restored() {
    for command in [drop_with("c", Dependants::Refuse), truncate("c")] {
        let mut replica = full();
        replica.run(set_history("c", 3_600_000)).unwrap();
        replica.run(command).unwrap();
        replica.run_steps_after(5_000);
        assert_eq!(used(&replica, "default"), 200);
    }
}

#[test]
fn no_command_carries_data_past_a_quota() {
    let lab = || Some(v1::CollectionName { namespace: "lab".into(), name: "c".into() });
    let source = || Some((&collection("c")).into());
    let mut replica = full();
    replica.run(v1::CreateNamespaceRequest { name: "lab".into(), session: None }).unwrap();
    replica.run(Command::set_quota("lab", 150)).unwrap();
    let rename = v1::RenameCollectionRequest { from: source(), to: lab(), ..Default::default() };
    assert_refused(replica.run(rename), Code::QuotaExceeded);
    replica.run(clone_now("c", "lab/c")).unwrap();
    let materialize = v1::MaterializeCollectionRequest { collection: lab(), ..Default::default() };
    assert_refused(replica.run(materialize), Code::QuotaExceeded);
    let writes =
        ["x", "y"].map(|key| Write { collection: "lab/c".parse().unwrap(), ..put(key, "1") });
    replica.write(writes.to_vec()).unwrap();
    for step_rows in [0, 1] {
        let merge = v1::MergeRequest { clone: "lab/c".into(), step_rows, ..Default::default() };
        assert_refused(replica.run(merge), Code::QuotaExceeded);
    }
    assert_eq!((used(&replica, "default"), used(&replica, "lab")), (200, 132));
}

#[test]
fn a_quota_counts_what_was_stored_before_it_and_can_be_removed() {
    let mut replica = full();
    replica.run(Command::set_quota("default", 0)).unwrap();
    replica.run(put_hundred("c", "x")).unwrap();
    replica.run(Command::set_quota("default", 350)).unwrap();
    assert_refused(replica.run(put_hundred("c", "y")), Code::QuotaExceeded);
    let listed = |percent| accounts::list_quotas(&replica.view(), percent).unwrap().len();
    assert_eq!((listed(80), listed(90)), (1, 0));
}

#[test]
fn a_pattern_limits_the_sum_of_its_namespaces_including_dropped_ones() {
    let mut replica = Replica::with_collection();
    replica.run(Command::set_quota("lab-*", 250)).unwrap();
    replica.run(Command::set_quota("lab-3", 1_000)).unwrap();
    for clone in ["lab", "lab-1", "lab-2", "lab-3"] {
        replica.run(Command::clone_namespace(name("default"), name(clone), Revision::Now)).unwrap();
    }
    for clone in ["lab/c", "lab-1/c", "lab-2/c"] {
        replica.run(put_hundred(clone, "a")).unwrap();
    }
    replica.run(rename("lab-2/c", "lab-3/moved")).unwrap();
    replica.run(drop_with("lab-1/c", Dependants::Refuse)).unwrap();
    replica.run(Command::drop_namespace(name("lab-1"))).unwrap();
    assert_refused(replica.run(put_hundred("lab-3/c", "a")), Code::QuotaExceeded);
    let shown = accounts::quota_of(&replica.view(), &name("lab-3")).unwrap().unwrap();
    assert_eq!((shown.pattern(), shown.used_bytes), ("lab-*", 200));
    replica.run(Command::set_quota("lab-*", 0)).unwrap();
    replica.run(put_hundred("lab-3/c", "a")).unwrap();
}

#[test]
fn a_full_namespace_can_restore_a_dropped_collection() {
    let mut replica = full();
    replica.run(drop_with("c", Dependants::Refuse)).unwrap();
    replica.run(restore_dropped("c")).unwrap();
    assert_eq!(used(&replica, "default"), 200);
}

#[test]
fn clones_cannot_store_tombstones_beyond_the_quota() {
    let mut replica = full();
    replica.run(clone_now("c", "d")).unwrap();
    assert_refused(replica.run(delete_from("d", "a")), Code::QuotaExceeded);
}
