//! Tests of the Raft log and its in-memory fake.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use ratoon_model::limits::ENTRY_BYTES_MAX;
use ratoon_model::log::{HardState, LogEntry, LogStart, LogStore, LogWrite};
use ratoon_model::storage::memory::MemoryLog;
use ratoon_model::storage::{LogStorage, StorageError};
use ratoon_model::types::Term;
use tempfile::TempDir;

use super::{copy_directory, entries, hard_state, options, shared};
use crate::RaftLog;

const START: LogStart = LogStart { index: 10, term: Term(2) };

/// A log that can crash, so that the same steps run on both implementations.
trait CrashingLog {
    type Log: LogStorage;
    fn log(&self) -> &Self::Log;
    /// Crashes and reopens.
    fn crash(&mut self) -> HardState;
}

impl CrashingLog for MemoryLog {
    type Log = MemoryLog;
    fn log(&self) -> &MemoryLog {
        self
    }
    fn crash(&mut self) -> HardState {
        MemoryLog::crash(self, 0)
    }
}

struct Disk {
    root: TempDir,
    log: RaftLog,
    crashes: u32,
}

impl Disk {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let log = RaftLog::create(
            &root.path().join("0"),
            &shared(),
            &options(),
            START,
            hard_state(2, 0, START.index),
        );
        Disk { log: log.unwrap(), root, crashes: 0 }
    }

    fn path(&self) -> PathBuf {
        self.root.path().join(self.crashes.to_string())
    }
}

impl CrashingLog for Disk {
    type Log = RaftLog;
    fn log(&self) -> &RaftLog {
        &self.log
    }
    fn crash(&mut self) -> HardState {
        let before = self.path();
        self.crashes += 1;
        copy_directory(&before, &self.path());
        let (log, hard_state) = RaftLog::open(&self.path(), &shared(), &options()).unwrap();
        self.log = log;
        fs::remove_dir_all(before).unwrap();
        hard_state
    }
}

/// Numbers from which a valid step for the current log is derived.
#[derive(Clone, Debug)]
enum Step {
    Append { count: u64, back: u64, bytes: usize, commit: Option<u64> },
    Twice { back: u64 },
    Compact(u64),
    Reset(u64),
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    let append = (0..6u64, 0..5u64, 1..300usize, prop::option::of(0..4u64));
    prop_oneof![
        8 => append.prop_map(|(count, back, bytes, commit)| Step::Append {
            count, back, bytes, commit
        }),
        2 => (0..4u64).prop_map(|back| Step::Twice { back }),
        2 => (0..5u64).prop_map(Step::Compact),
        1 => (0..5u64).prop_map(Step::Reset),
        2 => Just(Step::Crash),
    ]
}

#[derive(Clone)]
struct Model {
    start: LogStart,
    entries: Vec<LogEntry>,
    hard_state: HardState,
}

impl Model {
    fn last(&self) -> u64 {
        self.start.index + self.entries.len() as u64
    }

    /// A write in a new term that starts `back` entries before the end, but never replaces
    /// committed entries.
    fn append(&mut self, count: u64, back: u64, bytes: usize, commit: Option<u64>) -> LogWrite {
        let from =
            (self.last() + 1 - back.min(self.entries.len() as u64)).max(self.hard_state.commit + 1);
        let term = self.hard_state.term.0 + 1;
        let mut write = entries(from, from + count - 1, term, bytes);
        if count > 0 {
            self.entries.truncate((from - self.start.index - 1) as usize);
            self.entries.extend(write.entries.iter().cloned());
        }
        write.hard_state = commit.map(|ahead| {
            let commit = (self.hard_state.commit + ahead).min(self.last());
            hard_state(term, term % 3, commit)
        });
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        write
    }

    fn check(&self, store: &dyn LogStore) {
        assert_eq!(store.start(), self.start);
        assert_eq!(store.last_index(), self.last());
        assert_eq!(store.term(self.start.index).unwrap(), Some(self.start.term));
        assert_eq!(store.term(self.last() + 1).unwrap(), None);
        if self.start.index > 0 {
            assert_eq!(store.term(self.start.index - 1).unwrap(), None);
        }
        let first = self.start.index + 1;
        assert_eq!(store.entries(first, self.last() + 1, u64::MAX).unwrap(), self.entries);
        for entry in &self.entries {
            assert_eq!(store.term(entry.index).unwrap(), Some(entry.term));
            // At least one entry is returned, however small the byte limit.
            let one = store.entries(entry.index, self.last() + 1, 0).unwrap();
            assert_eq!(one, std::slice::from_ref(entry));
        }
    }
}

