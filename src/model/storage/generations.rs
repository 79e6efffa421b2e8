//! Generations of the state, and the install that activates the next generation.
//!
//! An install writes its plan, resets the Raft log to the snapshot, makes the generation live, and
//! removes the plan. Old generations are deleted later. Each step is durable before the next
//! begins, and is idempotent. So after a crash the node is either in the state before the install
//! (there is no plan yet) or in the state after it (once `redo_install_at_boot` has run).

use ratoon_api::fault::{self, Point};

use super::{LogStorage, StorageError};
use crate::log::InstallPlan;
use crate::proto::internal::v1::{Corruption, LineageRecord};
use crate::types::{FeatureLevel, Index};

/// The directory with the states of a node. Each install creates a state with the next generation
/// number.
pub trait Generations {
    /// The live generation; None if the node never had a state.
    fn current_generation(&self) -> Result<Option<u64>, StorageError>;
    /// Makes a generation live, durably.
    fn set_current_generation(&self, generation: u64) -> Result<(), StorageError>;
    /// The plan of an unfinished install.
    fn install_plan(&self) -> Result<Option<InstallPlan>, StorageError>;
    /// Writes the plan of an install, durably. The generation that it names must already be
    /// durable.
    fn write_install_plan(&self, plan: &InstallPlan) -> Result<(), StorageError>;
    /// Removes the plan of an install, durably.
    fn remove_install_plan(&self) -> Result<(), StorageError>;
    /// All existing generations, live or not, sorted.
    fn generations(&self) -> Result<Vec<u64>, StorageError>;
    /// Whether a generation contains a state.
    fn has_state(&self, generation: u64) -> bool;
    /// Removes a generation, if it exists. The last generation that was outvoted is only moved
    /// away, because the majority may have been wrong.
    fn remove_generation(&self, generation: u64) -> Result<(), StorageError>;
    /// Notes durably that the live generation is corrupt. The note disappears with that state.
    fn save_corruption(&self, corruption: &Corruption) -> Result<(), StorageError>;
    fn saved_corruption(&self) -> Result<Option<Corruption>, StorageError>;
    /// Sets the log-loss marker: notes durably that the log may lack entries or votes, and how that
    /// was detected.
    fn mark_lost(&self, reason: &str) -> Result<(), StorageError>;
    /// Returns the reason that `mark_lost` has stored; `None` if the log is not marked as lost.
    fn log_loss(&self) -> Result<Option<String>, StorageError>;
    /// Clears the log-loss marker. Call it once a leader has refilled the log.
    fn end_log_loss(&self) -> Result<(), StorageError>;
    /// Whether a start has dropped an unreadable write from the end of the log.
    fn has_torn_tail(&self) -> bool;
    /// Clears `has_torn_tail`. Call it once the node has caught up with other voters.
    fn forget_torn_tail(&self) -> Result<(), StorageError>;
    /// Returns what `save_lineage` has saved; an empty record if that is lost or corrupt.
    fn lineage(&self) -> Result<LineageRecord, StorageError>;
    /// Replaces the record durably. After `DiskFull`, the old record is still there.
    fn save_lineage(&self, record: &LineageRecord) -> Result<(), StorageError>;
    /// The applied index of the state that a stopping node has copied because it had lost a file.
    fn rebuilt_index(&self) -> Result<Option<Index>, StorageError>;
    /// Puts the copied state (see `rebuilt_index`) in the place of the live generation, which must
    /// not be open. Idempotent, so it can be retried after a crash.
    fn adopt_rebuilt(&self) -> Result<(), StorageError>;
    /// Deletes the copied state (see `rebuilt_index`).
    fn discard_rebuilt(&self) -> Result<(), StorageError>;
    /// Makes the files of a generation durable, and then makes it live.
    fn switch_to_repaired(&self, generation: u64) -> Result<(), StorageError>;
    /// The feature level of the directory; `None` if it is unknown. No state here has a higher
    /// level, so a release can refuse the directory before it opens a database, which would change
    /// files.
    fn feature_level(&self) -> Result<Option<FeatureLevel>, StorageError>;
    /// Stores the feature level of the directory, durably.
    fn set_feature_level(&self, level: FeatureLevel) -> Result<(), StorageError>;

    /// Raises the feature level of the directory to at least `level`. Call it before a state with
    /// this level is written or installed.
    fn raise_feature_level(&self, level: FeatureLevel) -> Result<(), StorageError> {
        if self.feature_level()? < Some(level) {
            self.set_feature_level(level)?;
        }
        Ok(())
    }

    /// Makes the first state live, after it was flushed and before the Raft log is created. It is
    /// refused if a generation is already live: later generations come from installs.
    fn set_first_generation(&self, generation: u64) -> Result<(), StorageError> {
        let attempted = "setting the first generation of the state";
        if let Some(current) = self.current_generation()? {
            return Err(refused(attempted, format!("generation {current} is live")));
        }
        require_state(self, attempted, generation)?;
        self.set_current_generation(generation)
    }

