//! The replicated state on disk: one RocksDB per generation, with a column family for each
//! `Family`.
//!
//! The write-ahead log is disabled, because the Raft log already serves as one. A crash rolls back
//! unflushed writes atomically, and they are replayed from the Raft log. The database contains only
//! replicated data, so that a checkpoint of it is exactly a snapshot. After the first error all
//! calls fail: a state that may have lost a write must not be served. A full disk is not such an
//! error: RocksDB keeps the data in memory, rejects writes, and continues once there is space. Nor
//! is a corrupt block: a repair needs all other rows.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ratoon_api::fault::{self, Point};
use ratoon_model::codec::rows::{self, Applied, COUNTERS_KEY};
use ratoon_model::empty_ranges::EmptyRanges;
use ratoon_model::kv::{Batch, Deletion, Family, FamilyWrites, KvError, StoreFault, View};
use ratoon_model::limits::MIB;
use ratoon_model::log::LogStart;
use ratoon_model::manifest::is_immutable;
use ratoon_model::storage::{StateStorage, StorageError};
use ratoon_model::types::{Capability, Index};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    ColumnFamily, DB, FlushOptions, ReadOptions, ReadTier, WriteBatch, WriteOptions, properties,
};

use super::database_files::DatabaseFiles;
use super::newest_versions::NewestVersions;
use super::rocksdb_error::{rocksdb_error, table_number};
use super::shared_view::SharedView;
use super::state_view::{LatestView, Purpose, SnapshotView};
use super::values::{Detached, detach};
use super::{Options, Shared, durable_file, options, value_files};

/// The size of the largest family that `compact_deletions` compacts. It leaves larger families to
/// RocksDB: the few files that RocksDB has not compacted yet are a small share of such a family.
const COMPACTED_FAMILY_BYTES_MAX: usize = 1024 * MIB;
/// `compact_deletions` compacts only a family with at most this many entries for each deletion, so
/// that its work is proportional to the deletions.
const ENTRIES_PER_DELETION_MAX: u64 = 8;

/// A scan remembers an empty range if passing it takes longer than looking it up and seeking.
const EMPTY_RANGE_ROWS_MIN: usize = 32;

/// A table file of the current state. Table files are immutable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LiveFile {
    /// File name in the state's directory, such as `000012.sst`.
    pub name: String,
    pub bytes: u64,
    /// Name of its column family.
    pub family: String,
    /// Its LSM level; level 0 is the newest.
    pub level: i32,
}

/// Memory used by the state database, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemoryUse {
    /// All memtables, including those being flushed or pinned by readers.
    pub memtables_bytes: u64,
    pub unflushed_bytes: u64,
    /// Table readers outside the block cache.
    pub readers_bytes: u64,
    /// The block cache, which all databases of the node share.
    pub block_cache_bytes: u64,
}

/// An open state database. Clones share it; it closes when the last clone and the last view are
/// dropped.
#[derive(Clone)]
pub struct StateDb {
    inner: Arc<Inner>,
    /// The view that readers share. The views own `inner`, so they cannot be a part of it.
    serving: Arc<SharedView<SnapshotView>>,
    cached: Arc<SharedView<SnapshotView>>,
}

pub(super) struct Inner {
    database: DB,
    shared: Shared,
    /// The first error, or that the database was closed; returned by every later call.
    failed: OnceLock<KvError>,
    corruption: OnceLock<KvError>,
    /// The error of a failed read of the applier. The applier's next batch may be wrong, even if it
    /// has overlooked the error.
    pub(super) misread: OnceLock<KvError>,
    /// The numbers of the table files that errors have named.
    corrupt_files: Mutex<BTreeSet<u64>>,
    pub(super) newest_versions: NewestVersions,
    /// A lock that is held while a batch is written, so that `newest_versions` gets the batches in
    /// the same order as RocksDB.
    writing: Mutex<()>,
    files: Mutex<DatabaseFiles>,
    pub(super) empty_ranges: EmptyRanges,
    /// Whether large values are stored apart. That follows the level in the state itself, because
    /// nodes of earlier releases may get its files.
    detaches_values: AtomicBool,
    /// A value file that must be rewritten, whatever its garbage.
    suspect_value_file: Mutex<Option<String>>,
}

