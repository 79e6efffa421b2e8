//! Wrong clocks: nothing is collected too early, no record is read too late, and
//! times of the past stay readable.

use std::time::Duration;

use proptest::prelude::*;
use ratoon_model::limits::CLOCK_UNCONFIRMED_MS_MAX;
use ratoon_model::proto::internal::v1::RaiseFeatureLevel;
use ratoon_model::proto::v1;
use ratoon_model::types::{FIRST_LEVEL, NEWEST_LEVEL};
use ratoon_store::read;
use ratoon_store::read::lookup::Lookup;
use ratoon_store::read::read_view::resolve;
use ratoon_store::tables::SET_BACKS;
use ratoon_testkit::*;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A replica whose clocks are moved.
pub trait Clocks {
    fn step_clock(&mut self, by_ms: i64, is_confirmed: bool) -> u64;

    /// A lone node was off, or its clock is wrong.
    fn go_ahead(&mut self, ms: u64);

    fn go_back(&mut self, ms: u64);

    fn pass(&mut self, ms: u64);

    fn unix_ms(&self) -> u64;

    fn has(&self, key: &str) -> bool;

    /// Whether a record is safe from garbage collection, even if it is hidden.
    fn keeps(&self, key: &str) -> bool;
}

impl Clocks for Replica {
    fn step_clock(&mut self, by_ms: i64, is_confirmed: bool) -> u64 {
        let reply = self.run(Command::step_clock(by_ms, is_confirmed)).unwrap();
        self.clock_ms = self.state.time().monotonic.as_millis();
        reply.decode::<v1::ConfirmClockResponse>().unwrap().confirmed_ms
    }

    fn go_ahead(&mut self, ms: u64) {
        assert_eq!(self.step_clock(ms.cast_signed(), false), 0);
    }

    fn go_back(&mut self, ms: u64) {
        assert_eq!(self.step_clock(-ms.cast_signed(), false), 0);
    }

    fn pass(&mut self, ms: u64) {
        self.run_steps_after(ms);
        self.run(Command::OPEN_SESSION).unwrap();
        // A leader continues from the time of the state.
        self.clock_ms = self.clock_ms.max(self.state.time().monotonic.as_millis());
    }

    fn unix_ms(&self) -> u64 {
        self.state.time().unix.as_millis()
    }

    fn has(&self, key: &str) -> bool {
        self.value_at(key, Revision::Now).unwrap().is_some()
    }

    fn keeps(&self, key: &str) -> bool {
        let view = self.view();
        let (_, read_view) = resolve(&view, &collection("c"), &Revision::Now).unwrap();
        Lookup::new(&view).value(&read_view, key.as_bytes()).unwrap().is_some()
    }
}

pub fn at_level_4() -> Replica {
    let mut replica = Replica::new();
    replica.state.counters.feature_level = FIRST_LEVEL;
    replica.run(Command::create_collection(collection("c"))).unwrap();
    replica
}

/// A record that expires at a time of day.
fn expiring_at(key: &str, unix_ms: u64) -> Command {
    let expiry = Expiry::AtUnixMs(unix_ms);
    let action = Action::Put { value: "x".into(), content_type: String::new(), expiry };
    write_to("c", write(key, Condition::Always, action))
}

#[test]
fn a_clock_that_is_ahead_for_30_seconds_loses_nothing() {
    let mut replica = Replica::with_history(7 * DAY_MS);
    replica.run(expiring("c", "month", 30 * DAY_MS)).unwrap();
    let old = replica.put("k", "one");
    replica.put("k", "two");
    replica.run(create_with_history("dropped", 7 * DAY_MS)).unwrap();
    replica.run(put_to("dropped", "a", "b")).unwrap();
    replica.run(Command::drop_collection(collection("dropped"))).unwrap();
    replica.go_ahead(40 * DAY_MS);
    replica.pass(30_000);
    replica.go_back(40 * DAY_MS);
    replica.pass(1_000);
    assert!(replica.has("month"));
    assert_eq!(replica.value_at("k", Revision::Index(old)), Ok(Some("one".into())));
    replica.run(restore_dropped("dropped")).unwrap();
    replica.assert_shows("dropped", "a=b");
    replica.pass(5_000);
    replica.put("k", "three");
    assert_eq!(replica.value_at("k", Revision::Ago(3_000)), Ok(Some("two".into())));
    assert_eq!(replica.state.clock_unconfirmed(), Duration::ZERO);
}

