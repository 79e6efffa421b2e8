//! Garbage collection: what a pass deletes, and what it keeps.

use proptest::prelude::*;
use ratoon_integrity::content_digest;
use ratoon_model::kv::Family;
use ratoon_model::types::{RunningTime, UnixTime};
use ratoon_store::gc::rules::{GcDecision, GcRules, KeyVersions, Version};
use ratoon_store::read::{self, describe};
use ratoon_store::stored::{Commit, Stamp, Visible};
use ratoon_testkit::*;

#[test]
fn superseded_versions_and_tombstones_are_deleted() {
    let mut replica = Replica::with_history(0);
    for round in 0..10 {
        replica.put("a", &format!("{round}"));
        replica.edit("c", "deleted=x deleted-");
    }
    let layer = replica.layer_of("c");
    assert_eq!(replica.count(Family::Records), 30);
    assert_eq!(replica.collect(layer), 29);
    assert_eq!(replica.count(Family::Records), 1);
    assert_eq!(replica.value_at("a", Revision::Now), Ok(Some("9".into())));
    assert_eq!(replica.collect(layer), 0);
}

#[test]
fn versions_are_kept_for_the_length_of_the_history() {
    let mut replica = Replica::with_collection();
    let old = replica.put("a", "old");
    replica.clock_ms += 1_000;
    let middle = replica.put("a", "middle");
    replica.clock_ms += 3_600_000 - 500;
    replica.put("a", "new");
    let layer = replica.layer_of("c");
    assert_eq!(replica.collect(layer), 0, "the history still begins with the old version");
    assert_eq!(replica.value_at("a", Revision::Index(old)), Ok(Some("old".into())));
    replica.clock_ms += 1_000;
    assert_eq!(replica.collect(layer), 1);
    assert_eq!(replica.value_at("a", Revision::Index(middle)), Ok(Some("middle".into())));
    assert_eq!(replica.value_at("a", Revision::Index(old)), Err(Code::BelowGcHorizon));
    let failure = replica.run(clone_at("c", "d", Revision::Index(old))).unwrap_err();
    assert_eq!(failure.code, Code::BelowGcHorizon);
    assert!(failure.message.contains(&format!("index {middle}")), "{failure}");
}

#[test]
fn a_layer_that_is_being_removed_is_not_cloned() {
    let mut replica = Replica::with_history(0);
    replica.put("a", "tagged");
    replica.run(create_tag("c", "t", Revision::Now)).unwrap();
    let tagged = replica.state.applied();
    let layer = replica.layer_of("c");
    replica.run(drop_with("c", Dependants::Refuse)).unwrap();
    // The layer still has changes, so the pass has not ended.
    assert_eq!(replica.collect(layer), 1);
    let source = name("default");
    let target = name("lab");
    let revision = Revision::Index(tagged);
    let clone = Command::clone_namespace(source, target, revision);
    assert_refused(replica.run(clone), Code::BelowGcHorizon);
}

#[test]
fn tags_of_a_truncated_layer_count_until_the_dropped_collection_cannot_be_restored() {
    let mut replica = Replica::with_history(0);
    replica.put("a", "tagged");
    let old = replica.layer_of("c");
    replica.run(create_tag("c", "t", Revision::Now)).unwrap();
    replica.run(truncate("c")).unwrap();
    replica.put("a", "new");
    let last = replica.layer_of("c");
    replica.run(drop_with("c", Dependants::Refuse)).unwrap();
    assert_eq!(replica.collect(old), 0);
    replica.run(restore_dropped("c")).unwrap();
    assert_eq!(replica.value_at("a", Revision::Tag(name("t"))), Ok(Some("tagged".into())));
    replica.run(drop_with("c", Dependants::Refuse)).unwrap();
    assert_eq!(replica.collect(last), 1);
    assert_refused(replica.run(restore_dropped("c")), Code::CollectionNotFound);
    assert_eq!(replica.collect(old), 1);
    assert_eq!(replica.count(Family::Records), 0);
}

