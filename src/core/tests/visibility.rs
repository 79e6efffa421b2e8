//! The version and the time that clients see, for each way in which a record can get to a key.

use prost::Message;
use ratoon_api::files::File;
use ratoon_branches::tables::MERGES;
use ratoon_core::FEATURES;
use ratoon_mirrors::messages::PageRequest;
use ratoon_model::proto::{loaded_to, v1};
use ratoon_model::types::{ClusterTime, UnixTime};
use ratoon_store::Planner;
use ratoon_store::read::{self, ScanBudget};
use ratoon_store::tables::PUBLICATIONS;
use ratoon_testkit::replications::{fetch, start};
use ratoon_testkit::*;

const HOUR_MS: u64 = 3_600_000;
const FORGOTTEN_MS: u64 = 1_000 * HOUR_MS;
const KEYS: [&str; 3] = ["a", "b", "c"];

/// Brings the files of `c` to another collection, whose name it returns.
type Way = fn(&mut Replica) -> &'static str;

const WAYS: [(&str, Way); 13] = [
    ("put", |replica| {
        put_files(replica, "t", "wanted");
        "t"
    }),
    ("small merge", |replica| merge(replica, 0)),
    ("large merge", |replica| merge(replica, 1)),
    ("small reset", |replica| reset(replica, 0)),
    ("large reset", |replica| reset(replica, 1)),
    ("load", load),
    ("mirror", |replica| replication(replica, start("m", "c", 0))),
    ("fetch", |replica| replication(replica, fetch("m", 0))),
    ("clone", |replica| {
        replica.run(clone_now("c", "new")).unwrap();
        "new"
    }),
    ("rename", |replica| {
        replica.run(rename("t", "retired")).unwrap();
        replica.run(rename("c", "t")).unwrap();
        "t"
    }),
    ("restore", |replica| {
        replica.run(Command::drop_collection(collection("c"))).unwrap();
        replica.run(restore_dropped("c")).unwrap();
        "c"
    }),
    ("added by a merge", add_by_merge),
    ("clone of that", |replica| {
        let added = add_by_merge(replica);
        replica.run(clone_now(added, "new")).unwrap();
        "new"
    }),
];

/// It claims to have been uploaded long ago.
fn file(content: &'static str) -> Action {
    let size = content.len() as u64;
    File { size, inline: content.into(), modified_unix_ms: 1, ..File::default() }.put()
}

fn put_files(replica: &mut Replica, name: &str, content: &'static str) {
    for key in KEYS {
        replica.run(write_to(name, write(key, Condition::Always, file(content)))).unwrap();
    }
}

fn prepared() -> Replica {
    let mut replica = Replica::with_collection();
    put_files(&mut replica, "c", "wanted");
    replica.run(Command::create_collection(collection("t"))).unwrap();
    put_files(&mut replica, "t", "other");
    replica.clock_ms += 1_000;
    replica
}

/// Time passes before each of its steps.
fn run_slowly(replica: &mut Replica, command: Command) {
    replica.clock_ms += 1_000;
    replica.run(command).unwrap();
    let began = replica.state.applied();
    while MERGES.scan().first(&replica.view()).unwrap().is_some() {
        replica.clock_ms += 1_000;
        replica.advance_merge(began, 1);
    }
}

fn merge(replica: &mut Replica, step_rows: u32) -> &'static str {
    replica.run(clone_now("t", "branch")).unwrap();
    put_files(replica, "branch", "wanted");
    run_slowly(replica, Command::merge_clone(collection("branch"), OnConflict::Refuse, step_rows));
    "t"
}

fn reset(replica: &mut Replica, step_rows: u32) -> &'static str {
    let before = Revision::Index(replica.state.applied());
    put_files(replica, "c", "other");
    run_slowly(replica, Command::restore(&collection("c"), before, step_rows));
    "c"
}

