//! The Raft log on disk: entries, hard state and start, in a RocksDB whose WAL is enabled and
//! synced.
//!
//! The Raft log is the write-ahead log (WAL) of the node: a write is durable when the call returns.
//! There is one writer at a time, which does not block readers. After a failed write, all further
//! writes fail: it is unknown what reached the disk, and a failed fsync must not be retried. So a
//! write waits until the disk has enough space for it. `corrupt_log.rs` replaces a corrupt log.
//!
//! `wal_check.rs` documents RocksDB's behaviour at the end of a WAL and the rule for repairing a
//! torn tail.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use ratoon_api::fault::{self, Point};
use ratoon_model::codec::frame::HEADER_BYTES;
use ratoon_model::kv::StoreFault;
use ratoon_model::limits::{MIB, RAFT_MEMTABLE_BYTES_MAX};
use ratoon_model::log::{HardState, LogEntry, LogError, LogStart, LogStore, LogWrite};
use ratoon_model::log_bounds::LogBounds;
use ratoon_model::storage::{LogStorage, StorageError};
use ratoon_model::types::{Index, Term};
use rocksdb::{DB, DBRawIterator, Range, ReadOptions, WriteBatch, WriteOptions, properties};
use slog::warn;

use super::data_dir::free_bytes;
use super::database_files::{DatabaseFiles, GrowingFile};
use super::log_records::{
    ENTRIES_END, HARD_STATE_KEY, START_KEY, decode_entry, decode_entry_term, decode_hard_state,
    decode_start, encode_entry, encode_hard_state, encode_start, entry_index, entry_key,
};
use super::log_size::LogSize;
use super::witness::Witness;
use super::{Options, Shared, durable_file, options, rocksdb_error, wal_check};

/// The free space above which a write needs no further check, because every write and every flush
/// fits on the disk.
const SPACE_UNCHECKED_BYTES: u64 = 8 * RAFT_MEMTABLE_BYTES_MAX as u64;
/// The space that must stay free for the files that RocksDB writes besides the entries.
const SPACE_SPARE_BYTES: u64 = MIB as u64;
/// RocksDB does not flush the log before it has this many new bytes.
const FLUSH_IS_FAR_BYTES: u64 = RAFT_MEMTABLE_BYTES_MAX as u64 / 2;

/// The sequence number of a new log, which has a start and a hard state.
const FIRST_SEQUENCE: u64 = 2;
/// A check of the files waits this long for a write to complete.
const WRITER_PATIENCE: Duration = Duration::from_millis(500);
/// Size of the last part of the Raft log. A node reads and checks all entries in it at boot.
const RAFT_LOG_CHECK_BYTES: u64 = 64 * MIB as u64;
/// Entries that a node samples and checks in the rest of the log at boot.
const RAFT_LOG_PROBES: u64 = 256;

/// An open Raft log. Clones share it; each clone can read, and one at a time can write.
#[derive(Clone)]
pub struct RaftLog {
    inner: Arc<Inner>,
}

struct Inner {
    database: DB,
    directory: PathBuf,
    shared: Shared,
    /// Bounds of the log. Updated under `writer` after a write; readers do not wait for the writer.
    bounds: RwLock<LogBounds>,
    writer: Mutex<Writer>,
    syncs: AtomicU64,
    bytes: AtomicU64,
    /// Failed flushes that were retried successfully. Counted by RocksDB.
    repaired_errors: AtomicU64,
    files: Mutex<DatabaseFiles>,
}

struct Writer {
    witness: Witness,
    wal: GrowingFile,
    size: LogSize,
    /// The first error; all later writes fail.
    failed: Option<String>,
}

