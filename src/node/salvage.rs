//! The data directory as the `Disk` of the core's jobs: above all, what a repair can get out of it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use ratoon_core::features::integrity::Corruption;
use ratoon_core::host::{Disk, LostFile};
use ratoon_core::replica::admit_rebuild;
use ratoon_core::replica::timing::SCRUB_OPEN_TIMEOUT;
use ratoon_model::kv::{KvError, StoreFault, View};
use ratoon_model::limits::SCRUB_RANGE_BYTES;
use ratoon_model::log::LogStore;
use ratoon_model::proto::v1::ClusterEvent;
use ratoon_model::storage::{Generations, RangeStaging, StagedState, StateStorage, StorageError};
use ratoon_model::types::Failure;
use ratoon_raft::Condition;
use ratoon_snapshot_io::store::Catalog;
use ratoon_storage::{RaftLog, StateDb};

use super::Handle;
use super::range_staging::remove_directory;

/// What a repair has opened of a corrupt state.
#[derive(Default)]
pub(super) struct Salvage {
    remains: Mutex<Option<StateDb>>,
    /// The numbers of the corrupt files, and the state opened without them.
    partial: Mutex<(BTreeSet<u64>, Option<StateDb>)>,
    /// The links to the files of that state, which opens its value files only on demand.
    links: Mutex<Option<tempfile::TempDir>>,
}

impl Salvage {
    /// Closes the salvaged state. Open files keep their disk space, even after a snapshot has
    /// replaced their state.
    pub fn close(&self) {
        *self.remains.lock() = None;
        *self.partial.lock() = Default::default();
        *self.links.lock() = None;
    }
}

impl Handle {
    fn corrupt_state(&self) -> Option<StateDb> {
        let shared = &self.shared;
        let mut remains = self.shared.salvage.remains.lock();
        if let Some((_, db)) = shared.live.current() {
            return Some(db);
        }
        if remains.is_none() {
            // Errors are dropped: without readable remains, the repair fetches all rows from others.
            let directory =
                shared.storage.data.generation(shared.storage.data.current_generation().ok()??);
            *remains =
                StateDb::open_corrupt(&directory, &shared.databases, &shared.options.storage).ok();
        }
        remains.clone()
    }
}

/// Reads the Raft log, and describes any corruption in it. A running node rarely reads its log, but
/// could not start again with a corrupt log.
fn log_corruption(log: &RaftLog) -> Option<String> {
    if let Err(error) = log.verify_recent()
        && error.is_corruption()
    {
        return Some(error.to_string());
    }
    let began = Instant::now();
    let mut next = 0;
    let end = log.last_index() + 1;
    while began.elapsed() < SCRUB_OPEN_TIMEOUT / 3 {
        next = next.max(log.start().index + 1);
        match log.entries(next, end, SCRUB_RANGE_BYTES) {
            Ok(entries) => next = entries.last()?.index + 1,
            Err(error) => return (error.fault == StoreFault::Corrupt).then(|| error.to_string()),
        }
    }
    None
}

impl Disk for Handle {
    fn log(&self) -> &dyn LogStore {
        &self.shared.storage.log
    }

    fn snapshots(&self) -> &Catalog {
        &self.shared.snapshots.store
    }

    fn range_staging(&self) -> &dyn RangeStaging {
        self
    }

    fn save_corruption(&self, corruption: &Corruption) -> Result<(), StorageError> {
        // The note must not reach the generation that a repair is just making live.
        let _no_switch = self.shared.live.lock_prepared();
        match self.shared.live.health.condition() {
            Condition::Intact => Ok(()),
            _ => self.shared.storage.data.save_corruption(corruption),
        }
    }

    fn save_events(&self, events: Vec<ClusterEvent>) -> Result<(), StorageError> {
        self.shared.storage.data.save_events(events)
    }

    fn is_migrated(&self) -> bool {
        self.shared.storage.data.is_migrated()
    }

    fn unmark_migrated(&self) -> Result<(), StorageError> {
        self.shared.storage.data.unmark_migrated()
    }

    fn saved_events(&self) -> Result<Vec<ClusterEvent>, StorageError> {
        self.shared.storage.data.load_events()
    }

    fn refresh(&self) -> Result<(), KvError> {
        let shared = &self.shared;
        let options = &self.shared.options.storage;
        shared.databases.clear_block_cache(options);
        shared
            .live
            .health
            .note_log_corruption(log_corruption(&shared.storage.log).unwrap_or_default());
        let Some((_, db)) = shared.live.current() else { return Ok(()) };
        let opened = shared.storage.data.scratch().and_then(|scratch| {
            let directory = scratch.path().join("checkpoint");
            db.checkpoint(&directory)?;
            StateDb::open_read_only(&directory, &shared.databases, options)
        });
        match opened.map_err(KvError::from) {
            // The rows can still be compared.
            Err(error) if error.fault == StoreFault::DiskFull => Ok(()),
            other => other.map(drop),
        }
    }

    fn check_files(&self) -> Vec<Result<LostFile, StorageError>> {
        super::own_files::check(&self.shared)
    }

    fn remains(&self) -> Option<Arc<dyn View>> {
        self.corrupt_state().map(|db| db.view_for_sweep())
    }

    fn salvage(&self) -> Option<Arc<dyn View>> {
        let shared = &self.shared;
        let db = self.corrupt_state()?;
        let (omitted, partial) = &mut *shared.salvage.partial.lock();
        // One corrupt file may have hidden another.
        let corrupt =
            &db.corrupt_files() | &partial.iter().flat_map(StateDb::corrupt_files).collect();
        if !corrupt.is_subset(omitted) {
            omitted.extend(corrupt);
            let scratch = shared.storage.data.scratch().ok()?;
            let salvaged =
                db.salvage(omitted, scratch.path(), &shared.databases, &shared.options.storage);
            *partial = salvaged.inspect_err(|error| {
                slog::warn!(shared.logger, "the repair fetches all rows that the corruption hides"; "error" => %error);
            }).ok();
            *shared.salvage.links.lock() = Some(scratch);
        }
        partial.as_ref().map(StateDb::view_for_sweep)
    }

    fn open_rebuild(&self) -> Result<Arc<dyn StagedState>, Failure> {
        let shared = &self.shared;
        let options = &self.shared.options.storage;
        // Memtables that cannot be flushed must not use up the budget of the new state.
        let databases = ratoon_storage::Shared::new(options, shared.logger.clone());
        databases.stop_waiting();
        let directory = shared.storage.data.rebuilding();
        let opened = StateDb::open(&directory, &databases, options).or_else(|_| {
            self.discard_rebuild()?;
            StateDb::create(&directory, &databases, options)
        });
        let db = opened.map_err(KvError::from)?;
        let spare_bytes = shared.published.borrow().spare_disk_bytes;
        admit_rebuild(spare_bytes, self.corrupt_state().as_ref(), &db)?;
        if let Some((_, live)) = shared.live.current() {
            // Only flushed rows can be salvaged. The corruption may prevent this.
            let _flushed = live.flush();
        }
        *shared.salvage.partial.lock() = Default::default();
        Ok(self.stage(db))
    }

    fn discard_rebuild(&self) -> Result<(), StorageError> {
        remove_directory(&self.shared.storage.data.rebuilding())
    }
}
