//! Merges and updates of namespaces in which collections were dropped and renamed.

use ratoon_api::diff::CollectionChanges;
use ratoon_branches::compare::branch::Direction;
use ratoon_branches::compare::diff_pages::{self, Against, DiffOptions};
use ratoon_branches::merge;
use ratoon_branches::tables::BRANCH_BASES;
use ratoon_model::kv::Family;
use ratoon_model::proto::{failure_from_proto, v1};
use ratoon_testkit::*;

pub const DAY_MS: u64 = 86_400_000;
pub const START: &str = "a(k=a) b(k=b)";

/// The namespace `shop` with the content `START`, and its clone `pr`.
pub fn branched(mut replica: Replica) -> Replica {
    replica.run(Command::create_namespace(name("shop"))).unwrap();
    change(&mut replica, "shop", "create a, put a k=a, create b, put b k=b");
    replica.run(Command::clone_namespace(name("shop"), name("pr"), Revision::Now)).unwrap();
    replica
}

/// Runs steps like `drop a, rename b a, put a k=1`.
pub fn change(replica: &mut Replica, namespace: &str, steps: &str) {
    let full = |name: &str| format!("{namespace}/{name}");
    for step in steps.split_terminator(", ") {
        let command = match step.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["create", name] => create_with_history(&full(name), 60_000),
            ["drop", name] => drop_with(&full(name), Dependants::Detach),
            ["restore", name] => restore_dropped(&full(name)),
            ["truncate", name] => truncate(&full(name)),
            ["tag", name] => create_tag(&full(name), "v1", Revision::Now),
            ["rename", from, to] => rename(&full(from), &full(to)),
            ["put", name, writes] => {
                replica.edit(&full(name), writes);
                continue;
            }
            _ => panic!("{step} is no step"),
        };
        replica.run(command).unwrap();
    }
}

pub fn content(replica: &Replica, namespace: &str) -> String {
    let mut shown = Vec::new();
    for listed in listed(replica, Some(&name(namespace))).unwrap() {
        let name = listed.name.unwrap().name;
        shown.push(format!("{name}({})", replica.shown(&format!("{namespace}/{name}"))));
    }
    shown.join(" ")
}

pub fn merge(options: impl Into<MergeOptions>, step_rows: u32) -> Command {
    Command::merge_with(&"pr".parse().unwrap(), &options.into(), step_rows)
}

fn towards(target: &str, side: OnConflict) -> MergeOptions {
    MergeOptions { update: target == "pr", ..side.into() }
}

/// Runs a merge or a revert that names `namespace`. Returns the index of its last entry.
pub fn complete(
    replica: &mut Replica,
    namespace: &str,
    command: Command,
) -> Result<Index, Failure> {
    let reply = replica.run(command)?;
    let began = replica.state.applied();
    if is_running(&Ok(reply)) { finish(replica, namespace, began) } else { Ok(began) }
}

pub fn finish(replica: &mut Replica, namespace: &str, began: Index) -> Result<Index, Failure> {
    replica.advance_merge(began, 30);
    let status = merge::describe_merge(&replica.view(), &name(namespace), began)?;
    assert_ne!(status.index, 0, "the merge does not end");
    status.failure.map_or(Ok(status.index), |failure| Err(failure_from_proto(failure)))
}

/// What a diff says about collections as a whole, and its conflicts of records.
pub fn diff(replica: &Replica, scope: &str, against: Against) -> String {
    let to = (scope.parse().unwrap(), Revision::Now);
    let mut options = DiffOptions {
        against,
        to,
        bounds: KeyBounds::default(),
        cursor: Default::default(),
        keys_only: true,
    };
    let mut changes = CollectionChanges::default();
    let mut lines = Vec::new();
    loop {
        let page = diff_pages::diff(&replica.view(), &options).unwrap();
        lines.extend(
            changes.in_page(&page).map(|change| format!("{} {}", change.op, change.collection)),
        );
        let conflicts = page.differences.iter().filter(|difference| difference.conflict);
        lines.extend(conflicts.map(|difference| format!("conflict {}", escape(&difference.key))));
        if page.cursor.is_empty() {
            return lines.join(", ");
        }
        options.cursor = page.cursor;
    }
}

