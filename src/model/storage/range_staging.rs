//! Where a pull of key ranges, or a repair, builds the next state.

use std::any::Any;
use std::sync::Arc;

use super::StorageError;
use crate::kv::{Batch, KvError, View};
use crate::proto::internal::v1::RangePullRecord;

/// The place where a pull of key ranges stages its state and records its progress. All calls block.
pub trait RangeStaging: Send + Sync {
    /// Opens the staged state. A new one begins as a copy of the live state, if the node has one.
    fn open_state(&self) -> Result<Arc<dyn StagedState>, StorageError>;
    /// Deletes the staged state. Call it after that state was dropped.
    fn remove_state(&self) -> Result<(), StorageError>;
    /// Returns the saved progress of a pull; `None` if the record is missing or corrupt.
    fn record(&self) -> Option<RangePullRecord>;
    fn save_record(&self, record: &RangePullRecord) -> Result<(), StorageError>;
}

/// A state that is being staged. It is a mixture of old and new ranges, until a pull or a repair
/// has replaced all of them. The complete state goes back to the runtime that has opened it, which
/// knows its type, and installs a copy: a crash before the install must lose nothing.
pub trait StagedState: Any + Send + Sync {
    fn view(&self) -> Arc<dyn View>;
    /// Fails with `StoreFault::DiskFull` if this many more bytes would use the disk reserve.
    fn check_space(&self, bytes: u64) -> Result<(), KvError>;
    fn write(&self, batch: &Batch) -> Result<(), KvError>;
    /// Makes all earlier writes durable.
    fn flush(&self) -> Result<(), KvError>;
}
