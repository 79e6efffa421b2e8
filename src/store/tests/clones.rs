//! Clones: contents, isolation from their source, and drops.

use ratoon_integrity::content_digest;
use ratoon_model::kv::Family;
use ratoon_model::limits::CLONE_DEPTH_MAX;
use ratoon_model::proto::v1;
use ratoon_store::read::{self, describe};
use ratoon_testkit::*;

#[test]
fn clone_and_source_do_not_see_each_others_writes() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", "a=2 b-");
    replica.edit("d", "c=3 a- z=4");
    replica.assert_shows("c", "a=2 c=1");
    replica.assert_shows("d", "b=1 c=3 z=4");
    let info = describe::describe(&replica.view(), &collection("d")).unwrap();
    assert_eq!((info.records, info.bytes), (3, 6));
}

#[test]
fn conditions_on_a_clone_apply_to_inherited_records() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    let inherited = read::get(&replica.view(), &collection("d"), b"a", &Revision::Now);
    let inherited = inherited.unwrap().unwrap().version;
    let conditional = |condition| write_to("d", write("a", condition, put_action("2")));
    assert_refused(replica.run(conditional(Condition::Absent)), Code::ConditionFailed);
    let reply = replica.run(conditional(Condition::Version(inherited))).unwrap();
    assert_eq!(existed(&reply), vec![true]);
    assert_refused(replica.run(conditional(Condition::Version(inherited))), Code::ConditionFailed);
    let reply = replica.run(delete_from("d", "nothing")).unwrap();
    assert_eq!(existed(&reply), vec![false]);
}