impl Inner {
    pub(super) fn database(&self) -> &DB {
        &self.database
    }

    pub(super) fn family(&self, family: Family) -> &ColumnFamily {
        self.database.cf_handle(family.name()).expect("every family is opened with the database")
    }

    /// All column families, including that of the values.
    fn families(&self) -> impl Iterator<Item = (&'static str, &ColumnFamily)> {
        let logical = Family::ALL.into_iter().map(|family| (family.name(), self.family(family)));
        logical.chain([(options::VALUES_FAMILY, value_files::family(&self.database))])
    }

    fn note_level(&self, counters: &[u8]) {
        let detaches = rows::feature_level_in(counters)
            .is_some_and(|level| Capability::ValuesApart.is_in(level));
        self.detaches_values.store(detaches, Ordering::Relaxed);
    }

    /// Completes a detached row with what the family of the values has under its key.
    pub(super) fn attach(
        &self,
        detached: Detached<'_>,
        stored: Option<&[u8]>,
    ) -> Result<Bytes, KvError> {
        stored.and_then(|stored| detached.attach(stored)).ok_or_else(|| {
            self.record(
                StorageError::corrupt(
                    "reading a value",
                    "it is missing, or belongs to another record",
                )
                .into(),
            )
        })
    }

    /// Returns the first error again, if there was one.
    pub(super) fn check(&self) -> Result<(), KvError> {
        match self.failed.get() {
            None => Ok(()),
            Some(failure) => Err(failure.clone()),
        }
    }

    /// Records the error of a read, and returns it.
    pub(super) fn fail(&self, attempted: &str, error: rocksdb::Error) -> KvError {
        let failure: KvError = rocksdb_error(attempted, error).into();
        // A disk reports a bad sector in this way.
        if failure.cause.contains("Input/output error") {
            return self.record(KvError { fault: StoreFault::Corrupt, ..failure });
        }
        self.record(failure)
    }

    fn record(&self, failure: KvError) -> KvError {
        let first =
            if failure.fault == StoreFault::Corrupt { &self.corruption } else { &self.failed };
        first.get_or_init(|| failure.clone());
        self.corrupt_files().extend(table_number(&failure.cause));
        failure
    }

    fn corrupt_files(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.corrupt_files.lock()
    }

    /// Executes a write, and waits while the disk is full.
    fn write(
        &self,
        attempted: &str,
        mut write: impl FnMut() -> Result<(), rocksdb::Error>,
    ) -> Result<(), KvError> {
        let written = self.shared.retry_while_full(|| {
            // Another thread may close the database in the meantime.
            self.check().map_err(failed)?;
            write().map_err(|error| rocksdb_error(attempted, error))
        });
        written.map_err(|error| self.check().err().unwrap_or_else(|| self.record(error.into())))
    }
}

/// A row of the family `Records`, as RocksDB gets it.
struct RecordPut<'a> {
    key: &'a [u8],
    row: Cow<'a, [u8]>,
    /// What the family of the values gets.
    value: Option<Cow<'a, [u8]>>,
}

impl<'a> RecordPut<'a> {
    fn new(key: &'a [u8], row: &'a [u8], detaches: bool) -> Self {
        match detaches.then(|| detach(row)).flatten() {
            Some((head, value)) => RecordPut { key, row: head.into(), value: Some(value) },
            None => RecordPut { key, row: row.into(), value: None },
        }
    }
}

impl StateDb {
    /// Creates an empty state in `directory`, which must be empty or absent.
    pub fn create(
        directory: &Path,
        shared: &Shared,
        options: &Options,
    ) -> Result<StateDb, StorageError> {
        if directory.join("CURRENT").exists() {
            return Err(StorageError::Exists { path: directory.to_owned() });
        }
        Self::start(directory, shared, options, true)
    }

    /// Opens the existing state in `directory`. Fails with `Missing`, `Corrupt` or another error if
    /// it cannot be opened completely.
    pub fn open(
        directory: &Path,
        shared: &Shared,
        options: &Options,
    ) -> Result<StateDb, StorageError> {
        // Check this first: RocksDB would create the directory, and reports a missing database as
        // corrupt.
        if !directory.join("CURRENT").exists() {
            return Err(StorageError::Missing { what: "state", path: directory.to_owned() });
        }
        Self::start(directory, shared, options, false)
    }

