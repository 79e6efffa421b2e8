//! RocksDB options of a node's databases, and their memory budgets.
//!
//! All RocksDB tuning is in this file. Compaction filters must never be used: the state has no
//! write-ahead log, so a crash rolls the state back but does not restore what a filter removed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use ratoon_model::kv::{Family, VERSION_BYTES};
use ratoon_model::limits::{DISK_RETRY_PAUSE, KIB, MIB};
use ratoon_model::storage::StorageError;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DEFAULT_COLUMN_FAMILY_NAME, LogLevel, SliceTransform, WriteBufferManager,
};
use slog::{Logger, error, info, warn};

use super::{Reserve, rocksdb_error};

/// Sizes of caches and buffers, and the number of background jobs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// Maximum bytes of unflushed writes of all state databases; a flush starts at 7/8 of this.
    pub memtable_bytes: usize,
    /// Bytes of the two caches together: the block cache, which all databases share, and the cache
    /// of the newest versions of records.
    pub block_cache_bytes: usize,
    /// The size from which the Raft log begins a new segment. A check holds one segment in memory.
    pub log_segment_bytes: usize,
    /// Concurrent flushes and compactions of all databases in the process.
    pub background_jobs: i32,
}

/// Upper limit of background jobs, whatever the number of cores: more would only compete for the
/// disk.
const BACKGROUND_JOBS_MAX: i32 = 8;

/// The maximum size of the cache of newest versions. That cache discards half of its entries in one
/// step, which must not take long.
const VERSION_CACHE_BYTES_MAX: usize = 32 * MIB;

impl Default for Options {
    fn default() -> Self {
        Options {
            memtable_bytes: 128 * MIB,
            block_cache_bytes: 256 * MIB,
            log_segment_bytes: 16 * MIB,
            background_jobs: processors().clamp(2, BACKGROUND_JOBS_MAX),
        }
    }
}

fn processors() -> i32 {
    let count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    i32::try_from(count).unwrap_or(i32::MAX)
}

impl Options {
    /// Small sizes for tests and for many nodes on one machine.
    pub fn small() -> Self {
        Options {
            memtable_bytes: 8 * MIB,
            block_cache_bytes: 8 * MIB,
            log_segment_bytes: MIB,
            background_jobs: 1,
        }
    }

    pub(super) fn version_cache_bytes(&self) -> usize {
        (self.block_cache_bytes / 4).min(VERSION_CACHE_BYTES_MAX)
    }

    fn cached_blocks_bytes(&self) -> usize {
        self.block_cache_bytes - self.version_cache_bytes()
    }
}

/// The resources that all databases of a node share: block cache, write buffer manager, and logger.
/// Cheap to clone.
#[derive(Clone)]
pub struct Shared {
    inner: Arc<SharedInner>,
}

struct SharedInner {
    block_cache: Cache,
    write_buffers: WriteBufferManager,
    logger: Logger,
    is_stopping: AtomicBool,
    /// The disk reserve, which is released when the disk is full.
    reserve: OnceLock<Reserve>,
}

impl Shared {
    /// Creates the shared resources. Call this once per node.
    pub fn new(options: &Options, logger: Logger) -> Self {
        let inner = SharedInner {
            block_cache: Cache::new_lru_cache(options.cached_blocks_bytes()),
            // The write buffer manager must not stall writers: committed entries could not be
            // applied until the state is flushed.
            write_buffers: WriteBufferManager::new_write_buffer_manager(
                options.memtable_bytes,
                false,
            ),
            logger,
            is_stopping: AtomicBool::new(false),
            reserve: OnceLock::new(),
        };
        Shared { inner: Arc::new(inner) }
    }

    /// Empties the block cache. After this, every block is read from its file again, and its
    /// checksum is verified.
    pub fn clear_block_cache(&self, options: &Options) {
        let mut cache = self.inner.block_cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(options.cached_blocks_bytes());
    }

    /// Bytes used in the block cache.
    pub fn block_cache_used_bytes(&self) -> u64 {
        self.inner.block_cache.get_usage() as u64
    }

    /// Bytes of unflushed writes of all state databases.
    pub fn memtable_used_bytes(&self) -> u64 {
        self.inner.write_buffers.get_usage() as u64
    }

    /// Uses this reserve for operations that find the disk full. Call it at most once, before the
    /// databases are opened.
    pub fn set_reserve(&self, reserve: Reserve) {
        if reserve.release_if_needed() {
            warn!(self.inner.logger, "the disk is full: this node starts with its reserve");
        }
        // The node calls this once.
        let _ = self.inner.reserve.set(reserve);
    }

    /// Takes the reserve, if the disk has enough space for it. Returns the bytes held.
    pub fn hold_reserve(&self) -> u64 {
        let Some(reserve) = self.inner.reserve.get() else { return 0 };
        if let Err(error) = reserve.take() {
            warn!(self.inner.logger, "no disk space can be reserved"; "error" => %error);
        }
        reserve.held_bytes()
    }