#[test]
fn a_patch_copies_up_the_version_that_the_clone_shows() {
    let mut replica = Replica::with_collection();
    replica.edit("c", r#"k={"a":1,"b":2}"#);
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", r#"k={"a":9}"#);
    replica.edit("d", "other={}");
    replica.run(clone_now("d", "e")).unwrap();
    replica.run(patch_in("e", "k", r#"{"b":3}"#)).unwrap();
    replica.assert_shows("e", r#"k={"a":1,"b":3} other={}"#);
    replica.assert_shows("d", r#"k={"a":1,"b":2} other={}"#);
    replica.assert_shows("c", r#"k={"a":9}"#);
}

#[test]
fn a_clone_can_begin_at_an_earlier_revision() {
    let mut replica = Replica::with_records();
    let early = replica.state.applied();
    replica.clock_ms += 600_000;
    for round in 0..20 {
        replica.put("a", &format!("x{round}"));
        replica.write(vec![delete("b")]).unwrap();
    }
    replica.run(clone_at("c", "by-index", Revision::Index(early))).unwrap();
    replica.run(clone_at("c", "by-time", Revision::Time(FOUNDED_MS + 1))).unwrap();
    replica.assert_shows("by-index", "a=1 b=1 c=1");
    replica.assert_shows("by-time", "a=1 b=1 c=1");
    for (revision, code) in [
        (Revision::Index(1), Code::CollectionNotFound),
        (Revision::Time(replica.clock_ms + 1), Code::InvalidArgument),
        (Revision::Time(FOUNDED_MS - 1), Code::BelowGcHorizon),
    ] {
        assert_refused(replica.run(clone_at("c", "e", revision)), code);
    }
}

#[test]
fn unwritten_clones_add_no_depth() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d0")).unwrap();
    for step in 0..30 {
        replica.run(clone_now(&format!("d{step}"), &format!("d{}", step + 1))).unwrap();
    }
    replica.assert_shows("d30", "a=1 b=1 c=1");
    let mut last = "d30".to_owned();
    for step in 0..CLONE_DEPTH_MAX - 1 {
        let next = format!("e{step}");
        replica.run(put_to(&last, "a", &format!("{step}"))).unwrap();
        replica.run(clone_now(&last, &next)).unwrap();
        last = next;
    }
    replica.assert_shows(&last, &format!("a={} b=1 c=1", CLONE_DEPTH_MAX - 2));
    replica.run(put_to(&last, "a", "deep")).unwrap();
    assert_refused(replica.run(clone_now(&last, "too-deep")), Code::DepthExceeded);
    // The refused clone does not occupy the name.
    replica.run(clone_now("c", "too-deep")).unwrap();
}

#[test]
fn reading_a_clone_as_of_a_revision_before_its_creation_shows_its_source() {
    let mut replica = Replica::with_records();
    let early = replica.state.applied();
    replica.put("a", "2");
    let taken = replica.state.applied();
    replica.put("a", "3");
    replica.run(clone_at("c", "d", Revision::Index(taken))).unwrap();
    replica.edit("d", "a=own");
    for (index, expected) in [
        (early, "a=1 b=1 c=1"),
        (taken, "a=2 b=1 c=1"),
        (taken + 1, "a=2 b=1 c=1"),
        (replica.state.applied(), "a=own b=1 c=1"),
    ] {
        assert_eq!(replica.shown_at("d", Revision::Index(index)).unwrap(), expected);
    }
}

#[test]
fn an_expired_value_hides_older_and_inherited_ones() {
    let mut replica = Replica::with_collection();
    replica.run(put_to("c", "k", "lower")).unwrap();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "k=older");
    replica.run(expiring("d", "k", 10)).unwrap();
    replica.clock_ms += 10;
    replica.run(put_to("c", "tick", "")).unwrap();
    replica.assert_shows("d", "");
    let reply = replica.run(put_to("d", "k", "again")).unwrap();
    assert_eq!(existed(&reply), vec![false], "what has expired is absent");
    replica.assert_shows("d", "k=again");
}

#[test]
fn a_range_deletion_hides_older_and_inherited_records() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "bb=own");
    replica.run(delete_range("d", "b", "c")).unwrap();
    replica.assert_shows("d", "a=1 c=1");
    replica.edit("d", "b=new");
    replica.run(clone_now("d", "e")).unwrap();
    replica.run(delete_range("d", "", "")).unwrap();
    replica.assert_shows("d", "");
    replica.assert_shows("e", "a=1 b=new c=1");
    replica.assert_shows("c", "a=1 b=1 c=1");
    assert_refused(replica.run(delete_range("d", "b", "b")), Code::InvalidArgument);
}

#[test]
fn truncating_a_clone_does_not_affect_its_clones() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "z=1");
    let before = replica.state.applied();
    replica.run(clone_now("d", "e")).unwrap();
    replica.run(truncate("d")).unwrap();
    replica.edit("d", "new=1");
    replica.assert_shows("d", "new=1");
    replica.assert_shows("e", "a=1 b=1 c=1 z=1");
    assert_eq!(
        replica.shown_at("d", Revision::Index(before)).unwrap(),
        "a=1 b=1 c=1 z=1",
        "history is kept"
    );
}

#[test]
fn a_source_with_clones_is_dropped_only_with_an_explicit_choice() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "z=1");
    replica.run(clone_now("d", "e")).unwrap();
    let refused = replica.run(drop_with("c", Dependants::Refuse)).unwrap_err();
    assert_eq!(refused.code, Code::HasDependants);
    assert!(refused.message.contains("default/d") && refused.message.contains("default/e"));
    replica.assert_shows("c", "a=1 b=1 c=1");
    replica.run(drop_with("c", Dependants::Detach)).unwrap();
    replica.assert_shows("e", "a=1 b=1 c=1 z=1");
    assert_refused(replica.run(drop_with("d", Dependants::Refuse)), Code::HasDependants);
    let reply = replica.run(drop_with("d", Dependants::Cascade)).unwrap();
    assert_eq!(reply.decode::<v1::DropCollectionResponse>().unwrap().dropped, 2);
    assert!(listed(&replica, None).unwrap().is_empty());
}

#[test]
fn a_detached_clone_ignores_a_new_collection_with_its_sources_name() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(drop_with("c", Dependants::Detach)).unwrap();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    replica.run(put_to("c", "a", "another")).unwrap();
    replica.assert_shows("c", "a=another");
    replica.assert_shows("d", "a=1 b=1 c=1");
}

