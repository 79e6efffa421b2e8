//! Merges of a reviewed revision, updates, rules for conflicts, and merges of namespaces.

use ratoon_testkit::*;

fn merge(clone: &str, options: MergeOptions) -> Command {
    Command::merge_with(&clone.parse().unwrap(), &options, 0)
}

fn at(index: Index) -> MergeOptions {
    MergeOptions { revision: Revision::Index(index), ..MergeOptions::default() }
}

fn update(side: OnConflict) -> MergeOptions {
    MergeOptions { update: true, ..side.into() }
}

fn cloned() -> Replica {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", "a=1 b=1");
    replica.run(clone_now("c", "d")).unwrap();
    replica
}

#[test]
fn a_merge_of_a_revision_leaves_later_changes_for_the_next_merge() {
    let mut replica = cloned();
    replica.edit("d", "a=2");
    let reviewed = replica.state.applied();
    replica.edit("d", "b=2");
    replica.run(merge("default/d", at(reviewed))).unwrap();
    replica.assert_shows("c", "a=2 b=1");
    replica.run(merge("default/d", MergeOptions::default())).unwrap();
    replica.assert_shows("c", "a=2 b=2");
    assert_refused(replica.run(merge("default/d", at(reviewed))), Code::ConditionFailed);
    assert_refused(replica.run(merge("default/d", at(1_000))), Code::InvalidArgument);
}

#[test]
fn a_review_may_outlast_the_history_if_the_clone_was_not_written_since() {
    let mut replica = cloned();
    replica.edit("d", "a=2");
    let reviewed = replica.state.applied();
    replica.edit("c", "z=1");
    replica.run_steps_after(86_400_000);
    replica.run(merge("default/d", at(reviewed))).unwrap();
    replica.assert_shows("c", "a=2 b=1 z=1");
}

#[test]
fn the_conditions_of_a_merge_name_its_target_and_the_last_write_there() {
    let mut replica = cloned();
    let into =
        |target: &str| MergeOptions { target: target.parse().ok(), ..MergeOptions::default() };
    assert_refused(replica.run(merge("default/d", into("default/e"))), Code::ConditionFailed);
    let if_unchanged_since = Some(Revision::Index(replica.state.applied()));
    let options = MergeOptions { if_unchanged_since, ..into("default/c") };
    replica.edit("d", "a=2");
    replica.fork().run(merge("default/d", options.clone())).unwrap();
    replica.edit("c", "z=1");
    assert_refused(replica.run(merge("default/d", options)), Code::ConditionFailed);
}

#[test]
fn a_conflict_that_an_update_has_resolved_does_not_return_in_the_merge() {
    let mut replica = cloned();
    replica.edit("c", "a=source b-");
    replica.edit("d", "a=clone c=1");
    assert_refused(
        replica.run(merge("default/d", update(OnConflict::Refuse))),
        Code::MergeConflict,
    );
    replica.run(merge("default/d", update(OnConflict::Ours))).unwrap();
    replica.assert_shows("d", "a=clone c=1");
    replica.assert_shows("c", "a=source");
    replica.run_steps_after(86_400_000);
    replica.run(merge("default/d", MergeOptions::default())).unwrap();
    replica.assert_shows("c", "a=clone c=1");
}

