//! The index of range deletions: it changes no result, and makes their number irrelevant.

use bytes::Bytes;
use proptest::prelude::*;
use ratoon_model::kv::Family;
use ratoon_model::proto::internal::v1::RaiseFeatureLevel;
use ratoon_store::read::covers::RangeDeletion;
use ratoon_store::read::range_deletions::RangeDeletions;
use ratoon_store::tables::{COVERS, RANGE_BOUNDS};
use ratoon_testkit::*;

const KEYS: [&str; 8] = ["", "a", "b", "b\0", "c", "d", "e", "f"];
const HISTORY_MS: u64 = 20_000;

#[derive(Clone, Debug)]
enum Step {
    Put(usize),
    Delete(usize, usize),
    Upgrade,
    /// Lets some time pass, and collects a part of the garbage.
    Collect(u64, usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..KEYS.len()).prop_map(Step::Put),
        6 => (0..KEYS.len(), 0..KEYS.len()).prop_map(|(start, end)| Step::Delete(start, end)),
        1 => Just(Step::Upgrade),
        3 => (0..HISTORY_MS, 0..6_usize).prop_map(|(ms, steps)| Step::Collect(ms, steps)),
    ]
}

fn upgrade(replica: &mut Replica) {
    replica
        .run(RaiseFeatureLevel { level: Release::THIS.levels.highest, confirmed: vec![1] })
        .unwrap();
}

proptest! {
    #[test]
    fn every_readable_revision_has_the_records_of_a_model(steps in prop::collection::vec(step(), 1..50)) {
        let mut replica = Replica::at_level(4);
        replica.planner = ratoon_store::planner::Planner::new(SMALL);
        replica.run(create_with_history("c", HISTORY_MS)).unwrap();
        let mut model = std::collections::BTreeSet::new();
        let mut revisions = Vec::new();

        for step in steps {
            match step {
                Step::Put(key) => {
                    replica.put(KEYS[key], "v");
                    model.insert(KEYS[key]);
                }
                Step::Delete(start, end) if (start < end || end == 0) && start + end > 0 => {
                    replica.run(delete_range("c", KEYS[start], KEYS[end])).unwrap();
                    model.retain(|key| *key < KEYS[start] || (end > 0 && *key >= KEYS[end]));
                }
                Step::Delete(..) => continue,
                Step::Upgrade => upgrade(&mut replica),
                Step::Collect(ms, steps) => {
                    replica.clock_ms += ms;
                    (0..steps).for_each(|_| drop(replica.one_step()));
                }
            }
            let shown = Vec::from_iter(model.iter().map(|key| format!("{key}=v"))).join(" ");
            revisions.push((replica.state.applied(), shown));
            prop_assert_eq!(&replica.shown("c"), &revisions.last().unwrap().1);
        }
        for (index, expected) in revisions {
            match replica.shown_at("c", Revision::Index(index)) {
                Ok(shown) => prop_assert_eq!(shown, expected),
                Err(failure) => prop_assert_eq!(failure.code, Code::BelowGcHorizon),
            }
        }

        // In the end, nothing remains of the deletions.
        (0..3).for_each(|_| drop(replica.run_steps_after(2 * HISTORY_MS)));
        let view = replica.view();
        prop_assert_eq!(replica.count(Family::Ranges), 0);
        prop_assert_eq!(replica.count(Family::Records), model.len());
        prop_assert_eq!(COVERS.scan().all(&view).unwrap(), []);
        prop_assert_eq!(RANGE_BOUNDS.scan().all(&view).unwrap(), []);
    }
}

#[test]
fn thousands_of_deleted_prefixes_cost_a_reader_nothing() {
    let mut replica = Replica::with_collection();
    let before = replica.state.applied();
    for number in 0..2_000 {
        let [start, end] = ['/', '0'].map(|last| Bytes::from(format!("{number:04}{last}")));
        replica
            .run(Command::delete_range(DeleteRange { collection: collection("c"), start, end }))
            .unwrap();
    }

    let view = replica.view();
    let layer = replica.layer_of("c");
    let mut deletions = RangeDeletions::of(&view, layer).unwrap();
    assert_eq!(deletions.over(b"0700/key", u64::MAX).unwrap(), Some(before + 701));
    assert_eq!(deletions.over(b"0700x", u64::MAX).unwrap(), None);
    assert_eq!(deletions.cost_bytes, 0);

    // An earlier revision reads only the deletion over its key, and so does garbage collection.
    let near = RangeDeletion::near(&view, layer, b"0700/key", Some(b"0700/key")).unwrap();
    assert_eq!(deletions.over(b"0700/key", before).unwrap(), None);
    assert_eq!((near.len(), deletions.cost_bytes), (1, near[0].cost_bytes()));
}

#[test]
fn an_earlier_revision_of_keys_that_were_deleted_many_times_is_readable() {
    let mut replica = Replica::with_collection();
    let mut versions = Vec::new();
    for round in 0..100 {
        versions.push(replica.put("b", &round.to_string()));
        replica.run(delete_range("c", "a", "c")).unwrap();
    }
    assert_eq!(replica.shown_at("c", Revision::Index(versions[3])).unwrap(), "b=3");
    assert_eq!(replica.shown_at("c", Revision::Index(versions[3] + 1)).unwrap(), "");
}

#[test]
fn a_dropped_collection_leaves_no_covers() {
    let mut replica = Replica::with_history(0);
    replica.edit("c", "a=1 m=2");
    replica.run(delete_range("c", "a", "c")).unwrap();
    replica.run(delete_range("c", "b", "")).unwrap();
    replica.run(drop_with("c", Dependants::Refuse)).unwrap();
    (0..3).for_each(|_| drop(replica.run_steps_after(60_000)));

    assert_eq!(COVERS.scan().all(&replica.view()).unwrap(), []);
    assert_eq!(RANGE_BOUNDS.scan().all(&replica.view()).unwrap(), []);
}
