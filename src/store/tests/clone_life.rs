//! Clones of earlier revisions: contents, expiry, and garbage collection.

use bytes::Bytes;
use ratoon_model::types::ShownTime;
use ratoon_store::read::{self, describe};
use ratoon_testkit::*;

fn records(replica: &mut Replica, name: &str, revision: Revision) -> Vec<Record> {
    let options = ScanOptions { revision, ..ScanOptions::default() };
    read::scan(&replica.view(), &collection(name), &options).unwrap().records
}

/// Writes, deletes and expires records for a minute.
fn busy_minute(replica: &mut Replica, minute: u64) {
    for round in 0..20 {
        replica.clock_ms += 3_000;
        let value = format!("{minute}-{round}");
        replica.put("often", &value);
        replica.put(&format!("k{}", round % 7), &value);
        replica.run(expiring("c", &format!("t{}", round % 5), 1_000 * (round + 1))).unwrap();
        replica.run(delete_from("c", &format!("k{}", (round + 3) % 7))).unwrap();
    }
    replica.run(delete_range("c", "k0", "k2")).unwrap();
}

#[test]
fn a_clone_of_an_earlier_revision_has_exactly_the_records_of_that_revision() {
    let mut replica = Replica::with_collection();
    busy_minute(&mut replica, 0);
    replica.run(expiring("c", "long", 1_000_000)).unwrap();
    replica.clock_ms += 500;
    replica.put("last", "of then");
    let then = replica.clock_ms;
    let there = records(&mut replica, "c", Revision::Now);
    assert!(there.iter().filter(|record| record.expires_unix_ms.is_some()).count() > 3);
    replica.clock_ms += 1;
    for minute in 1..=10 {
        busy_minute(&mut replica, minute);
    }
    assert!(replica.clock_ms - then > 600_000);
    replica.run(clone_at("c", "d", Revision::Time(then))).unwrap();
    let layer = replica.layer_of("c");
    let shift = replica.clock_ms - then;
    // The remaining TTL is the same as at that revision.
    let expected: Vec<Record> = there
        .iter()
        .cloned()
        .map(|record| {
            let expires_unix_ms = record.expires_unix_ms.map(|time| time + shift);
            Record { expires_unix_ms, ..record }
        })
        .collect();
    assert_eq!(records(&mut replica, "d", Revision::Now), expected);
    assert_eq!(records(&mut replica, "c", Revision::Time(then)), there, "a read shows the same");
    for record in &there {
        let got = read::get(&replica.view(), &collection("c"), &record.key, &Revision::Time(then));
        assert_eq!(got.unwrap().as_ref(), Some(record));
    }
    // From now on only the clone retains that revision.
    replica.run(set_history("c", 0)).unwrap();
    assert!(replica.collect(layer) > 500);
    assert_eq!(records(&mut replica, "d", Revision::Now), expected);
    // A record that had a second left expires after a second in the clone.
    let first = expected.iter().filter_map(|record| record.expires_unix_ms).min().unwrap();
    replica.clock_ms = first;
    replica.put("tick", "");
    let left = records(&mut replica, "d", Revision::Now);
    let alive = |record: &&Record| record.expires_unix_ms.is_none_or(|time| time > first);
    assert_eq!(left, expected.iter().filter(alive).cloned().collect::<Vec<_>>());
    assert!(left.len() < expected.len());
}

#[test]
fn the_refusal_of_a_revision_below_the_gc_horizon_names_the_horizon() {
    let mut replica = Replica::with_collection();
    let gone = replica.put("a", "gone");
    let gone_ms = replica.clock_ms;
    replica.clock_ms += 10;
    let horizon = replica.put("a", "horizon");
    let horizon_ms = replica.clock_ms;
    replica.clock_ms += 3_600_000 - 1;
    replica.put("a", "now");
    let layer = replica.layer_of("c");
    replica.collect(layer);
    let named = [format!("index {horizon}"), ShownTime(horizon_ms).to_string()];
    for revision in [Revision::Index(gone), Revision::Time(gone_ms)] {
        let read = read::get(&replica.view(), &collection("c"), b"a", &revision);
        let refusals =
            [replica.run(clone_at("c", "d", revision)).unwrap_err(), read.unwrap_err().into()];
        for failure in refusals {
            assert_eq!(failure.code, Code::BelowGcHorizon);
            for part in &named {
                assert!(failure.message.contains(part), "{failure}");
            }
        }
    }
    let info = describe::describe(&replica.view(), &collection("c")).unwrap();
    assert_eq!((info.gc_horizon_index, info.gc_horizon_unix_ms), (horizon, horizon_ms));
    replica.run(clone_at("c", "d", Revision::Index(horizon))).unwrap();
    replica.assert_shows("d", "a=horizon");
}

#[test]
fn a_read_before_all_known_commit_times_names_the_gc_horizon() {
    let mut replica = Replica::with_history(0);
    replica.run(Command::create_collection(collection("idle"))).unwrap();
    let gone_ms = replica.clock_ms;
    for _ in 0..5 {
        replica.clock_ms += 3_600_000;
        replica.put("a", "x");
    }
    let layer = replica.layer_of("c");
    replica.collect(layer);
    let trim = TrimTimes { to_ms: replica.clock_ms };
    replica.run(trim).unwrap();
    let info = describe::describe(&replica.view(), &collection("c")).unwrap();
    let revision = Revision::Time(gone_ms);
    let read = read::get(&replica.view(), &collection("c"), b"a", &revision).unwrap_err();
    for failure in [read.into(), replica.run(clone_at("c", "d", revision)).unwrap_err()] {
        assert_eq!(failure.code, Code::BelowGcHorizon);
        assert!(failure.message.contains(&format!("index {}", info.gc_horizon_index)), "{failure}");
    }
}

