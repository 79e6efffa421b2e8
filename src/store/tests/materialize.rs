//! Materialization: the content of the clone, the space that it frees, and interruptions.

use ratoon_integrity::content_digest;
use ratoon_model::kv::Family;
use ratoon_model::limits::CLONE_DEPTH_MAX;
use ratoon_model::proto::v1;
use ratoon_store::Planner;
use ratoon_store::read::{self, describe};
use ratoon_store::stored::Layer;
use ratoon_store::tables::{self, LAYERS};
use ratoon_testkit::*;

fn materialize(name: &str, wanted: bool) -> Command {
    Command::materialize_collection(collection(name), wanted)
}

fn layer(replica: &Replica, name: &str) -> Layer {
    LAYERS.get(&replica.view(), &replica.layer_of(name)).unwrap().unwrap()
}

/// `default/c` with the keys 00 to 19, all 1, and its clone `d`, which has changed some.
fn with_clone() -> Replica {
    let mut replica = Replica::with_collection();
    replica.planner = Planner::new(SMALL);
    for key in 0..20 {
        replica.put(&format!("{key:02}"), "1");
    }
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "03=own 04-");
    replica.run(delete_range("d", "10", "12")).unwrap();
    replica.edit("d", "zz=new");
    replica
}

#[test]
fn a_materialized_clone_is_unchanged_and_independent_of_its_source() {
    let mut replica = with_clone();
    let expected = replica.shown("d");
    assert_refused(replica.run(Command::drop_collection(collection("c"))), Code::HasDependants);
    let begun = replica.run(materialize("d", true)).unwrap();
    assert!(begun.decode::<v1::MaterializeCollectionResponse>().unwrap().under_way);
    let mut steps = 0;
    while replica.one_step().is_some() {
        steps += 1;
        replica.assert_shows("d", &expected);
    }
    assert!(steps > 5, "20 records are copied in {steps} steps of 4");
    let info = describe::describe(&replica.view(), &collection("d")).unwrap();
    assert_eq!((info.depth, info.copied_records), (0, None));
    assert!(info.origin.is_some(), "the origin is kept");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.run_steps_after(2 * 3_600_000);
    let layers = LAYERS.scan().all(&replica.view()).unwrap();
    assert_eq!(layers.len(), 1, "nothing is left of the source");
    replica.assert_shows("d", &expected);
    assert_eq!(replica.rows(Family::Records).len(), expected.split(' ').count());
    let again = replica.run(materialize("d", true)).unwrap();
    assert!(!again.decode::<v1::MaterializeCollectionResponse>().unwrap().under_way);
}

#[test]
fn writes_to_the_source_do_not_affect_a_materialization() {
    let mut replica = with_clone();
    let expected = replica.shown("d");
    replica.run(materialize("d", true)).unwrap();
    let mut round = 0;
    while replica.one_step().is_some() {
        round += 1;
        for key in 0..20 {
            replica.put(&format!("{key:02}"), &format!("later {round}"));
        }
        replica.write(vec![delete("07")]).unwrap();
        replica.edit("d", "zz=new");
    }
    assert!(round > 5);
    replica.assert_shows("d", &expected);
    assert!(replica.shown("c").starts_with(&format!("00=later {round} ")));
}

#[test]
fn writes_during_a_materialization_win_over_copies() {
    let mut replica = Replica::with_records();
    replica.run(clone_now("c", "d")).unwrap();
    replica.run(materialize("d", true)).unwrap();
    replica.edit("d", "a=before");
    replica.one_step().unwrap();
    replica.edit("d", "b-");
    while replica.one_step().is_some() {}
    replica.assert_shows("d", "a=before c=1");
    // A pass deletes copies that the clone has overwritten.
    replica.run_steps_after(2 * 3_600_000);
    replica.assert_shows("d", "a=before c=1");
}