fn run(log: &mut impl CrashingLog, steps: &[Step]) {
    let mut model =
        Model { start: START, entries: Vec::new(), hard_state: hard_state(2, 0, START.index) };
    for step in steps {
        match step.clone() {
            Step::Append { count, back, bytes, commit } => {
                let write = model.append(count, back, bytes, commit);
                log.log().write(&[write]).unwrap();
            }
            Step::Twice { back } => {
                // Two writes in one batch; the second replaces a part of the first.
                let first = model.append(5, 0, 10, None);
                let second = model.append(1, back + 1, 10, Some(1));
                log.log().write(&[first, second]).unwrap();
            }
            Step::Compact(ahead) => {
                let index = (model.start.index + ahead).min(model.hard_state.commit);
                let nth = (index - model.start.index) as usize;
                if nth > 0 {
                    model.start = LogStart { index, term: model.entries[nth - 1].term };
                    model.entries.drain(..nth);
                }
                log.log().compact_to(index).unwrap();
            }
            Step::Reset(ahead) => {
                let index = model.hard_state.commit + ahead;
                let term = model.hard_state.term.0 + 1;
                model.start = LogStart { index, term: Term(term) };
                model.hard_state = hard_state(term, 0, index);
                model.entries.clear();
                log.log().reset_to(model.start, model.hard_state).unwrap();
            }
            Step::Crash => assert_eq!(log.crash(), model.hard_state),
        }
        model.check(log.log());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    #[ignore = "slow: make test-all"]
    fn rocksdb_keeps_acknowledged_writes_through_crashes(steps in prop::collection::vec(step(), 1..25)) {
        run(&mut Disk::new(), &steps);
    }
}

proptest! {
    #[test]
    fn the_fake_keeps_acknowledged_writes_through_crashes(steps in prop::collection::vec(step(), 1..40)) {
        run(&mut MemoryLog::create(START, hard_state(2, 0, START.index)), &steps);
    }

    #[test]
    fn the_fake_keeps_a_prefix_of_unsynced_writes(synced in 0..5u64, unsynced in 0..9u64, seed: u64) {
        let log = MemoryLog::create(START, hard_state(2, 0, START.index));
        let first = START.index + 1;
        for index in first..first + synced {
            log.append(&entries(index, index, 2, 5));
        }
        log.sync();
        for index in first + synced..first + synced + unsynced {
            log.append(&entries(index, index, 2, 5));
        }
        log.crash(seed);
        let kept = log.last_index() - START.index;
        prop_assert!(kept >= synced && kept <= synced + unsynced);
        let expected = entries(first, first + kept - 1, 2, 5).entries;
        prop_assert_eq!(log.entries(first, first + kept, u64::MAX).unwrap(), expected);
    }
}

#[test]
fn all_queued_writes_share_one_sync() {
    let disk = Disk::new();
    let before = disk.log.sync_count();
    let writes: Vec<_> = (11..111).map(|index| entries(index, index, 2, 100)).collect();
    disk.log.write(&writes).unwrap();
    assert_eq!(disk.log.sync_count(), before + 1);
    disk.log.write(&[LogWrite::default()]).unwrap();
    assert_eq!(disk.log.sync_count(), before + 1);
}

#[test]
fn log_bytes_decrease_as_soon_as_entries_are_dropped() {
    let mut disk = Disk::new();
    disk.log.write(&[entries(11, 1010, 2, 1000)]).unwrap();
    disk.log
        .write(&[LogWrite { hard_state: Some(hard_state(2, 0, 1000)), ..LogWrite::default() }])
        .unwrap();
    let full = disk.log.bytes();
    assert!((1_000_000..1_100_000).contains(&full), "{full}");
    disk.log.compact_to(510).unwrap();
    assert!((500_000..550_000).contains(&disk.log.bytes()));
    disk.crash();
    let reopened = disk.log.bytes();
    assert!((400_000..700_000).contains(&reopened), "{reopened}");
    disk.log.reset_to(LogStart { index: 1000, term: Term(2) }, hard_state(2, 0, 1000)).unwrap();
    assert_eq!(disk.log.bytes(), 0);
}

#[test]
#[ignore = "slow: make test-all"]
fn an_entry_of_the_maximum_size_can_be_written() {
    let mut disk = Disk::new();
    let write = entries(11, 12, 2, ENTRY_BYTES_MAX);
    disk.log.write(std::slice::from_ref(&write)).unwrap();
    disk.crash();
    assert_eq!(disk.log.entries(11, 13, u64::MAX).unwrap(), write.entries);
}

#[test]
#[should_panic(expected = "leave a gap")]
fn a_write_that_leaves_a_gap_panics() {
    Disk::new().log.write(&[entries(12, 12, 2, 1)]).unwrap();
}

#[test]
#[should_panic(expected = "replace committed")]
fn committed_entries_are_never_replaced() {
    let disk = Disk::new();
    let mut write = entries(11, 15, 2, 1);
    write.hard_state = Some(hard_state(2, 0, 13));
    disk.log.write(&[write]).unwrap();
    disk.log.write(&[entries(13, 13, 3, 1)]).unwrap();
}

#[test]
#[should_panic(expected = "cannot be compacted")]
fn a_log_is_never_compacted_past_its_end() {
    let disk = Disk::new();
    disk.log.write(&[entries(11, 15, 2, 1)]).unwrap();
    disk.log.compact_to(16).unwrap();
}

#[test]
fn a_compaction_records_the_commit_index() {
    fn check(log: &mut impl CrashingLog) {
        let mut write = entries(11, 15, 2, 1);
        write.hard_state = Some(hard_state(2, 1, 12));
        log.log().write(&[write]).unwrap();
        // In an idle cluster the last entries are committed and applied, but no later write records
        // that.
        log.log().compact_to(14).unwrap();
        assert_eq!(log.crash(), hard_state(2, 1, 14));
        assert_eq!(log.log().start(), LogStart { index: 14, term: Term(2) });
        assert_eq!(log.log().last_index(), 15);
    }
    check(&mut Disk::new());
    check(&mut MemoryLog::create(START, hard_state(2, 0, 10)));
}

#[test]
fn a_missing_log_and_an_existing_log_have_their_own_errors() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("raft");
    let opened = RaftLog::open(&path, &shared(), &options());
    assert!(matches!(opened.err().unwrap(), StorageError::Missing { .. }));
    let create = || RaftLog::create(&path, &shared(), &options(), START, hard_state(2, 0, 10));
    // A crash during creation leaves only this directory, which does not prevent another attempt.
    fs::create_dir(path.with_extension("creating")).unwrap();
    fs::write(path.with_extension("creating").join("CURRENT"), "half").unwrap();
    create().unwrap();
    assert!(matches!(create().err().unwrap(), StorageError::Exists { .. }));
}