#[test]
fn a_version_is_kept_until_the_last_clone_or_tag_releases_it() {
    let mut replica = Replica::with_history(0);
    let retained = replica.put("a", "retained");
    let revision = || Revision::Index(retained);
    replica.run(clone_with("c", "d", revision(), history(0))).unwrap();
    replica.run(create_tag("c", "t", revision())).unwrap();
    replica.edit("c", "a=now a=later");
    let layer = replica.layer_of("c");
    assert_eq!(replica.collect(layer), 1, "only the version in between");
    assert_eq!(replica.value_at("a", revision()), Ok(Some("retained".into())));
    assert_eq!(replica.value_at("a", Revision::Tag(name("t"))), Ok(Some("retained".into())));
    replica.run(drop_tag("c", "t")).unwrap();
    assert_eq!(replica.collect(layer), 0, "the clone still retains it");
    let clone_layer = replica.layer_of("d");
    replica.run(Command::drop_collection(collection("d"))).unwrap();
    assert_eq!(replica.collect(layer), 0, "the clone can still be restored");
    replica.collect(clone_layer);
    assert_eq!(replica.collect(layer), 1);
    assert_eq!(replica.value_at("a", revision()), Err(Code::BelowGcHorizon));
}

#[test]
fn an_expired_value_is_deleted_together_with_what_it_hides() {
    let mut replica = Replica::with_history(0);
    replica.put("a", "older");
    replica.run(expiring("c", "a", 10)).unwrap();
    let layer = replica.layer_of("c");
    assert_eq!(replica.collect(layer), 1, "the older one is superseded");
    replica.clock_ms += 20;
    replica.put("b", "tick");
    assert_eq!(replica.collect(layer), 1);
    assert_eq!(replica.count(Family::Records), 1);
    assert_eq!(describe::describe(&replica.view(), &collection("c")).unwrap().records, 1);
}

#[test]
fn a_step_that_does_not_continue_the_pass_deletes_nothing() {
    let mut replica = Replica::with_history(0);
    for key in ["a", "b", "c"] {
        replica.put(key, "1");
        replica.put(key, "2");
    }
    let layer = replica.layer_of("c");
    replica.clock_ms += 1;
    for (from, to, rows, done, why) in [
        ("b", "", 0, false, "no pass has begun"),
        ("", "b", 1, false, ""),
        ("", "b", 0, false, "that range is done"),
        ("b", "", 2, true, ""),
    ] {
        let purged: Purged = decoded(replica.run(purge(layer, from, to)));
        assert_eq!((purged.rows, purged.done), (rows, done), "{why}");
    }
    assert_eq!(replica.count(Family::Records), 3);
}

#[test]
fn a_read_before_the_history_says_whether_a_longer_history_would_help() {
    let mut replica = Replica::with_history(0);
    replica.put("a", "1");
    let hint = |replica: &Replica| {
        let before = Revision::Time(FOUNDED_MS - 1);
        let refused = read::get(&replica.view(), &collection("c"), b"a", &before).unwrap_err();
        Failure::from(refused).hint
    };
    replica.write_batch();
    assert!(hint(&replica).contains("it was created at index"), "{}", hint(&replica));
    replica.clock_ms += 1_000;
    replica.put("a", "2");
    let layer = replica.layer_of("c");
    replica.collect(layer);
    replica.write_batch();
    assert!(hint(&replica).contains("set a longer history"), "{}", hint(&replica));
}

#[test]
fn commit_times_below_every_gc_horizon_are_deleted() {
    let mut replica = Replica::with_history(0);
    for round in 0..10 {
        replica.clock_ms += 1_000;
        replica.put("a", &format!("{round}"));
    }
    let layer = replica.layer_of("c");
    replica.collect(layer);
    replica.run(Command::TrimTimes(TrimTimes { to_ms: u64::MAX })).unwrap();
    assert!(replica.count(Family::Times) <= 3);
    let now = replica.state.time().unix;
    assert_eq!(replica.value_at("a", Revision::Time(now.as_millis())), Ok(Some("9".into())));
    assert_eq!(replica.value_at("a", Revision::Time(FOUNDED_MS)), Err(Code::BelowGcHorizon));
}