#[test]
fn a_cascading_drop_includes_clones_of_clones() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "a=2");
    replica.run(clone_now("d", "e")).unwrap();
    replica.run(clone_now("c", "sibling")).unwrap();
    replica.run(Command::create_collection(collection("other"))).unwrap();
    replica.run(drop_with("d", Dependants::Cascade)).unwrap();
    let left = listed(&replica, None).unwrap();
    let left: Vec<String> = left.into_iter().map(|info| info.name.unwrap().name).collect();
    assert_eq!(left, ["c", "other", "sibling"]);
    replica.assert_shows("sibling", "a=1 b=1 c=1");
}

#[test]
fn cloning_neither_reads_nor_copies_records() {
    let mut replica = Replica::with_records();
    for key in replica.rows(Family::Records).into_keys() {
        // Reading this row would fail.
        replica.put_row(Family::Records, key, [9]);
    }
    let rows = replica.rows(Family::Records);
    replica.run(clone_now("c", "d")).unwrap();
    assert_eq!(replica.rows(Family::Records), rows);
}

#[test]
fn a_dropped_collection_can_be_restored() {
    let mut replica = Replica::with_records();
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    assert_refused(replica.run(restore_dropped("c")), Code::AlreadyExists);
    replica.run(rename("c", "other")).unwrap();
    replica.run(restore_dropped("c")).unwrap();
    replica.assert_shows("c", "a=1 b=1 c=1");
    replica.run(put_to("c", "d", "2")).unwrap();
    replica.assert_shows("c", "a=1 b=1 c=1 d=2");
    replica.assert_shows("other", "");
}

#[test]
fn a_clone_of_a_namespace_includes_collections_dropped_since() {
    let mut replica = Replica::with_records();
    replica.run(Command::create_collection(collection("two"))).unwrap();
    replica.edit("two", "k=1");
    let then = replica.state.applied();
    replica.edit("two", "k=2");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run(Command::create_collection(collection("late"))).unwrap();
    let reply = replica.run(clone_namespace("lab", Revision::Index(then))).unwrap();
    let cloned: v1::CreateCloneResponse = reply.decode().unwrap();
    assert_eq!((cloned.collections, cloned.source_index), (2, then));
    replica.run(clone_namespace("now", Revision::Now)).unwrap();
    let names = |namespace: &str| -> Vec<String> {
        let listed = listed(&replica, Some(&name(namespace))).unwrap();
        listed.into_iter().map(|info| info.name.unwrap().name).collect()
    };
    assert_eq!(names("lab"), ["c", "two"]);
    assert_eq!(names("now"), ["late", "two"]);
    let two = CollectionName::parse("lab", "two").unwrap();
    let record = read::get(&replica.view(), &two, b"k", &Revision::Now).unwrap().unwrap();
    assert_eq!(&record.value[..], b"1");
    assert_refused(replica.run(clone_namespace("lab", Revision::Now)), Code::AlreadyExists);
}

#[test]
fn a_refused_clone_changes_nothing() {
    let mut replica = Replica::with_records();
    replica.run(Command::create_collection(collection("taken"))).unwrap();
    let before = content_digest(&replica.view()).unwrap().digest;
    let refusals = [
        (clone_now("c", "taken"), Code::AlreadyExists),
        (clone_now("nothing", "d"), Code::CollectionNotFound),
        (clone_at("c", "d", Revision::Tag(name("t"))), Code::TagNotFound),
    ];
    for (command, code) in refusals {
        assert_refused(replica.run(command), code);
    }
    let rows = replica.rows(Family::Meta);
    assert!(!rows.keys().any(|key| key[0] == 0x15), "no retention reference is left");
    // Only the applied row differs.
    assert_ne!(content_digest(&replica.view()).unwrap().digest, before);
    replica.run(clone_now("c", "d")).unwrap();
}

fn clone_namespace(target: &str, revision: Revision) -> Command {
    let source = name("default");
    let target = name(target);
    Command::clone_namespace(source, target, revision)
}