impl RaftLog {
    /// Creates a log without entries that starts after `start`. `directory` must not exist; it
    /// appears only when the log in it is complete.
    pub fn create(
        directory: &Path,
        shared: &Shared,
        options: &Options,
        start: LogStart,
        hard_state: HardState,
    ) -> Result<RaftLog, StorageError> {
        if directory.exists() {
            return Err(StorageError::Exists { path: directory.to_owned() });
        }

        let bounds = LogBounds::empty(start, hard_state);
        let unfinished = directory.with_extension("creating");
        durable_file::remove_directory(&unfinished)?;
        let failed = StorageError::io_at("creating the Raft log in", &unfinished);
        fault::fail(Point::LogCreationBegun).map_err(failed)?;

        {
            let settings = options::raft_database(options, shared, true)?;
            let database = DB::open(&settings, &unfinished)
                .map_err(|error| rocksdb_error("creating the Raft log", error))?;
            let mut batch = WriteBatch::new();
            batch.put(START_KEY, encode_start(&bounds.start));
            batch.put(HARD_STATE_KEY, encode_hard_state(&bounds.hard_state));
            database
                .write_opt(batch, &synced())
                .map_err(|error| rocksdb_error("creating the Raft log", error))?;
        }

        // The outer copy of the witness has the same name for both directories.
        Witness::create(&unfinished, FIRST_SEQUENCE)?;
        fault::point(Point::LogCreationWritten);

        durable_file::rename(&unfinished, directory)?;
        fault::point(Point::LogCreationNamed);
        Self::open(directory, shared, options).map(|(log, _)| log)
    }

    /// Opens the log in `directory` and returns it with its hard state. Fails with `Missing` if it
    /// was never created, and with `Corrupt` if synced data is corrupt. A torn tail was never
    /// acknowledged and is cut off.
    pub fn open(
        directory: &Path,
        shared: &Shared,
        options: &Options,
    ) -> Result<(RaftLog, HardState), StorageError> {
        if !directory.join("CURRENT").exists() {
            return Err(StorageError::Missing { what: "Raft log", path: directory.to_owned() });
        }

        let noted = Witness::read(directory)?;
        if let Some(repair) = wal_check::check_and_repair(directory, noted)? {
            warn!(shared.logger(), "removed a torn write from the end of the Raft log";
                "file" => repair.path.display().to_string(),
                "kept_bytes" => repair.kept_bytes, "cut_bytes" => repair.cut_bytes);
        }

        let settings = options::raft_database(options, shared, false)?;
        let failed = |error| {
            rocksdb_error(format!("opening the Raft log in {}", directory.display()), error)
        };
        // Opening the database for writes deletes the files that a corrupt manifest does not name.
        let bounds =
            verify(&DB::open_for_read_only(&settings, directory, false).map_err(failed)?, noted)?;
        let database = DB::open(&settings, directory).map_err(failed)?;
        let witness = Witness::create(directory, database.latest_sequence_number())?;

        let size = LogSize::estimated(
            bounds.start.index + 1,
            bounds.last,
            stored_bytes(&database, &bounds),
        );
        let inner = Inner {
            database,
            directory: directory.to_owned(),
            shared: shared.clone(),
            bounds: RwLock::new(bounds),
            syncs: AtomicU64::new(0),
            bytes: AtomicU64::new(size.bytes()),
            repaired_errors: AtomicU64::new(0),
            files: Mutex::default(),
            writer: Mutex::new(Writer { witness, wal: GrowingFile::default(), size, failed: None }),
        };
        Ok((RaftLog { inner: Arc::new(inner) }, bounds.hard_state))
    }

    /// Says what is wrong with a file that only `corrupt_log::rewrite` can replace; `None` if
    /// nothing is.
    pub fn find_lost_file(&self) -> Result<Option<String>, StorageError> {
        self.inner.files.lock().find_lost(&self.inner.database)
    }

    /// Replaces the WAL and the witness if one of them is lost, and says what was wrong. That is
    /// possible because their content is in memory.
    pub fn restore_recent_files(&self) -> Result<Option<String>, StorageError> {
        let Inner { database, directory, .. } = &*self.inner;
        // A write may wait for disk space indefinitely.
        let Some(mut writer) = self.inner.writer.try_lock_for(WRITER_PATIENCE) else {
            return Ok(None);
        };
        if writer.failed.is_some() {
            return Ok(None);
        }
        let lost_witness = writer.witness.find_lost(database.latest_sequence_number())?;
        if lost_witness.is_some() {
            writer.witness = Witness::create(directory, database.latest_sequence_number())?;
        }
        let Some(problem) = writer.wal.find_lost_wal(directory)? else { return Ok(lost_witness) };
        // A flush begins a new WAL only if the old WAL has a write.
        let bounds = self.inner.bounds();
        let mut batch = WriteBatch::new();
        batch.put(HARD_STATE_KEY, encode_hard_state(&bounds.hard_state));
        let attempted = "replacing the write-ahead log";
        self.inner.commit(&mut writer, batch, bounds, (attempted, Point::LogAppendBegun))?;
        database.flush().map_err(|error| rocksdb_error(attempted, error))?;
        Ok(Some(problem))
    }

