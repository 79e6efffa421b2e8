//! Tasks of a node that may block.

use ratoon_model::log::{LogError, LogStore};
use ratoon_model::storage::{Generations, Storage};
use ratoon_model::types::{Index, Instant, SnapshotId};
use ratoon_raft::Input;

use super::flushes::{flush_beyond, flush_deletions};
use super::{Live, ReplicaError, Snapshots};

/// A task that may block. Its result goes to the core, as documented at `raft::Output`.
#[derive(Clone, PartialEq, Debug)]
pub enum Task {
    /// See `Output::FlushState`.
    Flush {
        beyond: Index,
    },
    /// Flushes deletions that would stay in memory, because the disk space of deleted rows is freed
    /// only after a flush and a compaction. If there are no such deletions, garbage collection is
    /// idle, and the task compacts the flushed deletions instead. Then it frees the space of large values.
    FlushDeletions,
    ReadEntries {
        ticket: u64,
        from: Index,
        to: Index,
        bytes_max: u64,
    },
    DiscardSnapshot(SnapshotId),
    /// See `Output::Refilled`.
    EndRefill,
    /// See `Output::TailRestored`.
    ForgetTornTail,
    /// Removes stored snapshots that are no longer needed.
    RetainSnapshots,
}

impl Task {
    /// Runs the task. An error halts the node.
    pub fn run<S: Storage>(
        &self,
        storage: &S,
        live: &Live<S::State>,
        snapshots: &Snapshots<S>,
        now: Instant,
    ) -> Result<Option<Input>, ReplicaError> {
        match *self {
            Task::Flush { beyond } => flush_beyond(live, beyond).map(Some),
            Task::FlushDeletions => flush_deletions(live),
            Task::ReadEntries { ticket, from, to, bytes_max } => {
                Ok(Some(read_entries(storage.log(), ticket, (from, to), bytes_max)?))
            }
            Task::DiscardSnapshot(id) => {
                snapshots.discard(id);
                Ok(None)
            }
            Task::EndRefill => {
                storage.directory().end_log_loss()?;
                let mut findings = live.health.lock();
                findings.refill_reason = findings.log_loss.take().unwrap_or_default();
                Ok(None)
            }
            Task::ForgetTornTail => {
                storage.directory().forget_torn_tail()?;
                Ok(None)
            }
            Task::RetainSnapshots => {
                snapshots.retain(now);
                Ok(None)
            }
        }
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
    let entries = if is_there(log) {
        log.entries(from, to, bytes_max)
            .or_else(|error| if is_there(log) { Err(error) } else { Ok(Vec::new()) })?
    } else {
        Vec::new()
    };
    Ok(Input::EntriesFetched { ticket, entries })
}

#[cfg(test)]
mod tests {
    use ratoon_model::log::{HardState, LogEntry, LogStart, LogWrite};
    use ratoon_model::storage::LogStorage;
    use ratoon_model::storage::memory::MemoryLog;
    use ratoon_model::types::Term;

    use super::*;

    #[test]
    fn unreadable_entries_are_an_error_and_compacted_ones_are_not() {
        let hard_state = HardState { term: Term(1), vote: 0, commit: 5 };
        let log = MemoryLog::create(LogStart { index: 5, term: Term(1) }, hard_state);
        let entry = |index| LogEntry { index, term: Term(1), bytes: "x".into() };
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
