//! Restores of names that were dropped more than once, or whose collections are gone.

use ratoon_branches::require_faithful_restore;
use ratoon_model::proto::v1;
use ratoon_testkit::*;

use super::rearrangements::{DAY_MS, START, change, content};

fn shop() -> Replica {
    let mut replica = Replica::new();
    replica.run(Command::create_namespace(name("shop"))).unwrap();
    change(&mut replica, "shop", "create a, put a k=a, create b, put b k=b");
    replica
}

fn drop_shop(replica: &mut Replica) {
    let name = "shop".to_owned();
    replica.run(v1::DropNamespaceRequest { name, recursive: true, ..Default::default() }).unwrap();
}

fn check(replica: &Replica, scope: &str, revision: Revision) -> Result<(), Failure> {
    Ok(require_faithful_restore(&replica.view(), &scope.parse().unwrap(), &revision)?)
}

/// A restore without a revision must be refused, and offer one at which the data is there.
#[track_caller]
fn assert_offers(mut replica: Replica, scope: &str, index: Index) {
    let refusal = check(&replica, scope, Revision::Now).unwrap_err();
    assert_eq!(refusal.code, Code::ConditionFailed);
    assert!(refusal.hint.contains(&format!("@{index} (")), "{refusal:?}");

    check(&replica, scope, Revision::Index(index)).unwrap();
    replica.run(restore(scope, index)).unwrap();
    assert_eq!(content(&replica, "shop"), START);
}

#[test]
fn a_single_drop_needs_no_revision() {
    let mut replica = shop();
    change(&mut replica, "shop", "drop a, restore a, drop a");
    check(&replica, "shop/a", Revision::Now).unwrap();
    change(&mut replica, "shop", "restore a");
    // A retry gets to the response that the cluster has cached.
    check(&replica, "shop/a", Revision::Now).unwrap();

    drop_shop(&mut replica);
    check(&replica, "shop", Revision::Now).unwrap();
}

#[test]
fn a_collection_that_was_dropped_more_than_once_needs_a_revision() {
    for again in ["create a, drop a", "create a, put a seed=1, drop a, create a, drop a"] {
        let mut replica = shop();
        let index = replica.state.applied();
        change(&mut replica, "shop", "drop a");
        change(&mut replica, "shop", again);
        assert_offers(replica, "shop/a", index);
    }
}

#[test]
fn a_namespace_that_was_dropped_twice_or_piece_by_piece_needs_a_revision() {
    let mut twice = shop();
    let index = twice.state.applied();
    let mut in_pieces = twice.fork();

    drop_shop(&mut twice);
    twice.run(Command::create_namespace(name("shop"))).unwrap();
    change(&mut twice, "shop", "create a, put a seed=1");
    drop_shop(&mut twice);
    assert_offers(twice, "shop", index);

    change(&mut in_pieces, "shop", "drop a, drop b");
    drop_shop(&mut in_pieces);
    assert_offers(in_pieces, "shop", index);
}

#[test]
fn a_namesake_does_not_stand_in_for_a_collection_that_is_gone() {
    // The older one has left the history, and the application has created an empty one.
    let mut replica = shop();
    change(&mut replica, "shop", "drop a, create a");
    replica.run_steps_after(DAY_MS);
    change(&mut replica, "shop", "drop a");
    assert_refused(check(&replica, "shop/a", Revision::Now), Code::ConditionFailed);

    // The newer one is gone, and only the older one is left.
    let mut replica = shop();
    let index = replica.state.applied();
    change(&mut replica, "shop", "drop a, create a, put a k=new");
    replica.run(Command::purge_collection(collection("shop/a"))).unwrap();
    assert_offers(replica, "shop/a", index);
}

#[test]
fn a_namespace_is_not_restored_without_a_collection_that_is_gone() {
    let mut replica = shop();
    replica.run(set_history("shop/a", 2 * DAY_MS)).unwrap();
    let revision = Revision::Index(replica.state.applied());

    let mut dropped = replica.fork();
    drop_shop(&mut dropped);
    dropped.run_steps_after(DAY_MS);
    assert_refused(check(&dropped, "shop", Revision::Now), Code::CollectionNotFound);

    change(&mut replica, "shop", "create later, rename later c");
    replica.run(Command::purge_collection(collection("shop/c"))).unwrap();
    check(&replica, "shop", revision.clone()).unwrap();

    replica.run(Command::purge_collection(collection("shop/b"))).unwrap();
    assert_refused(check(&replica, "shop", revision.clone()), Code::CollectionNotFound);
    check(&replica, "shop/a", revision).unwrap();
}