#[test]
fn a_clock_that_is_ahead_for_weeks_loses_nothing_even_if_it_is_confirmed() {
    let mut replica = Replica::with_history(30 * DAY_MS);
    replica.run(expiring("c", "month", 30 * DAY_MS)).unwrap();
    let old = replica.put("k", "one");
    replica.put("k", "two");
    replica.run(expiring_tag("c", "t", Revision::Now, 30 * DAY_MS)).unwrap();

    replica.go_ahead(400 * DAY_MS);
    replica.pass(2 * DAY_MS);
    assert_eq!(replica.state.clock_unconfirmed(), Duration::ZERO, "the report lasts for a day");
    replica.go_ahead(400 * DAY_MS);
    assert_eq!(replica.step_clock(0, true), 400 * DAY_MS);
    replica.pass(18 * DAY_MS);
    replica.collect(replica.layer_of("c"));
    assert!(!replica.has("month"));

    // The correction may come in parts.
    replica.go_back(500 * DAY_MS);
    assert!(!replica.has("month"));
    replica.go_back(300 * DAY_MS);
    assert!(replica.has("month"));
    assert_eq!(replica.value_at("k", Revision::Index(old)), Ok(Some("one".into())));
    assert_eq!(replica.value_at("k", Revision::Tag(name("t"))), Ok(Some("two".into())));
    replica.pass(10 * DAY_MS);
    assert!(!replica.has("month"));
}

#[test]
fn a_lone_node_off_overnight() {
    for mut replica in [Replica::with_collection(), at_level_4()] {
        replica.run(expiring("c", "code", 30_000)).unwrap();
        replica.run(expiring("c", "day", DAY_MS)).unwrap();
        let expiry_of_day = |replica: &Replica| {
            let record = read::get(&replica.view(), &collection("c"), b"day", &Revision::Now);
            record.unwrap().unwrap().expires_unix_ms.unwrap()
        };
        let announced = expiry_of_day(&replica);
        replica.pass(10_000);
        let evening = replica.state.applied();

        replica.go_ahead(14 * HOUR_MS);
        assert!(!replica.has("code") && replica.keeps("code"));
        assert!(replica.value_at("code", Revision::Index(evening)).unwrap().is_some());
        // The step itself takes a millisecond.
        assert_eq!(expiry_of_day(&replica), announced - 1);

        replica.run(expiring("c", "new", 30_000)).unwrap();
        replica.run(expiring_at("at", replica.unix_ms() + 5_000)).unwrap();
        replica.pass(20_000);
        assert!(!replica.keeps("code") && replica.has("new") && !replica.has("at"));
        replica.run(expiring("c", "half a day", 12 * HOUR_MS)).unwrap();
        replica.pass(9 * HOUR_MS);
        assert!(replica.has("day"));
        replica.pass(HOUR_MS);
        assert!(!replica.has("day"));

        assert_eq!(replica.step_clock(0, true), 14 * HOUR_MS);
        assert!(!replica.has("day") && replica.has("half a day"), "it is newer than the night");
        replica.pass(2 * HOUR_MS);
        assert!(!replica.has("half a day"));
    }
}

#[test]
fn a_night_still_counts_after_the_correction_of_a_clock_that_was_ahead_in_the_morning() {
    let mut replica = Replica::with_collection();
    replica.run(expiring("c", "over", 11 * HOUR_MS)).unwrap();
    replica.run(expiring("c", "alive", 13 * HOUR_MS)).unwrap();
    replica.go_ahead(14 * HOUR_MS);
    replica.go_back(2 * HOUR_MS);
    assert!(!replica.has("over") && replica.has("alive"));
}

#[test]
fn at_level_4_a_step_counts_as_confirmed_after_a_day() {
    let mut replica = at_level_4();
    replica.run(expiring("c", "a", 10 * DAY_MS)).unwrap();
    replica.run(expiring("c", "b", 30 * DAY_MS)).unwrap();
    replica.go_ahead(20 * DAY_MS);
    replica.pass(CLOCK_UNCONFIRMED_MS_MAX - 10);
    assert!(replica.keeps("a"));
    // A later step needs a day of its own.
    replica.go_ahead(9 * DAY_MS);
    replica.pass(10);
    assert!(replica.keeps("a"), "a new step may still be corrected");
    replica.pass(HOUR_MS);
    assert!(!replica.keeps("a") && replica.keeps("b"));
    replica.pass(CLOCK_UNCONFIRMED_MS_MAX - HOUR_MS - 20);
    assert!(replica.keeps("b"));
    replica.pass(20);
    assert!(!replica.keeps("b"));
    assert_eq!(replica.state.clock_unconfirmed(), Duration::ZERO);
    assert_eq!(replica.step_clock(0, true), 0, "nothing is left to confirm");
    assert_eq!(replica.count_in(&[&SET_BACKS]), 0, "a node of 0.5 has no such row");
}

