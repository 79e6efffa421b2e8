//! Large values, which lie apart from their records.

use std::fs;
use std::path::{Path, PathBuf};

use ratoon_core::store::stored::{Applied, Counters, Record, Stamp, Visible, encode_record};
use ratoon_core::store::tables::{APPLIED, COUNTERS};
use ratoon_model::kv::{Batch, Family, StoreFault};
use ratoon_model::limits::KIB;
use ratoon_model::storage::{Generations, StateStorage};
use ratoon_model::types::{CommitTime, Term, UnixTime};
use tempfile::TempDir;

use super::{filler, options, shared};
use crate::{DataDir, Remains, StateDb};

fn key(number: u64) -> Vec<u8> {
    [1, number, 0].map(u64::to_be_bytes).concat()
}

fn row(value: &[u8]) -> Vec<u8> {
    let stamp = Stamp { visible: Visible::AtOnce, unix_time: UnixTime::ZERO };
    encode_record(Record::Value { expires: None, content_type: "a/b", value }, stamp)
}

fn random_row(number: u64) -> Vec<u8> {
    row(&filler(number, 8 * KIB))
}

/// The first generation of a data directory, at a feature level.
fn state_at(feature_level: u32) -> (TempDir, StateDb) {
    let root = tempfile::tempdir().unwrap();
    let data = DataDir::open(root.path()).unwrap();
    let state = StateDb::create(&data.generation(1), &shared(), &options()).unwrap();
    data.set_first_generation(1).unwrap();

    let mut batch = Batch::default();
    COUNTERS.put(&mut batch, &(), &Counters { feature_level, ..Counters::default() });
    let time = CommitTime::new(UnixTime::ZERO);
    APPLIED.put(
        &mut batch,
        &(),
        &Applied { index: 1, term: Term(1), time, clock: Default::default(), chain: 0 },
    );
    state.write(&batch).unwrap();
    (root, state)
}

fn put_and_flush(state: &StateDb, numbers: impl Iterator<Item = u64>) {
    let mut batch = Batch::default();
    numbers.for_each(|number| drop(batch.put(Family::Records, key(number), random_row(number))));
    state.write(&batch).unwrap();
    state.flush().unwrap();
}

fn value_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut paths =
        Vec::from_iter(paths.filter(|path| path.extension().is_some_and(|it| it == "blob")));
    paths.sort();
    paths
}

fn value_bytes(state: &StateDb) -> u64 {
    value_files(state.directory()).iter().map(|path| fs::metadata(path).unwrap().len()).sum()
}

#[track_caller]
fn assert_has(state: &StateDb, numbers: impl Iterator<Item = u64>) {
    let view = state.view_for_sweep();
    numbers.for_each(|number| {
        assert_eq!(view.get(Family::Records, &key(number)).unwrap().unwrap(), random_row(number))
    });
}

#[test]
fn every_way_to_read_returns_the_whole_row() {
    let (root, state) = state_at(5);
    let rows =
        [row(b"small"), row(&filler(1, KIB)), row(&[b'x'; 100 * KIB]), row(&filler(2, 100 * KIB))];
    let mut batch = Batch::default();
    (0..)
        .zip(&rows)
        .for_each(|(number, row)| drop(batch.put(Family::Records, key(number), row.clone())));
    state.write(&batch).unwrap();
    state.flush().unwrap();
    assert!(
        (101 * KIB as u64..103 * KIB as u64).contains(&value_bytes(&state)),
        "text is compressed"
    );

    let copy = root.path().join("copy");
    state.copy_into(StateDb::create(&copy, &shared(), &options()).unwrap()).unwrap();
    assert_eq!(value_files(&copy).len(), 1);
    for view in [state.view(), StateDb::open(&copy, &shared(), &options()).unwrap().view()] {
        for (number, row) in (0..).zip(&rows) {
            assert_eq!(view.get(Family::Records, &key(number)).unwrap().unwrap(), row);
            for mut cursor in
                [view.cursor(Family::Records), view.version_cursor(), view.version_cursor()]
            {
                cursor.seek(&key(number));
                assert_eq!(cursor.head().unwrap().row_bytes, row.len());
                assert_eq!(cursor.entry(), Some((&key(number)[..], &row[..])));
            }
        }
        let measured = view.stored_bytes(Family::Records, &key(3), &key(4)).unwrap();
        assert!((100 * KIB as u64..102 * KIB as u64).contains(&measured), "{measured}");
    }
}