/// Runs `check` with the names of the target and the other side, for a merge and an update, in one entry and in
/// many. The changes have left the history by then.
#[allow(clippy::print_stdout, reason = "it names the case that fails")]
fn in_each_way(
    ours: &str,
    theirs: &str,
    expected_diff: &str,
    check: impl Fn(Replica, [&str; 2], u32),
) {
    for direction in [Direction::Merge, Direction::Update] {
        println!("{direction:?} of [{theirs}] into [{ours}]");
        let [target, other] = direction.sides("pr", "shop");
        let mut replica = branched(Replica::new());
        change(&mut replica, target, ours);
        change(&mut replica, other, theirs);
        replica.run_steps_after(DAY_MS);
        assert_eq!(
            diff(&replica, "pr", Against::Source(direction, MergeRules::default())),
            expected_diff
        );
        for step_rows in [0, 1] {
            check(replica.fork(), [target, other], step_rows);
        }
    }
}

/// The merge must be idempotent, and the other direction must make both sides equal.
fn assert_merges(mut replica: Replica, [target, other]: [&str; 2], first: Command, expected: &str) {
    complete(&mut replica, "pr", first).unwrap();
    assert_eq!(content(&replica, target), expected);
    for side in [target, other] {
        replica.run(merge(towards(side, OnConflict::Refuse), 0)).unwrap();
        assert_eq!(content(&replica, side), expected);
    }
}

#[test]
fn drops_and_renames_on_either_side_are_merged() {
    #[rustfmt::skip]
    let table = [
        ("", "drop a, put b x=1 y=1", "delete a", "b(k=b x=1 y=1)"),
        ("drop a", "", "", "b(k=b)"),
        ("drop a", "drop a", "", "b(k=b)"),
        ("", "drop a, restore a", "", START),
        ("put a x=1", "rename a c, put c y=1 z=1", "rename a", "b(k=b) c(k=a x=1 y=1 z=1)"),
        ("rename a c", "put a k=2", "", "b(k=b) c(k=2)"),
        ("rename a c", "rename a c", "", "b(k=b) c(k=a)"),
        ("", "rename a c, rename b a, rename c b, put a x=1 y=1", "rename a, rename b", "a(k=b x=1 y=1) b(k=a)"),
        ("", "create c, put c k=new, rename a old, rename c a", "rename a, add a", "a(k=new) b(k=b) old(k=a)"),
        ("", "drop a, create a, put a x=1", "delete a, add a", "a(x=1) b(k=b)"),
        ("drop b", "drop b, rename a b", "rename a", "b(k=a)"),
        ("create c, put c x=1", "create c, put c y=1", "", "a(k=a) b(k=b) c(x=1 y=1)"),
    ];
    for (ours, theirs, expected_diff, expected) in table {
        in_each_way(ours, theirs, expected_diff, |replica, sides, step_rows| {
            assert_merges(
                replica,
                sides,
                merge(towards(sides[0], OnConflict::Refuse), step_rows),
                expected,
            );
        });
    }
}

