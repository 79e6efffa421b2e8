//! The planner of garbage collection: when a pass is due, the size of steps, and termination.

use ratoon_model::kv::Family;
use ratoon_store::gc::HORIZONS_MOVED_MAX;
use ratoon_store::read::{self, describe};
use ratoon_store::tables::{EVENTS, LAYERS};
use ratoon_store::{Planner, Step, StepSizes, catalog, stored};
use ratoon_testkit::*;

fn purges(done: &[Done]) -> Vec<&Purge> {
    done.iter()
        .filter_map(|done| match &done.step {
            Step::Collect(Command::Purge(purge)) => Some(purge),
            _ => None,
        })
        .collect()
}

#[test]
fn a_pass_is_due_once_one_version_in_eight_is_superseded() {
    let mut replica = Replica::with_history(0);
    for key in 0..14 {
        replica.put(&format!("{key:02}"), "x");
    }
    replica.put("00", "y");
    replica.run_steps_after(60_000);
    assert_eq!(replica.count(Family::Records), 15, "one in fifteen is too few");
    replica.put("00", "z");
    assert_eq!(purges(&replica.run_steps_after(1)).len(), 1);
    assert_eq!(replica.count(Family::Records), 14);
    // Passes have a minimum interval, because each of them reads the whole layer.
    for key in 0..14 {
        replica.put(&format!("{key:02}"), "again");
    }
    assert!(purges(&replica.run_steps_after(4_000)).is_empty());
    replica.run_steps_after(2_000);
    assert_eq!(replica.count(Family::Records), 14);
}

#[test]
fn a_large_layer_waits_longer_for_its_next_pass_but_not_without_limit() {
    for (versions, due_ms) in [(1_000, 5_000), (120_000, 12_000), (1_000_000_000, 20_000)] {
        let mut replica = Replica::with_history(0);
        replica.edit("c", "a=1 a=2");
        assert_eq!(purges(&replica.run_steps_after(60_000)).len(), 1);
        let id = replica.layer_of("c");
        let mut layer = catalog::layer(&replica.view(), id).unwrap();
        layer.stored.versions = versions;
        layer.stored.superseded = versions / 2;
        replica.put_row(Family::Meta, LAYERS.encode_key(&id), stored::encode(&layer));
        assert!(purges(&replica.run_steps_after(due_ms - 1)).is_empty(), "{versions}");
        assert_eq!(purges(&replica.run_steps_after(1)).len(), 1, "{versions}");
    }
}

#[test]
fn no_pass_is_due_within_the_history() {
    let mut replica = Replica::with_history(3_600_000);
    for round in 0..9 {
        replica.put("a", &format!("{round}"));
    }
    assert!(replica.run_steps_after(3_500_000).is_empty());
    assert_eq!(purges(&replica.run_steps_after(200_000)).len(), 1);
    assert_eq!(replica.count(Family::Records), 1);
}

#[test]
fn a_key_with_many_versions_takes_several_steps() {
    for (history_ms, left) in [(0, 4), (10_000, 34)] {
        let mut replica = Replica::with_history(history_ms);
        replica.edit("c", "a=before b=before");
        replica.clock_ms += 10_001;
        for round in 0..31 {
            replica.put("hot", &format!("{round}"));
        }
        replica.put("z", "after");
        replica.clock_ms += 1;
        replica.planner = Planner::new(SMALL);
        let done = replica.run_steps();
        assert!(purges(&done).len() >= 8, "{done:?}");
        assert!(done.iter().all(|done| done.rows <= 4), "{done:?}");
        assert_eq!(replica.count(Family::Records), left);
        let info = describe::describe(&replica.view(), &collection("c")).unwrap();
        assert_eq!(info.records, 4);
        replica.run_steps_after(20_000);
        assert_eq!(replica.count(Family::Records), 4);
    }
}