    /// Like `open`, but fails with `Corrupt`, and changes nothing, unless the state has applied
    /// `index`. RocksDB takes a manifest that has lost its end for an older manifest, and would
    /// delete the newer table files.
    pub fn open_at_least(
        directory: &Path,
        index: Index,
        shared: &Shared,
        options: &Options,
    ) -> Result<StateDb, StorageError> {
        if directory.join("CURRENT").exists() {
            let applied = Self::open_read_only(directory, shared, options)?.last_entry()?.index;
            if applied < index {
                let problem = format!(
                    "it has gone back to index {applied}, and the log begins after {index}"
                );
                return Err(StorageError::corrupt(
                    format!("opening the state in {}", directory.display()),
                    problem,
                ));
            }
        }
        Self::open(directory, shared, options)
    }

    /// The index and term of the last entry that the state has applied.
    pub fn last_entry(&self) -> Result<LogStart, StorageError> {
        let attempted = "reading the applied index of the state";
        let row = self.inner.database.get_cf(self.inner.family(Family::Meta), Applied::KEY);
        let row = row.map_err(|error| rocksdb_error(attempted, error))?;
        let row = row.ok_or_else(|| StorageError::corrupt(attempted, "it is missing"))?;
        let Applied { index, term, .. } =
            rows::decode(&row).map_err(|error| StorageError::corrupt(attempted, error))?;
        Ok(LogStart { index, term })
    }

    /// Writes all rows into an empty state, closes that, and returns its index. It also works after a failed write.
    pub fn copy_into(&self, target: StateDb) -> Result<Index, StorageError> {
        let mut batch = Batch::default();
        self.for_each_row(|family, key, value| {
            batch.put(family, key.to_vec(), value.to_vec());
            if batch.bytes() >= MIB {
                target.write(&std::mem::take(&mut batch)).map_err(failed)?;
            }
            Ok(())
        })?;
        target.write(&batch).map_err(failed)?;
        let index = target.last_entry()?.index;
        target.close().map_err(failed).map(|()| index)
    }