#[test]
fn a_drop_or_a_rename_against_another_change_is_a_conflict() {
    // The last two columns are the results for `ours` and `theirs`. None: the conflict remains.
    #[rustfmt::skip]
    let table = [
        ("put a k=2", "drop a", "conflict a", Some("a(k=2) b(k=b)"), Some("b(k=b)")),
        ("truncate a", "drop a", "conflict a", Some("a() b(k=b)"), Some("b(k=b)")),
        ("tag a", "drop a", "conflict a", Some(START), Some("b(k=b)")),
        ("drop a", "put a k=2", "conflict a", Some("b(k=b)"), Some("a(k=2) b(k=b)")),
        ("rename a c", "drop a", "conflict c", Some("b(k=b) c(k=a)"), Some("b(k=b)")),
        ("drop a", "rename a c", "conflict c", Some("b(k=b)"), Some("b(k=b) c(k=a)")),
        ("rename a c", "rename a d", "conflict c", Some("b(k=b) c(k=a)"), Some("b(k=b) d(k=a)")),
        ("rename a c, create a", "put a k=2", "conflict c", Some("a() b(k=b) c(k=2)"), None),
        ("put a k=2", "rename a c, create a", "conflict a, add a", None, Some("a() b(k=b) c(k=2)")),
        ("create c", "rename a c", "conflict a", None, None),
        ("rename b c", "create c", "conflict c", None, None),
    ];
    for (ours, theirs, expected_diff, if_ours, if_theirs) in table {
        in_each_way(ours, theirs, expected_diff, |replica, sides, step_rows| {
            let results = [
                (OnConflict::Refuse, None),
                (OnConflict::Ours, if_ours),
                (OnConflict::Theirs, if_theirs),
            ];
            for (side, expected) in results {
                let mut trial = replica.fork();
                let command = merge(towards(sides[0], side), step_rows);
                if let Some(expected) = expected {
                    assert_merges(trial, sides, command, expected);
                } else {
                    assert_refused(trial.run(command), Code::MergeConflict);
                    assert_eq!(content(&trial, sides[0]), content(&replica, sides[0]));
                }
            }
        });
    }
}

#[test]
fn a_name_that_meant_another_collection_at_a_tag_of_its_namespace_is_refused() {
    let mut replica = Replica::new();
    for name in ["blue", "green", "other"] {
        replica.run(Command::create_collection(collection(name))).unwrap();
        replica.edit(name, &format!("k={name}"));
    }
    let request = v1::CreateTagRequest {
        namespace: "default".into(),
        tag: "v1".into(),
        ..Default::default()
    };
    replica.run(request).unwrap();
    for (from, to) in [("blue", "x"), ("green", "blue"), ("x", "green"), ("other", "renamed")] {
        replica.run(rename(from, to)).unwrap();
    }
    let at_tag = |of| replica.shown_at(of, Revision::Tag(name("v1")));
    assert_refused(at_tag("blue"), Code::InvalidArgument);
    assert_eq!(at_tag("renamed").unwrap(), "k=other");
}

#[test]
fn a_side_can_be_chosen_for_one_collection() {
    let mut options = MergeOptions::from(OnConflict::Ours);
    let take = OnConflict::Theirs.into();
    options.rules.resolutions = vec![Resolution { collection: "a".into(), key: "".into(), take }];
    let mut replica = branched(Replica::new());
    change(&mut replica, "shop", "put a k=2, put b k=2");
    change(&mut replica, "pr", "drop a, drop b");
    replica.run(merge(options, 0)).unwrap();
    assert_eq!(content(&replica, "shop"), "b(k=2)");
}

#[test]
fn a_drop_conflicts_only_with_writes_that_its_side_has_never_received() {
    for (ours, is_conflict) in [("", false), ("put a unseen=1", true)] {
        let mut replica = branched(Replica::new());
        change(&mut replica, "shop", ours);
        change(&mut replica, "pr", "put a x=1 y=1");
        complete(&mut replica, "pr", merge(OnConflict::Refuse, 1)).unwrap();
        change(&mut replica, "pr", "drop a");
        assert_eq!(replica.run(merge(OnConflict::Refuse, 0)).is_err(), is_conflict);
    }
}