fn load(replica: &mut Replica) -> &'static str {
    let collection = Some((&collection("t")).into());
    replica
        .run(v1::BeginLoadRequest { collection, idle_ms: 10_000, ..Default::default() })
        .unwrap();
    let began_index = replica.state.applied();
    let run = loaded_to(vec![("a".into(), file("wanted"))]).unwrap();
    replica.run(v1::LoadRequest { namespace: "default".into(), began_index, ..run }).unwrap();
    replica.clock_ms += 1_000;
    let namespace = "default".into();
    replica
        .run(v1::EndLoadRequest { namespace, began_index, records: 1, ..Default::default() })
        .unwrap();
    "t"
}

fn replication(replica: &mut Replica, start: Command) -> &'static str {
    let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
    replica.run(Command::set_remote(remote, false)).unwrap();
    replica.run(start).unwrap();
    while replica.shown_at("m", Revision::Now).is_err() {
        receive_one_row(replica);
    }
    "m"
}

fn receive_one_row(replica: &mut Replica) {
    replica.clock_ms += 1_000;
    let request = PageRequest { page_bytes: 1, ..replica.replication("m").1.unwrap() };
    for preparation in ratoon_mirrors::prepare(
        &replica.view(),
        &request,
        ClusterTime::from_millis(replica.clock_ms),
    )
    .unwrap()
    {
        replica.run(preparation.command).unwrap();
    }
    let pages = ratoon_mirrors::state::read_pages(
        &replica.view(),
        FEATURES,
        &request,
        ClusterTime::from_millis(replica.clock_ms),
    )
    .unwrap();
    replica.receive("m", &pages[0].encode_to_vec()).unwrap();
}

fn add_by_merge(replica: &mut Replica) -> &'static str {
    let source = "default".into();
    let target = "branch".into();
    replica.run(v1::CreateCloneRequest { source, target, ..Default::default() }).unwrap();
    replica.run(Command::create_collection(collection("branch/added"))).unwrap();
    put_files(replica, "branch/added", "other");
    put_files(replica, "branch/added", "wanted");
    run_slowly(
        replica,
        Command::merge_with(&"branch".parse().unwrap(), &MergeOptions::default(), 0),
    );
    "added"
}

fn get(replica: &Replica, name: &str, key: &str, revision: Revision) -> Option<Record> {
    read::get(&replica.view(), &collection(name), key.as_bytes(), &revision).unwrap()
}

/// That of the key `a`.
fn current(replica: &Replica, name: &str) -> Record {
    get(replica, name, "a", Revision::Now).unwrap()
}

fn modified_ms(replica: &Replica, name: &str) -> u64 {
    let record = current(replica, name);
    read::modified_at(&replica.view(), &collection(name), &Revision::Now, &record)
        .unwrap()
        .as_millis()
}

#[test]
fn every_version_shown_works_in_reads_conditions_and_resets() {
    for (way, bring) in WAYS {
        let mut replica = prepared();
        let name = bring(&mut replica);
        let record = current(&replica, name);
        assert_eq!(record.file().unwrap().inline, "wanted", "{way}");
        assert_eq!(history_of(&replica, name, "a")[0].record.as_ref(), Some(&record), "{way}");
        if way == "mirror" {
            continue;
        }
        let mistake = write("a", Condition::Version(record.version), put_action("mistake"));
        replica.run(write_to(name, mistake)).expect(way);
        replica
            .run(Command::restore(&collection(name), Revision::Index(record.version), 0))
            .expect(way);
        assert_eq!(current(&replica, name).value, record.value, "{way}");
    }
}

#[test]
fn the_history_of_an_added_collection_shows_no_value_that_had_expired_before_the_merge() {
    let mut replica = Replica::with_collection();
    let (source, target) = ("default".into(), "branch".into());
    replica.run(v1::CreateCloneRequest { source, target, ..Default::default() }).unwrap();
    replica.run(Command::create_collection(collection("branch/added"))).unwrap();
    replica.run(expiring("branch/added", "early", 500)).unwrap();
    replica.run(expiring("branch/added", "late", HOUR_MS)).unwrap();
    let merge = Command::merge_with(&"branch".parse().unwrap(), &MergeOptions::default(), 0);
    run_slowly(&mut replica, merge);
    let has_value = |key| history_of(&replica, "added", key).iter().any(|it| it.record.is_some());
    assert_eq!([has_value("early"), has_value("late")], [false, true]);
}

