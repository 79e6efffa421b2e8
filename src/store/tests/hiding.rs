//! Reads, writes and watches agree on the records that the time of day hides.

use bytes::Bytes;
use ratoon_model::kv::View;
use ratoon_model::types::UnixTime;
use ratoon_store::read::{self, ScanBudget};
use ratoon_testkit::feeds::{self, Watch};
use ratoon_testkit::*;
use ratoon_watches::feed;

use super::clock::{Clocks, at_level_4};

const TTL_MS: u64 = 600_000;
const NIGHT_MS: u64 = 12 * 3_600_000;

/// `c` has `a`, and `x` with a TTL. `d` is its clone.
fn with_code() -> Replica {
    let mut replica = Replica::with_history(3_600_000);
    replica.edit("c", "a=1");
    replica.run(expiring("c", "x", TTL_MS)).unwrap();
    replica.run(clone_now("c", "d")).unwrap();
    replica
}

/// Whether each kind of read of the present returns `x`.
fn reads_of(view: &dyn View, name: &str) -> Vec<bool> {
    let name = collection(name);
    let mut found = Vec::new();
    for revision in [Revision::Now, Revision::Within(1_000)] {
        found.push(read::get(view, &name, b"x", &revision).unwrap().is_some());
    }
    let (records, _) = read::multi_get(view, &name, &["x".into()], &Revision::Now, false).unwrap();
    found.push(!records.is_empty());

    for show in [ScanShow::Records, ScanShow::Keys, ScanShow::Count] {
        let options = ScanOptions { show, prefix: "x".into(), ..ScanOptions::default() };
        let page = read::scan(view, &name, &options).unwrap();
        found.push(page.count > 0 || !page.records.is_empty());
    }

    let scope = Scope::from(&name);
    for is_latest in [false, true] {
        let mut cursor = feed::start_watch(view, &scope, &Revision::Now, true).unwrap();
        let size = ScanBudget { rows: 100, bytes: 10_000 };
        let events = feed::watch(view, &scope, &mut cursor, is_latest, size).unwrap().events;
        found.push(events.iter().any(|event| feeds::shown(event).starts_with("x=")));
    }
    found
}

#[track_caller]
fn assert_all_reads(view: &dyn View, is_found: bool) {
    for name in ["c", "d"] {
        assert_eq!(reads_of(view, name), [is_found; 8], "{name}");
    }
}

#[test]
fn no_read_returns_a_record_after_its_deadline_although_no_entry_follows() {
    let replica = with_code();
    assert_all_reads(&*replica.view_after(TTL_MS - 1), true);
    let late = replica.view_after(TTL_MS);
    assert_all_reads(&*late, false);

    let last = Revision::Index(replica.state.applied());
    let record = read::get(&*late, &collection("c"), b"x", &last).unwrap().unwrap();
    let until = |revision| read::hidden_until(&*late, &collection("c"), revision).unwrap();
    assert_eq!(record.expires_unix_ms, Some(until(&Revision::Now).as_millis()));
    assert_eq!(until(&last), UnixTime::ZERO);
}

#[test]
fn no_read_returns_a_record_after_a_step_and_all_do_after_its_correction() {
    let mut replica = with_code();
    replica.run(create_tag("c", "evening", Revision::Now)).unwrap();
    replica.go_ahead(NIGHT_MS);
    assert_all_reads(&replica.view(), false);

    replica.run(create_tag("c", "morning", Revision::Now)).unwrap();
    replica.run(clone_now("c", "new")).unwrap();
    replica.run(clone_at("c", "old", Revision::Tag(name("evening")))).unwrap();
    let at = |tag| replica.value_at("x", Revision::Tag(name(tag))).unwrap().is_some();
    assert!(at("evening") && !at("morning"));
    replica.assert_shows("new", "a=1");
    assert!(replica.shown("old").contains("x="));

    replica.run(Command::materialize_collection(collection("d"), true)).unwrap();
    replica.run_steps();
    replica.go_back(NIGHT_MS);
    assert_all_reads(&replica.view(), true);
    assert!(replica.shown("new").contains("x="));
}

