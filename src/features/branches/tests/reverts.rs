//! Reverts of merges, deletions, drops and restores.

use ratoon_branches::compare::diff_pages::Against;
use ratoon_model::kv::Family;
use ratoon_model::proto::v1;
use ratoon_store::read::log;
use ratoon_testkit::*;

use super::rearrangements::{
    DAY_MS, START, branched, change, complete, content, diff, finish, merge,
};

pub fn revert(scope: &str, index: Index, side: OnConflict, step_rows: u32) -> Command {
    let rules = Some(MergeOptions::from(side).rules);
    v1::RevertRequest { scope: scope.into(), index, rules, step_rows, ..Default::default() }.into()
}

/// `shop` after the merge of these steps, and the index of that merge. The clone is gone.
fn merged(steps: &str, step_rows: u32) -> (Replica, Index) {
    let mut replica = branched(Replica::new());
    change(&mut replica, "pr", steps);
    let index = complete(&mut replica, "pr", merge(OnConflict::Refuse, step_rows)).unwrap();
    replica.run(Command::purge_namespace(name("pr"))).unwrap();
    (replica, index)
}

/// Garbage collection gets several passes.
fn wait_days(replica: &mut Replica, days: u64) {
    for _ in 0..3 {
        replica.run_steps_after(days * DAY_MS / 3);
    }
}

#[test]
fn a_revert_undoes_one_merge_and_keeps_later_changes() {
    let table = [
        ("put a k=2 x=1, put b k-", "put a later=1", "a(k=a later=1) b(k=b)"),
        ("drop a, put b x=1 y=1", "create c", "a(k=a) b(k=b) c()"),
        ("create c, put c k=c", "drop b", "a(k=a)"),
        ("rename a c, put c k=2 x=1", "put c later=1", "a(k=a later=1) b(k=b)"),
        ("put a k=2", "rename a c", "b(k=b) c(k=a)"),
        ("drop a, rename b a, create b", "", START),
        ("truncate a", "", START),
    ];
    for (steps, later, expected) in table {
        for step_rows in [0, 1] {
            let (mut replica, index) = merged(steps, step_rows);
            change(&mut replica, "shop", later);
            let before = content(&replica, "shop");
            wait_days(&mut replica, 29);
            let undo = |index| revert("shop", index, OnConflict::Refuse, step_rows);
            let reverted = complete(&mut replica, "shop", undo(index)).unwrap();
            wait_days(&mut replica, 29);
            assert_eq!(content(&replica, "shop"), expected, "{steps}");
            complete(&mut replica, "shop", undo(reverted)).unwrap();
            assert_eq!(content(&replica, "shop"), before, "{steps}");
        }
    }
}

#[test]
fn what_was_changed_again_later_is_a_conflict_of_the_revert() {
    #[rustfmt::skip]
    let table = [
        ("put a k=2 x=1", "put a k=3", "conflict k", Some("a(k=3) b(k=b)"), Some(START)),
        ("create c", "put c k=1", "conflict c", Some("a(k=a) b(k=b) c(k=1)"), Some(START)),
        ("rename a c", "rename c d", "conflict d", Some("b(k=b) d(k=a)"), Some(START)),
        ("put a k=2, put b k=2", "drop a", "conflict a", Some("b(k=b)"), None),
        ("drop a", "create a", "conflict a", None, None),
        ("drop a", "restore a, put a k=2, drop a", "conflict a", Some("b(k=b)"), Some("a(k=2) b(k=b)")),
    ];
    for (steps, later, expected_diff, if_ours, if_theirs) in table {
        let (mut replica, index) = merged(steps, 0);
        change(&mut replica, "shop", later);
        let before = content(&replica, "shop");
        assert_eq!(
            diff(&replica, "shop", Against::Revert(index, MergeRules::default())),
            expected_diff
        );
        let results = [
            (OnConflict::Refuse, None),
            (OnConflict::Ours, if_ours),
            (OnConflict::Theirs, if_theirs),
        ];
        for (side, expected) in results {
            let mut trial = replica.fork();
            let refusal =
                trial.run(revert("shop", index, side, 0)).err().map(|failure| failure.code);
            assert_eq!(refusal, expected.is_none().then_some(Code::MergeConflict), "{steps}");
            assert_eq!(content(&trial, "shop"), expected.unwrap_or(&before), "{steps}");
        }
    }
}

#[test]
fn a_large_revert_loses_no_concurrent_write() {
    for (write, expected) in [("put a z=2", "k=a z=2"), ("put a x=2", "k=a x=2 y=1")] {
        let (mut replica, index) = merged("put a x=1 y=1", 0);
        let began = replica.begin_merge(revert("shop", index, OnConflict::Refuse, 1));
        replica.advance_merge(began, 1);
        change(&mut replica, "shop", write);
        assert_eq!(finish(&mut replica, "shop", began).is_ok(), write.contains('z'));
        replica.assert_shows("shop/a", expected);
    }
}

