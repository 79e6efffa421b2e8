//! The segment files of the Raft log after crashes and corruption.

use std::fs;
use std::path::{Path, PathBuf};

use ratoon_model::log::{LogStart, LogStore, LogWrite};
use ratoon_model::storage::{LogStorage, StorageError};
use ratoon_model::types::Term;
use tempfile::TempDir;

use super::{copy_directory, entries, hard_state, options, shared};
use crate::{DataDir, Options, RaftLog, corrupt_log};

const START: LogStart = LogStart { index: 0, term: Term(0) };

/// Three writes of 1,000 bytes fill a segment.
fn small() -> Options {
    Options { log_segment_bytes: 3_000, ..options() }
}

/// A data directory with a log of one entry in each write.
struct Files {
    root: TempDir,
    /// The witness before the first entry.
    old_witness: Vec<u8>,
}

impl Files {
    fn with(count: u64) -> (Files, RaftLog) {
        let mut files = Files { root: tempfile::tempdir().unwrap(), old_witness: Vec::new() };
        let log = RaftLog::create(&files.path(), &shared(), &small(), START, hard_state(1, 0, 0))
            .unwrap();
        files.old_witness = fs::read(files.path().join("WITNESS")).unwrap();
        (1..=count).for_each(|index| log.write(&[entries(index, index, 1, 1_000)]).unwrap());
        (files, log)
    }

    fn path(&self) -> PathBuf {
        self.root.path().join("raft")
    }

    fn segments(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.path()).unwrap().map(|entry| entry.unwrap().path());
        let mut paths =
            Vec::from_iter(paths.filter(|path| path.extension().is_some_and(|it| it == "log")));
        paths.sort();
        paths
    }

    fn newest(&self) -> PathBuf {
        self.segments().pop().unwrap()
    }

    /// As after a power loss.
    fn revert_witness(&self) {
        fs::write(self.path().join("WITNESS"), &self.old_witness).unwrap();
        fs::write(self.root.path().join("raft.witness"), "").unwrap();
    }

    fn open(&self) -> Result<RaftLog, StorageError> {
        RaftLog::open(&self.path(), &shared(), &small()).map(|(log, _)| log)
    }

    fn is_torn(&self) -> bool {
        self.path().join("TORN").exists()
    }

    #[track_caller]
    fn assert_refused(&self) {
        let content =
            || Vec::from_iter(self.segments().into_iter().map(|path| fs::read(path).unwrap()));
        let before = content();
        let error = self.open().err().expect("a refusal");
        assert!(error.is_corruption(), "{error}");
        assert!(content() == before && !self.is_torn(), "a corrupt log must not be changed");
    }

    /// The last index that a recovery gets, if the state has applied `applied`.
    fn salvaged_to(&self, applied: u64) -> u64 {
        let copy = tempfile::tempdir().unwrap();
        copy_directory(&self.path(), &copy.path().join("raft"));
        let start = LogStart { index: applied, term: Term(applied.min(1)) };
        let log = corrupt_log::salvage(&DataDir::unlocked(copy.path()), start, &shared(), &small());
        log.unwrap().map_or(applied, |log| log.last_index())
    }
}