#[test]
fn a_branch_from_a_tag_has_not_received_the_writes_after_that_tag() {
    let mut replica = branched(Replica::new());
    replica.run(Command::purge_namespace(name("pr"))).unwrap();
    let namespace = "shop".into();
    replica
        .run(v1::CreateTagRequest { namespace, tag: "v1".into(), ..Default::default() })
        .unwrap();
    change(&mut replica, "shop", "put a k=2");
    replica.run_steps_after(DAY_MS);
    replica
        .run(Command::clone_namespace(name("shop"), name("pr"), Revision::Tag(name("v1"))))
        .unwrap();
    replica.run(Command::drop_tag(collection("shop/a"), name("v1"))).unwrap();
    change(&mut replica, "pr", "drop a");
    let refusal = replica.run(merge(OnConflict::Refuse, 0)).unwrap_err();
    assert!(refusal.message.ends_with("shop has changed it"), "{refusal:?}");
}

#[test]
fn a_large_merge_drops_no_collection_that_was_changed_meanwhile() {
    for meanwhile in ["put a k=2", "tag a", "rename a c", "drop a, create a"] {
        let mut replica = branched(Replica::new());
        change(&mut replica, "pr", "drop a, put b x=1 y=1");
        let began = replica.begin_merge(merge(OnConflict::Refuse, 1));
        change(&mut replica, "shop", meanwhile);
        let before = content(&replica, "shop");
        assert_refused(finish(&mut replica, "pr", began), Code::MergeConflict);
        assert_eq!(content(&replica, "shop"), before);
    }
}

#[test]
fn an_update_follows_collections_that_move_between_namespaces() {
    let mut replica = branched(Replica::with_records());
    replica.run(rename("c", "shop/c")).unwrap();
    replica.run(rename("shop/a", "a")).unwrap();
    replica.run(merge(towards("pr", OnConflict::Refuse), 0)).unwrap();
    assert_eq!(content(&replica, "pr"), "b(k=b) c(a=1 b=1 c=1)");
}

#[test]
fn a_collection_that_is_cloned_again_keeps_its_source() {
    let mut replica = branched(Replica::new());
    change(&mut replica, "pr", "drop a");
    replica.run(clone_now("shop/a", "pr/a")).unwrap();
    change(&mut replica, "pr", "put a x=1");
    change(&mut replica, "shop", "put a y=1");
    replica.run(merge(OnConflict::Refuse, 0)).unwrap();
    replica.assert_shows("shop/a", "k=a x=1 y=1");
}

#[test]
fn the_condition_of_a_merge_notices_drops_and_renames() {
    let swap = "rename a c, rename b a";
    for (clone, steps) in [("pr", swap), ("pr/a", swap), ("pr", "drop b"), ("pr", "create c")] {
        let mut replica = branched(Replica::new());
        let if_unchanged_since = Some(Revision::Index(replica.state.applied()));
        let options = MergeOptions { if_unchanged_since, ..MergeOptions::default() };
        let command = Command::merge_with(&clone.parse().unwrap(), &options, 0);
        replica.fork().run(command.clone()).unwrap();
        change(&mut replica, "shop", steps);
        assert_refused(replica.run(command), Code::ConditionFailed);
    }
}

#[test]
fn the_diff_of_two_revisions_shows_what_a_merge_has_dropped_and_renamed() {
    let mut replica = branched(Replica::new());
    change(&mut replica, "pr", "drop a, rename b c");
    let before = Against::Other("shop".parse().unwrap(), Revision::Index(replica.state.applied()));
    replica.run(merge(OnConflict::Refuse, 0)).unwrap();
    assert_eq!(diff(&replica, "shop", before), "delete a, delete b, add c");
}

#[test]
fn purged_namespaces_leave_nothing_of_their_merges() {
    let mut replica = branched(Replica::new());
    change(&mut replica, "pr", "drop a, put b x=1 y=1");
    let began = replica.begin_merge(merge(OnConflict::Refuse, 1));
    replica.run(Command::purge_namespace(name("pr"))).unwrap();
    finish(&mut replica, "pr", began).unwrap();
    replica.run(Command::purge_namespace(name("shop"))).unwrap();
    for _ in 0..3 {
        replica.run_steps_after(DAY_MS);
    }
    assert_eq!(replica.count(Family::Records), 0);
    assert_eq!(replica.count_in(&[&BRANCH_BASES]), 0);
}