#[test]
fn a_tombstone_over_many_versions_is_eventually_deleted() {
    let mut replica = Replica::with_history(0);
    for round in 0..9 {
        replica.put("hot", &format!("{round}"));
    }
    replica.write(vec![delete("hot")]).unwrap();
    replica.planner = Planner::new(SMALL);
    for _ in 0..2 {
        replica.run_steps_after(6_000);
    }
    assert!(replica.rows(Family::Records).is_empty());
}

#[test]
fn lookups_below_a_clone_count_against_the_step_size() {
    let mut replica = Replica::with_history(0);
    let keys = || (0..6).map(|key| format!("{key}"));
    keys().for_each(|key| _ = replica.put(&key, &"x".repeat(600)));
    replica.run(clone_now("c", "d")).unwrap();
    keys().for_each(|key| _ = replica.run(delete_from("d", &key)).unwrap());
    replica.planner = Planner::new(SMALL);
    let done = replica.run_steps_after(6_000);
    assert_eq!(purges(&done).len(), 3, "two values at a time: {done:?}");
    assert_eq!(replica.count(Family::Records), 12);
}

#[test]
fn the_next_leader_continues_a_pass() {
    let mut replica = Replica::with_history(0);
    for key in 0..12 {
        replica.put(&format!("{key:02}"), "x");
        replica.put(&format!("{key:02}"), "y");
    }
    replica.clock_ms += 1;
    let mut froms = Vec::new();
    for _ in 0..6 {
        replica.planner = Planner::new(SMALL);
        let done = replica.one_step().unwrap();
        froms.push(purges(&[done])[0].from.clone());
    }
    let mut sorted = froms.clone();
    sorted.sort();
    sorted.dedup();
    assert_eq!(froms, sorted, "each begins where the one before ended");
    assert_eq!(replica.count(Family::Records), 12);
}

#[test]
fn layers_take_turns() {
    let mut replica = Replica::new();
    for name in ["c", "d"] {
        replica.run(create_with_history(name, 0)).unwrap();
    }
    for key in 0..12 {
        for write in [put(&format!("{key}"), "x"), put(&format!("{key}"), "y")] {
            replica.write(vec![write.clone()]).unwrap();
            replica.write(vec![Write { collection: collection("d"), ..write }]).unwrap();
        }
    }
    replica.planner = Planner::new(SMALL);
    let done = replica.run_steps_after(1);
    let layers: Vec<u64> = purges(&done).iter().map(|purge| purge.layer).collect();
    assert_ne!(layers[0], layers[1]);
    assert_eq!(layers[0], layers[2]);
}

#[test]
fn an_expiry_waits_at_most_3_s_and_one_round_over_all_layers() {
    const CALLS_PER_ROUND: u64 = 5;
    for phase in 0..CALLS_PER_ROUND {
        let mut replica = Replica::new();
        replica.planner = Planner::new(StepSizes { layers: 1, ..StepSizes::default() });
        for number in 0..CALLS_PER_ROUND {
            replica.run(Command::create_collection(collection(&format!("c{number}")))).unwrap();
        }
        for _ in 0..phase {
            replica.run_steps_after(1_000);
        }
        replica.run(expiring("c4", "a", 1)).unwrap();
        for _ in 0..3 + CALLS_PER_ROUND {
            replica.run_steps_after(1_000);
        }
        replica.assert_shows("c4", "");
    }
}

#[test]
fn an_idle_leader_proposes_time_only_for_expired_records() {
    let mut replica = Replica::with_history(60_000);
    replica.put("stays", "x");
    assert!(replica.run_steps_after(50_000).is_empty(), "nothing expires");
    replica.run(expiring("c", "a", 10_000)).unwrap();
    assert!(replica.run_steps_after(9_000).is_empty(), "the record has not expired yet");
    replica.assert_shows("c", "a={\"v\":1} stays=x");
    let done = replica.run_steps_after(1_000);
    assert!(matches!(done[..], [Done { step: Step::Time, .. }]), "{done:?}");
    replica.assert_shows("c", "stays=x");
    assert!(replica.run_steps_after(2_000).is_empty(), "the next step is not due that soon");
    // After the retention period, the record is deleted, and no more entries are needed.
    let mut steps = 0;
    for _ in 0..40 {
        steps += replica.run_steps_after(2_000).len();
    }
    assert!(steps > 10, "{steps}");
    assert_eq!(replica.count(Family::Records), 1);
    let layers = LAYERS.scan().all(&replica.view()).unwrap();
    assert_eq!(layers[0].1.stored.next_expiry, None);
    for _ in 0..40 {
        replica.run_steps_after(60_000);
    }
    assert!(replica.run_steps_after(3_600_000).is_empty());
}