#[test]
fn a_clone_keeps_no_tombstone_of_a_key_that_its_source_never_had() {
    let mut replica = Replica::with_history(0);
    replica.put("source", "x");
    replica.run(clone_now("c", "d")).unwrap();
    for round in 0..5 {
        replica.run(put_to("d", "job", &format!("{round}"))).unwrap();
        replica.edit("d", "job-");
        replica.run(expiring("d", &format!("session {round}"), 1)).unwrap();
    }
    replica.edit("d", "source- kept=x");
    replica.clock_ms += 10;
    let layer = replica.layer_of("d");
    replica.edit("d", "kept=y");
    assert_eq!(
        replica.collect(layer),
        16,
        "all but the visible record and the tombstone over the source"
    );
    replica.assert_shows("d", "kept=y");
    replica.assert_shows("c", "source=x");
}

/// All versions of a key.
fn complete(versions: &[Version]) -> KeyVersions {
    let versions = versions.to_vec();
    KeyVersions { key: "a".into(), newer: None, versions, reaches_oldest: true }
}

/// The version of a key that a reader at an index sees.
fn seen(versions: &[Version], deletions: &[u64], index: u64, time: u64) -> Option<u64> {
    let version = versions.iter().find(|version| version.index <= index)?;
    let is_deleted = version.is_tombstone
        || version.expires.is_some_and(|deadline| {
            deadline.has_passed(CommitTime::new(UnixTime::from_millis(time)))
        })
        || deletions.iter().any(|deletion| *deletion > version.index && *deletion <= index);
    (!is_deleted).then_some(version.index)
}

proptest! {
    #[test]
    fn no_reader_sees_what_a_pass_deletes(
        kinds in prop::collection::vec((any::<bool>(), prop::option::of(1..40_u64)), 1..8),
        gaps in prop::collection::vec(1..4_u64, 8),
        deletions in prop::collection::btree_set(1..30_u64, 0..3),
        retained in prop::collection::btree_set(1..30_u64, 0..4),
        horizon in 1..30_u64,
        has_below in any::<bool>(),
        closes_after in prop::option::of(1..4_u64),
    ) {
        let mut index = 0;
        let mut versions: Vec<Version> = kinds.iter().zip(gaps).map(|((is_value, expires), gap)| {
            index += gap;
            let expires = if *is_value { *expires } else { None };
            let expires = expires.map(|ms| RunningTime { ms, assumed_ahead_ms: 0 });
            Version { index, bytes: 1, type_bytes: 0, is_tombstone: !is_value, expires, chunks: Vec::new(), stamp: Stamp { visible: Visible::AtOnce, unix_time: UnixTime::from_millis(1) } }
        }).collect();
        versions.reverse();
        let taken: Vec<u64> = versions.iter().map(|version| version.index).collect();
        let deletions: Vec<u64> =
            deletions.into_iter().filter(|index| !taken.contains(index)).collect();
        let last = index.max(deletions.last().copied().unwrap_or(0));
        let closed_at = closes_after.map(|gap| last + gap);
        let retained: Vec<u64> =
            retained.into_iter().filter(|index| closed_at.is_none_or(|at| *index < at)).collect();
        // Commit times are the indexes.
        let commit = |index: &u64| Commit { index: *index, time: CommitTime::new(UnixTime::from_millis(*index)) };
        let rules = GcRules {
            horizon: commit(&horizon),
            retained: retained.iter().map(commit).collect(),
            closed_at,
            copies_to: 0,
            windows: Vec::new(),
        };
        let decide = |versions: &[Version]| {
            rules.decide(&complete(versions), &deletions, || Ok(has_below)).unwrap()
        };
        let decisions = decide(&versions);
        let left: Vec<Version> = versions
            .iter()
            .zip(&decisions)
            .filter(|(_, decision)| **decision != GcDecision::Delete)
            .map(|(version, _)| version.clone())
            .collect();
        let below_horizon = retained.iter().copied().filter(|index| *index < horizon);
        for reader in (horizon..closed_at.unwrap_or(32)).chain(below_horizon) {
            // A reader with a later clock sees fewer values.
            for time in [reader, reader + 5] {
                prop_assert_eq!(
                    seen(&versions, &deletions, reader, time),
                    seen(&left, &deletions, reader, time),
                    "reader {} {:?}", reader, decisions
                );
            }
            if has_below {
                let hides = |versions: &[Version]| {
                    versions.iter().any(|version| version.index <= reader)
                        || deletions.iter().any(|index| *index <= reader)
                };
                let before = hides(&versions);
                let after = hides(&left);
                prop_assert_eq!(before, after, "reader {} {:?}", reader, decisions);
            }
        }
        let again = decide(&left);
        prop_assert!(!again.contains(&GcDecision::Delete), "one pass deletes all: {:?}", again);
    }
}

