//! Tasks of a node that may block.

use super::{Live, ReplicaError, Snapshots};
use crate::kv::{Family, KvError, StoreFault};
use crate::raft::{Input, LogError, LogStore};
use crate::snapshots::SnapshotStore;
use crate::state;
use crate::storage::{StateStorage, Storage};
use crate::types::{Index, SnapshotId};

/// The results go to the core, as documented at `raft::Output`.
#[derive(Clone, PartialEq, Debug)]
pub enum Task {
    /// Flushes the live state, so that a restart need not apply the entries in the log again.
    Flush,
    /// The disk space of deleted rows is freed only after a flush and a compaction. This flushes if there are
    /// deletions in memory. Otherwise garbage collection is at rest, and it compacts the flushed ones.
    FlushDeletions,
    ReadEntries {
        ticket: u64,
        from: Index,
        to: Index,
        bytes_max: u64,
    },
    DiscardSnapshot(SnapshotId),
    /// Removes stored snapshots that are no longer needed.
    RetainSnapshots,
}

impl Task {
    /// An error halts the node.
    pub fn run<S: Storage, T: SnapshotStore + ?Sized>(
        &self,
        storage: &S,
        live: &Live<S::State>,
        snapshots: &Snapshots<S, T>,
        now_ms: u64,
    ) -> Result<Option<Input>, ReplicaError> {
        match *self {
            Task::Flush => flush(live).map(Some),
            Task::FlushDeletions => flush_deletions(live),
            Task::ReadEntries { ticket, from, to, bytes_max } => {
                Ok(Some(read_entries(storage.log(), ticket, (from, to), bytes_max)?))
            }
            Task::DiscardSnapshot(id) => {
                snapshots.discard(id);
                Ok(None)
            }
            Task::RetainSnapshots => {
                snapshots.retain(now_ms);
                Ok(None)
            }
        }
    }
}

/// Ignores the failures of its checks: an install may have closed the state in the meantime, and the next write
/// reports any other failure.
fn flush_deletions<S: StateStorage>(live: &Live<S>) -> Result<Option<Input>, ReplicaError> {
    let Some((_, db)) = live.current() else { return Ok(None) };
    if db.has_unflushed_deletions() == Ok(true) {
        return flush(live).map(Some);
    }
    let _compacted = db.compact_deletions();
    Ok(None)
}

pub fn flush<S: StateStorage>(live: &Live<S>) -> Result<Input, ReplicaError> {
    let nothing = Input::Flushed { index: 0, state_bytes: 0 };
    let Some((generation, db)) = live.current() else {
        return Ok(nothing);
    };
    let flushed = db.flush().and_then(|()| {
        let row = db.get_persisted(Family::Meta, &state::applied_key())?;
        let row = row.ok_or_else(|| KvError {
            attempted: "reading the applied index after a flush".into(),
            cause: "the row does not exist".into(),
            fault: StoreFault::Corrupt,
        })?;
        Ok((row, db.approximate_bytes()?))
    });
    match (flushed, live.current()) {
        (Ok((row, state_bytes)), _) => {
            let (index, _) = state::decode_applied(&row)?;
            Ok(Input::Flushed { index, state_bytes })
        }
        // An install has closed this generation in the meantime.
        (Err(_), Some((live, db))) if live != generation => {
            Ok(Input::Flushed { index: 0, state_bytes: db.approximate_bytes()? })
        }
        (Err(error), _) => live.freeze(error.into()).map(|()| nothing),
    }
}

/// Reads entries for a slow follower. Returns none if the log was compacted after the core's
/// request; the core notices that by itself. Entries that must exist but cannot be read are an
/// error, because the core would request them forever.
fn read_entries(
    log: &impl LogStore,
    ticket: u64,
    (from, to): (Index, Index),
    bytes_max: u64,
) -> Result<Input, LogError> {
    let is_there = |log: &dyn LogStore| from > log.start().index && to <= log.last_index() + 1;
    let entries = match is_there(log) {
        true => log.entries(from, to, bytes_max).or_else(|error| match is_there(log) {
            true => Err(error),
            false => Ok(Vec::new()),
        })?,
        false => Vec::new(),
    };
    Ok(Input::EntriesFetched { ticket, entries })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{HardState, LogEntry, LogStart, LogWrite};
    use crate::storage::LogStorage;
    use crate::storage::memory::MemoryLog;

    #[test]
    fn unreadable_entries_are_an_error_and_compacted_ones_are_not() {
        let hard_state = HardState { term: 1, vote: 0, commit: 5 };
        let log = MemoryLog::create(LogStart { index: 5, term: 1 }, hard_state);
        let entry = |index| LogEntry { index, term: 1, bytes: "x".into() };
        let write = LogWrite { entries: (6..10).map(entry).collect(), hard_state: None };
        log.write(&[write]).unwrap();
        let read = |from, to| match read_entries(&log, 1, (from, to), 100) {
            Ok(Input::EntriesFetched { entries, .. }) => Ok(entries.len()),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error),
        };
        assert_eq!(read(6, 10), Ok(4));
        assert_eq!((read(5, 8), read(8, 11)), (Ok(0), Ok(0)));
        log.set_unreadable(true);
        assert!(read(6, 10).is_err());
        assert_eq!(read(5, 8), Ok(0));
    }
}
