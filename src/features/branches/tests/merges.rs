//! Merges and restores: conflicts, steps, and the rollback of what was staged.

use ratoon_branches::merge;
use ratoon_model::kv::Family;
use ratoon_model::proto::v1;
use ratoon_testkit::*;

fn merge(on_conflict: OnConflict, step_rows: u32) -> Command {
    Command::merge_clone(collection("d"), on_conflict, step_rows)
}

/// `c` and its clone `d`, which have both changed the last key.
fn conflicting() -> Replica {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", "a=1 b=1 z=1");
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", "z=ours");
    replica.edit("d", "a=2 b- z=theirs");
    replica
}

#[test]
fn a_conflict_changes_nothing_unless_a_side_is_chosen() {
    let mut replica = conflicting();
    assert_refused(replica.run(merge(OnConflict::Refuse, 0)), Code::MergeConflict);
    replica.assert_shows("c", "a=1 b=1 z=ours");
    for (side, expected) in [(OnConflict::Ours, "a=2 z=ours"), (OnConflict::Theirs, "a=2 z=theirs")]
    {
        let mut replica = replica.fork();
        replica.run(merge(side, 0)).unwrap();
        replica.assert_shows("c", expected);
    }
}

#[test]
fn a_merge_counts_what_it_leaves_out_also_if_the_conflict_arises_while_it_runs() {
    let mut replica = conflicting();
    let at_once: v1::MergeResponse = decoded(replica.fork().run(merge(OnConflict::Ours, 0)));
    assert_eq!(at_once.kept_conflicts, 1);

    let began = replica.begin_merge(merge(OnConflict::Ours, 1));
    replica.advance_merge(began, 1);
    replica.edit("c", "a=ours z=again");
    replica.finish_merge(began).unwrap();
    let status = merge::describe_merge(&replica.view(), &name("default"), began);
    assert_eq!(status.unwrap().kept_conflicts, 2);
}

#[test]
fn the_same_change_on_both_sides_is_no_conflict() {
    let mut replica = conflicting();
    replica.edit("c", "z=theirs");
    replica.run(merge(OnConflict::Refuse, 0)).unwrap();
    replica.assert_shows("c", "a=2 z=theirs");
}

#[test]
fn readers_never_see_a_part_of_a_merge_even_afterwards() {
    let mut replica = conflicting();
    let began = replica.begin_merge(merge(OnConflict::Theirs, 1));
    replica.advance_merge(began, 1);
    let midway = Revision::Index(replica.state.applied());
    replica.assert_shows("c", "a=1 b=1 z=ours");
    assert_eq!(replica.finish_merge(began), Ok(3));
    replica.assert_shows("c", "a=2 z=theirs");
    assert_eq!(replica.shown_at("c", midway).unwrap(), "a=1 b=1 z=ours");
}

#[test]
fn a_conflict_in_a_late_step_deletes_the_staged_rows_and_keeps_the_base() {
    let mut replica = conflicting();
    let records = replica.rows(Family::Records);
    let began = replica.begin_merge(merge(OnConflict::Refuse, 1));
    assert_refused(replica.finish_merge(began), Code::MergeConflict);
    assert_eq!(replica.rows(Family::Records), records);
    replica.run(merge(OnConflict::Theirs, 0)).unwrap();
    replica.assert_shows("c", "a=2 z=theirs");
}

#[test]
fn a_merge_respects_the_limit_of_values_in_its_target() {
    let mut replica = conflicting();
    let settings = SettingsChange { value_bytes_max: Some(5), ..SettingsChange::default() };
    replica.run(Command::configure_collection(collection("c"), settings)).unwrap();
    assert_refused(replica.run(merge(OnConflict::Theirs, 0)), Code::ValueTooLarge);
}

#[test]
fn only_a_clone_can_be_merged() {
    let mut replica = Replica::with_collection();
    replica.run(Command::create_collection(collection("d"))).unwrap();
    assert_refused(replica.run(merge(OnConflict::Refuse, 0)), Code::InvalidArgument);
}

#[test]
fn a_restore_returns_to_a_revision_at_once_or_in_steps() {
    for step_rows in [0, 1] {
        let mut replica = Replica::with_history(60_000);
        replica.edit("c", "a=1 b=1");
        let revision = Revision::Index(replica.state.applied());
        replica.edit("c", "a=2 b- c=1");
        replica.run(Command::restore(&collection("c"), revision, step_rows)).unwrap();
        replica.advance_merge(replica.state.applied(), 10);
        replica.assert_shows("c", "a=1 b=1");
    }
}

fn restore_range(revision: &Revision, bounds: KeyBounds, step_rows: u32) -> v1::RestoreRequest {
    let scope = "default/c".into();
    let revision = revision.into();
    let KeyBounds { start, end } = bounds;
    v1::RestoreRequest { scope, revision, start, end, step_rows, ..Default::default() }
}

#[test]
fn a_restore_of_a_range_leaves_all_other_keys_as_they_are() {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", "a=1 b=1 b1=1 b2=1 c=1 d=1");
    let revision = Revision::Index(replica.state.applied());
    replica.run(delete_range("c", "a", "b2")).unwrap();
    replica.edit("c", "b2=2 b3=2 c=2 d-");
    let between =
        |start: &'static str, end: &'static str| KeyBounds { start: start.into(), end: end.into() };
    for (bounds, expected) in [
        (KeyBounds::of_prefix("b"), "b=1 b1=1 b2=1 c=2"),
        (between("", "b1"), "a=1 b=1 b2=2 b3=2 c=2"),
        (between("b3", ""), "b2=2 c=1 d=1"),
        (between("x", "y"), "b2=2 b3=2 c=2"),
    ] {
        for step_rows in [0, 1] {
            let mut replica = replica.fork();
            replica.run(restore_range(&revision, bounds.clone(), step_rows)).unwrap();
            replica.advance_merge(replica.state.applied(), 20);
            replica.assert_shows("c", expected);
        }
    }
}

#[test]
fn a_restore_of_a_reversed_range_is_refused() {
    let bounds = KeyBounds { start: "b".into(), end: "a".into() };
    let restore = restore_range(&Revision::Now, bounds, 0);
    assert_refused(Replica::with_collection().run(restore), Code::InvalidArgument);
}