fn change(path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    edit(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[test]
fn any_flipped_byte_is_corruption_while_the_witness_is_current() {
    let (files, _) = Files::with(5);
    for path in files.segments() {
        let length = fs::metadata(&path).unwrap().len() as usize;
        for at in (0..200).chain((200..length).step_by(37)) {
            change(&path, |bytes| bytes[at] ^= 0x10);
            files.assert_refused();
            change(&path, |bytes| bytes[at] ^= 0x10);
        }
    }
    assert_eq!(files.open().unwrap().last_index(), 5);
}

#[test]
fn damage_before_the_last_write_is_corruption_even_after_a_power_loss() {
    let (files, _) = Files::with(5);
    files.revert_witness();
    for path in files.segments() {
        for at in [0, 5, 9, 90, 500] {
            change(&path, |bytes| bytes[at] ^= 0x40);
            files.assert_refused();
            change(&path, |bytes| bytes[at] ^= 0x40);
        }
    }
}

#[test]
fn a_last_write_that_is_cut_at_any_byte_is_dropped_whole_and_kept_in_a_file() {
    // It is the first write of its segment, or a later one.
    for count in [3, 4] {
        let (files, log) = Files::with(count);
        let before = (files.newest(), fs::read(files.newest()).unwrap().len());
        log.write(&[entries(count + 1, count + 2, 1, 30)]).unwrap();
        let path = files.newest();
        let whole = fs::read(&path).unwrap();
        let begin = if path == before.0 { before.1 } else { 0 };

        for cut in (begin..whole.len()).step_by(11) {
            files.revert_witness();
            fs::write(&path, &whole[..cut]).unwrap();
            assert_eq!(files.open().unwrap().last_index(), count, "cut at {cut}");
            assert_eq!(fs::read(files.path().join("TORN")).unwrap_or_default(), whole[begin..cut]);
        }
        files.open().unwrap().write(&[entries(count + 1, count + 1, 2, 10)]).unwrap();
        assert_eq!(files.open().unwrap().term(count + 1).unwrap(), Some(Term(2)));
    }
}

#[test]
fn a_torn_write_that_contains_a_copy_of_the_log_is_no_corruption() {
    let (files, log) = Files::with(1);
    let copy = fs::read(files.newest()).unwrap();
    let mut write = entries(2, 2, 1, 0);
    write.entries[0].bytes = copy.clone().into();
    log.write(&[write]).unwrap();

    files.revert_witness();
    change(&files.newest(), |bytes| bytes[copy.len()..copy.len() + 50].fill(0));
    assert_eq!(files.open().unwrap().last_index(), 1);
    assert!(files.is_torn());
}

#[test]
fn zeros_after_the_end_are_cut_off() {
    let (files, _) = Files::with(2);
    change(&files.newest(), |bytes| bytes.extend([0; 100_000]));
    assert_eq!(files.open().unwrap().last_index(), 2);
}

#[test]
fn any_segment_that_is_missing_or_shorter_is_detected_by_a_start_and_by_the_running_log() {
    for position in 0..3 {
        for kept_writes in [None, Some(0), Some(1)] {
            let (files, log) = Files::with(8);
            assert_eq!(log.find_lost_file().unwrap(), None);
            let path = &files.segments()[position];
            match kept_writes {
                None => fs::remove_file(path).unwrap(),
                // The first segment begins with a write without entries.
                Some(writes) => change(path, |bytes| {
                    bytes.truncate(writes * if position == 0 { 81 } else { 1_106 })
                }),
            }
            assert!(log.find_lost_file().unwrap().is_some());
            files.assert_refused();
        }
    }
}

#[test]
fn a_truncation_is_found_although_a_write_has_restored_the_length() {
    let (files, log) = Files::with(0);
    assert_eq!(log.find_lost_file().unwrap(), None);
    log.write(&[entries(1, 1, 1, 100)]).unwrap();
    change(&files.segments()[0], |bytes| bytes.truncate(bytes.len() - 50));
    log.write(&[entries(2, 2, 1, 100)]).unwrap();
    assert!(log.find_lost_file().unwrap().is_some());
}

#[test]
fn a_log_without_any_witness_does_not_open() {
    let (files, _) = Files::with(3);
    files.revert_witness();
    fs::write(files.path().join("WITNESS"), "").unwrap();
    files.assert_refused();
}

#[test]
fn an_older_copy_of_the_whole_directory_does_not_open() {
    let (files, log) = Files::with(3);
    let older = files.root.path().join("older");
    copy_directory(&files.path(), &older);
    log.write(&[entries(4, 4, 1, 10)]).unwrap();
    fs::remove_dir_all(files.path()).unwrap();
    fs::rename(older, files.path()).unwrap();
    files.assert_refused();
}

#[test]
fn a_compaction_deletes_whole_segments_and_a_start_deletes_those_that_came_back() {
    let (files, log) = Files::with(9);
    let first = files.segments().remove(0);
    let content = fs::read(&first).unwrap();
    log.compact_to(7).unwrap();
    assert!(files.segments().len() <= 2 && !first.exists());

    fs::write(&first, content).unwrap();
    assert_eq!(
        files.open().unwrap().entries(8, 10, u64::MAX).unwrap(),
        entries(8, 9, 1, 1_000).entries
    );
    assert!(!first.exists());
}

#[test]
fn an_open_log_writes_its_deleted_segments_again() {
    let (files, log) = Files::with(8);
    log.write(&[
        entries(3, 4, 2, 10),
        LogWrite { hard_state: Some(hard_state(2, 1, 3)), entries: vec![] },
    ])
    .unwrap();
    let data = DataDir::open(files.root.path()).unwrap();
    fs::remove_dir_all(files.path()).unwrap();
    corrupt_log::rewrite(&data, &log, 0, &shared(), &small()).unwrap();
    drop(data);

    DataDir::open(files.root.path()).unwrap();
    let reopened = files.open().unwrap();
    assert_eq!(reopened.hard_state(), hard_state(2, 1, 3));
    assert_eq!(reopened.entries(1, 5, u64::MAX).unwrap(), log.entries(1, 5, u64::MAX).unwrap());
}

#[test]
fn a_recovery_reads_up_to_the_damage_or_begins_after_it() {
    let (files, _) = Files::with(8);
    change(&files.segments()[1], |bytes| bytes[1_500] ^= 1);
    assert_eq!([0, 4, 5].map(|applied| files.salvaged_to(applied)), [4, 4, 8]);

    fs::remove_file(&files.segments()[1]).unwrap();
    assert_eq!([0, 6].map(|applied| files.salvaged_to(applied)), [3, 8]);
}
