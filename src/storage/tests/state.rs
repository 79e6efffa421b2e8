//! Tests of the state database and its in-memory fake.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use proptest::prelude::*;
use ratoon_model::kv::{Batch, Cursor, Family, StoreFault, VERSION_BYTES, View};
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::storage::{StateStorage, StorageError};
use tempfile::TempDir;

use super::{filler, kill, options, shared};
use crate::StateDb;

/// A state that can crash, so that the same steps run on both implementations.
pub(super) trait CrashingState {
    type State: StateStorage;
    fn state(&self) -> &Self::State;
    /// Crashes and reopens.
    fn crash(&mut self);
}

impl CrashingState for MemoryState {
    type State = MemoryState;
    fn state(&self) -> &MemoryState {
        self
    }
    fn crash(&mut self) {
        MemoryState::crash(self);
    }
}

pub(super) struct Disk {
    root: TempDir,
    state: StateDb,
    crashes: u32,
}

impl Disk {
    pub(super) fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let state = StateDb::create(&root.path().join("0"), &shared(), &options()).unwrap();
        Disk { root, state, crashes: 0 }
    }

    fn path(&self) -> PathBuf {
        self.root.path().join(self.crashes.to_string())
    }
}

impl CrashingState for Disk {
    type State = StateDb;
    fn state(&self) -> &StateDb {
        &self.state
    }
    fn crash(&mut self) {
        let before = self.path();
        self.crashes += 1;
        kill(self.state.database_for_tests(), &before, &self.path());
        self.state = StateDb::open(&self.path(), &shared(), &options()).unwrap();
        fs::remove_dir_all(before).unwrap();
    }
}

type Model = BTreeMap<(Family, Vec<u8>), Vec<u8>>;

/// Family number, key, value; without a value, a deletion.
type Put = (usize, Vec<u8>, Option<Vec<u8>>);

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<Put>),
    Iterate(usize, Vec<u8>, Vec<Move>),
    Keep,
    Flush,
    Crash,
}

#[derive(Clone, Copy, Debug)]
enum Move {
    Next,
    Prev,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    // Few different keys, so that steps affect the same ones. Some are long enough to end with a
    // version.
    prop::collection::vec(0..3u8, 0..11)
}

fn step() -> impl Strategy<Value = Step> {
    let family = 0..Family::ALL.len();
    let value = prop::option::of(prop::collection::vec(any::<u8>(), 0..20));
    let moves = prop::collection::vec(prop_oneof![Just(Move::Next), Just(Move::Prev)], 0..12);
    prop_oneof![
        6 => prop::collection::vec((family.clone(), key(), value), 0..8).prop_map(Step::Write),
        4 => (family, key(), moves).prop_map(|(f, k, m)| Step::Iterate(f, k, m)),
        1 => Just(Step::Keep),
        1 => Just(Step::Flush),
        1 => Just(Step::Crash),
    ]
}

fn batch_of(writes: &[Put], model: &mut Model) -> Batch {
    let mut batch = Batch::default();
    for (family, key, value) in writes {
        let family = Family::ALL[*family];
        match value {
            Some(value) => {
                batch.put(family, key.clone(), value.clone());
                model.insert((family, key.clone()), value.clone());
            }
            None => {
                batch.delete(family, key.clone());
                model.remove(&(family, key.clone()));
            }
        }
    }
    batch
}

fn contents(view: &dyn View) -> Model {
    let mut found = Model::new();
    for family in Family::ALL {
        let mut cursor = view.cursor(family);
        cursor.seek(b"");
        while let Some((key, value)) = cursor.entry() {
            found.insert((family, key.to_vec()), value.to_vec());
            cursor.next();
        }
        cursor.status().unwrap();
    }
    found
}

/// One family of the model as a list, with a position.
struct ModelCursor {
    entries: Vec<(Vec<u8>, Vec<u8>)>,
    at: Option<usize>,
}

impl ModelCursor {
    fn new(model: &Model, family: Family) -> Self {
        let own = model.iter().filter(|((f, _), _)| *f == family);
        ModelCursor { entries: own.map(|((_, k), v)| (k.clone(), v.clone())).collect(), at: None }
    }

