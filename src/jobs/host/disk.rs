//! The data directory of a node, apart from its live state and its packs.

use std::sync::Arc;

use ratoon_model::kv::{KvError, View};
use ratoon_model::log::LogStore;
use ratoon_model::proto::internal::v1::Corruption;
use ratoon_model::proto::v1::ClusterEvent;
use ratoon_model::storage::{RangeStaging, StagedState, StorageError};
use ratoon_model::types::Failure;
use ratoon_snapshot_io::store::Catalog;

/// The operations on a node's data directory. All calls block.
pub trait Disk: Send + Sync {
    fn log(&self) -> &dyn LogStore;
    fn snapshots(&self) -> &Catalog;
    fn range_staging(&self) -> &dyn RangeStaging;

    /// Records corruption on the disk. See `Generations::save_corruption`.
    fn save_corruption(&self, corruption: &Corruption) -> Result<(), StorageError>;
    /// Replaces the recent events. A disk without files keeps none.
    fn save_events(&self, _events: Vec<ClusterEvent>) -> Result<(), StorageError> {
        Ok(())
    }
    fn saved_events(&self) -> Result<Vec<ClusterEvent>, StorageError> {
        Ok(Vec::new())
    }
    /// Whether the live state comes from a migration, and no majority has agreed with it yet.
    fn is_migrated(&self) -> bool {
        false
    }

    fn unmark_migrated(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Verifies what the store reads only when it is opened, and evicts cached blocks.
    fn refresh(&self) -> Result<(), KvError>;
    /// Looks for files that were deleted, truncated or replaced while the node runs. A disk without
    /// files finds nothing. Each kind of file has its own result, so that a failure hides no other
    /// loss.
    fn check_files(&self) -> Vec<Result<LostFile, StorageError>> {
        Vec::new()
    }
    /// What can be read of a state that was too corrupt to become live.
    fn remains(&self) -> Option<Arc<dyn View>>;
    /// The state without its corrupt files. Any row may be missing or outdated.
    fn salvage(&self) -> Option<Arc<dyn View>>;
    /// Opens the state that a repair stages. Unlike in a pull, a new staged state starts empty,
    /// because the live files may be corrupt. Fails if the disk has no space for a whole copy.
    fn open_rebuild(&self) -> Result<Arc<dyn StagedState>, Failure>;
    /// Deletes the state that a repair has staged. Call it after that state was dropped.
    fn discard_rebuild(&self) -> Result<(), StorageError>;
}

/// A file that was lost while the node runs. Each variant says which file is affected, and what has
/// happened to it.
#[derive(Clone, Debug)]
pub enum LostFile {
    /// The file's content was in memory, and has been written to the disk again.
    Rewritten(String),
    OfLog(String),
    OfState(String),
}
