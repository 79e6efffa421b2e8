//! An expiry is an event of a watch.

use std::collections::BTreeMap;

use proptest::prelude::*;
use ratoon_model::kv::Family;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_store::read;
use ratoon_store::tables::{COLLECTED_EXPIRIES, STORED_EXPIRIES};
use ratoon_testkit::feeds::Watch;
use ratoon_testkit::*;

use crate::clock::Clocks;

const HOUR_MS: u64 = 3_600_000;

fn index_rows(replica: &Replica) -> usize {
    replica.count_in(&[&STORED_EXPIRIES, &COLLECTED_EXPIRIES])
}

fn applied(replica: &Replica) -> Index {
    read::applied(&replica.view()).unwrap()
}

/// Runs garbage collection until it has also deleted the commit times of the present.
fn leave_history(replica: &mut Replica) {
    for _ in 0..10 {
        replica.run(Command::OPEN_SESSION).unwrap();
        replica.run_steps_after(60_000);
    }
}

/// A record that expires, one that stays, and a watch of the latest changes that has seen both.
fn with_latest_watch() -> (Replica, Watch) {
    let mut replica = Replica::with_history(0);
    replica.run(expiring("c", "a", 1_000)).unwrap();
    replica.edit("c", "b=1");
    let watch = Watch { is_latest: true, ..Watch::now(&replica, "default/c") };
    (replica, watch)
}

#[test]
fn only_a_version_that_lasts_until_its_deadline_expires() {
    for history_ms in [HOUR_MS, 0] {
        let mut replica = Replica::with_history(history_ms);
        for key in ["kept", "deleted", "overwritten", "range", "renewed"] {
            replica.run(expiring("c", key, 1_000)).unwrap();
        }
        replica.edit("c", "deleted- overwritten=1");
        replica.run(delete_range("c", "ra", "rb")).unwrap();
        replica.run(expiring("c", "renewed", HOUR_MS)).unwrap();
        let mut watch = Watch::now(&replica, "default/c");
        replica.clock_ms += 2_000;
        replica.edit("c", "kept=2");
        replica.collect(replica.layer_of("c"));
        assert_eq!(watch.poll(&replica).unwrap(), "kept expired, kept=2");
    }
}

#[test]
fn an_expiry_in_the_source_spares_what_the_same_batch_has_written_to_a_clone() {
    let mut replica = Replica::with_history(HOUR_MS);
    replica.edit("c", "inherited=1");
    replica.run(clone_now("c", "d")).unwrap();
    let lasting = Write::put(&collection("d"), "a", "1");
    replica.write(vec![put("a", "1").expires(Expiry::AfterMs(100)), lasting]).unwrap();
    let mut watch = Watch::now(&replica, "default/d");
    replica.run_steps_after(10_000);
    assert_eq!(watch.poll(&replica).unwrap(), "");
}

#[test]
fn an_idle_cluster_reports_an_expiry_that_a_clone_has_postponed() {
    let mut replica = Replica::with_history(0);
    replica.run(expiring("c", "a", 10_000)).unwrap();
    replica.run(create_tag("c", "t", Revision::Now)).unwrap();
    leave_history(&mut replica);
    replica.run(clone_with("c", "d", Revision::Tag(name("t")), history(HOUR_MS))).unwrap();
    let mut watch = Watch::now(&replica, "default/d");
    replica.run_steps_after(9_000);
    assert_eq!(watch.poll(&replica).unwrap(), "");
    replica.run_steps_after(4_000);
    assert_eq!(watch.poll(&replica).unwrap(), "a expired");
}

#[test]
fn a_slot_keeps_an_expiry_beyond_the_history() {
    let (mut replica, mut watch) = with_latest_watch();
    let scope = watch.scope.clone();
    let slot_at = |index| Command::set_slot(SetSlot::new(scope.clone(), name("s"), index));
    replica.run(slot_at(applied(&replica))).unwrap();
    leave_history(&mut replica);
    assert_eq!(replica.count(Family::Records), 1, "a slot keeps no values");
    assert_eq!(watch.poll(&replica).unwrap(), "a expired");

    replica.run(slot_at(applied(&replica))).unwrap();
    leave_history(&mut replica);
    assert_eq!(index_rows(&replica), 0);
    assert_eq!(watch.poll(&replica).unwrap(), "");
}