#[test]
fn a_key_is_as_new_as_the_entry_that_made_its_record_visible() {
    for (way, bring) in WAYS {
        let mut replica = prepared();
        let name = bring(&mut replica);
        assert_eq!(modified_ms(&replica, name), replica.state.time().unix.as_millis(), "{way}");
    }
}

#[test]
fn versions_and_times_outlast_the_history_and_a_materialization() {
    for (way, bring) in WAYS {
        let mut replica = prepared();
        let name = bring(&mut replica);
        let shown = |replica: &Replica| (current(replica, name), modified_ms(replica, name));
        let before = shown(&replica);
        replica.planner = Planner::new(SMALL);
        replica.run(Command::materialize_collection(collection(name), true)).unwrap();
        replica.run_steps_after(FORGOTTEN_MS);
        replica.run_steps_after(FORGOTTEN_MS);
        assert_eq!(shown(&replica), before, "{way}");
    }
}

#[test]
fn the_time_of_a_key_advances_after_the_clock_was_set_back() {
    for (way, bring) in WAYS.into_iter().filter(|(way, _)| *way != "mirror") {
        let mut replica = prepared();
        let name = bring(&mut replica);
        replica.run(Command::step_clock(-10_000, false)).unwrap();
        for _ in 0..12 {
            let before_ms = modified_ms(&replica, name);
            replica.clock_ms += 2_000;
            replica.edit(name, "a=1 a=2 a=3");
            assert!(modified_ms(&replica, name) > before_ms, "{way}");
        }
        let now = replica.state.time().unix;
        assert_eq!(modified_ms(&replica, name), now.as_millis(), "{way}: the clock has caught up");
    }
}

#[test]
fn an_earlier_version_keeps_its_time_after_a_truncation_and_a_rename() {
    let mut replica = prepared();
    let record = current(&replica, "c");
    replica.run(truncate("c")).unwrap();
    replica.run(rename("c", "new")).unwrap();
    let view = replica.view();
    let published = read::published_at(&view, &collection("new"), &Revision::Now, &record);
    assert_eq!(published.unwrap(), UnixTime::from_millis(FOUNDED_MS));
}

#[test]
fn a_mirror_shows_no_value_that_it_has_replaced_before_publishing() {
    let mut replica = prepared();
    replication(&mut replica, start("m", "c", 0));
    let scope = Scope::from(&collection("m"));
    let mut cursor =
        ratoon_watches::start_watch(&replica.view(), &scope, &Revision::Now, false).unwrap();
    replica.edit("c", "a=unseen b=1");
    receive_one_row(&mut replica);
    replica.edit("c", "a=2");
    replica.follow("m").unwrap();
    assert_eq!(history_of(&replica, "m", "a").len(), 2);
    let size = ScanBudget { rows: 10, bytes: 1_000 };
    let events =
        ratoon_watches::watch(&replica.view(), &scope, &mut cursor, false, size).unwrap().events;
    let records: Vec<_> = events.into_iter().map(|event| event.record).collect();
    assert_eq!(records, ["a", "b"].map(|key| get(&replica, "m", key, Revision::Now)));
}

#[test]
fn a_mirror_keeps_no_publication_for_a_page_that_is_published_at_once() {
    let mut replica = prepared();
    replication(&mut replica, start("m", "c", 0));
    let publications = |replica: &Replica| PUBLICATIONS.scan().all(&replica.view()).unwrap();
    let before = publications(&replica);
    replica.edit("c", "a=2");
    replica.follow("m").unwrap();
    assert_eq!(history_of(&replica, "m", "a").len(), 2);
    assert_eq!(publications(&replica), before);
}
