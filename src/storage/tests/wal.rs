//! Corrupt WAL files: how RocksDB alone handles them, and how the Raft log does.

use std::fs;
use std::path::{Path, PathBuf};

use ratoon_model::log::{LogStart, LogStore};
use ratoon_model::storage::{LogStorage, StorageError};
use ratoon_model::types::Term;
use rocksdb::DB;
use tempfile::TempDir;

use super::{copy_directory, entries, hard_state, kill, options, shared};
use crate::options::raft_database;
use crate::raft_log::RaftLog;

const BLOCK: usize = 32 * 1024;

/// A Raft log after a kill, and its last WAL.
struct Killed {
    root: TempDir,
    /// End offset of each write's record in the WAL.
    ends: Vec<usize>,
}

impl Killed {
    /// Writes one entry of each size, in separate writes.
    fn after(sizes: &[usize]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("running");
        let start = LogStart { index: 0, term: Term(0) };
        let log = RaftLog::create(&path, &shared(), &options(), start, hard_state(1, 0, 0));
        let log = log.unwrap();
        let mut ends = Vec::new();
        for (index, size) in (1..).zip(sizes) {
            log.write(&[entries(index, index, 1, *size)]).unwrap();
            ends.push(fs::metadata(wal(&path)).unwrap().len() as usize);
        }
        kill(log.database_for_tests(), &path, &root.path().join("killed"));
        Killed { root, ends }
    }

    fn path(&self) -> PathBuf {
        self.root.path().join("killed")
    }

    fn corruption(&self, change: impl FnOnce(&mut Vec<u8>)) {
        let path = wal(&self.path());
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes);
        fs::write(&path, bytes).unwrap();
    }

    /// As after a power loss.
    fn revert_witness(&self) {
        crate::witness::Witness::create(&self.path(), 0).unwrap();
    }

    /// Last index that RocksDB alone finds in a copy.
    fn rocksdb_alone(&self) -> Result<u64, rocksdb::Error> {
        let copy = self.root.path().join("alone");
        copy_directory(&self.path(), &copy);
        let settings = raft_database(&options(), &shared(), false).unwrap();
        let result = DB::open(&settings, &copy).map(|database| {
            let mut iterator = database.raw_iterator();
            iterator.seek_for_prev("f");
            let key = iterator.key().unwrap_or(&[0; 9]);
            u64::from_be_bytes(key[1..].try_into().unwrap())
        });
        fs::remove_dir_all(copy).unwrap();
        result
    }

    /// Last index that the Raft log finds.
    fn open(&self) -> Result<u64, StorageError> {
        RaftLog::open(&self.path(), &shared(), &options()).map(|(log, _)| log.last_index())
    }

    #[track_caller]
    fn refuses(&self) {
        let before = fs::read(wal(&self.path())).unwrap();
        let error = self.open().unwrap_err();
        assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
        let after = fs::read(wal(&self.path())).unwrap();
        assert!(before == after, "a corrupt WAL must not be changed");
    }
}

/// The newest WAL of a RocksDB directory.
fn wal(directory: &Path) -> PathBuf {
    fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .max()
        .unwrap()
}

/// Offset of the length field in the header of a record.
const LENGTH: usize = 4;

#[test]
fn an_intact_log_opens_and_recycles_no_file() {
    let killed = Killed::after(&[100; 10]);
    assert_eq!(killed.rocksdb_alone().unwrap(), 10);
    assert_eq!(killed.open().unwrap(), 10);
    assert_eq!(killed.open().unwrap(), 10);
}

#[test]
fn a_log_with_a_corrupt_byte_far_from_its_end_does_not_open() {
    let killed = Killed::after(&[200_000; 20]);
    let length = *killed.ends.last().unwrap();
    for before_end in [64 * 1024, 1024 * 1024, length - 3 * BLOCK] {
        killed.corruption(|bytes| bytes[length - before_end] ^= 0x40);
        assert!(killed.rocksdb_alone().is_err());
        killed.refuses();
        killed.corruption(|bytes| bytes[length - before_end] ^= 0x40);
    }
    assert_eq!(killed.open().unwrap(), 20);
}