#[test]
fn all_pages_of_a_scan_have_the_time_of_the_first() {
    let mut replica = with_code();
    replica.edit("c", "b=1");
    replica.run(expiring("c", "y", 2 * TTL_MS)).unwrap();
    let scan = |ms, cursor| {
        let options = ScanOptions { limit: 1, cursor, ..ScanOptions::default() };
        read::scan(&*replica.view_after(ms), &collection("c"), &options)
    };

    let mut page = scan(TTL_MS, Bytes::new()).unwrap();
    assert_refused(scan(0, page.cursor.slice(..9)), Code::CursorInvalid);
    let mut keys = vec![page.records[0].key.clone()];
    while !page.cursor.is_empty() {
        page = scan(3 * TTL_MS, page.cursor).unwrap();
        keys.extend(page.records.iter().map(|record| record.key.clone()));
    }
    assert_eq!(keys, ["a", "b", "y"]);
}

#[test]
fn a_write_treats_a_hidden_record_as_absent() {
    let mut hidden = Replica::with_collection();
    let old = Action::Put {
        value: "7".into(),
        content_type: String::new(),
        expiry: Expiry::AfterMs(TTL_MS),
    };
    hidden.write(vec![write("x", Condition::Always, old)]).unwrap();
    let version = hidden.state.applied();
    hidden.go_ahead(NIGHT_MS);

    for condition in [Condition::Present, Condition::Version(version)] {
        let result = hidden.fork().write(vec![write("x", condition, put_action("1"))]);
        assert_refused(result, Code::ConditionFailed);
    }

    for (action, expected) in [
        (put_action("1"), "x=1"),
        (Action::Increment { by: 1, expiry: Expiry::Never }, "x=1"),
        (Action::Patch { patch: "{}".into() }, "x={}"),
        (Action::Delete, ""),
    ] {
        let mut replica = hidden.fork();
        let response = replica.write(vec![write("x", Condition::Absent, action)]).unwrap();
        assert_eq!(existed(&response), [false]);
        replica.assert_shows("c", expected);
        // Neither the old value nor its deadline returns.
        replica.go_back(NIGHT_MS);
        replica.assert_shows("c", expected);
        replica.pass(TTL_MS);
        replica.assert_shows("c", expected);
    }
}

#[test]
fn at_level_4_a_write_sees_a_hidden_record_as_a_node_of_0_5_does() {
    let mut replica = at_level_4();
    replica.run(expiring("c", "x", TTL_MS)).unwrap();
    replica.go_ahead(NIGHT_MS);
    replica.write(vec![write("x", Condition::Present, Action::Check)]).unwrap();
}

#[test]
fn a_watch_reports_what_a_step_hides_and_what_its_correction_returns() {
    for (scope, is_latest) in [("default/c", false), ("default/c", true), ("default/d", false)] {
        let mut replica = with_code();
        let mut watch = Watch { is_latest, ..Watch::now(&replica, scope) };
        replica.go_ahead(NIGHT_MS);
        assert_eq!(watch.poll(&replica).unwrap(), "x expired");
        replica.go_back(NIGHT_MS);
        assert_eq!(watch.poll(&replica).unwrap(), "x={\"v\":1}");

        // The planner commits a time as soon as the rest of the TTL has passed.
        replica.go_ahead(TTL_MS / 2);
        replica.run_steps_after(TTL_MS / 4);
        assert_eq!(watch.poll(&replica).unwrap(), "");
        replica.run_steps_after(TTL_MS / 4);
        assert_eq!(watch.poll(&replica).unwrap(), "x expired");
        assert!(replica.run_steps_after(TTL_MS / 4).is_empty(), "the cluster is idle again");
        replica.pass(TTL_MS);
        assert_eq!(watch.poll(&replica).unwrap(), "");
    }
}