#[test]
fn a_slot_reports_the_records_that_return_after_a_correction_however_late_it_is_read() {
    // The reader stops before or after the wrong expiry. The times go before or after the correction.
    for (sees_expiry, is_correction_known) in
        [false, true].map(|it| [(it, false), (it, true)]).concat()
    {
        let (mut replica, mut watch) = with_latest_watch();
        replica.run(expiring("c", "hidden", 2 * HOUR_MS)).unwrap();
        let slot = SetSlot::new(watch.scope.clone(), name("s"), watch.cursor.index - 1);
        replica.run(Command::set_slot(slot)).unwrap();
        let mut events = watch.poll(&replica).unwrap();

        replica.go_ahead(3 * HOUR_MS);
        if sees_expiry {
            events = watch.poll(&replica).unwrap();
            assert!(events.ends_with("hidden expired"), "{events}");
        }
        leave_history(&mut replica);
        replica.go_back(3 * HOUR_MS);
        if !is_correction_known {
            leave_history(&mut replica);
        }

        events = format!("{events}, {}", watch.poll(&replica).unwrap());
        let last_of = |key| events.split(", ").filter(|event| event.starts_with(key)).last();
        assert_eq!(last_of("hidden"), Some(r#"hidden={"v":1}"#), "{events}");
        assert_eq!(last_of("a"), Some("a expired"), "{events}");
        replica.pass(1_000);
        assert_eq!(watch.poll(&replica).unwrap(), "");
    }
}

#[test]
fn a_version_that_a_tag_has_kept_beyond_its_successor_does_not_expire() {
    let mut replica = Replica::with_history(0);
    // This keeps the commit times, which the watch needs.
    replica.run(create_with_history("long", HOUR_MS)).unwrap();
    replica.run(expiring("c", "a", 1_000)).unwrap();
    replica.run(create_tag("c", "t", Revision::Now)).unwrap();
    replica.edit("c", "a=2");
    let mut watch = Watch::now(&replica, "default/c");
    let slot = SetSlot::new(watch.scope.clone(), name("s"), applied(&replica));
    replica.run(Command::set_slot(slot)).unwrap();
    replica.run_steps_after(2_000);
    replica.edit("c", "b=1");
    replica.edit("c", "a=3");
    leave_history(&mut replica);
    replica.collect(replica.layer_of("c"));
    replica.run(drop_tag("c", "t")).unwrap();
    replica.collect(replica.layer_of("c"));
    assert_eq!(watch.poll(&replica).unwrap(), "b=1, a=3");
}

#[test]
fn a_lost_expiry_is_a_gap() {
    let (mut replica, mut watch) = with_latest_watch();
    leave_history(&mut replica);
    assert_refused(watch.poll(&replica), Code::BelowGcHorizon);
    watch.is_latest = false;
    assert_refused(watch.poll(&replica), Code::BelowGcHorizon);
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a test has few")]
enum Step {
    Run(Command),
    Wait(u64),
    /// Clones `c` as it was this many entries ago.
    Clone(u64),
    /// One step of a merge, a materialization or garbage collection.
    Background,
}

fn step() -> impl Strategy<Value = Step> {
    let place = || ("[cd]", "[a-h]");
    prop_oneof![
        12 => (place(), 1..4_000_u64).prop_map(|((name, key), ms)| Step::Run(expiring(&name, &key, ms))),
        1 => place().prop_map(|(name, key)| Step::Run(put_to(&name, &key, "1"))),
        1 => place().prop_map(|(name, key)| Step::Run(delete_from(&name, &key))),
        1 => "[cd]".prop_map(|name| Step::Run(delete_range(&name, "b", "d"))),
        1 => Just(Step::Run(Command::merge_clone(collection("d"), OnConflict::Theirs, 2))),
        1 => Just(Step::Run(Command::materialize_collection(collection("d"), true))),
        2 => (1..3_000_i64).prop_map(|ms| Step::Run(Command::step_clock(ms, false))),
        2 => (1..3_000_i64).prop_map(|ms| Step::Run(Command::step_clock(-ms, false))),
        1 => Just(Step::Run(Command::step_clock(0, true))),
        6 => (1..1_500_u64).prop_map(Step::Wait),
        2 => (0..5_u64).prop_map(Step::Clone),
        8 => Just(Step::Background),
    ]
}

/// Records by collection and key.
#[derive(Default)]
struct Cache(BTreeMap<String, BTreeMap<String, String>>);

impl Cache {
    fn apply(&mut self, event: &v1::Event) {
        if event.kind() == Kind::Ready {
            return;
        }
        let records = self.0.entry(event.collection.clone()).or_default();
        let record = event.record.clone().unwrap_or_default();
        let key = escape(&record.key);
        match event.kind() {
            Kind::Put => drop(records.insert(key, escape(&record.value))),
            Kind::Delete | Kind::Expire => drop(records.remove(&key)),
            Kind::DeleteRange => {
                records.retain(|other, _| *other < key || *other >= escape(&event.end))
            }
            _ => {}
        }
    }

    fn assert_equals(&self, replica: &Replica, index: Index) {
        for (name, records) in &self.0 {
            let shown: Vec<_> =
                records.iter().map(|(key, value)| format!("{key}={value}")).collect();
            assert_eq!(
                shown.join(" "),
                replica.shown_at(name, Revision::Index(index)).unwrap(),
                "{name} at {index}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    #[ignore = "slow: make test-all"]
    fn a_cache_that_follows_a_watch_equals_a_read_at_every_index(
        steps in prop::collection::vec(step(), 60),
    ) {
        follow(steps);
    }
}

fn follow(steps: Vec<Step>) {
    let mut replica = Replica::with_history(HOUR_MS);
    let start = applied(&replica);
    let mut live = Watch::start(&replica, "default", Revision::Now, true);
    let mut late = Watch::start(&replica, "default", Revision::Now, true);
    let mut live_events = Vec::new();
    for step in steps {
        // Any command may be refused, as when the clone does not exist yet.
        match step {
            Step::Run(command) => drop(replica.run(command)),
            Step::Wait(ms) => replica.clock_ms = replica.state.time().monotonic.as_millis() + ms,
            Step::Clone(back) => {
                let revision = Revision::Index(applied(&replica).saturating_sub(back));
                drop(replica.run(clone_at("c", "d", revision)));
            }
            Step::Background => drop(replica.one_step()),
        }
        live_events.extend(live.events(&replica).unwrap());
    }
    let late_events = late.events(&replica).unwrap();
    assert_eq!(late_events.len(), live_events.len());
    for events in [live_events, late_events] {
        let mut cache = Cache::default();
        for index in start..=applied(&replica) {
            events.iter().filter(|event| event.index == index).for_each(|event| cache.apply(event));
            cache.assert_equals(&replica, index);
        }
    }
    for _ in 0..4 {
        replica.run_steps_after(2 * HOUR_MS);
        for name in ["c", "d"] {
            drop(replica.run(drop_with(name, Dependants::Detach)));
        }
    }
    assert_eq!(index_rows(&replica), 0, "the index ends with its layers");
}