#[test]
fn conflicts_are_resolved_by_key_and_by_field() {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", r#"a=1 b=1 j={"x":1,"y":1}"#);
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", r#"a=2 b=2 j={"x":2,"y":1}"#);
    replica.edit("d", r#"a=3 b=3 j={"x":1,"y":3}"#);
    let take = |key: &'static str, side: OnConflict| Resolution {
        key: key.into(),
        take: side.into(),
        ..Default::default()
    };
    let resolutions = vec![take("a", OnConflict::Ours), take("b", OnConflict::Theirs)];
    let mut options = MergeOptions::default();
    options.rules.resolutions = resolutions;
    assert_refused(replica.run(merge("default/d", options.clone())), Code::MergeConflict);
    options.rules.by_field = true;
    replica.run(merge("default/d", options)).unwrap();
    replica.assert_shows("c", r#"a=2 b=3 j={"x":2,"y":3}"#);
}

/// The namespace `lab` is a clone of `default`, which has the collections `c` and `e`.
fn cloned_namespace() -> Replica {
    let mut replica = Replica::new();
    replica.run(create_with_history("c", 60_000)).unwrap();
    replica.run(create_with_history("e", 60_000)).unwrap();
    replica.run(Command::clone_namespace(name("default"), name("lab"), Revision::Now)).unwrap();
    replica
}

#[test]
fn a_conflict_in_one_collection_leaves_the_whole_namespace_as_it_was() {
    let mut replica = cloned_namespace();
    replica.edit("lab/c", "a=1");
    replica.edit("lab/e", "a=1");
    replica.edit("e", "a=2");
    assert_refused(replica.run(merge("lab", MergeOptions::default())), Code::MergeConflict);
    replica.assert_shows("c", "");
    replica.run(merge("lab", OnConflict::Theirs.into())).unwrap();
    assert_eq!([replica.shown("c"), replica.shown("e")], ["a=1", "a=1"]);
}

#[test]
fn a_new_collection_goes_both_ways_and_outlives_its_branch() {
    let mut replica = cloned_namespace();
    for (collection, options) in
        [("lab/f", MergeOptions::default()), ("g", update(OnConflict::Refuse))]
    {
        replica.run(create_with_history(collection, 0)).unwrap();
        replica.edit(collection, "a=1");
        replica.run(merge("lab", options)).unwrap();
    }
    replica.edit("lab/f", "b=2");
    replica.edit("lab/g", "a-");
    replica.run(merge("lab", MergeOptions::default())).unwrap();
    replica.run(Command::purge_namespace(name("lab"))).unwrap();
    replica.run_steps_after(86_400_000);
    assert_eq!([replica.shown("f"), replica.shown("g")], ["a=1 b=2", ""]);
}

#[test]
fn a_collection_that_gets_its_name_after_the_review_is_not_merged() {
    let mut replica = cloned_namespace();
    replica.run(Command::create_namespace(name("other"))).unwrap();
    replica.run(create_with_history("other/x", 60_000)).unwrap();
    replica.run(Command::drop_collection(collection("lab/e"))).unwrap();
    let reviewed = replica.state.applied();
    for command in [
        rename("other/x", "lab/x"),
        Command::drop_collection(collection("lab/c")),
        restore_dropped("lab/e"),
    ] {
        let mut replica = replica.fork();
        replica.run(command).unwrap();
        assert_refused(replica.run(merge("lab", at(reviewed))), Code::ConditionFailed);
    }
}

#[test]
fn a_merge_does_not_bring_back_what_the_source_has_dropped() {
    let mut replica = cloned_namespace();
    replica.edit("c", "old=1");
    replica.run(create_with_history("lab/f", 0)).unwrap();
    for options in [MergeOptions::default(), update(OnConflict::Refuse)] {
        replica.run(merge("lab", options)).unwrap();
    }
    for dropped in ["c", "f"] {
        replica.run(drop_with(dropped, Dependants::Detach)).unwrap();
    }
    replica.run(create_with_history("c", 0)).unwrap();
    replica.run_steps_after(40 * 86_400_000);
    replica.run(merge("lab", MergeOptions::default())).unwrap();
    replica.assert_shows("c", "");
    assert_refused(replica.shown_at("f", Revision::Now), Code::CollectionNotFound);
}

#[test]
fn an_added_collection_counts_for_the_quota() {
    let mut replica = cloned_namespace();
    let quota = Command::set_quota("default", 5);
    replica.run(quota).unwrap();
    replica.run(create_with_history("lab/f", 0)).unwrap();
    replica.edit("lab/f", "a=123456");
    assert_refused(replica.run(merge("lab", MergeOptions::default())), Code::QuotaExceeded);
}

#[test]
fn the_condition_of_a_large_merge_covers_the_collections_that_it_does_not_write() {
    let mut replica = cloned_namespace();
    replica.run(create_with_history("g", 0)).unwrap();
    replica.edit("lab/c", "a=1 b=1 c=1");
    let options =
        MergeOptions { if_unchanged_since: Some(Revision::Now), ..MergeOptions::default() };
    let began = replica.begin_merge(Command::merge_with(&"lab".parse().unwrap(), &options, 1));
    let mut undisturbed = replica.fork();
    undisturbed.advance_merge(began, 20);
    undisturbed.assert_shows("c", "a=1 b=1 c=1");
    replica.edit("g", "a=1");
    replica.advance_merge(began, 20);
    replica.assert_shows("c", "");
}
