//! An in-memory fake of a node's disk, with its Raft log and states.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Fuse, MemoryLog, MemoryState};
use crate::kv::{Batch, KvError, StoreFault, View};
use crate::log::{HardState, InstallPlan, LogStart};
use crate::proto::internal::v1::{Corruption, LineageRecord, RangePullRecord};
use crate::storage::{Generations, RangeStaging, StagedState, StateStorage, Storage, StorageError};
use crate::types::{FeatureLevel, Index};

/// An in-memory disk of a node. Clones share the disk.
#[derive(Clone)]
pub struct MemoryStorage {
    log: MemoryLog,
    directory: MemoryDirectory,
    fuse: Fuse,
}

impl MemoryStorage {
    pub fn create(start: LogStart, hard_state: HardState) -> Self {
        let fuse = Fuse::default();
        let log = MemoryLog::with_fuse(start, hard_state, fuse.clone());
        MemoryStorage {
            log,
            directory: MemoryDirectory { inner: Arc::default(), fuse: fuse.clone() },
            fuse,
        }
    }

    /// Replaces the log by an empty log, as a node does that starts with a corrupt log.
    pub fn lose_log(&mut self, start: LogStart) -> Result<(), StorageError> {
        self.directory.mark_lost("the log is corrupt")?;
        self.log = MemoryLog::with_fuse(start, start.hard_state(), self.fuse.clone());
        Ok(())
    }

    /// Copies what is durable now, like a snapshot of the disk. The copy has no unfinished pull or
    /// repair.
    pub fn copy(&self) -> MemoryStorage {
        let fuse = Fuse::default();
        let own = self.directory.lock();
        let copy = |(generation, state): (&u64, &MemoryState)| {
            (*generation, state.durable_copy(fuse.clone()))
        };
        let inner = Inner {
            current: own.current,
            plan: own.plan.clone(),
            states: own.states.iter().map(copy).collect(),
            corruption: own.corruption.clone(),
            log_loss: own.log_loss.clone(),
            lineage: own.lineage.clone(),
            feature_level: own.feature_level,
            ..Inner::default()
        };
        let directory = MemoryDirectory { inner: Arc::new(Mutex::new(inner)), fuse: fuse.clone() };
        MemoryStorage { log: self.log.durable_copy(fuse.clone()), directory, fuse }
    }

    pub fn fuse(&self) -> &Fuse {
        &self.fuse
    }

    /// Drops some of the data that is not durable, as chosen by the seeds. The disk works
    /// afterwards.
    pub fn crash(&self, log_seed: u64, state_seed: u64) {
        self.fuse.replace();
        self.log.crash(log_seed);
        let directory = self.directory.lock();
        for state in directory.states.values().chain(&directory.staged).chain(&directory.rebuilding)
        {
            state.flush_some(state_seed);
            state.crash();
        }
    }
}

impl Storage for MemoryStorage {
    type Log = MemoryLog;
    type State = MemoryState;
    type Directory = MemoryDirectory;

    fn log(&self) -> &MemoryLog {
        &self.log
    }

    fn directory(&self) -> &MemoryDirectory {
        &self.directory
    }
}

/// The states of a node. Changes are durable immediately.
#[derive(Clone)]
pub struct MemoryDirectory {
    inner: Arc<Mutex<Inner>>,
    fuse: Fuse,
}

#[derive(Default)]
struct Inner {
    current: Option<u64>,
    plan: Option<InstallPlan>,
    states: BTreeMap<u64, MemoryState>,
    corruption: Option<Corruption>,
    log_loss: Option<String>,
    lineage: LineageRecord,
    rebuilding: Option<MemoryState>,
    feature_level: Option<FeatureLevel>,
    staged: Option<MemoryState>,
    is_full: bool,
    range_pull: Option<RangePullRecord>,
}

impl MemoryDirectory {
    pub fn insert(&self, generation: u64, state: &MemoryState) {
        self.lock().states.insert(generation, state.with_fuse(self.fuse.clone()));
    }

    /// Opens the state that a repair stages. See `Disk::open_rebuild`.
    pub fn open_rebuild(&self) -> MemoryState {
        let new = || MemoryState::new().with_fuse(self.fuse.clone());
        self.lock().rebuilding.get_or_insert_with(new).clone()
    }

    pub fn discard_rebuild(&self) {
        self.lock().rebuilding = None;
    }

    /// Makes the disk full, or not full. Only `StagedState::check_space` notices it.
    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    pub fn stage(&self, state: MemoryState) -> Arc<dyn StagedState> {
        Arc::new(Staged { state, directory: self.clone() })
    }

    /// Creates a generation as a copy of a state from `stage`.
    pub fn insert_staged(
        &self,
        generation: u64,
        staged: &dyn StagedState,
    ) -> Result<(), StorageError> {
        let staged: &Staged = (staged as &dyn Any).downcast_ref().expect("`stage` has made it");
        self.insert(generation, &staged.state.copy()?);
        Ok(())
    }

    pub fn state(&self, generation: u64) -> Option<MemoryState> {
        self.lock().states.get(&generation).cloned()
    }