#[test]
fn reading_a_clone_as_of_a_revision_before_its_creation_uses_the_clock_of_that_revision() {
    let mut replica = Replica::with_collection();
    replica.run(expiring("c", "k", 1_000)).unwrap();
    replica.run(put_to("c", "stays", "1")).unwrap();
    let lives = replica.state.applied();
    replica.clock_ms += 2_000;
    replica.run(put_to("c", "tick", "")).unwrap();
    let expired = replica.state.applied();
    replica.run(put_to("c", "tick", "2")).unwrap();
    let taken = replica.state.applied();
    replica.clock_ms += 10_000;
    replica.run(clone_at("c", "d", Revision::Index(taken))).unwrap();
    replica.clock_ms += 10_000;
    replica.run(clone_now("d", "e")).unwrap();
    for name in ["c", "d", "e"] {
        for (index, expected) in [(lives, "k={\"v\":1} stays=1"), (expired, "stays=1 tick=")] {
            let shown = replica.shown_at(name, Revision::Index(index)).unwrap();
            assert_eq!(shown, expected, "{name}");
        }
    }
}

#[test]
fn reading_a_clone_as_of_a_revision_before_its_creation_shows_content_truncated_since() {
    let mut replica = Replica::with_records();
    let early = replica.state.applied();
    replica.run(truncate("c")).unwrap();
    replica.run(put_to("c", "new", "1")).unwrap();
    replica.run(clone_now("c", "d")).unwrap();
    assert_eq!(replica.shown_at("d", Revision::Index(early)).unwrap(), "a=1 b=1 c=1");
    replica.assert_shows("d", "new=1");
}

#[test]
fn a_clone_of_a_namespace_includes_collections_moved_away_since() {
    let mut replica = Replica::with_records();
    replica.run(Command::create_namespace(name("old"))).unwrap();
    let then = replica.state.applied();
    let to = CollectionName::parse("old", "moved").unwrap();
    replica.run(Command::rename_collection(collection("c"), to)).unwrap();
    let reply = replica.run(clone_namespace("lab", Revision::Index(then))).unwrap();
    let cloned: v1::CreateCloneResponse = reply.decode().unwrap();
    assert_eq!((cloned.collections, cloned.source_index), (1, then));
    let reply = replica.run(clone_namespace("now", Revision::Now)).unwrap();
    assert_eq!(reply.decode::<v1::CreateCloneResponse>().unwrap().collections, 0);
    let copy = CollectionName::parse("lab", "c").unwrap();
    let record = read::get(&replica.view(), &copy, b"a", &Revision::Now).unwrap().unwrap();
    assert_eq!(&record.value[..], b"1");
}

#[test]
fn a_refused_clone_of_a_namespace_changes_nothing() {
    let mut replica = Replica::with_records();
    let mut last = "c".to_owned();
    for step in 0..CLONE_DEPTH_MAX {
        let next = format!("e{step}");
        replica.run(clone_now(&last, &next)).unwrap();
        replica.run(put_to(&next, "a", &format!("{step}"))).unwrap();
        last = next;
    }
    let meta = replica.rows(Family::Meta).len();
    assert_refused(replica.run(clone_namespace("lab", Revision::Now)), Code::DepthExceeded);
    assert_eq!(replica.rows(Family::Meta).len(), meta);
    assert_refused(listed(&replica, Some(&name("lab"))), Code::NamespaceNotFound);
    replica.run(Command::drop_collection(collection(&last))).unwrap();
    replica.run(clone_namespace("lab", Revision::Now)).unwrap();
}

#[test]
fn later_pages_of_a_clone_ignore_writes_to_both_collections() {
    // Other stores began each page at an offset instead of a key, so writes between two pages
    // shifted the records.
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "b=own");
    let mut options = ScanOptions { limit: 1, ..ScanOptions::default() };
    let mut seen = Vec::new();
    while seen.is_empty() || !options.cursor.is_empty() {
        let page = read::scan(&replica.view(), &collection("d"), &options).unwrap();
        seen.extend(page.records.into_iter().map(|record| (record.key, record.value)));
        options.cursor = page.cursor;
        for name in ["c", "d"] {
            replica.edit(name, "aa=late c=late b-");
        }
    }
    assert_eq!(seen, [("a", "1"), ("b", "own"), ("c", "1")].map(|(k, v)| (k.into(), v.into())));
}
