//! The commit history of a collection, what it keeps readable, and tags of a whole namespace.

use ratoon_model::kv::Family;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::log_entry::Kind;
use ratoon_store::collections::UNDO_MS_DEFAULT;
use ratoon_store::history::log::LOG_ENTRIES_MAX;
use ratoon_store::read;
use ratoon_store::read::log::{self, LOG_PAGE_ENTRIES};
use ratoon_store::tables::{DEADLINES, DUE, LAYERS, LOG, RETENTIONS};
use ratoon_testkit::*;

fn tag_namespace(tag: &str, revision: Revision) -> v1::CreateTagRequest {
    let namespace = "default".into();
    let tag = tag.into();
    let revision = (&revision).into();
    v1::CreateTagRequest { namespace, tag, revision, ..Default::default() }
}

fn log(replica: &Replica, scope: &str, before: Index) -> v1::LogResponse {
    log::log(&replica.view(), &scope.parse().unwrap(), before).unwrap()
}

/// A collection without a history, in which an import has replaced `k=old`. Returns the index before it.
fn imported() -> (Replica, Index) {
    let mut replica = Replica::with_history(0);
    replica.put("k", "old");
    let note = Note { message: "why".into(), author: "ada".into() };
    let before = replica.import("k", "new", note).unwrap() - 1;
    replica.put("k", "later");
    (replica, before)
}

#[test]
fn an_entry_keeps_the_content_before_and_after_it_for_thirty_days() {
    let (mut replica, before) = imported();
    replica.run_steps_after(UNDO_MS_DEFAULT - 1);
    let entry = log(&replica, "default/c", Index::MAX).entries.remove(0);
    assert_eq!((&*entry.message, &*entry.author, entry.undo_index), ("why", "ada", Some(before)));
    assert_eq!(replica.shown_at("c", Revision::Index(before)).unwrap(), "k=old");
    assert_eq!(replica.shown_at("c", Revision::Index(entry.index)).unwrap(), "k=new");
    replica.run_steps_after(10_000);
    assert_refused(replica.shown_at("c", Revision::Index(before)), Code::BelowGcHorizon);
    assert_eq!(replica.count(Family::Records), 1);
    assert_eq!(log(&replica, "default/c", Index::MAX).entries[0].undo_index, None);
}

#[test]
fn a_shorter_undo_time_frees_what_earlier_entries_keep() {
    let (mut replica, _) = imported();
    let settings = SettingsChange { undo_ms: Some(0), ..SettingsChange::default() };
    replica.run(Command::configure_collection(collection("c"), settings)).unwrap();
    replica.run_steps_after(10_000);
    assert_eq!(replica.count(Family::Records), 1);
}

#[test]
fn a_log_does_not_keep_a_dropped_collection() {
    let (mut replica, _) = imported();
    replica.run(truncate("c")).unwrap();
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run_steps_after(10_000);
    // The outcome of the import is kept for a day.
    replica.run_steps_after(UNDO_MS_DEFAULT / 10);
    assert_eq!(replica.count_in(&[&LAYERS, &LOG, &RETENTIONS, &DEADLINES, &DUE]), 0);
}

#[test]
fn the_log_of_a_purged_collection_is_gone_at_once() {
    let (mut replica, _) = imported();
    // A clone keeps the rows of its source.
    replica.run(clone_now("c", "d")).unwrap();
    let collection = Some((&collection("c")).into());
    let dependants = v1::Dependants::Detach.into();
    let purge =
        v1::DropCollectionRequest { collection, dependants, purge: true, ..Default::default() };
    replica.run(purge).unwrap();
    assert_eq!(log(&replica, "default", Index::MAX).entries, []);
}

#[test]
fn pages_of_a_log_have_each_entry_and_tag_once_and_the_newest_first() {
    let mut replica = Replica::with_collection();
    for _ in 0..LOG_PAGE_ENTRIES + 5 {
        replica.run(delete_range("c", "a", "b")).unwrap();
    }
    replica.run(create_tag("c", "last", Revision::Index(replica.state.applied()))).unwrap();
    let first = log(&replica, "default", Index::MAX);
    let second = log(&replica, "default", first.next);
    assert_eq!((first.entries[0].kind(), second.next), (Kind::Tag, 0));
    let indexes: Vec<_> =
        first.entries.iter().chain(&second.entries).map(|entry| entry.index).collect();
    assert_eq!(indexes.len(), LOG_PAGE_ENTRIES + 6);
    assert!(indexes[1..].is_sorted_by(|newer, older| newer > older));
}

