//! The database in which a pull of key ranges (a catch-up that fetches only the ranges that
//! differ), or a repair, builds the next state.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use ratoon_model::kv::{Batch, KvError, StoreFault, View};
use ratoon_model::proto::internal::v1::RangePullRecord;
use ratoon_model::storage::{RangeStaging, StagedState, StateStorage, StorageError};
use ratoon_snapshot_io::store::Staging;
use ratoon_storage::StateDb;

use super::Handle;

struct Staged {
    db: StateDb,
    staging: Staging,
}

/// The database of a state that `Handle::stage` has wrapped.
pub(super) fn database_of(staged: &dyn StagedState) -> &StateDb {
    let staged: &Staged = (staged as &dyn Any).downcast_ref().expect("a node stages nothing else");
    &staged.db
}

impl Handle {
    pub(super) fn stage(&self, db: StateDb) -> Arc<dyn StagedState> {
        let staging = self.shared.snapshots.store.staging().clone();
        Arc::new(Staged { db, staging })
    }

    /// Returns the parent directory of the staged state. A checkpoint leaves temporary files there.
    fn staged_parent(&self) -> PathBuf {
        self.shared.storage.data.staged_state().with_file_name("")
    }

    /// Creates the staged state as a checkpoint of the live state, or empty if there is none. A
    /// checkpoint shares the table files of the live state, so it takes neither time nor space.
    fn create_staged(&self, directory: &Path) -> Result<StateDb, StorageError> {
        let shared = &self.shared;
        self.remove_state()?;
        let parent = self.staged_parent();
        fs::create_dir_all(&parent).map_err(StorageError::io_at("creating", &parent))?;
        let Some((_, live)) = shared.live.current() else {
            return StateDb::create(directory, &shared.databases, &shared.options.storage);
        };
        live.checkpoint(directory)?;
        StateDb::open(directory, &shared.databases, &shared.options.storage)
    }
}

impl RangeStaging for Handle {
    fn open_state(&self) -> Result<Arc<dyn StagedState>, StorageError> {
        let shared = &self.shared;
        let directory = shared.storage.data.staged_state();
        let db = match StateDb::open(&directory, &shared.databases, &shared.options.storage) {
            Err(error)
                if error.is_corruption() || matches!(error, StorageError::Missing { .. }) =>
            {
                self.create_staged(&directory)?
            }
            opened => opened?,
        };
        Ok(self.stage(db))
    }

    fn remove_state(&self) -> Result<(), StorageError> {
        remove_directory(&self.staged_parent())
    }

    fn record(&self) -> Option<RangePullRecord> {
        self.shared.snapshots.records.range_pull()
    }

    fn save_record(&self, record: &RangePullRecord) -> Result<(), StorageError> {
        let saved = self.shared.snapshots.records.save_range_pull(record);
        saved.map_err(|error| StorageError::io("saving a pull", io::Error::other(error)))
    }
}

impl StagedState for Staged {
    fn view(&self) -> Arc<dyn View> {
        self.db.view_for_sweep()
    }

    fn check_space(&self, bytes: u64) -> Result<(), KvError> {
        self.staging.check_space(bytes).map_err(|error| KvError {
            attempted: "staging a state".to_owned(),
            cause: error.to_string(),
            fault: match error {
                _ if error.is_disk_full() => StoreFault::DiskFull,
                _ => StoreFault::Other,
            },
        })
    }

    fn write(&self, batch: &Batch) -> Result<(), KvError> {
        self.db.write(batch)
    }

    fn flush(&self) -> Result<(), KvError> {
        self.db.flush()
    }
}

pub(super) fn remove_directory(directory: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(StorageError::io_at("deleting", directory)),
    }
}
