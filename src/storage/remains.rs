//! Opens all that is readable of a node's state and log, for `ratoon cluster recover`. It works on a copy.

use std::path::Path;

use ratoon_model::kv::Family;
use ratoon_model::log::LogStore;
use ratoon_model::storage::{Generations, StorageError};
use ratoon_model::types::Index;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use super::database_files::guess_current;
use super::{
    DataDir, Options, RaftLog, Shared, StateDb, corrupt_log, durable_file, options, rocksdb_error,
};

pub struct Remains {
    pub generation: u64,
    pub db: StateDb,
    /// Why rows may be missing, outdated or unreadable.
    pub state_corruption: Option<String>,
    /// The log, which begins at or before the last entry of the state; `None` if nothing of it is
    /// readable.
    pub log: Option<RaftLog>,
    /// Why the log may have had more entries.
    pub log_corruption: Option<String>,
}

impl Remains {
    /// Opens what is readable in `copy`. Returns `None` if the node has no state.
    pub fn open(
        copy: &DataDir,
        shared: &Shared,
        options: &Options,
    ) -> Result<Option<Remains>, StorageError> {
        let opened = match RaftLog::open(&copy.raft(), shared, options) {
            Err(error) if !error.is_corruption() => return Err(error),
            opened => opened.map(|(log, _)| log),
        };
        let Some(generation) = find_generation(copy, opened.as_ref().ok())? else {
            return Ok(None);
        };
        let log_start = opened.as_ref().map_or(0, |log| log.start().index);
        let (db, rebuilt) = open_state(&copy.generation(generation), log_start, shared, options)?;
        let state_corruption = rebuilt
            .or_else(|| db.for_each_row(|_, _, _| Ok(())).err().map(|error| error.to_string()));

        let last = db.last_entry()?;
        let log_corruption = match &opened {
            Err(error) => Some(error.to_string()),
            Ok(_) if log_start > last.index => {
                Some(format!("it begins only after index {log_start}"))
            }
            Ok(_) => copy.log_loss()?,
        };
        let log = if log_corruption.is_some() {
            drop(opened);
            corrupt_log::salvage(copy, last, shared, options)?
        } else {
            opened.ok()
        };
        Ok(Some(Remains { generation, db, state_corruption, log, log_corruption }))
    }
}

/// The live generation. If the files that name it are corrupt, the newest generation.
fn find_generation(copy: &DataDir, log: Option<&RaftLog>) -> Result<Option<u64>, StorageError> {
    let named = match log {
        Some(log) => copy.redo_install_at_boot(log).and_then(|_| copy.current_generation()),
        None => copy.current_generation(),
    };
    let mut found = copy.generations()?;
    match named {
        Ok(Some(generation)) if found.contains(&generation) => return Ok(Some(generation)),
        // What a joining node has prepared may be incomplete.
        Ok(None) if log.is_some() => return Ok(None),
        Err(error) if !error.is_corruption() => return Err(error),
        _ => {}
    }
    let Some(newest) = found.pop() else { return Ok(None) };
    copy.set_current_generation(newest)?;
    Ok(Some(newest))
}

/// Opens the state, and rebuilds it if it is corrupt. Also returns why the state had to be rebuilt.
fn open_state(
    directory: &Path,
    log_start: Index,
    shared: &Shared,
    options: &Options,
) -> Result<(StateDb, Option<String>), StorageError> {
    let open = || StateDb::open_at_least(directory, log_start, shared, options);
    let opened = open().or_else(|_| guess_current(directory).and_then(|()| open()));
    let corruption = match opened {
        Err(error) if error.is_corruption() => error,
        opened => return Ok((opened?, None)),
    };
    let settings = options::state_database(options, shared, false)?;
    DB::repair(&settings, directory)
        .map_err(|error| rocksdb_error("rebuilding the state", error))?;
    durable_file::remove_directory(&directory.join("lost"))?;
    crate::salvage::adopt_value_files(directory)
        .map_err(StorageError::io_at("rebuilding the state in", directory))?;
    merge_tables(directory, shared, options)?;
    let reason = format!(
        "{corruption}; it was rebuilt from its readable table files, so rows may be missing or outdated"
    );
    Ok((StateDb::open(directory, shared, options)?, Some(reason)))
}

/// Compacts a rebuilt state fully, and creates its missing column families. RocksDB's repair does
/// not know the order of the table files, nor the families without any table file.
fn merge_tables(directory: &Path, shared: &Shared, options: &Options) -> Result<(), StorageError> {
    let mut settings = options::state_database(options, shared, false)?;
    settings.create_missing_column_families(true);
    let opened =
        DB::open_cf_descriptors(&settings, directory, options::state_families(options, shared));
    let database = opened.map_err(|error| rocksdb_error("opening the rebuilt state", error))?;
    let mut fully = CompactOptions::default();
    fully.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    let names = Family::ALL.map(Family::name).into_iter().chain([options::VALUES_FAMILY]);
    for family in names.filter_map(|name| database.cf_handle(name)) {
        database.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &fully);
    }
    Ok(())
}