    /// The number of the generation after the live generation. Removes leftovers of an install that
    /// never began. Refused during an install.
    fn next_generation(&self) -> Result<u64, StorageError> {
        if self.install_plan()?.is_some() {
            let attempted = "preparing the next generation of the state";
            return Err(refused(attempted, "an install is in progress".to_owned()));
        }
        let next = self.current_generation()?.map_or(1, |current| current + 1);
        for leftover in self.generations()?.into_iter().filter(|found| *found >= next) {
            self.remove_generation(leftover)?;
        }
        Ok(next)
    }

    /// Writes the install plan. After a crash from here on, the node finishes the install at boot.
    /// Next: reset the Raft log, then call `finish_install`.
    fn begin_install(&self, plan: &InstallPlan) -> Result<(), StorageError> {
        let attempted = "beginning to install a snapshot";
        if self.install_plan()?.is_some() {
            return Err(refused(attempted, "another install is in progress".to_owned()));
        }
        if self.current_generation()?.is_some_and(|current| current >= plan.generation) {
            return Err(refused(attempted, format!("generation {} is old", plan.generation)));
        }
        assert!(
            plan.hard_state.commit == plan.start.index,
            "a snapshot is committed up to its index: {plan:?}"
        );
        require_state(self, attempted, plan.generation)?;
        self.write_install_plan(plan)
    }

    /// Makes the new generation live, and removes the plan. Call it once the Raft log is reset.
    /// `remove_old_generations` may follow at any time.
    fn finish_install(&self) -> Result<(), StorageError> {
        let attempted = "finishing the install of a snapshot";
        let Some(plan) = self.install_plan()? else {
            return Err(refused(attempted, "there is no install plan".to_owned()));
        };
        require_state(self, attempted, plan.generation)?;
        self.set_current_generation(plan.generation)?;
        self.remove_install_plan()
    }

    /// Removes all generations before the live generation. The next generation may be in
    /// preparation, and stays.
    fn remove_old_generations(&self) -> Result<(), StorageError> {
        let Some(current) = self.current_generation()? else { return Ok(()) };
        for old in self.generations()?.into_iter().filter(|found| *found < current) {
            self.remove_generation(old)?;
        }
        Ok(())
    }

    /// Finishes an install that a crash interrupted, and removes its leftovers. Call it when the
    /// node starts, after opening the Raft log and before opening the state. Returns the finished
    /// install.
    fn redo_install_at_boot(
        &self,
        log: &impl LogStorage,
    ) -> Result<Option<InstallPlan>, StorageError> {
        let current = self.current_generation()?;
        let plan = self.install_plan()?;
        if let Some(plan) = &plan {
            fault::point(Point::InstallRedoBegun);
            if needs_log_reset(plan, current) {
                let attempted = "finishing the install of a snapshot at boot";
                require_state(self, attempted, plan.generation)?;

                let start = log.start();
                let hard_state = log.hard_state();
                if start.index > plan.start.index
                    || hard_state.term > plan.hard_state.term
                    || current.is_some_and(|current| current > plan.generation)
                {
                    return Err(StorageError::corrupt(
                        attempted,
                        format!("{plan:?} is older than the log: {start:?}, {hard_state:?}"),
                    ));
                }
                log.reset_to(plan.start, plan.hard_state)?;
            }

            self.finish_install()?;
            fault::point(Point::InstallRedoDone);
        }

        if let Some(live) = self.current_generation()? {
            let found = self.generations()?;
            if !found.contains(&live)
                && found.last() > Some(&live)
                && self.rebuilt_index()?.is_none()
            {
                // The file that names the live generation may be an older copy, so the generation
                // that exists must not be removed as a leftover.
                let problem = format!("generation {live} is live, but only {found:?} exist");
                return Err(StorageError::corrupt("opening the data directory", problem));
            }

            for other in found.into_iter().filter(|found| *found != live) {
                self.remove_generation(other)?;
            }
        } else if log.last_index() > 0 {
            // A joining node that waits for its first snapshot has an empty log. This log has
            // entries, so one of the generations may be the node's only state: it must not be
            // removed as a leftover.
            return Err(StorageError::corrupt(
                "opening the data directory",
                "the Raft log has entries, but no generation of the state is live",
            ));
        }

        Ok(plan)
    }
}

/// Whether an interrupted install still has to reset the Raft log. The generation becomes live only
/// after the reset. Once it is live, the log must not be reset again: if a crash has undone the
/// removal of the plan, the log may already have new entries.
fn needs_log_reset(plan: &InstallPlan, current: Option<u64>) -> bool {
    current != Some(plan.generation)
}

fn require_state(
    generations: &(impl Generations + ?Sized),
    attempted: &str,
    generation: u64,
) -> Result<(), StorageError> {
    if !generations.has_state(generation) {
        let problem = format!("generation {generation} has no state");
        return Err(StorageError::corrupt(attempted, problem));
    }
    Ok(())
}

fn refused(attempted: &str, reason: String) -> StorageError {
    StorageError::Refused { attempted: attempted.to_owned(), reason }
}