#[test]
fn an_idle_leader_proposes_time_for_inherited_records_of_a_clone() {
    let mut replica = Replica::with_history(60_000);
    replica.run(expiring("c", "a", 10_000)).unwrap();
    let then = replica.state.applied();
    replica.clock_ms += 4_000;
    replica.put("tick", "");
    replica.run(clone_at("c", "d", Revision::Index(then))).unwrap();
    replica.run(drop_with("c", Dependants::Detach)).unwrap();
    // In the clone, the record expires 10 seconds after the creation of the clone, because it had
    // 10 seconds left at the cloned revision.
    let before = replica.run_steps_after(9_000);
    assert!(before.iter().all(|done| done.step != Step::Time), "{before:?}");
    replica.run_steps_after(5_000);
    replica.assert_shows("d", "");
}

#[test]
fn writes_to_a_truncated_layer_after_its_clone_are_deleted() {
    let mut replica = Replica::with_history(60_000);
    replica.put("a", "cloned");
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", "a=invisible b=invisible");
    replica.run(truncate("c")).unwrap();
    replica.run_steps_after(30_000);
    assert_eq!(replica.count(Family::Records), 3, "the truncated content is still readable");
    // A shorter history also applies to truncated content.
    replica.run(set_history("c", 0)).unwrap();
    for _ in 0..3 {
        replica.run_steps_after(6_000);
    }
    assert_eq!(replica.count(Family::Records), 1);
    replica.assert_shows("d", "a=cloned");
    replica.run_steps_after(600_000);
    assert!(replica.run_steps_after(600_000).is_empty());
}

#[test]
fn a_key_with_many_retained_versions_causes_no_endless_passes() {
    let mut replica = Replica::with_history(0);
    replica.planner = Planner::new(SMALL);
    for number in 0..SMALL.rows + 3 {
        replica.run(expiring("c", "a", 10_000)).unwrap();
        replica.run(create_tag("c", &format!("t{number}"), Revision::Now)).unwrap();
    }
    for _ in 0..6 {
        replica.run_steps_after(10_000);
    }
    assert_eq!(replica.count(Family::Records), SMALL.rows + 3, "all of them are retained");
    for _ in 0..6 {
        assert!(replica.run_steps_after(10_000).is_empty());
    }
    for number in 0..SMALL.rows + 3 {
        replica.run(drop_tag("c", &format!("t{number}"))).unwrap();
    }
    for _ in 0..3 {
        replica.run_steps_after(6_000);
    }
    assert!(replica.rows(Family::Records).is_empty());
}

#[test]
fn a_tag_expires_after_its_last_renewal_and_its_records_are_collected() {
    let mut replica = Replica::with_history(0);
    replica.put("a", "retained");
    replica.run(expiring_tag("c", "t", Revision::Now, 15_000)).unwrap();
    replica.put("a", "now");
    replica.run_steps_after(10_000);
    assert_eq!(replica.count(Family::Records), 2, "the tag retains the old value");

    replica.run(expiring_tag("c", "t", Revision::Tag(name("t")), 15_000)).unwrap();
    replica.run_steps_after(10_000);
    assert_eq!(replica.count(Family::Records), 2, "the tag was renewed");

    replica.run_steps_after(10_000);
    assert_eq!(replica.count(Family::Records), 1);
    replica.run_steps_after(60_000);
    assert!(replica.run_steps_after(60_000).is_empty());
}