#[test]
fn an_upgrade_keeps_an_outage_and_does_not_count_a_corrected_step() {
    let mut replica = at_level_4();
    replica.run(expiring("c", "over", 5 * DAY_MS)).unwrap();
    replica.run(expiring("c", "alive", 10 * DAY_MS)).unwrap();
    replica.go_ahead(40 * DAY_MS);
    replica.go_back(40 * DAY_MS);
    replica.go_ahead(5 * DAY_MS);
    replica.run(RaiseFeatureLevel { level: NEWEST_LEVEL, confirmed: vec![1] }).unwrap();
    for _ in 0..3 {
        assert!(!replica.has("over") && replica.keeps("over") && replica.has("alive"));
        replica.pass(DAY_MS);
    }
}

#[test]
fn a_node_that_is_off_every_night() {
    let mut replica = Replica::with_collection();
    replica.run(expiring("c", "week", 7 * DAY_MS)).unwrap();
    for night in 1..=7 {
        replica.pass(8 * HOUR_MS);
        replica.go_ahead(16 * HOUR_MS);
        assert_eq!(replica.has("week"), night < 7, "{night}");
    }
}

#[test]
fn a_confirmed_step_keeps_newer_history() {
    let mut replica = Replica::with_history(7 * DAY_MS);
    replica.go_ahead(40 * DAY_MS);
    let old = replica.put("k", "old");
    replica.put("k", "new");
    assert_eq!(replica.step_clock(0, true), 40 * DAY_MS);
    replica.pass(6 * DAY_MS);
    assert_eq!(replica.value_at("k", Revision::Index(old)), Ok(Some("old".into())));
    replica.pass(3 * DAY_MS);
    assert_eq!(replica.value_at("k", Revision::Index(old)), Err(Code::BelowGcHorizon));
}

#[test]
fn a_flat_battery() {
    let mut replica = Replica::with_history(DAY_MS);
    replica.clock_ms += 20 * 365 * DAY_MS;
    replica.run(expiring("c", "a", DAY_MS)).unwrap();
    replica.put("k", "old");
    let then = replica.unix_ms();
    replica.put("k", "new");
    // The clock shows 1970 for more than a day, and then the right time.
    replica.go_back(then - 5_000);
    replica.run(expiring("c", "lock", 30_000)).unwrap();
    replica.pass(60_000);
    assert!(!replica.has("lock") && replica.has("a"));
    replica.put("k", "in 1970");
    assert_eq!(replica.value_at("k", Revision::Time(1_000)), Err(Code::BelowGcHorizon));
    replica.pass(DAY_MS / 2);
    replica.go_ahead(then - 5_000);
    assert_eq!(replica.state.clock_unconfirmed(), Duration::ZERO, "the clock only returned");
    assert!(replica.has("a"));
    let newest = Ok(Some("in 1970".into()));
    assert_eq!(
        replica.value_at("k", Revision::Time(then)),
        newest,
        "it is not later than that time"
    );
    replica.pass(DAY_MS / 2);
    assert!(!replica.has("a"));
}

#[test]
fn a_restored_machine() {
    // Its clock shows the time of the snapshot until NTP corrects it.
    let mut replica = Replica::with_history(7 * DAY_MS);
    replica.put("k", "one");
    let one = replica.unix_ms();
    replica.pass(3 * DAY_MS);
    replica.put("k", "two");
    replica.go_back(3 * DAY_MS - HOUR_MS);
    replica.put("k", "three");
    let now = replica.unix_ms();
    // The newest index that is not later than a time, whatever the clock showed in between.
    for (time, value) in [(one, "one"), (now - 1, "one"), (now, "three")] {
        assert_eq!(replica.value_at("k", Revision::Time(time)), Ok(Some(value.into())), "{time}");
    }
    let later = Revision::Time(now + HOUR_MS);
    assert_eq!(replica.value_at("k", later), Err(Code::InvalidArgument));
    replica.go_ahead(3 * DAY_MS - HOUR_MS);
    assert_eq!(replica.value_at("k", Revision::Time(now + DAY_MS)), Ok(Some("three".into())));
    assert_eq!(replica.state.clock_unconfirmed(), Duration::ZERO);
}

#[test]
fn a_record_of_the_time_when_the_clock_was_ahead_expires_in_time() {
    let mut replica = Replica::with_collection();
    replica.go_ahead(40 * DAY_MS);
    replica.run(expiring("c", "ttl", 20 * DAY_MS)).unwrap();
    replica.run(expiring_at("at", replica.unix_ms() + 20 * DAY_MS)).unwrap();
    replica.go_back(40 * DAY_MS);
    replica.pass(19 * DAY_MS);
    assert!(replica.has("at") && replica.has("ttl"));
    replica.pass(DAY_MS);
    assert!(!replica.has("at") && !replica.has("ttl"));
}