    fn check(&self, cursor: &dyn Cursor) {
        let expected = self.at.map(|at| (&self.entries[at].0[..], &self.entries[at].1[..]));
        assert_eq!(cursor.entry(), expected);
        cursor.status().unwrap();
    }

    fn compare(&mut self, cursor: &mut dyn Cursor, key: &[u8], moves: &[Move]) {
        cursor.next();
        cursor.prev();
        self.check(cursor);
        cursor.seek_for_prev(key);
        self.at = self.entries.partition_point(|(k, _)| &k[..] <= key).checked_sub(1);
        self.check(cursor);
        cursor.seek(key);
        let found = self.entries.partition_point(|(k, _)| &k[..] < key);
        self.at = (found < self.entries.len()).then_some(found);
        self.check(cursor);
        for step in moves {
            match step {
                Move::Next => {
                    cursor.next();
                    self.at = self.at.map(|at| at + 1).filter(|at| *at < self.entries.len());
                }
                Move::Prev => {
                    cursor.prev();
                    self.at = self.at.and_then(|at| at.checked_sub(1));
                }
            }
            self.check(cursor);
        }
    }
}

/// A version cursor must find the next row if that is a version of the same record. It may miss
/// other rows. The versions of real records are adjacent, so it may also miss them if any other key was
/// `written` among them, even if that key was deleted.
fn check_version_cursor(view: &dyn View, model: &Model, written: &BTreeSet<Vec<u8>>, key: &[u8]) {
    let mut cursor = view.version_cursor();
    let Some((record, _)) = key.split_last_chunk::<VERSION_BYTES>() else { return };
    cursor.seek(key);
    if let Some(((Family::Records, row), value)) =
        model.range((Family::Records, key.to_vec())..).next()
        && row.len() == key.len()
        && row.starts_with(record)
        && written.iter().all(|other| !other.starts_with(record) || other.len() == key.len())
    {
        assert_eq!(cursor.entry(), Some((&row[..], &value[..])));
    }
    cursor.status().unwrap();
}