#[test]
fn the_next_leader_continues_a_materialization() {
    let mut replica = with_clone();
    let expected = replica.shown("d");
    replica.run(materialize("d", true)).unwrap();
    let id = replica.layer_of("d");
    let mut steps = 0;
    let mut copied = 0;
    while replica.one_step().is_some() {
        steps += 1;
        let copies = layer(&replica, "d").copies;
        assert!(copies.records >= copied || copies.complete);
        copied = copies.records;
        for from in ["", "00", "08"] {
            let before = layer(&replica, "d");
            if before.copies.next_key.as_deref() != Some(from.as_bytes()) {
                let step = CopyBelow { layer: id.0, from: from.into(), to: "09".into() };
                replica.run(Command::CopyBelow(step)).unwrap();
                assert_eq!(layer(&replica, "d"), before);
            }
        }
    }
    assert!(steps < 12, "the materialization began again: {steps} steps");
    assert!(layer(&replica, "d").copies.complete);
    replica.assert_shows("d", &expected);
}

#[test]
fn no_copies_remain_of_a_cancelled_materialization() {
    let mut replica = with_clone();
    let expected = replica.shown("d");
    let own = layer(&replica, "d").stored;
    replica.run(materialize("d", true)).unwrap();
    for _ in 0..3 {
        replica.one_step().unwrap();
    }
    assert!(layer(&replica, "d").copies.records > 0);
    replica.run(materialize("d", false)).unwrap();
    replica.run_steps_after(6_000);
    let left = layer(&replica, "d");
    assert_eq!((left.copies.records, left.stored.versions), (0, own.versions));
    assert_eq!(left.stored.bytes, own.bytes);
    replica.assert_shows("d", &expected);
    let nothing = replica.run(materialize("d", false)).unwrap();
    assert!(!nothing.decode::<v1::MaterializeCollectionResponse>().unwrap().under_way);
    replica.run(materialize("d", true)).unwrap();
    replica.run_steps();
    assert_eq!(layer(&replica, "d").below, []);
    replica.assert_shows("d", &expected);
}

#[test]
fn a_pass_removes_incomplete_copies_and_the_materialization_restarts() {
    let mut replica = with_clone();
    let expected = replica.shown("d");
    replica.run(materialize("d", true)).unwrap();
    for _ in 0..3 {
        replica.one_step().unwrap();
    }
    let id = replica.layer_of("d");
    // A leader may propose a pass before it has applied `materialize`.
    assert!(replica.collect(id) > 0);
    replica.assert_shows("d", &expected);
    replica.run_steps();
    assert!(layer(&replica, "d").copies.complete);
    replica.assert_shows("d", &expected);
}

#[test]
fn truncating_or_dropping_a_clone_interrupts_its_materialization() {
    for truncates in [true, false] {
        let mut replica = with_clone();
        let expected = replica.shown("d");
        let id = replica.layer_of("d");
        replica.run(materialize("d", true)).unwrap();
        replica.one_step().unwrap();
        let end = if truncates { truncate("d") } else { drop_with("d", Dependants::Refuse) };
        replica.run(end).unwrap();
        replica.run_steps();
        let old: Layer = LAYERS.get(&replica.view(), &id).unwrap().unwrap();
        assert!(!old.below.is_empty() && !old.copies.complete);
        if truncates {
            replica.assert_shows("d", "");
        } else {
            replica.run(restore_dropped("d")).unwrap();
            replica.run_steps();
            assert!(layer(&replica, "d").copies.complete);
            replica.assert_shows("d", &expected);
        }
    }
}

#[test]
fn copies_expire_like_their_originals() {
    let mut replica = Replica::with_collection();
    replica.run(expiring("c", "k", 1_000)).unwrap();
    replica.run(expiring("c", "short", 100)).unwrap();
    let then = replica.state.applied();
    replica.clock_ms += 700;
    replica.put("tick", "");
    replica.run(clone_at("c", "d", Revision::Index(then))).unwrap();
    let expires = replica.clock_ms + 1_000;
    replica.clock_ms += 150;
    replica.run(materialize("d", true)).unwrap();
    replica.run_steps();
    assert!(layer(&replica, "d").copies.complete);
    replica.assert_shows("d", "k={\"v\":1}");
    let record =
        read::get(&replica.view(), &collection("d"), b"k", &Revision::Now).unwrap().unwrap();
    assert_eq!(record.expires_unix_ms, Some(expires));
    // Records expire without writes.
    replica.clock_ms = expires + 5_000;
    replica.run_steps();
    replica.assert_shows("d", "");
}

