//! Increments in merges and reverts: equal results do not make them the same change.

use ratoon_branches::compare::branch::Direction;
use ratoon_branches::compare::diff_pages::Against;
use ratoon_model::kv::Family;
use ratoon_model::proto::v1;
use ratoon_store::stored::{Row, StampedRecord};
use ratoon_testkit::*;

use super::rearrangements::{DAY_MS, change, complete, diff, finish, merge};
use super::reverts::revert;

/// `shop/a` with the counter n=10, and the clone `pr` of its namespace.
fn stocked(mut replica: Replica) -> Replica {
    replica.run(Command::create_namespace(name("shop"))).unwrap();
    change(&mut replica, "shop", "create a, put a n=10");
    clone_shop(&mut replica, "pr");
    replica
}

fn clone_shop(replica: &mut Replica, clone: &str) {
    replica.run(Command::clone_namespace(name("shop"), name(clone), Revision::Now)).unwrap();
}

fn increment(namespace: &str, by: i64) -> Write {
    Write::increment(&collection(&format!("{namespace}/a")), "n", by)
}

/// Runs steps like `-1 n=5`: increments of the counter, and puts.
fn count(replica: &mut Replica, namespace: &str, steps: &str) {
    for step in steps.split_whitespace() {
        match step.parse() {
            Ok(by) => drop(replica.write(vec![increment(namespace, by)]).unwrap()),
            Err(_) => replica.edit(&format!("{namespace}/a"), step),
        }
    }
}

fn counter(replica: &Replica, namespace: &str) -> String {
    let shown = replica.shown(&format!("{namespace}/a"));
    shown.split(' ').find(|record| record.starts_with("n=")).unwrap().to_owned()
}

/// Every way to merge `pr` or `pr/a` must fail, and the preview must say so.
#[track_caller]
fn assert_conflict(replica: &Replica) {
    for direction in [Direction::Merge, Direction::Update] {
        for (scope, by_field, step_rows) in [("pr", false, 0), ("pr", true, 1), ("pr/a", false, 1)]
        {
            let rules = MergeRules { by_field, ..MergeRules::default() };
            let against = Against::Source(direction, rules.clone());
            assert_eq!(diff(replica, scope, against), "conflict n");

            let update = direction == Direction::Update;
            let options = MergeOptions { update, rules, ..MergeOptions::default() };
            let command = Command::merge_with(&scope.parse().unwrap(), &options, step_rows);
            assert_refused(complete(&mut replica.fork(), "pr", command), Code::MergeConflict);
        }
    }
}

/// Merges `pr`, and then twice in each direction, which must neither conflict nor change anything.
#[track_caller]
fn assert_settles(mut replica: Replica, side: OnConflict, step_rows: u32, expected: &str) {
    complete(&mut replica, "pr", merge(side, step_rows)).unwrap();
    for update in [false, true, false, true] {
        let options = MergeOptions { update, ..MergeOptions::default() };
        complete(&mut replica, "pr", merge(options, step_rows)).unwrap();
        assert_eq!(counter(&replica, "shop"), expected);
    }
    assert_eq!(counter(&replica, "pr"), expected);
}

#[test]
fn increments_on_both_sides_conflict_even_if_their_results_are_equal() {
    for (in_source, in_clone) in [
        ("-1", "-1"),
        ("-1 x=1", "-1 a=1 z=1"),
        ("-2 +1", "+3 -4"),
        ("n- +9", "n- +9"),
        ("-1", "-1 n=9"),
        ("-1", "n=9"),
    ] {
        let mut replica = stocked(Replica::new());
        count(&mut replica, "shop", in_source);
        count(&mut replica, "pr", in_clone);
        assert_conflict(&replica);
        replica.run_steps_after(DAY_MS);
        assert_conflict(&replica);

        for side in [OnConflict::Ours, OnConflict::Theirs] {
            assert_settles(replica.fork(), side, 0, "n=9");
        }
        count(&mut replica, "shop", "n=8");
        count(&mut replica, "pr", "n=8");
        assert_settles(replica, OnConflict::Refuse, 0, "n=8");
    }
}

#[test]
fn increments_that_lose_nothing_are_merged_again_and_again() {
    for (in_source, in_clone) in [("", "-1 x=1"), ("-1", ""), ("-1", "+1 -1"), ("+1 -1", "-1")] {
        for step_rows in [0, 1] {
            let mut replica = stocked(Replica::new());
            count(&mut replica, "shop", in_source);
            count(&mut replica, "pr", in_clone);
            assert_settles(replica, OnConflict::Refuse, step_rows, "n=9");
        }
    }
}

