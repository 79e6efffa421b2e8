//! The switch of a data directory to the files that a migration has built beside the old ones.
//!
//! | `LEVEL` | `migrating/` is | an open |
//! |---|---|---|
//! | is below `LAYOUT_LEVEL` | unfinished | is refused, and the next migration begins anew |
//! | is at least that | complete | moves its files into their places |

use std::path::PathBuf;

use ratoon_api::fault::{self, Point};
use ratoon_model::storage::{Generations, StorageError};

use super::{DataDir, LAYOUT_LEVEL, durable_file};

const DIRECTORIES: [&str; 4] = ["raft", "state", "snapshots", "incoming"];
const FILES: [&str; 2] = ["raft.witness", "SEEDS"];

impl DataDir {
    /// The data directory that a migration builds.
    pub fn migrating(&self) -> PathBuf {
        self.path().join("migrating")
    }

    /// Makes the complete files in `migrating` those of the node.
    pub fn commit_migration(&self) -> Result<(), StorageError> {
        durable_file::sync_directory(&self.migrating())?;
        self.set_feature_level(LAYOUT_LEVEL)?;
        self.adopt_migrated()
    }

    /// Completes a committed migration. Each step can be repeated.
    pub(super) fn adopt_migrated(&self) -> Result<(), StorageError> {
        // Without a readable level, nothing says that the migration was committed.
        let new = self.migrating();
        if !new.exists() || self.feature_level()?.is_none() {
            return Ok(());
        }
        for name in DIRECTORIES.iter().chain(&FILES).filter(|name| new.join(name).exists()) {
            if DIRECTORIES.contains(name) {
                durable_file::remove_directory(&self.path().join(name))?;
            }
            durable_file::rename(&new.join(name), &self.path().join(name))?;
            durable_file::sync_directory(&new)?;
            fault::point(Point::RecoveryFileMoved);
        }
        durable_file::remove_directory(&new)
    }

    /// Notes that the live state comes from a migration, and may differ from those of other nodes.
    pub fn mark_migrated(&self) -> Result<(), StorageError> {
        durable_file::replace_with(&self.migrated_marker()?, &[], || Ok(()))
    }

    pub fn is_migrated(&self) -> bool {
        self.migrated_marker().is_ok_and(|path| path.exists())
    }

    pub fn unmark_migrated(&self) -> Result<(), StorageError> {
        durable_file::remove(&self.migrated_marker()?)
    }

    fn migrated_marker(&self) -> Result<PathBuf, StorageError> {
        Ok(self.live()?.join("MIGRATED"))
    }
}
