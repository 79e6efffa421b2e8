//! Metadata of collections: settings, lineage, GC horizon, retention, and dropped collections.

use bytes::Bytes;
use ratoon_model::proto::v1::Collection;
use ratoon_store::read;
use ratoon_store::read::describe::COLLECTIONS_PAGE_MAX;
use ratoon_testkit::*;

fn describe(replica: &Replica, name: &str) -> Collection {
    read::describe(&replica.view(), &collection(name)).unwrap()
}

#[test]
fn a_clone_inherits_settings_and_lists_its_lineage() {
    let mut replica = Replica::new();
    let settings = SettingsChange {
        undo_ms: Some(7),
        history_ms: Some(60_000),
        value_bytes_max: Some(10),
        schema_label: Some("users/1".into()),
        content_type: Some("text/plain".into()),
    };
    let name = collection("c");
    let expected = SettingsChange { history_ms: Some(0), ..settings.clone() };
    replica.run(Command::create_collection_with(name, settings)).unwrap();
    let then = replica.put("a", "1");
    replica.clock_ms += 10;
    replica.run(clone_with("c", "d", Revision::Index(then), history(0))).unwrap();
    replica.run(rename("c", "new")).unwrap();
    replica.run(clone_now("d", "e")).unwrap();
    let details = read::details(&replica.view(), &collection("e")).unwrap();
    let lineage = details.lineage.iter();
    let lineage: Vec<_> =
        lineage.map(|it| (it.name.as_ref().unwrap().name.as_str(), it.unix_ms)).collect();
    assert_eq!(lineage, [("d", FOUNDED_MS + 10), ("new", FOUNDED_MS)]);
    assert_eq!(details.lineage[1].index, then);
    let clone = details.collection.unwrap();
    assert_eq!(clone.origin.as_ref(), details.lineage.first());
    assert_eq!(clone.depth, 1, "reads of e skip the layer of d, which is empty");
    assert_eq!(clone.settings, Some(expected));
    assert!(describe(&replica, "d").inexact);
    assert_refused(replica.run(put_to("e", "a", "of 11 bytes")), Code::ValueTooLarge);
}

#[test]
fn a_description_lists_tags_clones_and_watches() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(clone_now("d", "e")).unwrap();
    replica.run(create_tag("c", "t", Revision::Now)).unwrap();
    let tagged = replica.state.applied();
    replica.run(expiring_tag("c", "tmp-a", Revision::Now, 50)).unwrap();
    for (scope, watch) in [("default", "all"), ("default/c", "own"), ("default/d", "other")] {
        let slot = SetSlot::new(scope.parse().unwrap(), name(watch), 0);
        replica.run(Command::set_slot(slot)).unwrap();
    }

    let details = read::details(&replica.view(), &collection("c")).unwrap();
    assert_eq!(details.tags, 2);
    let watches = ratoon_watches::list_slots_of(
        &replica.view(),
        &collection("c"),
        replica.state.time(),
        &Default::default(),
    )
    .unwrap();
    assert_eq!(Vec::from_iter(watches.iter().map(|watch| &watch.name)), ["all", "own"]);
    assert_eq!(details.clones, ["d", "e"].map(|name| (&collection(name)).into()));
    let tags = read::list_tags(&replica.view(), &collection("c")).unwrap();
    assert_eq!((tags[0].name.as_str(), tags[0].index), ("t", tagged));
    assert_eq!([tags[0].expires_unix_ms, tags[1].expires_unix_ms], [None, Some(FOUNDED_MS + 50)]);
}

#[test]
fn reads_are_possible_from_the_gc_horizon_on() {
    let mut replica = Replica::with_records();
    let created = describe(&replica, "c").gc_horizon_index;
    replica.clock_ms += 1_000;
    replica.put("a", "2");
    replica.run(truncate("c")).unwrap();
    replica.run(rename("c", "tmp")).unwrap();
    replica.run(rename("tmp", "c")).unwrap();
    assert_eq!(
        describe(&replica, "c").gc_horizon_index,
        created,
        "truncated content is still readable"
    );
    replica.clock_ms += 3_600_000;
    replica.put("a", "3");
    replica.clock_ms += 1_000;
    let layer = replica.layer_of("c");
    replica.collect(layer);
    let horizon = describe(&replica, "c").gc_horizon_index;
    assert!(horizon > created);
    assert!(replica.value_at("a", Revision::Index(horizon)).is_ok());
    assert_eq!(replica.value_at("a", Revision::Index(horizon - 1)), Err(Code::BelowGcHorizon));
}

#[test]
fn the_error_for_reading_truncated_and_collected_content_names_the_gc_horizon() {
    let mut replica = Replica::with_history(0);
    let gone = replica.put("a", "1");
    let layer = replica.layer_of("c");
    replica.run(truncate("c")).unwrap();
    let truncated = replica.state.applied();
    replica.collect(layer);
    replica.run(trim_changes(layer, u64::MAX)).unwrap();
    replica.collect(layer);
    let failure = replica.shown_at("c", Revision::Index(gone)).unwrap_err();
    assert_eq!(failure.code, Code::BelowGcHorizon);
    assert!(failure.message.contains(&format!("index {truncated}")), "{failure}");
    assert_eq!(describe(&replica, "c").gc_horizon_index, truncated);
}

#[test]
fn long_lists_of_collections_have_pages() {
    let mut replica = Replica::new();
    replica.run(Command::create_namespace(name("lab"))).unwrap();
    let names = (0..COLLECTIONS_PAGE_MAX).map(|number| collection(&format!("c{number:04}")));
    let names: Vec<CollectionName> = names.chain([collection("lab/c")]).collect();
    for name in &names {
        replica.run(Command::create_collection(name.clone())).unwrap();
    }
    let hidden = read::list_collections(&replica.view(), None, &Bytes::new(), |_| false);
    assert_eq!(hidden.unwrap(), Default::default(), "a cursor would contain a name");
    let list = |cursor: &Bytes| read::list_collections(&replica.view(), None, cursor, |_| true);
    let first = list(&Bytes::new()).unwrap();
    let second = list(&first.cursor).unwrap();
    assert_eq!((first.collections.len(), second.cursor.len()), (COLLECTIONS_PAGE_MAX, 0));
    let listed = first.collections.into_iter().chain(second.collections);
    let listed: Vec<_> = listed.map(|collection| collection.name.unwrap()).collect();
    assert_eq!(listed, names.iter().map(Into::into).collect::<Vec<_>>());
    assert_refused(list(&Bytes::from_static(b"x")), Code::CursorInvalid);
}

#[test]
fn a_recount_leaves_out_deleted_ranges_and_expired_records() {
    let mut replica = Replica::with_collection();
    replica.write(vec![put("a", "1"), put("b", "2"), put("c", "3")]).unwrap();
    let counted = |replica: &Replica| {
        let mut found = read::describe(&replica.view(), &collection("c")).unwrap();
        read::recount(&replica.view(), [&mut found], true).unwrap();
        (found.records, found.inexact)
    };
    replica.run(expiring("c", "d", 5)).unwrap();
    assert_eq!(counted(&replica), (4, false));
    replica.clock_ms += 10;
    replica.put("a", "0");
    assert_eq!(counted(&replica), (3, false));
    replica.run(delete_range("c", "a", "c")).unwrap();
    assert_eq!(counted(&replica), (1, false));
}