#[test]
fn each_layer_below_a_clone_has_its_own_shift_of_expiry() {
    let mut replica = Replica::with_collection();
    replica.run(expiring("c", "k", 1_000)).unwrap();
    let then = replica.state.applied();
    let created_ms = replica.clock_ms;
    replica.clock_ms += 300;
    replica.run(put_to("c", "tick", "")).unwrap();
    replica.run(clone_at("c", "d", Revision::Index(then))).unwrap();
    replica.run(expiring("d", "own", 1_000)).unwrap();
    let middle = replica.state.applied();
    let middle_ms = replica.clock_ms;
    replica.clock_ms += 400;
    replica.edit("d", "tick=");
    replica.run(clone_at("d", "e", Revision::Index(middle))).unwrap();
    let expiries: Vec<(Bytes, Option<u64>)> = records(&mut replica, "e", Revision::Now)
        .into_iter()
        .map(|record| (record.key, record.expires_unix_ms))
        .collect();
    let expected = [("k", created_ms + 1_000 + 300 + 400), ("own", middle_ms + 1_000 + 400)];
    assert_eq!(expiries, expected.map(|(key, time)| (Bytes::from(key), Some(time))));
}

#[test]
fn a_clone_below_the_gc_horizon_is_possible_at_a_tagged_index() {
    let mut replica = Replica::with_history(0);
    let then = replica.put("a", "then");
    let revision = Revision::Index(then);
    replica.run(create_tag("c", "t", revision)).unwrap();
    for value in ["1", "2", "3"] {
        replica.put("a", value);
        let layer = replica.layer_of("c");
        replica.collect(layer);
    }
    replica.run(clone_at("c", "by-tag", Revision::Tag(name("t")))).unwrap();
    replica.run(clone_at("c", "by-index", Revision::Index(then))).unwrap();
    assert_refused(
        replica.run(clone_at("c", "between", Revision::Index(then + 2))),
        Code::BelowGcHorizon,
    );
    replica.run(drop_tag("c", "t")).unwrap();
    let layer = replica.layer_of("c");
    replica.collect(layer);
    replica.assert_shows("by-tag", "a=then");
    replica.assert_shows("by-index", "a=then");
}

#[test]
fn a_clone_of_a_clone_sees_every_layer_as_of_the_same_revision() {
    let mut replica = Replica::with_records();
    let before = replica.state.applied();
    replica.put("b", "2");
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "a=d1");
    let middle = replica.state.applied();
    replica.edit("d", "a=d2 c-");
    replica.put("c", "source only");
    replica.run(clone_at("d", "e", Revision::Index(middle))).unwrap();
    replica.run(clone_at("d", "f", Revision::Index(before))).unwrap();
    replica.assert_shows("e", "a=d1 b=2 c=1");
    replica.assert_shows("f", "a=1 b=1 c=1");
}

#[test]
fn shifts_of_expiry_add_up_over_clones() {
    let mut replica = Replica::with_collection();
    replica.run(expiring("c", "k", 1_000)).unwrap();
    let mut last = "c".to_owned();
    for number in 0..3 {
        // Each clone shows the previous one as of 700 ms earlier.
        let then = replica.state.applied();
        replica.clock_ms += 700;
        replica.run(put_to("c", "tick", "")).unwrap();
        let next = format!("d{number}");
        replica.run(clone_at(&last, &next, Revision::Index(then))).unwrap();
        let record = records(&mut replica, &next, Revision::Now).remove(0);
        assert_eq!(record.expires_unix_ms, Some(replica.clock_ms + 1_000), "{next}");
        last = next;
    }
    // A patch copies the record with the expiry that the clone shows.
    replica.run(patch_in(&last, "k", "{\"w\":2}")).unwrap();
    let record = records(&mut replica, &last, Revision::Now).remove(0);
    assert_eq!(record.expires_unix_ms, Some(replica.clock_ms + 1_000));
    assert_eq!(&record.value[..], br#"{"v":1,"w":2}"#);
}

#[test]
fn a_clone_supports_counts_batches_and_range_deletions() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    let of_clone = |write: Write| Write { collection: collection("d"), ..write };
    let writes = vec![of_clone(put("a", "2")), of_clone(delete("b")), put("z", "source")];
    replica.run(Command::write(WriteBatch { writes })).unwrap();
    let count = |replica: &mut Replica| {
        let options = ScanOptions { show: ScanShow::Count, ..ScanOptions::default() };
        read::scan(&replica.view(), &collection("d"), &options).unwrap().count
    };
    assert_eq!(count(&mut replica), 2);
    let info = describe::describe(&replica.view(), &collection("d")).unwrap();
    assert_eq!((info.records, info.inexact), (2, false));
    replica.run(delete_range("d", "b", "")).unwrap();
    assert_eq!(count(&mut replica), 1);
    replica.run(truncate("d")).unwrap();
    assert_eq!(count(&mut replica), 0);
    replica.assert_shows("c", "a=1 b=1 c=1 z=source");
}
