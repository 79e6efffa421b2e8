//! Scans that jump over empty ranges: they return what a walk returns, and cost what they return.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use proptest::prelude::*;
use ratoon_model::empty_ranges::EmptyRanges;
use ratoon_model::kv::{Cursor, Family, KvError, View};
use ratoon_model::proto::v1;
use ratoon_model::storage::StateStorage;
use ratoon_store::read;
use ratoon_testkit::*;

const KEYS: u8 = 16;
const HISTORY_MS: u64 = 30_000;

fn key(number: u8) -> String {
    format!("{}{}", number / 4, number % 4)
}

#[derive(Clone, Debug)]
enum Change {
    Put(u8),
    Expiring(u8, u64),
    Delete(u8),
    DeleteRange(u8, u8),
    Clone,
    BeginMerge,
    /// Lets some time pass, and applies steps of merges and of garbage collection.
    Work(u64, usize),
}

/// A scan by a client: its options, how many entries ago, and how long after the last entry.
type Read = (ScanOptions, Option<u64>, u64);

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        6 => (0..KEYS).prop_map(Change::Put),
        4 => (0..KEYS, 1..20_000_u64).prop_map(|(key, ms)| Change::Expiring(key, ms)),
        10 => (0..KEYS).prop_map(Change::Delete),
        1 => (0..KEYS, 1..KEYS).prop_map(|(start, length)| Change::DeleteRange(start, start + length)),
        1 => Just(Change::Clone),
        1 => Just(Change::BeginMerge),
        3 => (0..15_000_u64, 0..3_usize).prop_map(|(ms, steps)| Change::Work(ms, steps)),
    ]
}

fn read() -> impl Strategy<Value = Read> {
    let bound = || {
        prop::option::weighted(0.2, 0..KEYS)
            .prop_map(|it| Bytes::from(it.map(key).unwrap_or_default()))
    };
    let options = (bound(), bound(), bound(), any::<bool>(), 0..3_u32).prop_map(
        |(prefix, start, end, reverse, limit)| {
            let prefix = prefix.slice(..prefix.len().min(1));
            ScanOptions { prefix, start, end, reverse, limit, ..ScanOptions::default() }
        },
    );
    (options, prop::option::weighted(0.3, 0..12_u64), prop_oneof![Just(0), 0..20_000_u64])
}

fn apply(replica: &mut Replica, name: &str, change: Change) {
    // Many of these are refused, for example while a merge runs.
    let command = match change {
        Change::Put(number) => put_to(name, &key(number), "v"),
        Change::Expiring(number, ms) => expiring(name, &key(number), ms),
        Change::Delete(number) => delete_from(name, &key(number)),
        Change::DeleteRange(start, end) => {
            let [start, end] = [start, end].map(|number| key(number).into());
            Command::delete_range(DeleteRange { collection: collection(name), start, end })
        }
        Change::Clone => clone_now("c", "d"),
        Change::BeginMerge => {
            v1::MergeRequest { clone: "default/d".into(), ..Default::default() }.into()
        }
        Change::Work(ms, steps) => {
            replica.clock_ms += ms;
            return (0..steps).for_each(|_| drop(replica.one_step()));
        }
    };
    let _refusal = replica.run(command);
}

fn scan_all(
    view: Arc<dyn View>,
    name: &str,
    mut options: ScanOptions,
    now: UnixTime,
) -> Result<Vec<Record>, String> {
    let view = read::view_at(Arc::new(RegisteredClient::first([0; 32])), view, now);
    let mut records = Vec::new();
    loop {
        let page =
            read::scan(&*view, &collection(name), &options).map_err(|error| error.to_string())?;
        records.extend(page.records);
        options.cursor = page.cursor;
        if options.cursor.is_empty() {
            return Ok(records);
        }
    }
}

proptest! {
    #[test]
    fn a_scan_returns_the_same_with_and_without_shortcuts(
        steps in prop::collection::vec((prop::bool::weighted(0.3), change(), read()), 1..120),
    ) {
        let mut replica = Replica::with_history(HISTORY_MS);
        replica.planner = ratoon_store::planner::Planner::new(SMALL);
        for number in 0..KEYS {
            replica.edit("c", &format!("{0}=v {0}-", key(number)));
        }

        for (in_clone, change, (options, entries_ago, ms)) in steps {
            let name = if in_clone { "d" } else { "c" };
            apply(&mut replica, name, change);
            replica.write_batch();

            let revision = entries_ago.map_or(Revision::Now, |ago| Revision::Index(replica.state.applied() - ago));
            let options = ScanOptions { revision, ..options };
            let now = replica.state.time().unix + std::time::Duration::from_millis(ms);
            let walked = scan_all(Arc::new(replica.store.latest()), name, options.clone(), now);
            prop_assert_eq!(scan_all(replica.store.view(), name, options, now), walked);
        }
    }
}