#[test]
fn a_clone_of_a_materialized_clone_no_longer_reads_the_source() {
    let mut replica = Replica::with_history(0);
    for key in ["a", "b", "c"] {
        replica.put(key, "1");
    }
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "a-");
    replica.run(delete_range("d", "b", "b0")).unwrap();
    replica.run(clone_now("d", "e")).unwrap();
    replica.edit("e", "z=own");
    replica.run(clone_now("e", "f")).unwrap();
    let depths = |replica: &Replica| ["d", "e", "f"].map(|name| layer(replica, name).below.len());
    assert_eq!(depths(&replica), [1, 2, 3]);
    replica.run(materialize("d", true)).unwrap();
    replica.run_steps();
    assert_eq!(depths(&replica), [0, 1, 2]);
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    for _ in 0..3 {
        // The pass deletes the tombstones in `d` that hid records of the source.
        replica.clock_ms += 100_000;
        replica.edit("d", "c=later");
        replica.run_steps();
        let id = replica.layer_of("d");
        replica.collect(id);
    }
    replica.assert_shows("d", "c=later");
    replica.assert_shows("e", "c=1 z=own");
    replica.assert_shows("f", "c=1 z=own");
}

#[test]
fn materializing_a_clone_reduces_the_depth_of_its_clones() {
    let mut replica = Replica::with_records();
    let mut last = "c".to_owned();
    for step in 0..CLONE_DEPTH_MAX {
        let next = format!("d{step}");
        replica.run(clone_now(&last, &next)).unwrap();
        replica.run(put_to(&next, "a", &format!("{step}"))).unwrap();
        last = next;
    }
    let refused = replica.run(clone_now(&last, "deeper")).unwrap_err();
    assert_eq!(refused.code, Code::DepthExceeded);
    assert!(refused.code.usual_hint().contains("materialize"), "{refused:?}");
    replica.run(materialize(&last, true)).unwrap();
    replica.run_steps();
    replica.run(clone_now(&last, "deeper")).unwrap();
    assert_eq!(layer(&replica, "deeper").below.len(), 1);
    replica.assert_shows("deeper", &format!("a={} b=1 c=1", CLONE_DEPTH_MAX - 1));
}

#[test]
fn a_source_dropped_with_materialize_is_removed_once_its_clones_have_copies() {
    let mut replica = with_clone();
    replica.run(clone_now("d", "e")).unwrap();
    replica.run(clone_now("c", "f")).unwrap();
    let expected = ["d", "e", "f"].map(|name| replica.shown(name));
    replica.run(drop_with("c", Dependants::Materialize)).unwrap();
    assert_refused(replica.run(put_to("c", "a", "x")), Code::CollectionNotFound);
    let wanted = ["d", "e", "f"].map(|name| layer(&replica, name).copies.wanted);
    assert_eq!(wanted, [true, false, true], "e continues to read d");
    replica.run_steps();
    assert_eq!(["d", "e", "f"].map(|name| layer(&replica, name).below.len()), [0, 1, 0]);
    replica.run_steps_after(2 * 3_600_000);
    for (name, expected) in ["d", "e", "f"].iter().zip(&expected) {
        replica.assert_shows(name, expected);
    }
    assert_eq!(LAYERS.scan().all(&replica.view()).unwrap().len(), 3);
}