#[test]
fn an_expired_record_does_not_return_when_the_clock_is_set_back() {
    let mut replica = Replica::with_collection();
    replica.run(expiring_at("at", replica.unix_ms() + 1_000)).unwrap();
    replica.pass(1_000);
    assert!(!replica.has("at"));
    replica.go_back(HOUR_MS);
    assert!(!replica.has("at"));
}

#[test]
fn an_unconfirmed_step_refuses_a_token_but_does_not_forget_it() {
    let mut replica = Replica::with_collection();
    let create =
        |hash| Command::create_token(hash, Duration::from_millis(HOUR_MS), false, String::new());
    let redeem = || Command::redeem_token([1; 32], addresses("two"), join_keys());
    replica.run(create([1; 32])).unwrap();
    replica.go_ahead(40 * DAY_MS);
    replica.run(create([2; 32])).unwrap();
    assert_refused(replica.run(redeem()), Code::TokenExpired);
    replica.go_back(40 * DAY_MS);
    replica.run(redeem()).unwrap();
    // A token that was created while the clock was ahead expires after its hour.
    replica.pass(HOUR_MS);
    let late = Command::redeem_token([2; 32], addresses("three"), join_keys());
    assert_refused(replica.run(late), Code::TokenExpired);
}

#[test]
fn a_confirmed_step_ages_records() {
    let mut replica = Replica::with_collection();
    replica.go_ahead(40 * DAY_MS);
    replica.run(expiring("c", "a", HOUR_MS)).unwrap();
    replica.step_clock(DAY_MS.cast_signed(), true);
    assert!(!replica.has("a"));
    assert_eq!(
        replica.state.clock_unconfirmed(),
        Duration::from_millis(40 * DAY_MS),
        "it confirms only itself"
    );
}

#[test]
fn a_cluster_without_collections_follows_any_clock() {
    let mut replica = Replica::new();
    replica.go_ahead(DAY_MS);
    assert_eq!(replica.state.clock_unconfirmed(), Duration::ZERO);
    replica.run(Command::create_collection(collection("c"))).unwrap();
    replica.go_ahead(DAY_MS);
}

#[test]
fn a_clone_of_a_while_ago_begins_with_the_last_entry_of_an_idle_cluster() {
    let mut replica = Replica::with_collection();
    replica.put("k", "one");
    replica.clock_ms += 5_000;
    replica.put("k", "two");
    replica.clock_ms += HOUR_MS / 2;
    replica.run(clone_at("c", "d", Revision::Ago(4_000))).unwrap();
    replica.assert_shows("d", "k=two");
    let before = Revision::Time(replica.unix_ms() - 1_000);
    replica.run(clone_at("c", "e", before)).unwrap();
    replica.assert_shows("e", "k=two");
    replica.run(create_tag("c", "t", Revision::Ago(HOUR_MS / 2 + 1_000))).unwrap();
    assert_eq!(replica.value_at("k", Revision::Tag(name("t"))), Ok(Some("one".into())));
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A record is written that lasts this long.
    Write(u64),
    Pass(u64),
    /// All nodes were off.
    Off(u64),
    /// A clock is ahead by this much, for this long.
    Wrong(u64, u64),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        (1..40 * DAY_MS).prop_map(Event::Write),
        (1..2 * DAY_MS).prop_map(Event::Pass),
        (1..30 * DAY_MS).prop_map(Event::Off),
        (1..60 * DAY_MS, 1..3 * DAY_MS).prop_map(|(by_ms, ms)| Event::Wrong(by_ms, ms)),
    ];
    proptest::collection::vec(event, 1..20)
}

proptest! {
    #[test]
    #[ignore = "slow: make test-all"]
    fn nothing_ends_early_or_late(events in events()) {
        let mut replica = Replica::with_collection();
        // Each key with its expiry by the real time.
        let mut written = Vec::new();
        let mut now_ms = 0;
        for (number, event) in events.into_iter().enumerate() {
            match event {
                Event::Write(ttl_ms) => {
                    let key = format!("k{number}");
                    replica.run(expiring("c", &key, ttl_ms)).unwrap();
                    written.push((key, now_ms + ttl_ms));
                }
                Event::Pass(ms) => {
                    replica.pass(ms);
                    now_ms += ms;
                }
                // Each step takes a millisecond of its own.
                Event::Off(ms) => {
                    replica.go_ahead(ms);
                    now_ms += ms + 1;
                }
                Event::Wrong(by_ms, ms) => {
                    replica.go_ahead(by_ms);
                    replica.pass(ms);
                    replica.go_back(by_ms);
                    now_ms += ms + 2;
                }
            }
            for (key, end_ms) in &written {
                prop_assert_eq!(replica.has(key), now_ms < *end_ms, "{} at {}", key, now_ms);
            }
        }
    }
}
