//! Storage errors. The comment of each variant says what to do.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::kv::{KvError, StoreFault};
use crate::log::LogError;
use crate::types::Failure;

#[derive(Debug, Error)]
pub enum StorageError {
    /// Retry: another process uses the data directory.
    #[error("{} is in use by another process", path.display())]
    InUse { path: PathBuf },
    /// Reject: the file or directory does not exist.
    #[error("{what} not found at {}", path.display())]
    Missing { what: &'static str, path: PathBuf },
    /// Reject: the file or directory to be created exists.
    #[error("{} already exists", path.display())]
    Exists { path: PathBuf },
    /// Reject: the operation is not allowed in the current state.
    #[error("{attempted}: refused: {reason}")]
    Refused { attempted: String, reason: String },
    /// Halt: stored bytes are corrupt or missing. docs/concepts/fault_model.md says what follows.
    #[error("{attempted}: corrupt: {cause}")]
    Corrupt { attempted: String, cause: String },
    /// Halt: this node has lost entries that it had acknowledged, and too few others exist to refill its log.
    #[error("{}: {reason}; this node must be replaced", path.display())]
    Lost {
        /// The file that records the loss.
        path: PathBuf,
        reason: String,
    },
    /// Halt, and start another release: this one lacks the feature level of the directory.
    #[error("{}", .0.message)]
    Unsupported(Failure),
    /// Halt: the disk is full. Restart the node once there is free space.
    #[error("{attempted}: the disk is full: {cause}")]
    DiskFull { attempted: String, cause: String },
    /// Halt: the disk or the store failed in another way.
    #[error("{attempted}: {cause}")]
    Failed { attempted: String, cause: String },
}

impl StorageError {
    pub fn corrupt(attempted: impl Into<String>, cause: impl ToString) -> Self {
        StorageError::Corrupt { attempted: attempted.into(), cause: cause.to_string() }
    }

    /// Whether stored data is wrong or gone. Other errors may go away without a change of the
    /// files.
    pub fn is_corruption(&self) -> bool {
        matches!(self, StorageError::Corrupt { .. } | StorageError::Missing { .. })
    }

    /// Converts an I/O error, and distinguishes a full disk from other errors.
    pub fn io(attempted: impl Into<String>, error: io::Error) -> Self {
        let attempted = attempted.into();
        let cause = error.to_string();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                StorageError::DiskFull { attempted, cause }
            }
            _ => StorageError::Failed { attempted, cause },
        }
    }

    /// Returns a closure for `map_err` that converts the error of an operation on one path.
    pub fn io_at(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let attempted = format!("{verb} {}", path.display());
        move |error| StorageError::io(attempted, error)
    }
}

impl From<StorageError> for KvError {
    fn from(error: StorageError) -> Self {
        let (attempted, cause, fault) = split(error);
        KvError { attempted, cause, fault }
    }
}

impl From<StorageError> for LogError {
    fn from(error: StorageError) -> Self {
        let (attempted, cause, fault) = split(error);
        LogError { attempted, cause, fault }
    }
}

/// Splits an error into the attempted operation, its cause and its kind. The kind tells the
/// operator what to do.
fn split(error: StorageError) -> (String, String, StoreFault) {
    match error {
        StorageError::Corrupt { attempted, cause } => (attempted, cause, StoreFault::Corrupt),
        StorageError::DiskFull { attempted, cause } => (attempted, cause, StoreFault::DiskFull),
        StorageError::Failed { attempted, cause }
        | StorageError::Refused { attempted, reason: cause } => {
            (attempted, cause, StoreFault::Other)
        }
        other => ("using the data directory".to_owned(), other.to_string(), StoreFault::Other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converted_errors_still_identify_a_full_disk() {
        let full = || StorageError::io("writing", io::ErrorKind::StorageFull.into());
        assert_eq!(KvError::from(full()).fault, StoreFault::DiskFull);
        assert_eq!(LogError::from(full()).fault, StoreFault::DiskFull);
        let corrupt = || StorageError::corrupt("reading", "bad checksum");
        assert_eq!(KvError::from(corrupt()).fault, StoreFault::Corrupt);
        assert_eq!(LogError::from(corrupt()).fault, StoreFault::Corrupt);
    }
}