    /// Makes operations stop waiting for disk space. Call it when the node is shutting down.
    pub fn stop_waiting(&self) {
        self.inner.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Retries an operation while the disk is full, so that the node continues as soon as there is
    /// space. RocksDB retries its own flushes and compactions, except after an exceeded quota.
    pub(super) fn retry_while_full<T>(
        &self,
        mut operation: impl FnMut() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut is_waiting = false;
        loop {
            match operation() {
                Err(StorageError::DiskFull { attempted, cause })
                    if !self.inner.is_stopping.load(Ordering::Relaxed)
                        && !cause.contains("quota") =>
                {
                    if self.inner.reserve.get().is_some_and(Reserve::release) {
                        warn!(self.inner.logger, "the disk is full: this node uses its reserve");
                        continue;
                    }
                    if !std::mem::replace(&mut is_waiting, true) {
                        error!(self.inner.logger, "the disk is full: this node waits for space";
                            "attempted" => attempted, "error" => cause);
                    }
                    std::thread::sleep(DISK_RETRY_PAUSE);
                }
                result => {
                    if is_waiting && result.is_ok() {
                        info!(self.inner.logger, "there is disk space again");
                    }
                    return result;
                }
            }
        }
    }

    pub(super) fn block_cache(&self) -> &Cache {
        &self.inner.block_cache
    }

    pub(super) fn logger(&self) -> &Logger {
        &self.inner.logger
    }
}

/// Database options of the state. `create` selects whether the database must be absent or present.
pub(super) fn state_database(
    options: &Options,
    shared: &Shared,
    create: bool,
) -> Result<rocksdb::Options, StorageError> {
    let mut database = common(options, create)?;
    // Flush all column families atomically: without a WAL, this is what makes the state after a
    // crash a consistent earlier state.
    database.set_atomic_flush(true);
    database.set_write_buffer_manager(&shared.inner.write_buffers);
    Ok(database)
}

/// One descriptor per family, plus that of the large values.
pub(super) fn state_families(options: &Options, shared: &Shared) -> Vec<ColumnFamilyDescriptor> {
    let mut descriptors: Vec<_> = Family::ALL
        .iter()
        .map(|family| {
            let mut settings = state_family(options, shared, Filter::of(*family));
            // A file with many deletions is compacted down to the last level. The sizes of the
            // levels alone would never trigger that in a state that does not grow.
            let window = deletions_window(*family);
            let deletions = (window as f64 * WINDOW_DELETIONS_SHARE) as usize;
            settings.add_compact_on_deletion_collector_factory(window, deletions, DELETIONS_SHARE);
            if *family == Family::Records {
                settings.set_prefix_extractor(all_but_version());
            }
            ColumnFamilyDescriptor::new(family.name(), settings)
        })
        .collect();

    // RocksDB collects the garbage in the blob files only when `value_files.rs` says so.
    let mut values = state_family(options, shared, Filter::Keys);
    values.set_enable_blob_files(true);
    values.set_blob_file_size(VALUE_FILE_BYTES);
    values.set_blob_cache(&shared.inner.block_cache);
    // Its table files have only keys and offsets, which scans read without the cache, and which
    // every collection of garbage rewrites.
    values.set_compression_per_level(&[DBCompressionType::None; LAST_LEVEL as usize + 1]);
    values.set_bottommost_compression_type(DBCompressionType::None);
    values.set_level_zero_file_num_compaction_trigger(8);
    descriptors.push(ColumnFamilyDescriptor::new(VALUES_FAMILY, values));
    descriptors
}

/// The column family of the large values; see `values.rs`. Every database has RocksDB's default one.
pub(super) const VALUES_FAMILY: &str = DEFAULT_COLUMN_FAMILY_NAME;
const VALUE_FILE_BYTES: u64 = 64 * MIB as u64;

/// What the bloom filters of table files contain. Every flush and compaction builds them anew.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Filter {
    /// No filter. This suits rows that are read by ranges, where a filter does not help.
    None,
    Keys,
    /// The keys without their versions; see `all_but_version`.
    Prefixes,
}

impl Filter {
    fn of(family: Family) -> Filter {
        match family {
            Family::Meta => Filter::Keys,
            Family::Records => Filter::Prefixes,
            Family::Ranges | Family::Changes | Family::Times => Filter::None,
        }
    }
}

/// A file is compacted immediately when at least this share of its entries are deletions. Steady
/// overwrites must stay below it: they delete one version for each that they write, and compacting
/// after each of their flushes took a quarter of a busy node's CPU time.
const DELETIONS_SHARE: f64 = 0.75;
/// The number of consecutive entries in which deletions are also counted. A window with almost
/// nothing but deletions reveals a purged layer among live layers.
const DELETIONS_WINDOW: usize = 16_384;
/// The share of deletions in one window at which a file is compacted. Steady overwrites must stay
/// below this share, too. Between two flushes, a pass of garbage collection visits only some of the
/// keys, and deletes several versions of them for each new version.
const WINDOW_DELETIONS_SHARE: f64 = 0.97;