fn run(store: &mut impl CrashingState, steps: &[Step]) {
    let mut model = Model::new();
    let mut persisted = Model::new();
    let mut kept: Vec<(Arc<dyn View>, Model)> = Vec::new();
    let mut written = BTreeSet::new();
    for step in steps {
        match step {
            Step::Write(writes) => {
                written.extend(writes.iter().map(|(_, key, _)| key.clone()));
                let batch = batch_of(writes, &mut model);
                store.state().write(&batch).unwrap();
                for (family, key, _) in writes {
                    let family = Family::ALL[*family];
                    let expected = model.get(&(family, key.clone())).cloned();
                    let found = store.state().latest().get(family, key).unwrap().map(Vec::from);
                    assert_eq!(found, expected);
                    let expected = persisted.get(&(family, key.clone())).cloned();
                    let found = store.state().get_persisted(family, key).unwrap().map(Vec::from);
                    assert_eq!(found, expected);
                }
            }
            Step::Iterate(family, key, moves) => {
                let family = Family::ALL[*family];
                let latest = store.state().latest();
                ModelCursor::new(&model, family).compare(&mut *latest.cursor(family), key, moves);
                let view = store.state().view();
                ModelCursor::new(&model, family).compare(&mut *view.cursor(family), key, moves);
                check_version_cursor(&latest, &model, &written, key);
                check_version_cursor(&*view, &model, &written, key);
            }
            Step::Keep => kept.push((store.state().view(), model.clone())),
            Step::Flush => {
                store.state().flush().unwrap();
                persisted = model.clone();
            }
            Step::Crash => {
                store.crash();
                model = persisted.clone();
            }
        }
        assert_eq!(contents(&store.state().latest()), model);
    }
    for (view, expected) in kept {
        assert_eq!(contents(&*view), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    #[ignore = "slow: make test-all"]
    fn rocksdb_behaves_like_a_map(steps in prop::collection::vec(step(), 1..25)) {
        run(&mut Disk::new(), &steps);
    }
}

proptest! {
    #[test]
    fn the_fake_behaves_like_a_map(steps in prop::collection::vec(step(), 1..60)) {
        run(&mut MemoryState::new(), &steps);
    }

    #[test]
    fn the_fake_flushes_a_prefix_of_its_batches(count in 1..40u8, seed: u64) {
        let state = MemoryState::new();
        for number in 0..count {
            let mut batch = Batch::default();
            batch.put(Family::Meta, b"applied".to_vec(), vec![number]);
            batch.put(Family::Records, vec![number], vec![number]);
            state.write(&batch).unwrap();
        }
        state.flush_some(seed);
        state.crash();
        let survivors = contents(&*state.view());
        let applied = survivors.get(&(Family::Meta, b"applied".to_vec())).map(|value| value[0]);
        let records = survivors.keys().filter(|(family, _)| *family == Family::Records).count();
        prop_assert_eq!(records, applied.map_or(0, |last| usize::from(last) + 1));
    }
}

#[test]
#[should_panic(expected = "put 2 times")]
fn the_fake_detects_a_single_delete_of_a_key_put_twice() {
    let state = MemoryState::new();
    let mut batch = Batch::default();
    batch.put(Family::Records, b"key".to_vec(), b"value".to_vec());
    state.write(&batch).unwrap();
    state.write(&batch).unwrap();
    let mut batch = Batch::default();
    batch.single_delete(Family::Records, b"key".to_vec());
    // The call panics, so there is no result.
    let _ = state.write(&batch);
}

fn put(state: &StateDb, family: Family, key: &[u8], value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(family, key.to_vec(), value.to_vec());
    state.write(&batch).unwrap();
}

#[test]
fn dropping_a_state_without_closing_it_flushes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("state");
    let state = StateDb::create(&path, &shared(), &options()).unwrap();
    put(&state, Family::Meta, b"a", b"flushed");
    state.flush().unwrap();
    put(&state, Family::Meta, b"b", b"lost");
    drop(state);

    let state = StateDb::open(&path, &shared(), &options()).unwrap();
    assert_eq!(state.latest().get(Family::Meta, b"a").unwrap().unwrap(), "flushed");
    assert_eq!(state.latest().get(Family::Meta, b"b").unwrap(), None);
    assert_eq!(state.get_persisted(Family::Meta, b"a").unwrap().unwrap(), "flushed");
    put(&state, Family::Meta, b"c", b"closed");
    state.close().unwrap();
    let state = StateDb::open(&path, &shared(), &options()).unwrap();
    assert_eq!(state.latest().get(Family::Meta, b"c").unwrap().unwrap(), "closed");
}

#[test]
fn full_memtables_flush_all_families_atomically() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("state");
    let state = StateDb::create(&path, &shared(), &options()).unwrap();
    // Three times the memtables' size, in batches that always write to two families.
    for number in 0..6000u32 {
        let mut batch = Batch::default();
        batch.put(Family::Meta, b"applied".to_vec(), number.to_be_bytes().to_vec());
        let key = number.to_be_bytes().to_vec();
        batch.put(Family::Records, key, filler(u64::from(number), 4096));
        state.write(&batch).unwrap();
    }
    let copy = root.path().join("copy");
    kill(state.database_for_tests(), &path, &copy);
    let survivor = StateDb::open(&copy, &shared(), &options()).unwrap();
    let applied = survivor.latest().get(Family::Meta, b"applied").unwrap().unwrap();
    let applied = u32::from_be_bytes(applied[..].try_into().unwrap());
    assert!(applied > 0 && applied < 6000);
    let view = survivor.view_for_sweep();
    let mut cursor = view.cursor(Family::Records);
    cursor.seek_for_prev(&[0xff; 5]);
    assert_eq!(cursor.entry().unwrap().0, applied.to_be_bytes());
}

