//! Converts RocksDB errors to storage errors.

use ratoon_model::storage::StorageError;

/// Converts an error, and classifies it as corruption, a full disk, or another failure. RocksDB
/// reports a full disk only in the message text.
pub fn rocksdb_error(attempted: impl Into<String>, error: rocksdb::Error) -> StorageError {
    let attempted = attempted.into();
    let kind = error.kind();
    let cause = error.into_string();
    let is_of_database =
        [".sst", ".blob", "/MANIFEST-", "/OPTIONS-"].iter().any(|it| cause.contains(it));
    let lacks_file =
        is_of_database && cause.contains("No such file") && !cause.contains("for appending");
    // Only a truncated manifest lacks a column family.
    let lacks_family = cause.contains("Column family not found");
    if kind == rocksdb::ErrorKind::Corruption || lacks_file || lacks_family {
        StorageError::Corrupt { attempted, cause }
    } else if cause.contains("No space left on device") || cause.contains("Disk quota") {
        StorageError::DiskFull { attempted, cause }
    } else {
        StorageError::Failed { attempted, cause }
    }
}

/// The number of the first table file that a message or a path names.
pub fn table_number(text: &str) -> Option<u64> {
    text.split_once(".sst")?.0.rsplit('/').next()?.parse().ok()
}