#[test]
fn a_log_with_a_corrupt_byte_before_the_last_write_does_not_open() {
    let killed = Killed::after(&[1000; 10]);
    for record in 0..9 {
        let at = killed.ends[record] - 500;
        killed.corruption(|bytes| bytes[at] ^= 1);
        killed.refuses();
        killed.corruption(|bytes| bytes[at] ^= 1);
    }
    assert_eq!(killed.open().unwrap(), 10);
}

/// RocksDB alone loses acknowledged writes here: it takes a corrupt length in the last, partial
/// block for the end of the log.
#[test]
fn a_corrupt_length_in_the_last_block_is_not_taken_for_the_end() {
    let killed = Killed::after(&[1000; 10]);
    let third = killed.ends[2];
    killed.corruption(|bytes| bytes[third + LENGTH + 1] = 0x7f);
    assert_eq!(killed.rocksdb_alone().unwrap(), 3, "RocksDB has changed: revise wal_check.rs");
    killed.revert_witness();
    killed.refuses();
}

/// One flipped bit turns the first record into a 'recyclable' one of another log, and RocksDB alone
/// ignores the whole file.
#[test]
fn a_first_record_of_a_wrong_type_is_not_taken_for_an_empty_log() {
    let killed = Killed::after(&[1000; 10]);
    killed.corruption(|bytes| bytes[6] ^= 4);
    assert_eq!(killed.rocksdb_alone().unwrap(), 0, "RocksDB has changed: revise wal_check.rs");
    killed.revert_witness();
    killed.refuses();
}

/// RocksDB alone does not open this log, so a power loss of all nodes would stop the cluster.
#[test]
fn a_torn_tail_with_a_bad_checksum_is_cut_off() {
    // The last write spans blocks; a page in its middle never reached the disk.
    let killed = Killed::after(&[1000, 1000, 200_000]);
    killed.revert_witness();
    let torn = killed.ends[1] + 70_000;
    killed.corruption(|bytes| bytes[torn..torn + 4096].fill(0));
    assert!(killed.rocksdb_alone().is_err(), "RocksDB has changed: revise wal_check.rs");
    assert_eq!(killed.open().unwrap(), 2);
    assert!(fs::metadata(killed.path().join("TORN")).unwrap().len() > 190_000);
    // The log accepts writes again.
    let (log, _) = RaftLog::open(&killed.path(), &shared(), &options()).unwrap();
    log.write(&[entries(3, 4, 2, 100)]).unwrap();
    drop(log);
    assert_eq!(killed.open().unwrap(), 4);
}

#[test]
fn a_write_truncated_at_any_byte_is_dropped_completely() {
    let killed = Killed::after(&[1000, 1000, 40_000]);
    killed.revert_witness();
    let begin = killed.ends[1];
    let end = killed.ends[2];
    let whole = fs::read(wal(&killed.path())).unwrap();
    let path = wal(&killed.path());
    for cut in (begin..end).step_by(4999).chain([begin + 1, begin + 6, begin + 7, end - 1]) {
        fs::write(&path, &whole[..cut]).unwrap();
        let repaired = crate::wal_check::check_and_repair(&killed.path(), None).unwrap();
        assert_eq!(repaired.is_some(), cut > begin, "cut at {cut}");
        assert_eq!(fs::metadata(&path).unwrap().len() as usize, begin);
        assert_eq!(killed.rocksdb_alone().unwrap(), 2);
    }
}

#[test]
fn zeros_after_the_end_are_cut_off() {
    let killed = Killed::after(&[1000, 1000]);
    killed.corruption(|bytes| bytes.extend([0; 100_000]));
    assert_eq!(killed.open().unwrap(), 2);
}

/// Without the witness, a synced last record that becomes corrupt looks like a torn write.
#[test]
fn the_witness_distinguishes_a_corrupt_last_write_from_a_torn_one() {
    let killed = Killed::after(&[1000; 3]);
    let last = killed.ends[2] - 500;
    killed.corruption(|bytes| bytes[last] ^= 1);
    killed.refuses();
    killed.refuses();

    // If a power loss also reverted the witness, the record is treated as torn.
    let killed = Killed::after(&[1000; 3]);
    killed.revert_witness();
    let last = killed.ends[2] - 500;
    killed.corruption(|bytes| bytes[last] ^= 1);
    assert_eq!(killed.open().unwrap(), 2);
}