#[test]
fn a_checkpoint_is_a_consistent_state_that_opens_on_its_own() {
    let root = tempfile::tempdir().unwrap();
    let state = StateDb::create(&root.path().join("state"), &shared(), &options()).unwrap();
    for number in 0..100u32 {
        // Different values keep their size when a compaction compresses them.
        put(&state, Family::Records, &number.to_be_bytes(), &filler(number.into(), 1100));
    }
    let checkpoint = root.path().join("checkpoint");
    state.checkpoint(&checkpoint).unwrap();
    put(&state, Family::Records, b"later", b"not in the checkpoint");
    let error = state.checkpoint(&checkpoint).unwrap_err();
    assert!(matches!(error, StorageError::Exists { .. }));

    // Only files that belong in a snapshot, and no WAL with data.
    for entry in fs::read_dir(&checkpoint).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let length = entry.metadata().unwrap().len();
        assert!(
            ["CURRENT", "MANIFEST-", "OPTIONS-"].iter().any(|prefix| name.starts_with(prefix))
                || name.ends_with(".sst")
                || (name.ends_with(".log") && length == 0),
            "{name}, {length} bytes"
        );
    }
    let names: Vec<_> = state.live_files().unwrap().into_iter().map(|file| file.name).collect();
    assert!(!names.is_empty() && names.iter().all(|name| checkpoint.join(name).exists()));

    let copy = StateDb::open(&checkpoint, &shared(), &options()).unwrap();
    assert_eq!(contents(&*copy.view()).len(), 100);
    assert_eq!(contents(&*state.view()).len(), 101);
    assert!(state.approximate_bytes().unwrap() > 100_000);
    assert!(state.memory_use().unwrap().memtables_bytes > 0);
}

/// Waits until RocksDB has nothing left to compact.
pub(super) fn wait_for_compactions(state: &StateDb) {
    let options = rocksdb::WaitForCompactOptions::default();
    state.database_for_tests().wait_for_compact(&options).unwrap();
}

fn live_bytes(state: &StateDb) -> u64 {
    state.live_files().unwrap().iter().map(|file| file.bytes).sum()
}

/// Writes 500 incompressible records of 4 KiB to each of `layers` layers, and compacts them to the
/// last level.
fn filled(directory: &std::path::Path, layers: u8) -> StateDb {
    let state = StateDb::create(directory, &shared(), &options()).unwrap();
    for layer in 0..layers {
        let mut batch = Batch::default();
        for number in 0..500u16 {
            let value = filler(u64::from(layer) << 16 | u64::from(number), 4096);
            batch.put(Family::Records, row(layer, number), value);
        }
        state.write(&batch).unwrap();
    }
    state.flush().unwrap();
    let records = state.database_for_tests().cf_handle(Family::Records.name()).unwrap();
    state.database_for_tests().compact_range_cf(records, None::<&[u8]>, None::<&[u8]>);
    state
}

fn row(layer: u8, number: u16) -> Vec<u8> {
    [&[layer][..], &number.to_be_bytes(), &[0xff; 8]].concat()
}

fn remove(state: &StateDb, rows: impl Iterator<Item = Vec<u8>>) {
    let mut batch = Batch::default();
    for row in rows {
        batch.single_delete(Family::Records, row);
    }
    state.write(&batch).unwrap();
}

#[test]
fn purged_layers_free_their_space_after_a_flush() {
    let root = tempfile::tempdir().unwrap();
    let state = filled(&root.path().join("state"), 4);
    let before = live_bytes(&state);
    assert!(before > 4 * 500 * 4096, "{before}");
    assert!(!state.has_unflushed_deletions().unwrap());
    remove(&state, (0..500).map(|number| row(1, number)));
    assert!(state.has_unflushed_deletions().unwrap());
    state.flush().unwrap();
    assert!(!state.has_unflushed_deletions().unwrap());
    wait_for_compactions(&state);
    let after = live_bytes(&state);
    assert!(after < before * 4 / 5, "{before} bytes, then {after}");
}

#[test]
fn overwritten_rows_free_their_space_only_when_deletions_are_compacted() {
    let root = tempfile::tempdir().unwrap();
    let state = filled(&root.path().join("state"), 1);
    let before = live_bytes(&state);
    let mut batch = Batch::default();
    for number in 0..500 {
        let newer = [&row(0, number)[..3], &[0; 8]].concat();
        batch.put(Family::Records, newer, filler(number.into(), 4096));
        batch.single_delete(Family::Records, row(0, number));
    }
    state.write(&batch).unwrap();
    state.flush().unwrap();
    wait_for_compactions(&state);
    assert!(live_bytes(&state) > before * 3 / 2);
    state.compact_deletions().unwrap();
    assert!(live_bytes(&state) < before * 11 / 10);
}