/// Counts the moves of all cursors.
struct Counting(Arc<dyn View>, AtomicUsize);

struct CountingCursor<'a>(Box<dyn Cursor + 'a>, &'a AtomicUsize);

impl View for Counting {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.0.get(family, key)
    }

    fn cursor<'a>(&'a self, family: Family) -> Box<dyn Cursor + 'a> {
        Box::new(CountingCursor(self.0.cursor(family), &self.1))
    }

    fn empty_ranges(&self) -> Option<&EmptyRanges> {
        self.0.empty_ranges()
    }
}

impl<'a> CountingCursor<'a> {
    fn moving(&mut self) -> &mut (dyn Cursor + 'a) {
        self.1.fetch_add(1, Ordering::Relaxed);
        &mut *self.0
    }
}

impl Cursor for CountingCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.moving().seek(key);
    }

    fn seek_for_prev(&mut self, key: &[u8]) {
        self.moving().seek_for_prev(key);
    }

    fn next(&mut self) {
        self.moving().next();
    }

    fn prev(&mut self) {
        self.moving().prev();
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.0.entry()
    }

    fn status(&self) -> Result<(), KvError> {
        self.0.status()
    }
}

/// The first key of a scan, and the moves that it took.
fn first_key(replica: &mut Replica, name: &str, reverse: bool) -> (Option<Bytes>, usize) {
    replica.write_batch();
    let view = Counting(replica.store.view(), AtomicUsize::new(0));
    let options = ScanOptions { limit: 1, reverse, ..ScanOptions::default() };
    let page = read::scan(&view, &collection(name), &options).unwrap();
    (page.records.first().map(|record| record.key.clone()), view.1.into_inner())
}

#[test]
fn the_head_of_a_queue_costs_the_same_however_many_items_have_passed() {
    const ITEMS: usize = 600;
    // Items that wait, whether the newest key is the lowest, and whether keys are in no order at all.
    for (waiting, reverse, is_random) in [
        (0, false, false),
        (10, false, false),
        (0, true, false),
        (10, true, false),
        (0, false, true),
    ] {
        let mut replica = Replica::with_collection();
        let key_of = |item: usize| {
            let number = if is_random {
                item * 7_919 % 10_007
            } else if reverse {
                2 * ITEMS - item
            } else {
                item
            };
            format!("{number:05}")
        };
        let mut moves = Vec::new();
        for item in 0..ITEMS {
            replica.put(&key_of(item), "job");
            let Some(oldest) = item.checked_sub(waiting) else { continue };
            let (head, cost) = first_key(&mut replica, "c", reverse);
            assert_eq!(head.unwrap(), key_of(oldest));
            replica.run(delete_from("c", &key_of(oldest))).unwrap();
            moves.push(cost);
        }
        let average = moves[moves.len() - 100..].iter().sum::<usize>() / 100;
        assert!(
            average < 40,
            "{average} moves with {waiting} waiting, reverse {reverse}, random {is_random}"
        );
    }
}

#[test]
fn only_one_scan_passes_what_has_expired_or_what_a_clone_does_not_see() {
    let mut replica = Replica::with_collection();
    replica.put("z", "v");
    replica.run(clone_now("c", "d")).unwrap();
    for number in 0..500 {
        replica.run(expiring("c", &format!("{number:03}"), 1_000)).unwrap();
    }
    replica.run_steps_after(5_000);

    for name in ["c", "d"] {
        assert!(first_key(&mut replica, name, false).1 >= 500);
        replica.put("zz", "v");
        let (key, moves) = first_key(&mut replica, name, false);
        assert!(key.unwrap() == "z" && moves < 20, "{moves} moves in {name}");
    }
}

#[test]
fn the_first_scan_already_jumps_over_a_deleted_range() {
    let mut replica = Replica::with_collection();
    replica
        .write(Vec::from_iter((0..500).map(|number| put(&format!("a{number:03}"), "v"))))
        .unwrap();
    replica.run(delete_range("c", "a", "b")).unwrap();
    replica.put("a400", "again");

    let (key, moves) = first_key(&mut replica, "c", false);
    assert!(key.unwrap() == "a400" && moves < 150, "{moves} moves");
}