#[test]
fn after_a_failed_write_all_further_writes_fail() {
    let disk = Disk::new();
    disk.log.write(&[entries(11, 11, 2, 1)]).unwrap();
    let reader = disk.log.clone();
    disk.log.seal("for a test");
    assert!(disk.log.write(&[entries(12, 12, 2, 1)]).is_err());
    assert!(disk.log.compact_to(10).is_err());
    assert_eq!(reader.last_index(), 11);
    assert_eq!(reader.term(11).unwrap(), Some(Term(2)));
}

#[test]
fn readers_do_not_report_a_replaced_suffix_as_corrupt() {
    let disk = Disk::new();
    disk.log.write(&[entries(11, 500, 2, 10)]).unwrap();
    let reader = disk.log.clone();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                // Entry 400 always exists; entries above it are added and removed.
                let last = reader.last_index();
                assert!(reader.term(last).is_ok());
                let read = reader.entries(300, 401, u64::MAX).unwrap();
                assert_eq!(read.len(), 101);
                assert!(read.is_sorted_by_key(|entry| entry.index));
            }
        });
        for round in 0..200 {
            let (from, to) = if round % 2 == 0 { (401, 402) } else { (403, 500) };
            disk.log.write(&[entries(from, to, 3 + round, 10)]).unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });
}