#[test]
fn the_witness_detects_corruption_to_the_only_write_of_a_file() {
    // The WAL has no complete record whose sequence number could be compared with the witness, so
    // the corrupt record is first cut off as torn. Then the opened database ends before the
    // witness, which reveals the corruption.
    let killed = Killed::after(&[1000]);
    drop(RaftLog::open(&killed.path(), &shared(), &options()).unwrap());
    let (log, _) = RaftLog::open(&killed.path(), &shared(), &options()).unwrap();
    log.write(&[entries(2, 2, 1, 1000)]).unwrap();
    drop(log);
    killed.corruption(|bytes| bytes[500] ^= 1);
    for _ in 0..2 {
        let error = killed.open().unwrap_err();
        assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
    }
    assert!(killed.path().join("TORN").exists());
}

#[test]
fn a_log_without_any_witness_does_not_open() {
    let killed = Killed::after(&[1000; 3]);
    fs::write(killed.path().join("WITNESS"), "").unwrap();
    killed.refuses();
}

#[test]
fn an_older_copy_of_the_whole_directory_does_not_open() {
    let killed = Killed::after(&[1000; 3]);
    let older = killed.root.path().join("older");
    copy_directory(&killed.path(), &older);
    let (log, _) = RaftLog::open(&killed.path(), &shared(), &options()).unwrap();
    log.write(&[entries(4, 4, 1, 10)]).unwrap();
    drop(log);
    fs::remove_dir_all(killed.path()).unwrap();
    fs::rename(older, killed.path()).unwrap();
    killed.refuses();
}

#[test]
fn an_open_log_replaces_its_deleted_wal_even_if_that_was_empty() {
    let killed = Killed::after(&[1000; 3]);
    let (log, _) = RaftLog::open(&killed.path(), &shared(), &options()).unwrap();
    for index in 4..=5 {
        assert_eq!(log.restore_recent_files().unwrap(), None);
        fs::remove_file(wal(&killed.path())).unwrap();
        assert!(log.restore_recent_files().unwrap().is_some());
        log.write(&[entries(index, index, 1, 10)]).unwrap();
    }
    drop(log);
    assert_eq!(killed.open().unwrap(), 5);
}

#[test]
fn a_missing_wal_is_detected() {
    let killed = Killed::after(&[1000; 3]);
    fs::remove_file(wal(&killed.path())).unwrap();
    let error = killed.open().unwrap_err();
    assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
}

#[test]
#[ignore = "slow: make test-all"]
fn wal_files_stay_bounded_and_every_one_of_them_is_checked() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("raft");
    let start = LogStart { index: 0, term: Term(0) };
    let log = RaftLog::create(&path, &shared(), &options(), start, hard_state(1, 0, 0)).unwrap();
    let mut most = 0;
    for index in 1..=400 {
        log.write(&[entries(index, index, 1, 100_000)]).unwrap();
        assert_eq!(log.find_lost_file().unwrap(), None);
        assert_eq!(log.restore_recent_files().unwrap(), None);
        let size: u64 = fs::read_dir(&path)
            .unwrap()
            .map(|entry| entry.unwrap())
            .filter(|entry| entry.path().extension().is_some_and(|e| e == "log"))
            .map(|entry| entry.metadata().map_or(0, |metadata| metadata.len()))
            .sum();
        most = most.max(size);
    }
    // 40 MB were written through 4 MiB memtables, at most four of which are queued for a flush.
    assert!(most < 25_000_000, "{most} bytes of WAL");
    drop(log);
    let (log, _) = RaftLog::open(&path, &shared(), &options()).unwrap();
    assert_eq!(log.last_index(), 400);
    assert_eq!(log.entries(1, 401, u64::MAX).unwrap(), entries(1, 400, 1, 100_000).entries);
}