#[test]
fn a_dropped_collection_is_removed_completely_after_its_history() {
    let mut replica = Replica::new();
    let meta = replica.rows(Family::Meta);
    replica.run(create_with_history("c", 60_000)).unwrap();
    for key in 0..30 {
        replica.put(&format!("{key}"), "x");
    }
    replica.run(delete_range("c", "1", "2")).unwrap();
    replica.run(create_tag("c", "t", Revision::Now)).unwrap();
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    replica.planner = Planner::new(SMALL);
    replica.run_steps_after(50_000);
    assert_eq!(replica.count(Family::Records), 30);
    let done = replica.run_steps_after(20_000);
    assert!(done.iter().all(|done| done.rows <= 4), "{done:?}");
    for family in [Family::Records, Family::Changes, Family::Ranges] {
        assert!(replica.rows(family).is_empty(), "{family:?}");
    }
    // Watches still learn that the collection was created and dropped.
    let (events, others): (Vec<_>, Vec<_>) =
        replica.rows(Family::Meta).into_keys().partition(|it| EVENTS.decode_key(it).is_some());
    assert_eq!(events.len(), 2);
    assert!(others.iter().eq(meta.keys()));
    assert_refused(replica.run(restore_dropped("c")), Code::CollectionNotFound);
}

#[test]
fn a_clock_that_was_set_ahead_does_not_repeat_a_step_forever() {
    let mut replica = Replica::with_history(30_000);
    for round in 0..10 {
        replica.put("a", &format!("{round}"));
    }
    let ahead_ms = replica.clock_ms + 60_000;
    let steps = std::iter::from_fn(|| replica.one_step_by(ahead_ms));
    assert!(steps.take(10).count() < 3, "the planner must not repeat a step that has no effect");
    // A step is due only once the commit time has reached it.
    replica.clock_ms += 40_000;
    let done = replica.one_step_by(ahead_ms + 40_000);
    assert_eq!(done.map(|done| done.rows), Some(9));
}

#[test]
fn an_unused_collection_does_not_prevent_the_deletion_of_commit_times() {
    let mut replica = Replica::with_history(0);
    replica.run(Command::create_collection(collection("idle"))).unwrap();
    replica.planner = Planner::new(SMALL);
    for round in 0..100 {
        replica.clock_ms += 1_000;
        replica.put(&format!("{round}"), "x");
        replica.run_steps();
    }
    let changes = replica.count(Family::Changes);
    assert!(changes <= 8, "{changes} changes");
    assert!(replica.count(Family::Times) > 100, "the idle collection keeps an hour of history");
    // The commit times stay a quarter longer than the history.
    replica.run_steps_after(4_600_000);
    let times = replica.count(Family::Times);
    assert!(times <= 5, "{times} commit times");
    let failure = read::get(&replica.view(), &collection("idle"), b"x", &Revision::Index(3));
    assert_refused(failure, Code::BelowGcHorizon);
}

#[test]
fn obsolete_range_deletions_are_deleted() {
    let mut replica = Replica::with_history(0);
    for key in 0..100 {
        replica.put(&format!("{key:02}"), "x");
    }
    for bound in ["990", "991"] {
        replica.run(delete_range("c", bound, "995")).unwrap();
    }
    // The first pass finds nothing superseded below the GC horizon.
    for _ in 0..3 {
        replica.run_steps_after(6_000);
    }
    assert!(replica.rows(Family::Ranges).is_empty());
    assert!(replica.run_steps_after(6_000).is_empty());
}

#[test]
fn commit_times_are_trimmed_in_bounded_steps() {
    let mut replica = Replica::new();
    for _ in 0..40 {
        replica.clock_ms += 10;
        replica.run(Command::OPEN_SESSION).unwrap();
    }
    replica.planner = Planner::new(SMALL);
    let done = replica.run_steps();
    let is_trim = |done: &Done| matches!(done.step, Step::Collect(Command::TrimTimes(_)));
    assert!(done.len() >= 8 && done.iter().all(is_trim), "{done:?}");
    assert!(done.iter().all(|done| done.rows <= 4), "{done:?}");
}

