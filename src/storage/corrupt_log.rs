//! Three ways to replace a corrupt Raft log with an intact log.
//!
//! | function | who calls it | the new log has |
//! |---|---|---|
//! | `rewrite` | a node that still has the log open | all that the node has acknowledged |
//! | `replace_by_empty` | a node that starts, and will be refilled | nothing |
//! | `salvage` | `ratoon cluster recover` | the entries before the corruption |

use std::path::Path;

use ratoon_model::limits::MIB;
use ratoon_model::log::{HardState, LogEntry, LogStart, LogStore, LogWrite};
use ratoon_model::storage::{Generations, LogStorage, StorageError};
use ratoon_model::types::Index;
use rocksdb::DB;

use super::data_dir::make_directory;
use super::database_files::guess_current;
use super::log_records::{HARD_STATE_KEY, decode_hard_state, entry_key};
use super::raft_log::expect_entry;
use super::{DataDir, Options, RaftLog, Shared, durable_file, options, rocksdb_error, wal_check};

const WRITE_BYTES: usize = 4 * MIB;

/// Replaces the files of an open log, which accepts no write afterwards. If an entry is unreadable, the new log
/// begins after `flushed`, the index up to which the state is durable.
pub fn rewrite(
    data: &DataDir,
    log: &RaftLog,
    flushed: Index,
    shared: &Shared,
    options: &Options,
) -> Result<(), StorageError> {
    let source = log.seal()?;
    let copy_after = |start: LogStart| {
        let scratch = data.scratch()?;
        let copy = copy_entries(source, start, &scratch.path().join("raft"), shared, options)?;
        if copy.last_index() < log.last_index() {
            let problem = format!("entry {} is unreadable", copy.last_index() + 1);
            return Err(StorageError::corrupt("copying the Raft log", problem));
        }
        let mut hard_state = log.hard_state();
        hard_state.commit = hard_state.commit.max(start.index);
        copy.write(&[LogWrite { entries: Vec::new(), hard_state: Some(hard_state) }])?;
        Ok(scratch)
    };
    let scratch = copy_after(log.start()).or_else(|error| match log.term(flushed) {
        Ok(Some(term)) => copy_after(LogStart { index: flushed, term }),
        _ => Err(error),
    })?;
    data.replace_log(&scratch.path().join("raft"))
}

/// Marks the log as lost, and begins a new log after `start`, the last entry of the state.
pub fn replace_by_empty(
    data: &DataDir,
    corruption: &str,
    start: LogStart,
    shared: &Shared,
    options: &Options,
) -> Result<RaftLog, StorageError> {
    data.mark_lost(corruption)?;
    set_aside(data)?;
    RaftLog::create(&data.raft(), shared, options, start, start.hard_state())
}

/// Moves the corrupt log to `raft.lost`. If a refill is already in progress, that directory exists,
/// and the current log is deleted instead: the log from before the refill may have the last copy of
/// an entry.
fn set_aside(data: &DataDir) -> Result<(), StorageError> {
    make_directory(&data.raft(), 0o755)?;
    if data.lost_log().exists() {
        durable_file::remove_directory(&data.raft())
    } else {
        durable_file::rename(&data.raft(), &data.lost_log())
    }
}

/// Returns the most recent sequence of entries after `start` that can be read from any log in
/// `copy`, or `None` if no log can be opened at all. This changes the files in `copy`.
pub fn salvage(
    copy: &DataDir,
    start: LogStart,
    shared: &Shared,
    options: &Options,
) -> Result<Option<RaftLog>, StorageError> {
    let mut settings = options::raft_database(options, shared, false)?;
    settings.set_paranoid_checks(false);

    let mut logs = Vec::new();
    for directory in [copy.raft(), copy.lost_log()].iter().filter(|path| path.exists()) {
        wal_check::cut_at_first_corruption(directory)?;
        guess_current(directory)?;
        // RocksDB's repair needs no manifest, but drops a whole table file because of one corrupt
        // block.
        for repairs in [false, true] {
            let repaired = if repairs { DB::repair(&settings, directory) } else { Ok(()) };
            let opened =
                repaired.and_then(|()| DB::open_for_read_only(&settings, directory, false));
            let source = match opened
                .map_err(|error| rocksdb_error("reading the corrupt Raft log", error))
            {
                Ok(source) => source,
                Err(error @ StorageError::DiskFull { .. }) => return Err(error),
                Err(_) => continue,
            };

            let target = copy.path().join(format!("salvaged-{}", logs.len()));
            let log = copy_entries(&source, start, &target, shared, options)?;
            copy_commit_index(&source, &log)?;
            logs.push(log);
        }
    }

    Ok(logs.into_iter().max_by_key(|log| (log.term(log.last_index()).ok(), log.last_index())))
}

/// Creates a log with the entries after `start`, up to the first that is unreadable or cannot follow the others.
fn copy_entries(
    source: &DB,
    start: LogStart,
    target: &Path,
    shared: &Shared,
    options: &Options,
) -> Result<RaftLog, StorageError> {
    let log = RaftLog::create(target, shared, options, start, start.hard_state())?;

    let mut rows = source.raw_iterator();
    rows.seek(entry_key(start.index));
    if expect_entry(&rows, start.index).is_ok_and(|entry| entry.term != start.term) {
        // A leader has replaced these entries since.
        return Ok(log);
    }

    let write = |entries: Vec<LogEntry>| log.write(&[LogWrite { entries, hard_state: None }]);
    let mut last = start;
    let mut entries = Vec::new();
    let mut bytes = 0;
    rows.seek(entry_key(last.index + 1));
    while let Ok(entry) = expect_entry(&rows, last.index + 1)
        && entry.term >= last.term
    {
        last = LogStart { index: entry.index, term: entry.term };
        bytes += entry.bytes.len();
        entries.push(entry);
        if bytes >= WRITE_BYTES {
            write(std::mem::take(&mut entries))?;
            bytes = 0;
        }
        rows.next();
    }

    write(entries)?;
    Ok(log)
}

/// Copies the commit index from `source`, if it lies within `log`. A commit index beyond a gap
/// proves nothing about the entries before the gap: the lost part may have replaced them.
fn copy_commit_index(source: &DB, log: &RaftLog) -> Result<(), StorageError> {
    if let Ok(Some(bytes)) = source.get(HARD_STATE_KEY)
        && let Ok(HardState { commit, .. }) = decode_hard_state(&bytes)
        && (log.start().index..=log.last_index()).contains(&commit)
    {
        let hard_state = Some(HardState { commit, ..log.hard_state() });
        log.write(&[LogWrite { entries: Vec::new(), hard_state }])?;
    }
    Ok(())
}
