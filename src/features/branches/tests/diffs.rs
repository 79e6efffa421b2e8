//! Diffs between two revisions, two collections, and a clone and its source.

use bytes::Bytes;
use ratoon_branches::compare::branch::Direction;
use ratoon_branches::compare::diff_pages::{self, Against, DiffOptions};
use ratoon_model::limits::SCAN_PAGE_RECORDS_MAX;
use ratoon_model::proto::v1;
use ratoon_testkit::*;

fn between(from: (&str, Revision), to: (&str, Revision)) -> DiffOptions {
    DiffOptions {
        bounds: KeyBounds::default(),
        against: Against::Other((&collection(from.0)).into(), from.1),
        to: ((&collection(to.0)).into(), to.1),
        cursor: Bytes::new(),
        keys_only: false,
    }
}

fn since(index: Index) -> DiffOptions {
    between(("c", Revision::Index(index)), ("c", Revision::Now))
}

/// Each difference as `key:from>to`, with a `!` after a conflict.
fn shown(replica: &Replica, options: &DiffOptions) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let value = |record: Option<v1::Record>| text(&record.unwrap_or_default().value);
    let page = diff_pages::diff(&replica.view(), options).unwrap();
    let differences =
        page.differences.into_iter().map(|v1::Difference { key, from, to, conflict }| {
            let mark = if conflict { "!" } else { "" };
            format!("{}:{}>{}{mark}", text(&key), value(from), value(to))
        });
    differences.collect::<Vec<_>>().join(" ")
}

/// The records a, b and c, all 1, with a history.
fn filled() -> Replica {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", "a=1 b=1 c=1");
    replica
}

#[test]
fn a_diff_omits_a_key_that_was_changed_back() {
    let mut replica = filled();
    let before = replica.state.applied();
    replica.edit("c", "a=2 b=2 b=1 c- d=1");
    assert_eq!(shown(&replica, &since(before)), "a:1>2 c:1> d:>1");
    assert_eq!(shown(&replica, &DiffOptions { keys_only: true, ..since(before) }), "a:> c:> d:>");
}

#[test]
fn a_diff_finds_the_keys_that_a_range_deletion_hides_in_a_lower_layer() {
    let mut replica = filled();
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(delete_range("d", "a", "c")).unwrap();
    assert_eq!(shown(&replica, &between(("c", Revision::Now), ("d", Revision::Now))), "a:1> b:1>");
}

#[test]
fn a_diff_finds_a_record_that_has_expired_without_a_write() {
    let mut replica = filled();
    replica.run(expiring("c", "e", 10)).unwrap();
    let before = replica.state.applied();
    replica.clock_ms += 100;
    replica.edit("c", "z=1");
    assert_eq!(shown(&replica, &since(before)), "e:{\"v\":1}> z:>1");
}

#[test]
fn the_diff_of_a_merge_has_only_the_changes_of_the_clone_and_marks_conflicts() {
    let mut replica = filled();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", "a=2 b=2");
    replica.edit("d", "b=3 c=3");
    let options = between(("c", Revision::Now), ("d", Revision::Now));
    assert_eq!(shown(&replica, &options), "a:2>1 b:2>3 c:1>3");
    for (direction, side, expected) in [
        (Direction::Merge, OnConflict::Refuse, "b:2>3! c:1>3"),
        (Direction::Merge, OnConflict::Ours, "c:1>3"),
        (Direction::Update, OnConflict::Refuse, "a:1>2 b:3>2!"),
    ] {
        let against = Against::Source(direction, MergeOptions::from(side).rules);
        assert_eq!(shown(&replica, &DiffOptions { against, ..options.clone() }), expected);
    }
}

#[test]
fn later_pages_of_a_diff_keep_the_revisions_of_the_first() {
    let mut replica = filled();
    let mut options = since(replica.state.applied());
    let keys: Vec<_> = (0..=SCAN_PAGE_RECORDS_MAX).map(|number| format!("k{number}")).collect();
    for batch in keys.chunks(2_000) {
        replica.write(batch.iter().map(|key| put(key, "v")).collect()).unwrap();
    }
    let first = diff_pages::diff(&replica.view(), &options).unwrap();
    replica.edit("c", "z=late");
    options.cursor = first.cursor;
    let second = diff_pages::diff(&replica.view(), &options).unwrap();
    assert!(second.cursor.is_empty());
    assert_eq!(first.differences.len() + second.differences.len(), keys.len());
}

#[test]
fn a_diff_hides_the_records_that_reads_hide() {
    let mut replica = filled();
    replica.run(clone_now("c", "d")).unwrap();
    let before_put = replica.state.applied();
    replica.run(expiring("c", "e", 60_000)).unwrap();
    let after_put = replica.state.applied();
    let update = Against::Source(Direction::Update, MergeRules::default());
    let of_clone = between(("c", Revision::Now), ("d", Revision::Now));
    let all = [since(before_put), DiffOptions { against: update, ..of_clone.clone() }, of_clone];
    assert!(all.iter().all(|options| shown(&replica, options).starts_with("e:")));

    replica.run(Command::step_clock(3_600_000, false)).unwrap();
    assert!(all.iter().all(|options| shown(&replica, options).is_empty()));
    assert_eq!(shown(&replica, &since(after_put)), "e:{\"v\":1}>");

    // A merge must not take the hidden record for a deleted one.
    replica.run(Command::merge_clone(collection("d"), OnConflict::Theirs, 100)).unwrap();
    replica.run(Command::step_clock(-3_600_000, false)).unwrap();
    assert!(all.iter().all(|options| shown(&replica, options).starts_with("e:")));
}

#[test]
fn a_hidden_record_conflicts_with_nothing_and_replaces_no_change() {
    for on_conflict in [OnConflict::Refuse, OnConflict::Ours, OnConflict::Theirs] {
        for [hidden_in, changed_in] in [["c", "d"], ["d", "c"]] {
            let mut replica = Replica::with_history(3_600_000);
            replica.run(clone_now("c", "d")).unwrap();
            replica.run(expiring(hidden_in, "e", 60_000)).unwrap();
            replica.edit(changed_in, "e=new");
            replica.run(Command::step_clock(3_600_000, false)).unwrap();

            replica.run(Command::merge_clone(collection("d"), on_conflict, 100)).unwrap();
            replica.assert_shows("c", "e=new");
        }
    }
}