#[test]
fn a_tag_of_a_namespace_keeps_all_its_collections_at_one_index() {
    let mut replica = Replica::with_history(0);
    replica.run(create_with_history("d", 0)).unwrap();
    replica.edit("c", "k=1");
    replica.edit("d", "k=1");
    replica.run(tag_namespace("v1", Revision::Now)).unwrap();
    replica.edit("d", "k=2");
    replica.run(create_with_history("later", 0)).unwrap();
    replica.run_steps_after(10_000);
    let tag = || Revision::Tag(name("v1"));
    assert_eq!(replica.shown_at("d", tag()).unwrap(), "k=1");
    let cloned = replica.run(Command::clone_namespace(name("default"), name("old"), tag()));
    assert_eq!(decoded::<v1::CreateCloneResponse>(cloned).collections, 2);
    let drop =
        v1::DropTagRequest { namespace: "default".into(), tag: "v1".into(), ..Default::default() };
    replica.run(drop).unwrap();
    assert!(read::list_tags(&replica.view(), &collection("d")).unwrap().is_empty());
}

#[test]
fn a_tag_of_a_namespace_is_created_in_all_collections_or_in_none() {
    let mut replica = Replica::with_collection();
    replica.run(Command::create_collection(collection("d"))).unwrap();
    replica.run(create_tag("d", "v1", Revision::Now)).unwrap();
    assert_refused(replica.run(tag_namespace("v1", Revision::Now)), Code::AlreadyExists);
    assert!(read::list_tags(&replica.view(), &collection("c")).unwrap().is_empty());
    assert!(read::list_tags(&replica.view(), &name("default")).unwrap().is_empty());
}

#[test]
#[ignore = "slow: make test-all"]
fn imports_do_not_displace_the_entries_of_owners() {
    let mut replica = Replica::with_history(60_000);
    let before = replica.put("k", "old");
    replica.put("k", "new");
    replica.run(Command::restore(&collection("c"), Revision::Index(before), 0)).unwrap();
    let first_import = replica.import("first", "", Note::default()).unwrap();
    for key in 1..LOG_ENTRIES_MAX {
        replica.import(&key.to_string(), "", Note::default()).unwrap();
        replica.write_batch();
    }
    let oldest = log(&replica, "default/c", first_import + 1).entries;
    assert_eq!(oldest.iter().map(v1::LogEntry::kind).collect::<Vec<_>>(), [Kind::Restore]);
}

#[test]
fn routine_deletions_leave_the_log_with_the_history() {
    let mut replica = Replica::with_history(60_000);
    replica.import("k", "1", Note::default()).unwrap();
    for _ in 0..20 {
        replica.run(delete_range("c", "a", "b")).unwrap();
        replica.clock_ms += 25_000;
    }
    let kinds = Vec::from_iter(
        log(&replica, "default/c", Index::MAX).entries.iter().map(v1::LogEntry::kind),
    );
    assert_eq!(kinds, [Kind::Delete, Kind::Delete, Kind::Delete, Kind::Import]);
}

#[test]
#[ignore = "slow: make test-all"]
fn the_floor_of_a_log_follows_its_oldest_entry_past_pruned_and_evicted_ones() {
    for (deletions, pause_ms) in [(20, 25_000), (LOG_ENTRIES_MAX + 20, 0)] {
        let mut replica = Replica::with_history(60_000);
        for _ in 0..deletions {
            replica.run(delete_range("c", "a", "b")).unwrap();
            replica.write_batch();
            replica.clock_ms += pause_ms;
        }
        let rows = LOG.scan().all(&replica.view()).unwrap();
        let oldest = rows.last().unwrap().0.1.0;
        assert_eq!(rows.len() as u64, if pause_ms > 0 { 3 } else { LOG_ENTRIES_MAX });
        assert_eq!(rows[0].1.floor, oldest - 1);
    }
}

#[test]
fn a_drop_is_in_the_log_of_its_name_until_it_is_collected() {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", "a=1 b=1");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    for scope in ["default", "default/c"] {
        let [entry] = &log(&replica, scope, Index::MAX).entries[..] else { panic!("{scope}") };
        let shown = (entry.kind(), entry.changed, entry.undo_unix_ms);
        assert_eq!(shown, (Kind::Drop, 2, Some(FOUNDED_MS + 60_000)));
    }
    replica.run_steps_after(70_000);
    assert_eq!(log(&replica, "default", Index::MAX).entries, []);
}
