//! Three ways to replace a corrupt Raft log with an intact log.
//!
//! | function | who calls it | the new log has |
//! |---|---|---|
//! | `rewrite` | a node that still has the log open | all that the node has acknowledged |
//! | `replace_by_empty` | a node that starts, and will be refilled | nothing |
//! | `salvage` | `ratoon cluster recover` | the entries before the corruption |

use std::path::Path;
use std::sync::Arc;

use ratoon_model::limits::MIB;
use ratoon_model::log::{HardState, LogStart, LogStore, LogWrite};
use ratoon_model::storage::{Generations, LogStorage, StorageError};
use ratoon_model::types::Index;

use super::RaftLog;
use super::segments::{Segment, Segments};
use crate::data_dir::make_directory;
use crate::{DataDir, Options, Shared, durable_file};

const BLOCK_BYTES: u64 = MIB as u64;

/// Replaces the files of an open log, which accepts no write afterwards. If an entry is unreadable, the new log
/// begins after `flushed`, the index up to which the state is durable.
pub fn rewrite(
    data: &DataDir,
    log: &RaftLog,
    flushed: Index,
    shared: &Shared,
    options: &Options,
) -> Result<(), StorageError> {
    log.seal("it is being replaced");
    let (bounds, source) = log.inner.content();
    let copy_after = |start: LogStart| {
        let scratch = data.scratch()?;
        let copy = copy_entries(
            &source,
            start,
            bounds.last,
            &scratch.path().join("raft"),
            shared,
            options,
        )?;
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
/// `copy`, or `None` if no log reaches back that far.
pub fn salvage(
    copy: &DataDir,
    start: LogStart,
    shared: &Shared,
    options: &Options,
) -> Result<Option<RaftLog>, StorageError> {
    let mut logs = Vec::new();
    for directory in [copy.raft(), copy.lost_log()] {
        // A missing segment may have replaced earlier entries, so later ones must not continue those.
        let names = Segments::names(&directory)?;
        let mut runs = names.chunk_by(|earlier, later| later.follows(earlier));
        let Some(run) = runs.rfind(|run| run.iter().any(|name| name.first <= start.index + 1))
        else {
            continue;
        };
        let opened = run.iter().map(|name| Segment::open(&directory, *name).map(Arc::new));
        let source = Segments(opened.collect::<Result<_, _>>()?);

        let target = copy.path().join(format!("salvaged-{}", logs.len()));
        let log = copy_entries(&source, start, Index::MAX - 1, &target, shared, options)?;
        copy_commit_index(&source, &log)?;
        logs.push(log);
    }
    Ok(logs.into_iter().max_by_key(|log| (log.term(log.last_index()).ok(), log.last_index())))
}

/// Creates a log with the entries after `start` and up to `to`, as far as they are readable and can
/// follow each other.
fn copy_entries(
    source: &Segments,
    start: LogStart,
    to: Index,
    target: &Path,
    shared: &Shared,
    options: &Options,
) -> Result<RaftLog, StorageError> {
    let log = RaftLog::create(target, shared, options, start, start.hard_state())?;
    if source.term(start.index).is_ok_and(|term| term != start.term) {
        // A leader has replaced these entries since.
        return Ok(log);
    }

    let mut last = start;
    while last.index < to {
        let mut entries = match source.read_block(last.index + 1..to + 1, BLOCK_BYTES) {
            Err(error) if error.is_corruption() => break,
            block => block?,
        };
        let earlier_terms =
            std::iter::once(last.term).chain(entries.iter().map(|entry| entry.term));
        let following = entries
            .iter()
            .zip(earlier_terms)
            .take_while(|(entry, term)| entry.term >= *term)
            .count();
        entries.truncate(following);

        let Some(newest) = entries.last() else { break };
        last = LogStart { index: newest.index, term: newest.term };
        log.write(&[LogWrite { entries, hard_state: None }])?;
    }
    Ok(log)
}

/// Copies the newest commit index from `source` that precedes any damage in its segment, if it lies
/// within `log`.
fn copy_commit_index(source: &Segments, log: &RaftLog) -> Result<(), StorageError> {
    let last_write = source.0.iter().rev().find_map(|segment| segment.scan().ok()?.last_write);
    if let Some(HardState { commit, .. }) = last_write.map(|write| write.bounds.hard_state)
        && (log.start().index..=log.last_index()).contains(&commit)
    {
        let hard_state = Some(HardState { commit, ..log.hard_state() });
        log.write(&[LogWrite { entries: Vec::new(), hard_state }])?;
    }
    Ok(())
}