    /// What a pull of ranges has staged.
    pub fn staged(&self) -> Option<MemoryState> {
        self.lock().staged.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("a panic in the fake ends the simulation")
    }

    fn change(&self, change: impl FnOnce(&mut Inner)) -> Result<(), StorageError> {
        self.fuse.operate()?;
        change(&mut self.lock());
        Ok(())
    }
}

impl Generations for MemoryDirectory {
    fn current_generation(&self) -> Result<Option<u64>, StorageError> {
        Ok(self.lock().current)
    }

    fn set_current_generation(&self, generation: u64) -> Result<(), StorageError> {
        self.change(|inner| {
            inner.current = Some(generation);
            inner.corruption = None;
        })
    }

    fn feature_level(&self) -> Result<Option<FeatureLevel>, StorageError> {
        Ok(self.lock().feature_level)
    }

    fn set_feature_level(&self, level: FeatureLevel) -> Result<(), StorageError> {
        self.change(|inner| inner.feature_level = Some(level))
    }

    fn install_plan(&self) -> Result<Option<InstallPlan>, StorageError> {
        Ok(self.lock().plan.clone())
    }

    fn write_install_plan(&self, plan: &InstallPlan) -> Result<(), StorageError> {
        self.change(|inner| inner.plan = Some(plan.clone()))
    }

    fn remove_install_plan(&self) -> Result<(), StorageError> {
        self.change(|inner| inner.plan = None)
    }

    fn generations(&self) -> Result<Vec<u64>, StorageError> {
        Ok(self.lock().states.keys().copied().collect())
    }

    fn save_corruption(&self, corruption: &Corruption) -> Result<(), StorageError> {
        self.change(|inner| inner.corruption = Some(corruption.clone()))
    }

    fn saved_corruption(&self) -> Result<Option<Corruption>, StorageError> {
        Ok(self.lock().corruption.clone())
    }

    fn mark_lost(&self, reason: &str) -> Result<(), StorageError> {
        self.change(|inner| inner.log_loss = Some(reason.to_owned()))
    }

    fn log_loss(&self) -> Result<Option<String>, StorageError> {
        Ok(self.lock().log_loss.clone())
    }

    fn end_log_loss(&self) -> Result<(), StorageError> {
        self.change(|inner| inner.log_loss = None)
    }

    /// Always false: a crash loses only whole writes of this log.
    fn has_torn_tail(&self) -> bool {
        false
    }

    fn forget_torn_tail(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn lineage(&self) -> Result<LineageRecord, StorageError> {
        Ok(self.lock().lineage.clone())
    }

    fn save_lineage(&self, record: &LineageRecord) -> Result<(), StorageError> {
        self.change(|inner| inner.lineage = record.clone())
    }

    /// Always `None`: a disk without files cannot lose one.
    fn rebuilt_index(&self) -> Result<Option<Index>, StorageError> {
        Ok(None)
    }

    fn adopt_rebuilt(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn discard_rebuilt(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn switch_to_repaired(&self, generation: u64) -> Result<(), StorageError> {
        self.set_current_generation(generation)
    }

    fn has_state(&self, generation: u64) -> bool {
        self.lock().states.contains_key(&generation)
    }

    fn remove_generation(&self, generation: u64) -> Result<(), StorageError> {
        self.change(|inner| {
            inner.states.remove(&generation);
        })
    }
}

impl RangeStaging for MemoryDirectory {
    fn open_state(&self) -> Result<Arc<dyn StagedState>, StorageError> {
        if self.staged().is_none() {
            let live = self.current_generation()?.and_then(|current| self.state(current));
            let base = live.unwrap_or_default().copy()?;
            self.change(|inner| inner.staged = Some(base.with_fuse(self.fuse.clone())))?;
        }
        Ok(self.stage(self.staged().expect("it was just created")))
    }

    fn remove_state(&self) -> Result<(), StorageError> {
        self.change(|inner| inner.staged = None)
    }

    fn record(&self) -> Option<RangePullRecord> {
        self.lock().range_pull.clone()
    }

    fn save_record(&self, record: &RangePullRecord) -> Result<(), StorageError> {
        self.change(|inner| inner.range_pull = Some(record.clone()))
    }
}

struct Staged {
    state: MemoryState,
    directory: MemoryDirectory,
}

impl StagedState for Staged {
    fn view(&self) -> Arc<dyn View> {
        self.state.view()
    }

    fn check_space(&self, _: u64) -> Result<(), KvError> {
        if !self.directory.lock().is_full {
            return Ok(());
        }
        let (attempted, cause) = ("staging a state".to_owned(), "the disk is full".to_owned());
        Err(KvError { attempted, cause, fault: StoreFault::DiskFull })
    }

    fn write(&self, batch: &Batch) -> Result<(), KvError> {
        self.state.write(batch)
    }

    fn flush(&self) -> Result<(), KvError> {
        self.state.flush()
    }
}

impl MemoryState {
    fn copy(&self) -> Result<MemoryState, StorageError> {
        let failed = |error| StorageError::io("copying a state", std::io::Error::other(error));
        Ok(MemoryState::from_checkpoint(&self.checkpoint().map_err(failed)?))
    }
}