    /// Fails at the first row with a wrong checksum.
    pub(super) fn for_each_row(
        &self,
        mut take: impl FnMut(Family, &[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let snapshot = self.inner.database.snapshot();
        for family in Family::ALL {
            let mut options = ReadOptions::default();
            options.set_total_order_seek(true);
            let mut rows = snapshot.raw_iterator_cf_opt(self.inner.family(family), options);
            rows.seek_to_first();
            while let Some((key, value)) = rows.item() {
                if let Some(detached) = Detached::parse(value).filter(|_| family == Family::Records)
                {
                    let stored =
                        snapshot.get_pinned_cf(value_files::family(&self.inner.database), key);
                    let stored =
                        stored.map_err(|error| rocksdb_error("reading the state", error))?;
                    take(
                        family,
                        key,
                        &self.inner.attach(detached, stored.as_deref()).map_err(failed)?,
                    )?;
                } else {
                    take(family, key, value)?;
                }
                rows.next();
            }
            rows.status().map_err(|error| rocksdb_error("reading the state", error))?;
        }
        Ok(())
    }

    /// Says what is wrong with a file that was deleted, truncated or replaced since the state was
    /// opened; `None` if there is no such file.
    pub fn find_lost_file(&self) -> Result<Option<String>, StorageError> {
        let lost = self.inner.files.lock().find_lost(&self.inner.database);
        // The files of a closed generation are deleted on purpose.
        let is_closed = self.inner.check().is_err_and(|error| error.fault == StoreFault::Closed);
        if is_closed { Ok(None) } else { lost }
    }

    /// Opens a checkpoint, or what a running node has flushed of its state, read-only. Neither needs
    /// recovery.
    pub fn open_read_only(
        directory: &Path,
        shared: &Shared,
        options: &Options,
    ) -> Result<StateDb, StorageError> {
        Self::read(directory, shared, options, true)
    }

    /// Like `open_read_only`, but a table file that cannot be opened fails only the reads that need it.
    pub fn open_corrupt(
        directory: &Path,
        shared: &Shared,
        options: &Options,
    ) -> Result<StateDb, StorageError> {
        Self::read(directory, shared, options, false)
    }

    fn of(database: DB, shared: &Shared, version_cache_bytes: usize) -> StateDb {
        let state = StateDb {
            inner: Arc::new(Inner {
                database,
                shared: shared.clone(),
                failed: OnceLock::new(),
                corruption: OnceLock::new(),
                misread: OnceLock::new(),
                corrupt_files: Mutex::default(),
                newest_versions: NewestVersions::new(version_cache_bytes),
                writing: Mutex::default(),
                files: Mutex::default(),
                empty_ranges: EmptyRanges::new(EMPTY_RANGE_ROWS_MIN),
                detaches_values: AtomicBool::new(false),
                suspect_value_file: Mutex::default(),
            }),
            serving: Arc::default(),
            cached: Arc::default(),
        };

        // A read error can be ignored here: `State::load` reads the same row, and reports it.
        let inner = &state.inner;
        let mut once = ReadOptions::default();
        once.fill_cache(false);
        let counters = inner.database.get_cf_opt(inner.family(Family::Meta), COUNTERS_KEY, &once);
        if let Ok(Some(counters)) = counters {
            inner.note_level(&counters);
        }
        state
    }

    pub(super) fn directory(&self) -> &Path {
        self.inner.database.path()
    }

    pub fn corrupt_files(&self) -> BTreeSet<u64> {
        self.inner.corrupt_files().clone()
    }

    fn read(
        directory: &Path,
        shared: &Shared,
        options: &Options,
        is_strict: bool,
    ) -> Result<StateDb, StorageError> {
        let mut settings = options::state_database(options, shared, false)?;
        settings.set_paranoid_checks(is_strict);
        let families = options::state_families(options, shared);
        let database = DB::open_cf_descriptors_read_only(&settings, directory, families, false)
            .map_err(|error| {
                let attempted = format!("reading the state in {}", directory.display());
                rocksdb_error(attempted, error)
            })?;
        // A read-only state is only checked or copied, and serves no clients.
        let version_cache_bytes = 0;
        Ok(StateDb::of(database, shared, version_cache_bytes))
    }

    fn start(
        directory: &Path,
        shared: &Shared,
        options: &Options,
        create: bool,
    ) -> Result<StateDb, StorageError> {
        let settings = options::state_database(options, shared, create)?;
        let families = options::state_families(options, shared);
        let verb = if create { "creating" } else { "opening" };
        let database =
            DB::open_cf_descriptors(&settings, directory, families).map_err(|error| {
                rocksdb_error(format!("{verb} the state in {}", directory.display()), error)
            })?;
        if create {
            durable_file::sync_parent(directory)?;
        }
        Ok(StateDb::of(database, shared, options.version_cache_bytes()))
    }

    /// `records` are the puts of the batch to that family, each split if it is large.
    fn writes_of(&self, batch: &Batch, records: &[RecordPut<'_>]) -> WriteBatch {
        // Estimated overhead of a dozen bytes per operation, so that the buffer rarely grows.
        let capacity = batch.bytes() + 12 * batch.len() + 12;
        let mut writes = WriteBatch::with_capacity_bytes(capacity);
        for family in Family::ALL {
            let FamilyWrites { deletions, puts } = batch.family(family);
            let handle = self.inner.family(family);
            for (key, deletion) in deletions {
                match deletion {
                    Deletion::Any => writes.delete_cf(handle, key),
                    Deletion::Single => writes.single_delete_cf(handle, key),
                }
            }
            if family == Family::Records {
                records.iter().for_each(|put| writes.put_cf(handle, put.key, &put.row));
            } else {
                puts.iter().for_each(|(key, value)| writes.put_cf(handle, key, value));
            }
        }

        // The bloom filters tell cheaply which of the deleted rows have no value apart.
        let database = &self.inner.database;
        let values = value_files::family(database);
        let deletions = &batch.family(Family::Records).deletions;
        if !deletions.is_empty() && self.has_values() {
            let options = ReadOptions::default();
            let may_have_value =
                |key: &&Vec<u8>| database.key_may_exist_cf_opt(values, key, &options);
            deletions.keys().filter(may_have_value).for_each(|key| writes.delete_cf(values, key));
        }
        for put in records {
            put.value.iter().for_each(|value| writes.put_cf(values, put.key, value));
        }
        writes
    }

    /// Whether the family of the values may have any.
    fn has_values(&self) -> bool {
        // In this order, a flush cannot move values from behind one look to before the next.
        let database = &self.inner.database;
        let places = [
            properties::NUM_ENTRIES_ACTIVE_MEM_TABLE,
            properties::NUM_ENTRIES_IMM_MEM_TABLES,
            properties::LIVE_SST_FILES_SIZE,
        ];
        let amount_in =
            |place| database.property_int_value_cf(value_files::family(database), place);
        places.into_iter().any(|place| amount_in(place) != Ok(Some(0)))
    }

    /// Lets `collect_values` replace a value file whose bytes have changed. Those may be garbage,
    /// which no scrub reads.
    pub fn suspect_value_file(&self, name: &str) {
        *self.inner.suspect_value_file.lock() = Some(name.to_owned());
    }

    pub(super) fn value_files(&self) -> Result<Vec<value_files::ValueFile>, KvError> {
        self.inner.check()?;
        value_files::list(&self.inner.database)
            .map_err(|error| self.inner.fail("listing the state's files", error))
    }

    /// Checks a failpoint; an injected error is handled like one of RocksDB's.
    fn pass(&self, point: Point, attempted: &str) -> Result<(), KvError> {
        fault::fail(point).map_err(|error| {
            let failure = KvError::from(StorageError::io(attempted, error));
            self.inner.failed.get_or_init(|| failure.clone());
            failure
        })
    }

    /// A view whose reads never wait for the disk: what is not in memory is an error.
    pub fn cached_view(&self) -> Arc<dyn View> {
        self.share(&self.cached, Purpose::Cached)
    }

    fn share(&self, shared: &SharedView<SnapshotView>, purpose: Purpose) -> Arc<dyn View> {
        let create = || SnapshotView::new(self.inner.clone(), purpose);
        match self.inner.check() {
            Ok(()) => shared.at(self.inner.database.latest_sequence_number(), create),
            // All its reads return the error, whereas the shared view may remember rows.
            Err(_) => Arc::new(create()),
        }
    }

    /// Creates a checkpoint of the state in the new directory `directory`, with hard links. It
    /// reflects a point in time during the call and is durable on return. Flushes first; concurrent
    /// writes are allowed.
    pub fn checkpoint(&self, directory: &Path) -> Result<(), StorageError> {
        self.inner.check().map_err(failed)?;
        if directory.exists() {
            return Err(StorageError::Exists { path: directory.to_owned() });
        }
        let attempted = || format!("making a checkpoint in {}", directory.display());
        let pass = |point| fault::fail(point).map_err(|error| StorageError::io(attempted(), error));
        pass(Point::SnapshotCheckpointBegun)?;
        Checkpoint::new(&self.inner.database)
            .and_then(|checkpoint| checkpoint.create_checkpoint(directory))
            .map_err(|error| rocksdb_error(attempted(), error))?;
        pass(Point::SnapshotCheckpointMade)?;
        // Table and value files were synced when they were written; the few others were just copied.
        let entries = fs::read_dir(directory).map_err(StorageError::io_at("listing", directory))?;
        for entry in entries {
            let path = entry.map_err(StorageError::io_at("listing", directory))?.path();
            if !is_immutable(&path.to_string_lossy()) {
                fs::File::open(&path)
                    .and_then(|file| file.sync_all())
                    .map_err(StorageError::io_at("syncing", &path))?;
            }
        }
        durable_file::sync_directory(directory)?;
        durable_file::sync_parent(directory)?;
        fault::point(Point::SnapshotCheckpointDone);
        Ok(())
    }

    /// Table files of the current state, sorted by name.
    pub fn live_files(&self) -> Result<Vec<LiveFile>, KvError> {
        self.inner.check()?;
        let files = self
            .inner
            .database
            .live_files()
            .map_err(|error| self.inner.fail("listing the state's files", error))?;
        let mut files: Vec<LiveFile> = files
            .into_iter()
            .map(|file| LiveFile {
                name: file.name.trim_start_matches('/').to_owned(),
                bytes: file.size as u64,
                family: file.column_family_name,
                level: file.level,
            })
            .collect();
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(files)
    }

    pub fn memory_use(&self) -> Result<MemoryUse, KvError> {
        self.inner.check()?;
        let stats = rocksdb::perf::get_memory_usage_stats(
            Some(&[&self.inner.database]),
            Some(&[self.inner.shared.block_cache()]),
        )
        .map_err(|error| self.inner.fail("measuring the state's memory", error))?;
        Ok(MemoryUse {
            memtables_bytes: stats.mem_table_total,
            unflushed_bytes: stats.mem_table_unflushed,
            readers_bytes: stats.mem_table_readers_total,
            block_cache_bytes: stats.cache_total,
        })
    }

    /// The underlying database, for tests of RocksDB's own behaviour.
    #[cfg(test)]
    pub(super) fn database_for_tests(&self) -> &DB {
        &self.inner.database
    }

    /// Flushes and stops all background work. Other clones and views return errors from now on, except
    /// for rows that a view has already read. Files are closed when the last of them is dropped.
    pub fn close(self) -> Result<(), KvError> {
        let flushed = self.flush();
        self.discard();
        flushed
    }

    /// Stops all work without flushing, for a generation replaced by a snapshot. Its directory may
    /// be deleted afterwards.
    pub fn discard(self) {
        let closed = KvError {
            attempted: "using the state".to_owned(),
            cause: "it was closed".to_owned(),
            fault: StoreFault::Closed,
        };
        self.inner.failed.get_or_init(|| closed);
        self.inner.database.cancel_all_background_work(true);
    }
}

impl StateStorage for StateDb {
    /// A point-in-time view for serving reads.
    fn view(&self) -> Arc<dyn View> {
        self.share(&self.serving, Purpose::Serving)
    }

    /// A view for full scans, which do not fill the block cache.
    fn view_for_sweep(&self) -> Arc<dyn View> {
        Arc::new(SnapshotView::new(self.inner.clone(), Purpose::Sweeping))
    }

    /// A view of the latest data at each call, for the applier.
    fn latest(&self) -> impl View + use<> {
        LatestView::new(self.inner.clone())
    }

    /// Writes a batch atomically. Readers see it on return; it is durable after the next flush.
    fn write(&self, batch: &Batch) -> Result<(), KvError> {
        self.inner.check()?;
        self.inner.misread.get().cloned().map_or(Ok(()), Err)?;
        if batch.is_empty() {
            return Ok(());
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let attempted = "writing a batch to the state";
        self.pass(Point::StateBatchBegun, attempted)?;
        let Inner { database, newest_versions, writing, .. } = &*self.inner;
        let _writing = writing.lock();
        if let Some(counters) = batch.family(Family::Meta).puts.get(COUNTERS_KEY) {
            self.inner.note_level(counters);
        }
        let detaches = self.inner.detaches_values.load(Ordering::Relaxed);
        let FamilyWrites { deletions, puts } = batch.family(Family::Records);
        let records =
            Vec::from_iter(puts.iter().map(|(key, row)| RecordPut::new(key, row, detaches)));

        let rows = records.iter().map(|put| (put.key, &*put.row));
        newest_versions.note_batch(database.latest_sequence_number(), deletions.keys(), rows);
        self.inner
            .write(attempted, || database.write_opt(self.writes_of(batch, &records), &options))
            .inspect_err(|_| newest_versions.clear())?;
        self.serving.release();
        self.cached.release();
        fault::point(Point::StateBatchWritten);
        Ok(())
    }

    /// Flushes all families atomically; everything written before the call is durable on return.
    fn flush(&self) -> Result<(), KvError> {
        self.inner.check()?;
        let families: Vec<_> = self.inner.families().map(|(_, family)| family).collect();
        let families: Vec<_> = families.iter().collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let attempted = "flushing the state";
        self.pass(Point::StateFlushBegun, attempted)?;
        let database = &self.inner.database;
        self.inner.write(attempted, || database.flush_cfs_opt(&families, &options))?;
        fault::point(Point::StateFlushDone);
        Ok(())
    }

    /// Reads the value that would survive a crash now: from table files only, not from memtables.
    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.inner.check()?;
        let mut options = ReadOptions::default();
        // With this read tier, RocksDB skips memtables only after the first write without a WAL.
        // Until then the memtables are empty, because there is no WAL to replay.
        options.set_read_tier(ReadTier::Persisted);
        self.inner
            .database
            .get_cf_opt(self.inner.family(family), key, &options)
            .map(|value| value.map(Bytes::from))
            .map_err(|error| self.inner.fail("reading a persisted key of the state", error))
    }

    /// Whether the memtables contain deletions in the families `Records` or `Changes`.
    fn has_unflushed_deletions(&self) -> Result<bool, KvError> {
        self.inner.check()?;
        let mut deletions = 0;
        for family in [Family::Records, Family::Changes] {
            for property in
                [properties::NUM_DELETES_ACTIVE_MEM_TABLE, properties::NUM_DELETES_IMM_MEM_TABLES]
            {
                deletions += self
                    .inner
                    .database
                    .property_int_value_cf(self.inner.family(family), property)
                    .map_err(|error| self.inner.fail("counting unflushed deletions", error))?
                    .unwrap_or(0);
            }
        }
        Ok(deletions > 0)
    }

    fn compact_deletions(&self) -> Result<(), KvError> {
        self.inner.check()?;
        let database = &self.inner.database;
        let files = database
            .live_files()
            .map_err(|error| self.inner.fail("listing the state's files", error))?;
        for (name, family) in self.inner.families() {
            let mut bytes = 0;
            let mut entries = 0;
            let mut deletions = 0;
            for file in files.iter().filter(|file| file.column_family_name == name) {
                bytes += file.size;
                entries += file.num_entries;
                // The last level keeps deletions only for open views, and RocksDB removes them by itself.
                deletions += if file.level < options::LAST_LEVEL { file.num_deletions } else { 0 };
            }
            if bytes <= COMPACTED_FAMILY_BYTES_MAX && deletions * ENTRIES_PER_DELETION_MAX > entries
            {
                database.compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
            }
        }
        Ok(())
    }

    fn collect_values(&self) -> Result<(), KvError> {
        for _ in 0..value_files::ROUNDS_PER_CYCLE {
            let files = self.value_files()?;
            let suspect = self.inner.suspect_value_file.lock().clone();
            let has_suspect = files.iter().any(|file| Some(&file.name) == suspect.as_ref());
            if !has_suspect && !value_files::have_much_garbage(&files) {
                break;
            }
            let rewritten = value_files::rewrite_oldest(&self.inner.database, files.len());
            rewritten
                .map_err(|error| rocksdb_error("collecting the garbage among the values", error))?;
        }
        Ok(())
    }

    fn corruption(&self) -> Option<KvError> {
        self.inner.corruption.get().cloned()
    }

    /// Bytes of table files, value files and memtables.
    fn approximate_bytes(&self) -> Result<u64, KvError> {
        let mut bytes = self.value_files()?.iter().map(|file| file.bytes).sum();
        for (_, family) in self.inner.families() {
            for property in [properties::LIVE_SST_FILES_SIZE, properties::CUR_SIZE_ALL_MEM_TABLES] {
                bytes += self
                    .inner
                    .database
                    .property_int_value_cf(family, property)
                    .map_err(|error| self.inner.fail("measuring the state", error))?
                    .unwrap_or(0);
            }
        }
        Ok(bytes)
    }
}

fn failed(error: KvError) -> StorageError {
    let KvError { attempted, cause, fault } = error;
    match fault {
        StoreFault::Corrupt => StorageError::Corrupt { attempted, cause },
        StoreFault::DiskFull => StorageError::DiskFull { attempted, cause },
        StoreFault::Closed | StoreFault::Other => StorageError::Failed { attempted, cause },
    }
}