#[test]
fn a_scan_gets_the_right_values_whichever_of_them_it_reads() {
    let (_root, state) = state_at(5);
    let row_of =
        |number: u64| row(&filler(number, [10, KIB, KIB, KIB, 9 * KIB][number as usize % 5]));
    for half in 0..2 {
        let mut batch = Batch::default();
        (half..60)
            .step_by(2)
            .for_each(|number| drop(batch.put(Family::Records, key(number), row_of(number))));
        state.write(&batch).unwrap();
        state.flush().unwrap();
    }

    let view = state.view();
    for every in 1..7 {
        let mut cursor = view.cursor(Family::Records);
        cursor.seek(&key(0));
        for number in 0..60 {
            if number % every == 0 {
                assert_eq!(cursor.entry(), Some((&key(number)[..], &row_of(number)[..])));
            }
            cursor.next();
        }
    }
}

#[test]
fn a_state_has_no_value_files_while_an_earlier_release_may_get_it() {
    let (_root, state) = state_at(4);
    put_and_flush(&state, 0..10);
    assert_eq!(value_bytes(&state), 0);

    let mut batch = Batch::default();
    COUNTERS.put(&mut batch, &(), &Counters { feature_level: 5, ..Counters::default() });
    state.write(&batch).unwrap();
    put_and_flush(&state, 10..20);
    assert!(value_bytes(&state) > 80 * KIB as u64);
    assert_has(&state, 0..20);
}

#[test]
fn a_corrupt_value_fails_only_the_reads_that_need_it() {
    let (_root, state) = state_at(5);
    put_and_flush(&state, 0..3);
    let path = value_files(state.directory()).remove(0);
    let mut bytes = fs::read(&path).unwrap();
    bytes[12 * KIB] ^= 1;
    fs::write(&path, bytes).unwrap();

    let view = state.view_for_sweep();
    let mut cursor = view.cursor(Family::Records);
    cursor.seek(&key(1));
    assert!(cursor.head().is_some() && state.corruption().is_none());
    assert_eq!(cursor.require_entry().unwrap_err().fault, StoreFault::Corrupt);
    assert!(state.corruption().is_some());
    assert_has(&state, [0, 2].into_iter());
}

#[test]
fn garbage_is_collected_wherever_it_lies_and_a_load_rewrites_nothing() {
    let (_root, state) = state_at(5);
    (0..20).for_each(|file| put_and_flush(&state, file * 10..file * 10 + 10));
    let loaded = value_files(state.directory());
    state.collect_values().unwrap();
    assert_eq!(value_files(state.directory()), loaded);

    // The oldest files have no garbage.
    let is_kept = |number: &u64| *number < 50 || number.is_multiple_of(5);
    let mut batch = Batch::default();
    (0..200)
        .filter(|number| !is_kept(number))
        .for_each(|number| drop(batch.single_delete(Family::Records, key(number))));
    state.write(&batch).unwrap();
    state.flush().unwrap();
    state.compact_deletions().unwrap();
    (0..2).for_each(|_| state.collect_values().unwrap());

    assert!(value_bytes(&state) < 80 * 8 * KIB as u64 * 14 / 10, "{}", value_bytes(&state));
    assert_has(&state, (0..200).filter(is_kept));
}

#[test]
fn a_suspect_file_is_replaced() {
    let (_root, state) = state_at(5);
    (0..3).for_each(|file| put_and_flush(&state, file..=file));
    let suspect = value_files(state.directory()).remove(1);
    state.suspect_value_file(suspect.file_name().unwrap().to_str().unwrap());
    state.collect_values().unwrap();
    assert!(!suspect.exists());
    assert_has(&state, 0..3);
}

#[test]
fn an_open_state_notices_a_lost_value_file_and_writes_a_deleted_one_again() {
    let (_root, state) = state_at(5);
    put_and_flush(&state, 0..3);
    assert_eq!(state.find_lost_file().unwrap(), None);

    let path = value_files(state.directory()).remove(0);
    fs::remove_file(&path).unwrap();
    assert!(state.find_lost_file().unwrap().is_some());
    assert_has(&state, 0..3);

    fs::write(&path, "short").unwrap();
    assert!(state.find_lost_file().unwrap().is_some());
}

#[test]
fn a_state_without_its_manifest_is_rebuilt_with_its_values() {
    let (root, state) = state_at(5);
    (0..3).for_each(|file| put_and_flush(&state, file * 10..file * 10 + 10));
    let directory = state.directory().to_owned();
    state.close().unwrap();
    let manifest = fs::read_to_string(directory.join("CURRENT")).unwrap();
    fs::remove_file(directory.join(manifest.trim())).unwrap();

    let remains = Remains::open(&DataDir::open(root.path()).unwrap(), &shared(), &options());
    assert_has(&remains.unwrap().unwrap().db, 0..30);
}
