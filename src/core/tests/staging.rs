//! Large merges concurrently with the writers of their target.

use ratoon_model::kv::Family;
use ratoon_store::read::log;
use ratoon_testkit::*;

const MERGED: &str = "a=2 b=2 c=2 d=2";

/// `c` and its clone `d`, which has changed all four records.
fn changed_clone(history_ms: u64) -> Replica {
    let mut replica = Replica::with_history(history_ms);
    replica.edit("c", "a=1 b=1 c=1 d=1");
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", MERGED);
    replica
}

fn merge(side: OnConflict) -> Command {
    Command::merge_clone(collection("d"), side, 1)
}

/// Begins a merge, and stages its first two keys.
fn half_merge(replica: &mut Replica, command: Command) -> Index {
    let began = replica.begin_merge(command);
    replica.advance_merge(began, 2);
    began
}

#[test]
fn a_merge_has_the_result_that_it_would_have_in_its_last_entry() {
    for (side, writes, expected) in [
        (OnConflict::Refuse, "x=3", Some("a=2 b=2 c=2 d=2 x=3")),
        (OnConflict::Refuse, "a=2 d=2", Some(MERGED)),
        (OnConflict::Refuse, "a=1", Some(MERGED)),
        (OnConflict::Refuse, "a=3", None),
        (OnConflict::Refuse, "d-", None),
        (OnConflict::Ours, "a=3 d-", Some("a=3 b=2 c=2")),
        (OnConflict::Theirs, "a=3", Some(MERGED)),
        // More keys than the last entry can write: the merge begins again.
        (OnConflict::Theirs, "a=3 b- d=3", Some(MERGED)),
    ] {
        let mut replica = changed_clone(60_000);
        let began = half_merge(&mut replica, merge(side));
        replica.edit("c", writes);
        let midway = Revision::Index(replica.state.applied());
        let shown = replica.shown("c");
        assert_eq!(replica.finish_merge(began).is_ok(), expected.is_some(), "{writes}");
        replica.assert_shows("c", expected.unwrap_or(&shown));
        assert_eq!(replica.shown_at("c", midway).unwrap(), shown);
        let records = listed(&replica, None).unwrap()[0].records;
        assert_eq!(records as usize, replica.shown("c").split(' ').count(), "{writes}");
    }
}

#[test]
fn a_condition_on_a_version_fails_after_the_merge_has_replaced_that_version() {
    let mut replica = changed_clone(60_000);
    let began = half_merge(&mut replica, merge(OnConflict::Theirs));
    let version = replica.put("a", "3");
    replica.finish_merge(began).unwrap();
    let stale = write("a", Condition::Version(version), put_action("4"));
    assert_refused(replica.write(vec![stale]), Code::ConditionFailed);
}

#[test]
fn a_clone_and_a_tag_from_the_time_of_a_merge_never_get_its_rows() {
    let mut replica = changed_clone(0);
    let began = half_merge(&mut replica, merge(OnConflict::Refuse));
    replica.edit("c", "x=3");
    replica.run(clone_now("c", "e")).unwrap();
    replica.run(create_tag("c", "midway", Revision::Now)).unwrap();
    replica.finish_merge(began).unwrap();
    replica.edit("c", "a=4");
    replica.run_steps_after(40 * 86_400_000);
    let midway = "a=1 b=1 c=1 d=1 x=3";
    replica.assert_shows("e", midway);
    assert_eq!(replica.shown_at("c", Revision::Tag(name("midway"))).unwrap(), midway);
    replica.assert_shows("c", "a=4 b=2 c=2 d=2 x=3");
    for dropped in ["e", "d", "c"] {
        replica.run(Command::purge_collection(collection(dropped))).unwrap();
    }
    replica.run_steps_after(60_000);
    assert_eq!(replica.count(Family::Records) + replica.count(Family::Changes), 0);
}

#[test]
fn a_write_during_a_reset_comes_before_it_and_the_log_can_bring_it_back() {
    let mut replica = changed_clone(60_000);
    let before = Revision::Index(replica.state.applied());
    replica.edit("c", MERGED);
    let began = half_merge(&mut replica, Command::restore(&collection("c"), before, 1));
    replica.edit("c", "a=3 d=3 x=3");
    replica.finish_merge(began).unwrap();
    replica.assert_shows("c", "a=1 b=1 c=1 d=1");
    let log = log::log(&replica.view(), &(&collection("c")).into(), Index::MAX).unwrap();
    let replaced = replica.shown_at("c", Revision::Index(log.entries[0].undo_index.unwrap()));
    assert_eq!(replaced.unwrap(), "a=3 b=2 c=2 d=3 x=3");
}

#[test]
fn a_write_during_a_merge_fails_its_condition() {
    let mut replica = changed_clone(60_000);
    let if_unchanged_since = Some(Revision::Index(replica.state.applied()));
    let options = MergeOptions { if_unchanged_since, ..MergeOptions::default() };
    let began =
        half_merge(&mut replica, Command::merge_with(&(&collection("d")).into(), &options, 1));
    replica.edit("c", "x=3");
    assert_refused(replica.finish_merge(began), Code::ConditionFailed);
    replica.assert_shows("c", "a=1 b=1 c=1 d=1 x=3");
}

#[test]
fn a_client_that_writes_faster_than_a_merge_reads_must_wait_in_the_end() {
    let mut replica = changed_clone(60_000);
    let began = half_merge(&mut replica, merge(OnConflict::Refuse));
    let refusal = (0..1_000).find_map(|_| {
        replica.advance_merge(began, 1);
        replica.write(vec![put("x", "3"), put("y", "3")]).err()
    });
    assert_eq!(refusal.unwrap().code, Code::CollectionBusy);
    replica.advance_merge(began, 1_000);
    replica.assert_shows("c", "a=2 b=2 c=2 d=2 x=3 y=3");
}
