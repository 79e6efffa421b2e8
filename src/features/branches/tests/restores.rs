//! Restores of collections and namespaces, from their history and from a copy.

use ratoon_branches::compare::diff_pages::{self, Against, DiffOptions};
use ratoon_model::proto::{internal, v1};
use ratoon_testkit::*;

use super::rearrangements::{DAY_MS, START, change, complete, content, finish};
use super::reverts::revert;

/// The namespace `shop` with the content `START`, and its current index.
fn shop() -> (Replica, Index) {
    let mut replica = Replica::new();
    replica.run(Command::create_namespace(name("shop"))).unwrap();
    change(&mut replica, "shop", "create a, put a k=a, create b, put b k=b");
    let index = replica.state.applied();
    (replica, index)
}

fn restore_in_steps(scope: &str, index: Index, step_rows: u32) -> Command {
    Command::restore(scope.parse::<Scope>().unwrap(), Revision::Index(index), step_rows)
}

fn from_copy(scope: &str, source: &str, step_rows: u32) -> v1::RestoreRequest {
    v1::RestoreRequest {
        scope: scope.into(),
        source: source.into(),
        step_rows,
        ..Default::default()
    }
}

fn with_copy(replica: &mut Replica, steps: &str) {
    replica.run(Command::create_namespace(name("copy"))).unwrap();
    change(replica, "copy", steps);
}

const MISHAPS: [&str; 9] = [
    "put a k=2 x=1 y=1, put b k-",
    "truncate a, put a x=1 y=1",
    "drop a",
    "put a k- x=1 y=1, drop a",
    "truncate a, put a x=1 y=1, rename a c, drop c",
    "put a x=1 y=1, drop a, create a, put a z=1",
    "rename a c, rename b a, rename c b, put a x=1 y=1",
    "create c, put c k=1",
    "drop a, restore a, put a x=1 y=1",
];

#[test]
fn a_restore_makes_a_namespace_as_it_was_and_can_be_reverted() {
    for mishap in MISHAPS {
        for step_rows in [0, 1] {
            let (mut replica, index) = shop();
            let ids = ["shop/a", "shop/b"].map(|name| replica.id_of(name));
            change(&mut replica, "shop", mishap);
            let before = content(&replica, "shop");

            let restored =
                complete(&mut replica, "shop", restore_in_steps("shop", index, step_rows));
            replica.run_steps_after(DAY_MS);
            assert_eq!(content(&replica, "shop"), START, "{mishap}");
            assert_eq!(["shop/a", "shop/b"].map(|name| replica.id_of(name)), ids, "{mishap}");

            let undo = revert("shop", restored.unwrap(), OnConflict::Refuse, step_rows);
            complete(&mut replica, "shop", undo).unwrap();
            assert_eq!(content(&replica, "shop"), before, "{mishap}");
        }
    }
}

#[test]
fn readers_see_the_old_content_until_the_last_step_and_a_failure_at_any_step_keeps_it() {
    for mishap in MISHAPS {
        let (mut replica, index) = shop();
        change(&mut replica, "shop", mishap);
        let before = content(&replica, "shop");
        let command = restore_in_steps("shop", index, 1);
        if !is_running(&replica.run(command.clone())) {
            continue;
        }
        let began_index = replica.state.applied();

        while content(&replica, "shop") != START {
            assert_eq!(content(&replica, "shop"), before, "{mishap}");
            let mut failed = replica.fork();
            failed.run(internal::v1::AdvanceMerge { began_index, is_disk_full: true }).unwrap();
            assert_refused(finish(&mut failed, "shop", began_index), Code::DiskFull);
            assert_eq!(content(&failed, "shop"), before, "{mishap}");
            complete(&mut failed, "shop", command.clone()).unwrap();
            assert_eq!(content(&failed, "shop"), START, "{mishap}");
            replica.advance_merge(began_index, 1);
        }
    }
}

#[test]
fn garbage_collection_spares_what_a_restore_stages_in_a_dropped_collection() {
    let (mut replica, _) = shop();
    change(&mut replica, "shop", "put a x=1 y=1, tag a, put a k=2 x=2 y=2");
    // The log keeps a collection that a restore has dropped, also beyond its history.
    with_copy(&mut replica, "create a, tag a");
    replica.run(create_tag("copy/a", "v2", Revision::Now)).unwrap();
    let layer = replica.layer_of("shop/a");
    replica.run(from_copy("shop/a", "copy/a", 0)).unwrap();
    replica.run(Command::purge_collection(collection("shop/a"))).unwrap();
    replica.run_steps_after(DAY_MS);

    let began =
        replica.begin_merge(Command::restore(&collection("shop/a"), Revision::Tag(name("v1")), 1));
    replica.advance_merge(began, 2);
    replica.collect(layer);
    finish(&mut replica, "shop", began).unwrap();
    replica.assert_shows("shop/a", "k=a x=1 y=1");
}

