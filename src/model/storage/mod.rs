//! The interface to a node's disk: traits that the server implements with RocksDB and files, and
//! in-memory fakes for the simulation. All calls may block.

mod error;
mod generations;
pub mod memory;
mod range_staging;

use std::sync::Arc;

use bytes::Bytes;

pub use error::StorageError;
pub use generations::Generations;
pub use range_staging::{RangeStaging, StagedState};

use crate::kv::{Batch, Family, KvError, View};
use crate::log::{HardState, LogStart, LogStore, LogWrite};
use crate::types::Index;

/// The disk of a node.
pub trait Storage {
    type Log: LogStorage;
    type State: StateStorage;
    type Directory: Generations;

    fn log(&self) -> &Self::Log;
    /// The directory with the node's states.
    fn directory(&self) -> &Self::Directory;
}

/// A writable Raft log. Clones share it.
pub trait LogStorage: LogStore + Clone {
    /// Makes all `writes` durable, in order, with one sync.
    fn write(&self, writes: &[LogWrite]) -> Result<(), StorageError>;
    /// Deletes entries up to and including `index`, which must be applied.
    fn compact_to(&self, index: Index) -> Result<(), StorageError>;
    /// Deletes all entries, because a snapshot replaces them.
    fn reset_to(&self, start: LogStart, hard_state: HardState) -> Result<(), StorageError>;
    fn hard_state(&self) -> HardState;
    /// Size of the log.
    fn bytes(&self) -> u64;
}

/// One generation of the replicated state. Clones share it.
pub trait StateStorage: Clone {
    /// An immutable view of the current state.
    fn view(&self) -> Arc<dyn View>;
    /// A view for reading the whole state once.
    fn view_for_sweep(&self) -> Arc<dyn View> {
        self.view()
    }
    /// A view that reads the newest data at each call.
    fn latest(&self) -> impl View + use<Self>;
    /// Applies a batch atomically. Readers see it on return; a crash loses it until it is flushed.
    fn write(&self, batch: &Batch) -> Result<(), KvError>;
    /// Makes all earlier writes durable.
    fn flush(&self) -> Result<(), KvError>;
    /// The value that would remain after a crash now.
    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, KvError>;
    /// Whether there are unflushed deletions, which free no disk space yet.
    fn has_unflushed_deletions(&self) -> Result<bool, KvError>;
    /// Frees the disk space of flushed deletions, if it is a noticeable share of the state. May take seconds.
    fn compact_deletions(&self) -> Result<(), KvError> {
        Ok(())
    }
    /// Frees the disk space of deleted large values, if it is a noticeable share. May take minutes.
    fn collect_values(&self) -> Result<(), KvError> {
        Ok(())
    }

    /// The first read or write that has hit corrupt bytes.
    fn corruption(&self) -> Option<KvError>;
    fn approximate_bytes(&self) -> Result<u64, KvError>;
}