/// The length of the window in which deletions are counted; 0: none.
fn deletions_window(family: Family) -> usize {
    match family {
        Family::Meta | Family::Records | Family::Ranges => DELETIONS_WINDOW,
        // Their oldest rows are deleted, so every file has a window of nothing but deletions.
        Family::Changes | Family::Times => 0,
    }
}

/// The size of a memtable's bloom filter, as a share of the memtable: ten bits for a row of 128 bytes.
const MEMTABLE_FILTER_SHARE: f64 = 0.01;

/// The zstd compression level. Garbage collection rewrites the last LSM level again and again, so
/// with zstd's default level, 3, compression took a fifth of a busy node's CPU time.
pub(super) const ZSTD_LEVEL: i32 = 1;
const ZSTD_DEFAULT_WINDOW_BITS: i32 = -14;
/// The last LSM level. RocksDB has seven levels by default.
pub(super) const LAST_LEVEL: i32 = 6;

/// Strips the version from a key, so that all versions of a record share one bloom filter entry.
fn all_but_version() -> SliceTransform {
    SliceTransform::create(
        // This name is stored in every table file. Change it only together with the function.
        "ratoon.all_but_version",
        |key| &key[..key.len().saturating_sub(VERSION_BYTES)],
        Some(|key| key.len() >= VERSION_BYTES),
    )
}

/// Makes a memtable search the place of a key from the position of the previous key, instead of
/// from the top of its skip list. Batches are sorted, and the deletions of garbage collection are
/// close to each other. The bindings have no method for this option.
const INSERT_NEAR_PREVIOUS_KEY: &str =
    "memtable_insert_with_hint_prefix_extractor=rocksdb.CappedPrefix.1";

fn state_family(options: &Options, shared: &Shared, filter: Filter) -> rocksdb::Options {
    let mut family = rocksdb::Options::default()
        .get_options_from_string(INSERT_NEAR_PREVIOUS_KEY)
        .expect("RocksDB has this option");

    // The shared write buffer manager triggers flushes before this size is reached, so that one
    // family may use most of the budget.
    family.set_write_buffer_size(options.memtable_bytes.max(MIB));
    family.set_max_write_buffer_number(4);
    if filter != Filter::None {
        // Most keys that are looked up are not in the memtable.
        family.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_SHARE);
        family.set_memtable_whole_key_filtering(filter == Filter::Keys);
    }

    family.set_block_based_table_factory(&tables(shared, filter));
    family.set_target_file_size_base(64 * MIB as u64);
    family.set_max_bytes_for_level_base(256 * MIB as u64);
    family.set_level_compaction_dynamic_level_bytes(true);

    family.set_compression_per_level(&[
        DBCompressionType::None,
        DBCompressionType::None,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
        DBCompressionType::Lz4,
    ]);

    family.set_bottommost_compression_type(DBCompressionType::Zstd);
    let window_bits = ZSTD_DEFAULT_WINDOW_BITS;
    let strategy = 0;
    let dictionary_bytes = 0;
    family.set_bottommost_compression_options(
        window_bits,
        ZSTD_LEVEL,
        strategy,
        dictionary_bytes,
        true,
    );
    family
}

fn common(options: &Options, create: bool) -> Result<rocksdb::Options, StorageError> {
    // Dropping a database without `close` writes nothing, like a crash. And no space is allocated
    // ahead, because btrfs never frees the unused part. The bindings have no methods for these options.
    let mut database = rocksdb::Options::default()
        .get_options_from_string("avoid_flush_during_shutdown=true;allow_fallocate=false")
        .map_err(|error| rocksdb_error("setting RocksDB's options", error))?;
    database.create_if_missing(create);
    database.create_missing_column_families(create);
    database.set_error_if_exists(create);
    database.set_paranoid_checks(true);
    database.set_max_background_jobs(options.background_jobs);
    // Sync files in steps while they are written: one large sync at the end would delay the log's
    // sync.
    database.set_bytes_per_sync(MIB as u64);
    // Keep RocksDB's manifest small: every start reads it, and every snapshot contains it.
    database.set_max_manifest_file_size(MIB);
    // Keep all files open, so that a replaced generation stays readable while its files are
    // deleted.
    database.set_max_open_files(-1);
    database.set_skip_stats_update_on_db_open(true);
    database.set_stats_dump_period_sec(0);
    database.set_log_level(LogLevel::Warn);
    database.set_max_log_file_size(MIB);
    database.set_keep_log_file_num(2);
    Ok(database)
}

fn tables(shared: &Shared, filter: Filter) -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&shared.inner.block_cache);
    tables.set_block_size(16 * KIB);
    tables.set_format_version(6);
    // Partitioned index: a lookup loads one partition, not the index of the whole file.
    tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    tables.set_pin_top_level_index_and_filter(true);
    // Keep indexes and filters in the block cache, so that its size limits them, too.
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_cache_index_and_filter_blocks_with_high_priority(true);
    tables.set_pin_l0_filter_and_index_blocks_in_cache(true);
    if filter != Filter::None {
        tables.set_bloom_filter(10.0, false);
        tables.set_partition_filters(true);
        tables.set_whole_key_filtering(filter == Filter::Keys);
    }
    tables
}