#[test]
fn versions_of_a_closed_layer_are_deleted_as_their_tags_are_dropped() {
    let mut replica = Replica::with_history(0);
    for tag in ["t", "u"] {
        replica.put("a", tag);
        replica.run(create_tag("c", tag, Revision::Now)).unwrap();
    }
    replica.put("a", "last");
    let layer = replica.layer_of("c");
    replica.run(truncate("c")).unwrap();
    assert_eq!(replica.collect(layer), 1);
    for tag in ["u", "t"] {
        replica.run(drop_tag("c", tag)).unwrap();
        assert_eq!(replica.collect(layer), 1);
    }
}

#[test]
fn replicas_are_equal_after_a_pass() {
    let [one, other] = [true, false].map(|is_batched| {
        let mut replica = Replica::with_history(0);
        for round in 0..5 {
            replica.put("a", &format!("{round}"));
            if !is_batched {
                replica.write_batch();
            }
        }
        let layer = replica.layer_of("c");
        replica.put("a", "last");
        replica.collect(layer);
        (content_digest(&replica.view()).unwrap(), replica.rows(Family::Records))
    });
    assert_eq!(one, other);
}

/// Removes a layer whose history has ended.
fn remove(replica: &mut Replica, layer: LayerId) {
    for _ in 0..2 {
        replica.collect(layer);
        replica.run(trim_changes(layer, u64::MAX)).unwrap();
    }
    replica.collect(layer);
}

#[test]
fn a_read_between_two_truncations_is_refused_once_its_layer_is_removed() {
    let mut replica = Replica::with_collection();
    replica.put("a", "first");
    replica.clock_ms += 1;
    replica.run(truncate("c")).unwrap();
    replica.run(set_history("c", 0)).unwrap();
    let between = replica.put("a", "second");
    let layer = replica.layer_of("c");
    replica.run(truncate("c")).unwrap();
    assert_eq!(replica.value_at("a", Revision::Index(between)), Ok(Some("second".into())));
    remove(&mut replica, layer);
    // This read must not show the content before the first truncation.
    assert_eq!(replica.value_at("a", Revision::Index(between)), Err(Code::BelowGcHorizon));
    assert_eq!(replica.value_at("a", Revision::Now), Ok(None));
}

#[test]
fn a_step_may_end_between_two_versions_of_a_key_of_a_dead_layer() {
    let mut replica = Replica::with_history(0);
    let older = replica.put("a", "1");
    replica.put("a", "2");
    let layer = replica.layer_of("c");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.clock_ms += 1;
    for (from, to, to_above) in [("", "a", older), ("a", "", 0)] {
        let from = from.into();
        let to = to.into();
        let step = Command::Purge(Purge { layer: layer.0, from, to, to_above });
        let reply = replica.run(step).unwrap();
        assert_eq!(reply.decode::<Purged>().unwrap().rows, 1);
    }
    assert_eq!(replica.count(Family::Records), 0);
}

#[test]
fn a_dropped_collection_is_restored_although_an_earlier_layer_was_removed() {
    let mut replica = Replica::with_history(0);
    let layer = replica.layer_of("c");
    replica.run(truncate("c")).unwrap();
    replica.put("a", "kept");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.collect(layer);
    replica.run(restore_dropped("c")).unwrap();
    assert_eq!(replica.value_at("a", Revision::Now), Ok(Some("kept".into())));
}
