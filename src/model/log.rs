//! The interface between the core and the Raft log on disk.
//!
//! The core reads through a trait, which the segment files and the in-memory fake of the simulation
//! implement. For writes it returns data that the runtime makes durable and confirms with
//! `Persisted`.

use bytes::Bytes;
use thiserror::Error;

use crate::kv::StoreFault;
use crate::types::{Index, SnapshotId, Term};

/// A Raft entry as stored. Only the module `raft` knows its encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogEntry {
    pub index: Index,
    pub term: Term,
    pub bytes: Bytes,
}

/// The persistent state of Raft besides the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    pub term: Term,
    /// The node that got this node's vote in `term`; 0: none.
    pub vote: u64,
    /// Highest index known to be committed.
    pub commit: Index,
}

/// The entry before the first entry in the log. The state contains its effects, and the effects of
/// all earlier entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogStart {
    pub index: Index,
    pub term: Term,
}

impl LogStart {
    /// The hard state of a new log that starts here.
    pub fn hard_state(self) -> HardState {
        HardState { term: self.term, vote: 0, commit: self.index }
    }
}

/// Changes that become durable together: after all earlier `LogWrite`s, and before all later ones.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogWrite {
    /// Consecutive entries. They replace stored entries from the first one's index on.
    pub entries: Vec<LogEntry>,
    pub hard_state: Option<HardState>,
}

/// An error in reading the Raft log. The node must halt, because Raft cannot continue without its
/// log.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("{attempted}: {cause}")]
pub struct LogError {
    pub attempted: String,
    pub cause: String,
    pub fault: StoreFault,
}

/// A readable Raft log. Reads see at least the writes that were reported durable; the core serves
/// newer entries from memory.
pub trait LogStore: Send + Sync {
    /// The entry before the first.
    fn start(&self) -> LogStart;
    /// Index of the last entry; `start().index` if there is none.
    fn last_index(&self) -> Index;
    /// Term of an entry in `start().index ..= last_index()`; None outside.
    fn term(&self, index: Index) -> Result<Option<Term>, LogError>;
    /// Entries `from .. to` (exclusive), in order. Stops after `max_bytes`, but returns at least
    /// one entry if `from < to`. The range lies within `start().index + 1 ..= last_index() + 1`.
    fn entries(&self, from: Index, to: Index, max_bytes: u64) -> Result<Vec<LogEntry>, LogError>;
}

/// The plan for switching to a new generation of the state. Every step is idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstallPlan {
    pub id: SnapshotId,
    /// The log is emptied and begins after this entry.
    pub start: LogStart,
    /// Written together with `start`.
    pub hard_state: HardState,
    /// The generation that becomes live.
    pub generation: u64,
}