#[test]
fn among_many_puts_a_purged_layer_is_compacted_at_once_and_an_overwritten_one_is_not() {
    for (rows_per_put, is_compacted) in [(None, true), (Some(10), false)] {
        let root = tempfile::tempdir().unwrap();
        let state = filled(&root.path().join("state"), 1);
        let mut batch = Batch::default();
        for number in 0..20_000 {
            match rows_per_put.is_some_and(|rows| number % rows == 0) {
                true => batch.put(Family::Records, row(0, number), vec![1]),
                false => batch.delete(Family::Records, row(0, number)),
            };
            batch.put(Family::Records, row(1, number), vec![1]);
        }
        state.write(&batch).unwrap();
        state.flush().unwrap();
        wait_for_compactions(&state);
        let files = state.live_files().unwrap();
        assert_eq!(files.iter().all(|file| file.level > 0), is_compacted, "{files:?}");
    }
}

#[test]
fn a_failed_open_reports_the_cause_and_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("state");
    let open = || StateDb::open(&path, &shared(), &options()).err().unwrap();
    assert!(matches!(open(), StorageError::Missing { .. }));
    assert!(!path.exists(), "opening a missing state must not create one");

    let state = StateDb::create(&path, &shared(), &options()).unwrap();
    put(&state, Family::Meta, b"key", &filler(1, 5000));
    state.flush().unwrap();
    let file = state.live_files().unwrap()[0].name.clone();
    drop(state);
    let again = StateDb::create(&path, &shared(), &options()).err().unwrap();
    assert!(matches!(again, StorageError::Exists { .. }));

    let file = path.join(file);
    let whole = fs::read(&file).unwrap();
    fs::remove_file(&file).unwrap();
    assert!(matches!(open(), StorageError::Corrupt { .. }), "{}", open());
    assert!(matches!(open(), StorageError::Corrupt { .. }));

    let mut corrupt = whole;
    corrupt[1000] ^= 1;
    fs::write(&file, corrupt).unwrap();
    let state = StateDb::open(&path, &shared(), &options()).unwrap();
    let error = state.view().get(Family::Meta, b"key").unwrap_err();
    assert_eq!(error.fault, StoreFault::Corrupt, "{error}");
    assert_eq!(state.corruption(), Some(error));
    // A repair needs the other rows. Writes fail once the applier has missed a row.
    assert_eq!(state.latest().get(Family::Meta, b"other"), Ok(None));
    assert!(state.write(&Batch::default()).is_ok());
    assert!(state.latest().get(Family::Meta, b"key").is_err());
    assert!(state.write(&Batch::default()).is_err());
}

#[test]
fn after_a_failed_flush_all_further_calls_fail() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("state");
    let state = StateDb::create(&path, &shared(), &options()).unwrap();
    put(&state, Family::Meta, b"key", b"value");
    let aside = root.path().join("aside");
    fs::rename(&path, &aside).unwrap();
    assert!(state.flush().is_err());
    fs::rename(&aside, &path).unwrap();
    assert!(state.flush().is_err());
    let mut batch = Batch::default();
    batch.put(Family::Meta, b"key".to_vec(), b"value".to_vec());
    assert!(state.write(&batch).is_err());
    assert!(state.view().get(Family::Meta, b"key").is_err());
}

#[test]
fn a_view_works_after_all_handles_are_dropped_but_not_after_close() {
    let root = tempfile::tempdir().unwrap();
    let state = StateDb::create(&root.path().join("state"), &shared(), &options()).unwrap();
    put(&state, Family::Meta, b"key", b"value");
    let view = state.view();
    drop(state);
    assert_eq!(view.get(Family::Meta, b"key").unwrap().unwrap(), "value");

    let state = StateDb::create(&root.path().join("other"), &shared(), &options()).unwrap();
    let other = state.clone();
    let view = state.view();
    state.close().unwrap();
    assert!(other.write(&Batch::default()).is_err());
    // This fault tells the reader that it may retry.
    assert_eq!(view.get(Family::Meta, b"key").unwrap_err().fault, StoreFault::Closed);
}