#[test]
fn a_revert_that_cannot_undo_everything_is_refused() {
    let (mut replica, index) = merged("put a k=2, put b k=2", 0);
    let undo = |scope, index| revert(scope, index, OnConflict::Refuse, 0);
    for wrong in [0, index - 1, Index::MAX] {
        assert_refused(replica.run(undo("shop", wrong)), Code::ConditionFailed);
    }
    let mut too_late = replica.fork();
    wait_days(&mut too_late, 60);
    assert_refused(too_late.run(undo("shop", index)), Code::BelowGcHorizon);

    replica.run(Command::purge_collection(collection("shop/a"))).unwrap();
    assert_refused(replica.run(undo("shop", index)), Code::MergeConflict);
    replica.run(undo("shop/b", index)).unwrap();
    assert_eq!(content(&replica, "shop"), "b(k=b)");
}

#[test]
fn a_collection_that_a_merge_has_dropped_is_kept_as_long_as_the_log_says() {
    let (mut replica, index) = merged("drop a", 0);
    wait_days(&mut replica, 29);
    let log = log::log(&replica.view(), &"shop".parse().unwrap(), Index::MAX).unwrap();
    assert!(log.entries[0].dropped && log.entries[0].index == index);
    replica.fork().run(restore_dropped("shop/a")).unwrap();
    wait_days(&mut replica, 6);
    assert_refused(replica.run(restore_dropped("shop/a")), Code::CollectionNotFound);
    assert_eq!(replica.count(Family::Records), 1);
}

#[test]
fn a_restore_and_the_merge_before_it_can_be_reverted() {
    let mut replica = branched(Replica::new());
    let start = Revision::Index(replica.state.applied());
    change(&mut replica, "pr", "put a k=2, create c, put c k=c");
    let merged = complete(&mut replica, "pr", merge(OnConflict::Refuse, 0)).unwrap();
    let reset =
        complete(&mut replica, "shop", Command::restore(&collection("shop/a"), start, 0)).unwrap();
    let undo = |index| revert("shop", index, OnConflict::Refuse, 0);
    replica.run(undo(reset)).unwrap();
    replica.assert_shows("shop/a", "k=2");
    replica.run(undo(merged)).unwrap();
    assert_eq!(content(&replica, "shop"), START);
}

#[test]
fn a_deletion_or_a_drop_is_reverted_in_its_own_collection_whatever_has_the_name_now() {
    let table = [
        (delete_range("shop/a", "j", "l"), "put a later=1", "a(k=a later=1) b(k=b)"),
        (truncate("shop/a"), "put a later=1", "a(k=a later=1) b(k=b)"),
        (truncate("shop/a"), "rename a c, rename b a", "a(k=b) c(k=a)"),
        (drop_with("shop/a", Dependants::Detach), "create a, drop a", START),
        (drop_with("shop/a", Dependants::Detach), "create a, rename a c", "a(k=a) b(k=b) c()"),
    ];
    for (command, later, expected) in table {
        for step_rows in [0, 1] {
            let mut replica = branched(Replica::new());
            replica.run(command.clone()).unwrap();
            let index = replica.state.applied();
            change(&mut replica, "shop", later);
            complete(&mut replica, "shop", revert("shop/a", index, OnConflict::Refuse, step_rows))
                .unwrap();
            assert_eq!(content(&replica, "shop"), expected, "{later}");
        }
    }
}

#[test]
fn only_an_administrator_reverts_the_drop_of_a_namespace_and_only_as_a_whole() {
    let mut replica = branched(Replica::new());
    replica.run(Command::purge_namespace(name("pr"))).unwrap();
    let owner = replica.create_client("owner", &["shop*=own"]);
    replica.run(set_history("shop/b", DAY_MS)).unwrap();
    let drop =
        v1::DropNamespaceRequest { name: "shop".into(), recursive: true, ..Default::default() };
    replica.run_as(&owner, drop).unwrap();
    let undo = revert("shop", replica.state.applied(), OnConflict::Refuse, 0);
    let administrator = RegisteredClient::first([0; 32]);
    assert_refused(replica.run_as(&owner, undo.clone()), Code::NamespaceNotFound);

    let mut too_late = replica.fork();
    too_late.run_steps_after(70_000);
    assert_refused(too_late.run_as(&administrator, undo.clone()), Code::MergeConflict);

    replica.run_as(&administrator, undo).unwrap();
    assert_eq!(content(&replica, "shop"), START);
}

#[test]
fn no_merge_or_revert_takes_a_tag_from_a_protected_namespace() {
    let mut replica = branched(Replica::new());
    replica.run(Command::set_protection("shop", true)).unwrap();
    change(&mut replica, "pr", "create c");
    let added = complete(&mut replica, "pr", merge(OnConflict::Refuse, 0)).unwrap();
    replica.fork().run(revert("shop", added, OnConflict::Refuse, 0)).unwrap();
    change(&mut replica, "pr", "drop c, put a x=1 y=1");
    let began = replica.begin_merge(merge(OnConflict::Theirs, 1));
    change(&mut replica, "shop", "tag c");
    assert_refused(finish(&mut replica, "pr", began), Code::MergeConflict);
    for command in [merge(OnConflict::Theirs, 0), revert("shop", added, OnConflict::Theirs, 0)] {
        assert_refused(replica.run(command), Code::MergeConflict);
    }
}