#[test]
fn one_batch_that_increments_both_sides_makes_two_increments() {
    let mut replica = stocked(Replica::new());
    replica.write(vec![increment("shop", -1), increment("pr", -1)]).unwrap();
    assert_conflict(&replica);
}

#[test]
fn an_increment_conflicts_with_one_that_another_branch_has_merged() {
    for step_rows in [0, 1] {
        let mut replica = stocked(Replica::new());
        clone_shop(&mut replica, "other");
        count(&mut replica, "other", "-1 a=1 z=1");
        let options = MergeOptions::default();
        let first = Command::merge_with(&"other".parse().unwrap(), &options, step_rows);
        complete(&mut replica, "other", first).unwrap();

        // A put would not conflict with an unmarked value.
        for in_clone in ["-1", "n=9"] {
            count(&mut replica, "pr", in_clone);
            assert_conflict(&replica);
        }
    }
}

#[test]
fn an_increment_during_a_large_merge_conflicts() {
    let mut replica = stocked(Replica::new());
    count(&mut replica, "pr", "-1 x=1 y=1 z=1");
    let began = replica.begin_merge(merge(OnConflict::Refuse, 1));
    replica.advance_merge(began, 2);
    count(&mut replica, "shop", "-1");
    assert_refused(finish(&mut replica, "pr", began), Code::MergeConflict);
}

#[test]
fn a_materialized_copy_is_still_the_same_increment() {
    let mut replica = stocked(Replica::new());
    count(&mut replica, "shop", "-1");
    // Both namespaces create `b`, so its base is empty.
    for target in ["shop/b", "pr/b"] {
        replica.run(clone_now("shop/a", target)).unwrap();
    }
    replica.run(Command::materialize_collection(collection("pr/b"), true)).unwrap();
    assert!(!replica.run_steps().is_empty());
    assert_settles(replica, OnConflict::Refuse, 0, "n=9");
}

#[test]
fn a_revert_conflicts_with_a_later_increment_that_has_its_result() {
    let mut replica = stocked(Replica::new());
    count(&mut replica, "pr", "-1");
    let merged = complete(&mut replica, "pr", merge(OnConflict::Refuse, 0)).unwrap();
    let undo = revert("shop", merged, OnConflict::Refuse, 0);

    let mut restocked = replica.fork();
    count(&mut restocked, "shop", "+1");
    assert_refused(restocked.run(undo.clone()), Code::MergeConflict);

    for _ in 0..2 {
        replica.run(undo.clone()).unwrap();
        assert_eq!(counter(&replica, "shop"), "n=10");
    }
}

#[test]
fn a_restore_does_not_rewrite_a_counter_that_has_its_value() {
    let mut replica = stocked(Replica::new());
    let index = replica.state.applied();
    count(&mut replica, "shop", "-1 +1");
    assert_eq!(decoded::<v1::MergeResponse>(replica.run(restore("shop/a", index))).changed, 0);
}

#[test]
fn the_first_level_writes_and_merges_increments_as_its_release_does() {
    let mut replica = Replica::new();
    replica.state.counters.feature_level = FIRST_LEVEL;
    let mut replica = stocked(replica);
    count(&mut replica, "shop", "-1");
    count(&mut replica, "pr", "-1");
    let rows = replica.rows(Family::Records);
    assert_eq!(Vec::from_iter(rows.values().map(|row| row[0])), [StampedRecord::FORMAT; 3]);
    assert_settles(replica.fork(), OnConflict::Refuse, 0, "n=9");

    // After the upgrade, one marked side is enough.
    replica.state.counters.feature_level = NEWEST_LEVEL;
    count(&mut replica, "pr", "+1 -1");
    assert_conflict(&replica);
}

#[test]
fn a_record_that_names_the_files_of_a_partition_makes_two_replacements_conflict() {
    let mut replica = stocked(Replica::new());
    change(&mut replica, "shop", "put a day/old=1 n=old");
    complete(&mut replica, "pr", merge(MergeOptions { update: true, ..Default::default() }, 0))
        .unwrap();
    change(&mut replica, "shop", "put a day/old- day/one=1 n=one");
    change(&mut replica, "pr", "put a day/old- day/two=1 n=two");
    assert_conflict(&replica);
}