    /// Reads and verifies the newest WAL file, which the open log never reads.
    pub fn verify_wal(&self) -> Result<(), StorageError> {
        let Some(_writer) = self.inner.writer.try_lock_for(WRITER_PATIENCE) else { return Ok(()) };
        wal_check::verify_newest(&self.inner.directory)
    }

    /// Stops all writes and background work, so that the database can be copied and its directory
    /// replaced.
    pub(super) fn seal(&self) -> Result<&DB, StorageError> {
        self.inner.lock_writer()?.failed = Some("it is being replaced".to_owned());
        let database = &self.inner.database;
        database
            .disable_file_deletions()
            .map_err(|error| rocksdb_error("closing the Raft log", error))?;
        database.cancel_all_background_work(true);
        Ok(database)
    }

    /// The underlying database, for tests of RocksDB's own behaviour.
    #[cfg(test)]
    pub(super) fn database_for_tests(&self) -> &DB {
        &self.inner.database
    }

    /// Simulates a failed write.
    #[cfg(test)]
    pub(super) fn fail_for_tests(&self) {
        let mut writer = self.inner.lock_writer().expect("no write has failed yet");
        writer.failed = Some("for a test".to_owned());
    }

    /// Number of synced writes since the log was opened.
    pub fn sync_count(&self) -> u64 {
        self.inner.syncs.load(Ordering::Relaxed)
    }
}