#[test]
fn a_name_gets_back_the_collection_that_had_it_with_its_tags() {
    let (mut replica, index) = shop();
    change(&mut replica, "shop", "tag a, drop a, create a, put a z=1, drop a, create a, tag a");
    assert_refused(replica.run(restore("shop/a", index)), Code::HasDependants);

    replica.run(drop_tag("shop/a", "v1")).unwrap();
    replica.run(restore("shop/a", index)).unwrap();
    assert_eq!(replica.shown_at("shop/a", Revision::Tag(name("v1"))).unwrap(), "k=a");
    assert_eq!(content(&replica, "shop"), START);
}

#[test]
fn a_range_is_restored_only_in_the_collection_that_had_it() {
    let (mut replica, index) = shop();
    let range = v1::RestoreRequest {
        scope: "shop/a".into(),
        revision: (&Revision::Index(index)).into(),
        start: "k".into(),
        end: "l".into(),
        ..Default::default()
    };
    let mut moved = replica.fork();
    moved.run(rename("shop/a", "default/moved")).unwrap();
    moved.run(rename("shop/b", "shop/a")).unwrap();
    assert_refused(moved.run(range.clone()), Code::ConditionFailed);

    change(&mut replica, "shop", "drop a");
    assert_refused(replica.run(range.clone()), Code::CollectionNotFound);
    change(&mut replica, "shop", "create a, put a k=other");
    assert_refused(replica.run(range), Code::ConditionFailed);
}

#[test]
fn a_restore_to_a_future_index_is_refused_at_once() {
    let (mut replica, index) = shop();
    let restore = Command::restore(&collection("shop/a"), Revision::Index(index + 100), 0);
    assert_refused(replica.run(restore), Code::InvalidArgument);
}

#[test]
fn a_restore_never_empties_a_namespace_that_is_younger_than_the_revision() {
    let (mut replica, _) = shop();
    assert_refused(replica.run(restore("shop", 2)), Code::CollectionNotFound);
}

#[test]
fn an_unchanged_collection_needs_no_history() {
    let (mut replica, _) = shop();
    replica.run(set_history("shop/a", 2 * DAY_MS)).unwrap();
    let index = replica.state.applied();
    change(&mut replica, "shop", "put a k=2");
    replica.run_steps_after(DAY_MS);
    replica.run(restore("shop", index)).unwrap();
    assert_eq!(content(&replica, "shop"), START);
}

#[test]
fn a_copy_replaces_a_collection_only_to_bring_a_tag() {
    for (tagged_here, is_replaced) in [("tag a", false), ("", true)] {
        for step_rows in [0, 1] {
            let (mut replica, _) = shop();
            change(&mut replica, "shop", tagged_here);
            with_copy(
                &mut replica,
                "create a, put a k=old, tag a, put a k=new x=1, create c, put c k=c",
            );
            let id = replica.id_of("shop/a");

            let restored =
                complete(&mut replica, "shop", from_copy("shop", "copy", step_rows).into());
            replica.run(Command::purge_namespace(name("copy"))).unwrap();
            replica.run_steps_after(DAY_MS);
            assert_eq!(content(&replica, "shop"), "a(k=new x=1) c(k=c)");
            assert_eq!(replica.id_of("shop/a") != id, is_replaced);
            let tagged = replica.shown_at("shop/a", Revision::Tag(name("v1"))).unwrap();
            assert_eq!(tagged, if is_replaced { "k=old" } else { "k=a" });

            replica.run(revert("shop", restored.unwrap(), OnConflict::Refuse, 0)).unwrap();
            assert_eq!(content(&replica, "shop"), START);
        }
    }
}

#[test]
fn a_copy_is_taken_only_by_its_owner_and_within_the_quota() {
    let (mut replica, _) = shop();
    with_copy(&mut replica, &format!("create a, put a k={}", "v".repeat(1_500)));
    let reader = replica.create_client("reader", &["shop=own", "copy=read"]);
    assert_refused(
        replica.run_as(&reader, from_copy("shop/c", "copy/a", 0)),
        Code::PermissionDenied,
    );

    replica.run(Command::set_quota("shop", 1_000)).unwrap();
    for target in ["shop/a", "shop/c"] {
        assert_refused(replica.run(from_copy(target, "copy/a", 0)), Code::QuotaExceeded);
    }
}

#[test]
fn the_diff_of_a_restore_has_the_records_that_would_return() {
    let (mut replica, index) = shop();
    change(&mut replica, "shop", "put a k- x=1, drop b");
    let mut options = DiffOptions {
        against: Against::Restore { source: None },
        to: ("shop".parse().unwrap(), Revision::Index(index)),
        bounds: KeyBounds::default(),
        cursor: Default::default(),
        keys_only: true,
    };

    let mut lines = Vec::new();
    loop {
        let page = diff_pages::diff(&replica.view(), &options).unwrap();
        let collection = page.to.unwrap().name;
        for found in page.differences {
            let sign = if found.to.is_some() { '+' } else { '-' };
            lines.push(format!("{sign}{collection}/{}", escape(&found.key)));
        }
        if page.cursor.is_empty() {
            break;
        }
        options.cursor = page.cursor;
    }
    assert_eq!(lines, ["+a/k", "-a/x", "+b/k"]);
}