fn create_collections(replica: &mut Replica, count: usize, history_ms: u64) {
    // One namespace may be too small for them.
    replica.run(Command::create_namespace(name("lab"))).unwrap();
    for (number, namespace) in (0..count).zip(["default", "lab"].iter().cycle()) {
        replica.run(create_with_history(&format!("{namespace}/idle{number}"), history_ms)).unwrap();
    }
}

#[test]
fn a_busy_layer_does_not_wait_for_a_round_over_idle_ones() {
    let mut replica = Replica::with_history(0);
    create_collections(&mut replica, 50, 0);
    for round in 0..40 {
        replica.put("hot", &format!("{round}"));
    }
    replica.planner = Planner::new(StepSizes { layers: 5, ..SMALL });
    // This runs steps until the planner first finds none, which is long before the end of its round.
    replica.run_steps_after(60_000);
    assert_eq!(replica.count(Family::Records), 1);
}

#[test]
fn commit_times_stay_for_the_last_of_more_layers_than_one_entry_reads() {
    let mut replica = Replica::with_history(0);
    create_collections(&mut replica, HORIZONS_MOVED_MAX + 10, 0);
    replica.run(create_with_history("long", 60_000)).unwrap();
    for _ in 0..40 {
        replica.clock_ms += 10;
        replica.run(Command::OPEN_SESSION).unwrap();
    }
    let trim = |replica: &mut Replica| {
        let reply = replica.run(Command::TrimTimes(TrimTimes { to_ms: u64::MAX })).unwrap();
        reply.decode::<Purged>().unwrap().done
    };
    assert_eq!([trim(&mut replica), trim(&mut replica)], [false, true]);
    assert!(replica.count(Family::Times) > 40);
    replica.planner = Planner::new(StepSizes { layers: 2 * HORIZONS_MOVED_MAX, ..SMALL });
    replica.run_steps_after(100_000);
    assert!(replica.count(Family::Times) < 6, "{}", replica.count(Family::Times));
}

/// Overwrites four records in each second, and lets the planner take at most `steps` steps.
/// Returns the largest number of rows of each family.
fn overwrite_for(replica: &mut Replica, seconds: u64, steps: usize) -> [usize; Family::ALL.len()] {
    let mut largest = [0; Family::ALL.len()];
    for _ in 0..seconds {
        replica.clock_ms += 1_000;
        replica.edit("c", "a=1 b=1 c=1 d=1");
        std::iter::from_fn(|| replica.one_step()).take(steps).for_each(drop);
        for (largest, rows) in largest.iter_mut().zip(replica.all_rows()) {
            *largest = rows.len().max(*largest);
        }
    }
    largest
}

#[test]
#[ignore = "slow: make test-all"]
fn no_family_grows_under_steady_overwrites() {
    let cases = [
        ("commit times are deleted more often than passes begin", 60_000, usize::MAX),
        ("the next pass is due when one ends", 10_000, 3),
    ];
    let mut grown = Vec::new();
    for (case, history_ms, steps) in cases {
        let mut replica = Replica::with_history(history_ms);
        replica.planner = Planner::new(SMALL);
        let [earlier, later] = [(); 2].map(|()| overwrite_for(&mut replica, 300, steps));
        for ((family, earlier), later) in Family::ALL.into_iter().zip(earlier).zip(later) {
            if later > earlier + earlier / 4 {
                grown.push(format!("{case}: {family:?} from {earlier} to {later} rows"));
            }
        }
    }
    assert!(grown.is_empty(), "{grown:#?}");
}

#[test]
fn a_pass_and_a_backlog_of_changes_take_turns() {
    let mut replica = Replica::with_history(0);
    overwrite_for(&mut replica, 20, 0);
    replica.planner = Planner::new(SMALL);
    let kinds = replica.run_steps_after(6_000).into_iter().filter_map(|done| match done.step {
        Step::Collect(Command::Purge(_)) => Some('p'),
        Step::Collect(Command::TrimChanges(_)) => Some('t'),
        Step::Collect(_) | Step::Time => None,
    });
    assert_eq!(String::from_iter(kinds.take(8)), "ptptptpt");
}
