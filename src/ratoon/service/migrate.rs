//! Data directories of earlier releases. Only `start` migrates one.

use std::path::Path;

use ratoon_migration::{Error, is_due, migrate_directory};
use ratoon_model::storage::StorageError;
use ratoon_model::types::{Code, Failure};
use ratoon_storage::DataDir;
use slog::Logger;

use super::{of_storage, require_owner, storage_options};
use crate::config::Config;

/// Fails if this release can neither open nor migrate a data directory. It reads only the file whose
/// format never changes, so call it before anything else in the directory is read or written.
pub fn require_supported(data: &Path) -> Result<(), Failure> {
    match DataDir::unlocked(data).require_supported() {
        Err(StorageError::Unsupported(refusal)) if !is_due(data)? => Err(refusal),
        // The command reports an unreadable directory when it opens it.
        _ => Ok(()),
    }
}

pub(super) fn require_migrated(data: &Path) -> Result<(), Failure> {
    if !is_due(data)? {
        return Ok(());
    }
    let message = format!("{} has the format of an earlier release", data.display());
    let hint = "run `ratoon start`, which migrates it even without the other nodes, and then this \
                command again";
    Err(Failure::new(Code::Incompatible, message).hint(hint))
}

/// Migrates the directory, if it needs that.
pub fn migrate(config: &Config, logger: &Logger) -> Result<(), Failure> {
    if !is_due(&config.data)? {
        return Ok(());
    }
    require_owner(&config.data)?;
    ratoon_storage::raise_open_files_max();

    let failure = match migrate_directory(&config.data, &storage_options(config), logger) {
        Ok(()) => return Ok(()),
        Err(Error::Storage(error)) => of_storage(error),
        Err(Error::Other(failure)) => failure,
    };
    if failure.code != Code::Corrupt {
        return Err(failure);
    }
    Err(failure.hint(
        "nothing was migrated; repair the node with the earlier release, or remove it from the \
         upgraded cluster and add it again with an empty directory",
    ))
}