impl LogStorage for RaftLog {
    /// Writes all of `writes` in order, with one fsync. An empty list costs no fsync.
    ///
    /// The first entry of a write may be at or below the last index: then all entries from there on
    /// are replaced, and old entries beyond the new end are deleted. Panics if the write would
    /// leave a gap.
    fn write(&self, writes: &[LogWrite]) -> Result<(), StorageError> {
        let mut writer = self.inner.lock_writer()?;
        let before = self.inner.bounds();
        let after = before.after_writes(writes);

        let mut batch = WriteBatch::new();
        // The highest index of an entry in the database after the puts. It is above `after.last` if
        // old or replaced entries remain beyond the new end.
        let mut highest = before.last;
        for write in writes {
            for entry in &write.entries {
                batch.put(entry_key(entry.index), encode_entry(entry));
                highest = highest.max(entry.index);
            }
        }

        if highest > after.last {
            batch.delete_range(entry_key(after.last + 1).as_slice(), ENTRIES_END);
        }
        if let Some(hard_state) = writes.iter().rev().find_map(|write| write.hard_state) {
            batch.put(HARD_STATE_KEY, encode_hard_state(&hard_state));
        }
        if batch.is_empty() {
            return Ok(());
        }

        let attempted = "writing entries to the Raft log";
        self.inner.commit(&mut writer, batch, after, (attempted, Point::LogAppendBegun))?;
        fault::point(Point::LogAppendDone);

        let mut last = before.last;
        for entry in writes.iter().flat_map(|write| &write.entries) {
            if entry.index <= last {
                writer.size.truncate(entry.index, last);
            }
            writer.size.push(entry.index, stored_len(entry));
            last = entry.index;
        }
        self.inner.bytes.store(writer.size.bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Durably drops all entries up to and including `index`; the log then starts there. The
    /// dropped entries must be applied. They are therefore committed, and the hard state's commit
    /// index is raised to `index` if it is lower. Panics unless `start <= index <= last`.
    fn compact_to(&self, index: Index) -> Result<(), StorageError> {
        let mut writer = self.inner.lock_writer()?;
        let before = self.inner.bounds();
        if index == before.start.index {
            return Ok(());
        }
        assert!(
            before.start.index < index && index <= before.last,
            "the log cannot be compacted to {index}: {before:?}"
        );
        let start = LogStart { index, term: self.inner.entry_term(index)? };
        let after = before.after_compaction(start);
        let mut batch = WriteBatch::new();
        batch.put(START_KEY, encode_start(&start));
        batch.delete_range(entry_key(before.start.index + 1), entry_key(index + 1));
        if after.hard_state != before.hard_state {
            batch.put(HARD_STATE_KEY, encode_hard_state(&after.hard_state));
        }
        // Sync although nobody waits for it: the tail repair requires that every write is synced.
        let attempted = "compacting the Raft log";
        self.inner.commit(&mut writer, batch, after, (attempted, Point::LogCompactionBegun))?;
        fault::point(Point::LogCompactionDone);
        writer.size.compact(before.start.index + 1, index);
        self.inner.bytes.store(writer.size.bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Durably drops all entries, because a snapshot replaces them: the log restarts after `start`.
    /// Idempotent.
    fn reset_to(&self, start: LogStart, hard_state: HardState) -> Result<(), StorageError> {
        let mut writer = self.inner.lock_writer()?;
        let after = self.inner.bounds().after_reset(start, hard_state);
        let mut batch = WriteBatch::new();
        batch.delete_range(entry_key(0).as_slice(), ENTRIES_END);
        batch.put(START_KEY, encode_start(&start));
        batch.put(HARD_STATE_KEY, encode_hard_state(&hard_state));
        let attempted = "resetting the Raft log to a snapshot";
        self.inner.commit(&mut writer, batch, after, (attempted, Point::LogResetBegun))?;
        fault::point(Point::LogResetDone);
        writer.size = LogSize::default();
        self.inner.bytes.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// The latest hard state.
    fn hard_state(&self) -> HardState {
        self.inner.bounds().hard_state
    }

    /// Approximate bytes of all entries; decreases as soon as entries are dropped.
    fn bytes(&self) -> u64 {
        self.inner.bytes.load(Ordering::Relaxed)
    }
}

impl LogStore for RaftLog {
    fn start(&self) -> LogStart {
        self.inner.bounds().start
    }

    fn last_index(&self) -> Index {
        self.inner.bounds().last
    }

    fn term(&self, index: Index) -> Result<Option<Term>, LogError> {
        let bounds = self.inner.bounds();
        if index == bounds.start.index {
            return Ok(Some(bounds.start.term));
        }
        if index < bounds.start.index || index > bounds.last {
            return Ok(None);
        }
        match self.inner.entry_term(index) {
            Ok(term) => Ok(Some(term)),
            Err(_) => {
                // The entry may have been dropped since the bounds were read: check again under the
                // writer's lock.
                let _writer = self.inner.lock_writer()?;
                let bounds = self.inner.bounds();
                if index == bounds.start.index {
                    Ok(Some(bounds.start.term))
                } else if index < bounds.start.index || index > bounds.last {
                    Ok(None)
                } else {
                    Ok(Some(self.inner.entry_term(index)?))
                }
            }
        }
    }

    fn entries(&self, from: Index, to: Index, max_bytes: u64) -> Result<Vec<LogEntry>, LogError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let outside = |bounds: LogBounds| {
            let is_outside = from <= bounds.start.index || to > bounds.last + 1;
            is_outside.then(|| LogError {
                attempted: format!("reading entries {from}..{to} of the Raft log"),
                cause: format!("they were dropped in the meantime; the log now has {bounds:?}"),
                fault: StoreFault::Other,
            })
        };
        // Reads on other threads may start after a compaction has dropped the entries.
        if let Some(error) = outside(self.inner.bounds()) {
            return Err(error);
        }
        match self.inner.entries(from, to, max_bytes) {
            Ok(entries) => Ok(entries),
            Err(_) => {
                // Entries may have been dropped during the read: check again under the writer's
                // lock.
                let _writer = self.inner.lock_writer()?;
                if let Some(error) = outside(self.inner.bounds()) {
                    return Err(error);
                }
                Ok(self.inner.entries(from, to, max_bytes)?)
            }
        }
    }
}

impl Inner {
    fn bounds(&self) -> LogBounds {
        // The bounds are set by one assignment, so a panic cannot leave them inconsistent.
        *self.bounds.read()
    }

    /// Locks the writer; fails if an earlier write failed.
    fn lock_writer(&self) -> Result<MutexGuard<'_, Writer>, StorageError> {
        let writer = self.writer.lock();
        match &writer.failed {
            None => Ok(writer),
            Some(cause) => Err(StorageError::Failed {
                attempted: "using the Raft log after a failed write".to_owned(),
                cause: cause.clone(),
            }),
        }
    }

    /// Writes and syncs `batch`, then sets the bounds to `after`. The failpoint `begun` fires
    /// before the write.
    fn commit(
        &self,
        writer: &mut Writer,
        batch: WriteBatch,
        after: LogBounds,
        (attempted, begun): (&str, Point),
    ) -> Result<(), StorageError> {
        let pass = |point| fault::fail(point).map_err(|error| StorageError::io(attempted, error));
        self.shared
            .retry_while_full(|| self.check_space(attempted, batch.size_in_bytes() as u64))?;
        let written = pass(begun)
            .and_then(|()| {
                let written = self.database.write_opt(batch, &synced());
                written.map_err(|error| rocksdb_error(attempted, error))
            })
            .and_then(|()| pass(Point::LogBatchSynced))
            .and_then(|()| writer.witness.note(self.database.latest_sequence_number()));
        if let Err(error) = written {
            writer.failed = Some(error.to_string());
            return Err(error);
        }
        *self.bounds.write() = after;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that a write of this many bytes fits on the disk, together with the flush of the
    /// memtable that may follow.
    fn check_space(&self, attempted: &str, bytes: u64) -> Result<(), StorageError> {
        // If only this directory was deleted, the node can still save the log.
        let measured = free_bytes(&self.directory)
            .or_else(|_| free_bytes(durable_file::parent(&self.directory)));
        let free = measured.map_err(StorageError::io_at("measuring", &self.directory))?;
        if free >= SPACE_UNCHECKED_BYTES {
            return Ok(());
        }
        let unflushed = self.property(properties::CUR_SIZE_ALL_MEM_TABLES)?;
        let written = bytes.saturating_sub(wal_check::allocated_ahead(&self.directory));
        // A flush also begins a new WAL file, whose space is allocated immediately.
        let next_file = if unflushed + bytes > FLUSH_IS_FAR_BYTES {
            RAFT_MEMTABLE_BYTES_MAX as u64 * 11 / 10
        } else {
            0
        };
        let needed = written + unflushed + next_file + SPACE_SPARE_BYTES;
        if free < needed {
            let cause = format!("{needed} bytes are needed, {free} are free");
            return Err(StorageError::DiskFull { attempted: attempted.to_owned(), cause });
        }
        self.repair_flush()
    }

    /// Flushes the log again if a flush has failed. After a failed flush, RocksDB refuses all
    /// writes until a flush succeeds.
    fn repair_flush(&self) -> Result<(), StorageError> {
        let errors = self.property(properties::BACKGROUND_ERRORS)?;
        if errors > self.repaired_errors.load(Ordering::Relaxed) {
            let flushed = self.database.flush();
            flushed.map_err(|error| rocksdb_error("flushing the Raft log", error))?;
            self.repaired_errors.store(errors, Ordering::Relaxed);
        }
        Ok(())
    }

    fn property(&self, name: &properties::PropName) -> Result<u64, StorageError> {
        let value = self.database.property_int_value(name);
        let value = value.map_err(|error| rocksdb_error("measuring the Raft log", error))?;
        Ok(value.unwrap_or(0))
    }

    fn entry_term(&self, index: Index) -> Result<Term, StorageError> {
        let value = self
            .database
            .get_pinned(entry_key(index))
            .map_err(|error| rocksdb_error("reading an entry's term", error))?
            .ok_or_else(|| corrupt(format!("entry {index} is missing")))?;
        decode_entry_term(index, &value).map_err(|error| corrupt(format!("entry {index}: {error}")))
    }

    fn entries(
        &self,
        from: Index,
        to: Index,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(entry_key(to).as_slice());
        let mut iterator = self.database.raw_iterator_opt(options);
        iterator.seek(entry_key(from));
        let mut entries: Vec<LogEntry> = Vec::new();
        let mut bytes = 0;
        for index in from..to {
            let entry = expect_entry(&iterator, index)?;
            bytes += entry.bytes.len() as u64;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
            iterator.next();
        }
        Ok(entries)
    }
}

/// Reads the entry at the iterator, which must have this `index`.
pub(super) fn expect_entry(
    iterator: &DBRawIterator<'_>,
    index: Index,
) -> Result<LogEntry, StorageError> {
    let Some((key, value)) = iterator.item() else {
        iterator
            .status()
            .map_err(|error| rocksdb_error("iterating over the Raft log's entries", error))?;
        return Err(corrupt(format!("entry {index} is missing")));
    };
    match entry_index(key) {
        Some(found) if found == index => {}
        Some(found) => {
            return Err(corrupt(format!("found entry {found} instead of entry {index}")));
        }
        None => return Err(corrupt(format!("entry {index} is missing"))),
    }
    decode_entry(index, value).map_err(|error| corrupt(format!("entry {index}: {error}")))
}

/// Fails unless the log is complete. `witness` is the last write that is known to be synced.
fn verify(database: &DB, witness: Option<u64>) -> Result<LogBounds, StorageError> {
    let found = database.latest_sequence_number();
    match witness {
        Some(synced) if synced <= found => {}
        Some(synced) => {
            return Err(corrupt(format!(
                "write {synced} was synced, but the log ends with write {found}"
            )));
        }
        None => {
            return Err(corrupt("both copies of its witness are lost, so its end may be missing"));
        }
    }
    let bounds = load_bounds(database)?;
    check_entries(database, &bounds)?;
    Ok(bounds)
}

fn load_bounds(database: &DB) -> Result<LogBounds, StorageError> {
    let read = |key: &[u8], name: &str| {
        database
            .get(key)
            .map_err(|error| rocksdb_error(format!("reading the log's {name}"), error))?
            .ok_or_else(|| corrupt(format!("the {name} is missing")))
    };
    let start = decode_start(&read(START_KEY, "start")?)
        .map_err(|error| corrupt(format!("start: {error}")))?;
    let hard_state = decode_hard_state(&read(HARD_STATE_KEY, "hard state")?)
        .map_err(|error| corrupt(format!("hard state: {error}")))?;
    let mut iterator = database.raw_iterator();
    iterator.seek_for_prev(ENTRIES_END);
    iterator.status().map_err(|error| rocksdb_error("looking for the last entry", error))?;
    let last = iterator.key().and_then(entry_index).unwrap_or(start.index);
    let bounds = LogBounds { start, last, hard_state };
    if last < start.index || hard_state.commit < start.index || hard_state.commit > last {
        return Err(corrupt(format!("its bounds are inconsistent: {bounds:?}")));
    }
    Ok(bounds)
}

/// Checks for gaps and corruption. Reads all entries near the end, where a crash could cause harm,
/// but only samples of the rest, because the log may be as large as the state. (`wal_check` has
/// already verified the whole WAL.)
fn check_entries(database: &DB, bounds: &LogBounds) -> Result<(), StorageError> {
    let first = bounds.start.index + 1;
    let mut iterator = database.raw_iterator();
    iterator.seek(entry_key(0));
    if let Some(found) = iterator.key().and_then(entry_index)
        && found < first
    {
        return Err(corrupt(format!("found entry {found}, but the log starts at {first}")));
    }
    if bounds.last < first {
        return Ok(());
    }

    let mut index = bounds.last;
    let mut bytes = 0;
    let mut term_above = Term(u64::MAX);
    iterator.seek(entry_key(index));
    loop {
        let entry = expect_entry(&iterator, index)?;
        if entry.term > term_above {
            return Err(corrupt(format!("the term decreases after entry {index}")));
        }
        term_above = entry.term;
        bytes += stored_len(&entry);
        if index == first || bytes > RAFT_LOG_CHECK_BYTES {
            break;
        }
        index -= 1;
        iterator.prev();
    }

    let rest = index - first;
    for probe in 0..RAFT_LOG_PROBES.min(rest) {
        let sample =
            first + (u128::from(rest) * u128::from(probe) / u128::from(RAFT_LOG_PROBES)) as u64;
        iterator.seek(entry_key(sample));
        expect_entry(&iterator, sample)?;
    }

    if bounds.start.term > term_above && index == first {
        return Err(corrupt("the first entry's term is lower than that of the log's start"));
    }
    Ok(())
}

/// Bytes of the table files with entries; after opening, all entries are in table files.
fn stored_bytes(database: &DB, bounds: &LogBounds) -> u64 {
    let from = entry_key(bounds.start.index + 1);
    let to = entry_key(bounds.last + 1);
    database.get_approximate_sizes(&[Range::new(&from, &to)]).into_iter().sum()
}

/// Bytes of an entry on disk.
fn stored_len(entry: &LogEntry) -> u64 {
    encoded_overhead() + entry.bytes.len() as u64
}

const fn encoded_overhead() -> u64 {
    // Key, frame header, term.
    (9 + HEADER_BYTES + 8) as u64
}

fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

fn corrupt(cause: impl ToString) -> StorageError {
    StorageError::corrupt("checking the Raft log", cause)
}