#[test]
fn the_history_of_a_materialized_clone_begins_with_its_creation() {
    let mut replica = Replica::with_records();
    let early = replica.state.applied();
    replica.run(clone_now("c", "d")).unwrap();
    let created = replica.state.applied();
    replica.edit("d", "a=own");
    replica.run(materialize("d", true)).unwrap();
    replica.one_step().unwrap();
    let at = |replica: &Replica, index: Index| replica.shown_at("d", Revision::Index(index));
    assert_eq!(
        at(&replica, early).unwrap(),
        "a=1 b=1 c=1",
        "the source is read until the end of the materialization"
    );
    replica.run_steps();
    assert_eq!(at(&replica, created).unwrap(), "a=1 b=1 c=1");
    let refused = at(&replica, early).unwrap_err();
    assert_eq!(refused.code, Code::BelowGcHorizon);
    assert!(refused.message.contains(&format!("index {created}")), "{refused:?}");
}

#[test]
fn a_history_lists_copied_versions_once() {
    let mut replica = Replica::with_collection();
    let versions = [replica.put("k", "1"), replica.put("k", "2")];
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("d", "k=3");
    let own = replica.state.applied();
    let listed = |replica: &Replica| -> Vec<Index> {
        let options = HistoryOptions { key: "k".into(), ..HistoryOptions::default() };
        let page = read::history(&replica.view(), &collection("d"), &options).unwrap();
        page.versions.iter().map(|version| version.version).collect()
    };
    let before = listed(&replica);
    assert_eq!(before, [own, versions[1], versions[0]]);
    replica.run(materialize("d", true)).unwrap();
    replica.one_step().unwrap();
    assert_eq!(layer(&replica, "d").copies.records, 1);
    assert_eq!(listed(&replica), before);
    replica.run_steps();
    assert_eq!(
        listed(&replica),
        [own, versions[1]],
        "the history begins with the records that the clone inherited"
    );
}

#[test]
fn copies_preserve_tagged_revisions() {
    let mut replica = with_clone();
    let expected = replica.shown("d");
    replica.run(create_tag("d", "t", Revision::Now)).unwrap();
    replica.run(materialize("d", true)).unwrap();
    replica.run_steps();
    assert!(layer(&replica, "d").copies.complete);
    for key in 0..20 {
        replica.run(put_to("d", &format!("{key:02}"), "later")).unwrap();
    }
    replica.run_steps_after(2 * 3_600_000);
    assert_eq!(replica.shown_at("d", Revision::Tag(name("t"))).unwrap(), expected);
}

#[test]
fn a_materialization_is_cancelled_if_a_copy_differs_from_its_original() {
    let mut replica = with_clone();
    let expected = replica.shown("d");
    replica.run(materialize("d", true)).unwrap();
    replica.one_step().unwrap();
    let id = replica.layer_of("d");
    let (copy, _) = tables::records(id).rows(&replica.view()).next().unwrap().unwrap();
    replica.delete_row(Family::Records, copy);
    replica.one_step().unwrap();
    assert!(!layer(&replica, "d").copies.wanted);
    replica.run_steps_after(6_000);
    replica.assert_shows("d", &expected);
    replica.run(materialize("d", true)).unwrap();
    replica.run_steps();
    assert!(layer(&replica, "d").copies.complete, "the corrupt copy was made again");
    replica.assert_shows("d", &expected);
}

#[test]
fn replicas_are_equal_at_every_step_of_a_materialization() {
    let stories = [true, false].map(|writes_each| {
        let mut replica = with_clone();
        replica.run(materialize("d", true)).unwrap();
        let id = replica.layer_of("d");
        let mut digests = Vec::new();
        for (from, to) in [("", "05"), ("05", "11"), ("11", "")] {
            let step = CopyBelow { layer: id.0, from: from.into(), to: to.into() };
            replica.run(Command::CopyBelow(step)).unwrap();
            if writes_each {
                replica.write_batch();
                digests.push(content_digest(&replica.view()).unwrap());
            }
        }
        replica.run(Command::end_copy(id, true)).unwrap();
        digests.push(content_digest(&replica.view()).unwrap());
        (digests.pop(), replica.all_rows())
    });
    assert_eq!(stories[0], stories[1]);
}
