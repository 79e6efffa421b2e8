//! Applies committed entries to the state, and switches the state when a snapshot or a repaired
//! state is installed.
//!
//! ```text
//! committed entries ──► State::apply ──► batch ──► state database ──► report to the Raft core
//! ```
//!
//! Entries and installs share one queue, so an install never overtakes the entries before it. A
//! step applies a group of entries, and reports their replies only after it has written them. These
//! writes are not fsynced: the Raft log is the write-ahead log (WAL), and a node that has crashed
//! replays its tail.

use std::collections::VecDeque;
use std::sync::Arc;

use ratoon_api::fault::{self, Point};
use ratoon_model::kv::{Batch, Family, StoreFault, View};
use ratoon_model::limits::KIB;
use ratoon_model::log::{InstallPlan, LogError, LogStore};
use ratoon_model::storage::{Generations, LogStorage, StateStorage, Storage};
use ratoon_model::types::{Committed, Index, Payload, Purged};
use ratoon_raft::{AppliedReply, Condition, Input, InstalledState, logged_entry};
use ratoon_store::{State, require_supported, to_committed};

use super::meta_cache::MetaCache;
use super::{Live, Prepared, ReplicaError};

/// Maximum number of `Output::Apply` in one group.
const GROUP_MAX: usize = 64;

/// Work on the state, executed in order.
#[derive(Debug)]
pub enum ApplyJob {
    /// Apply entries to this generation.
    Apply(u64, Vec<Committed>),
    Install(InstallPlan),
    /// See `Output::ReplaceState`.
    Replace {
        generation: u64,
        index: Index,
    },
}

/// The result of a step.
pub struct ApplyOutput<S> {
    pub report: Input,
    /// A view of the state at each index whose content digest is due.
    pub digests: Vec<(Index, Arc<dyn View>)>,
    /// Versions of records that the entries have written.
    pub written_versions: u64,
    /// Whether an entry has given the jobs new work.
    pub starts_work: bool,
    /// The garbage that each step of garbage collection has deleted.
    pub purged: Vec<Purged>,
    /// The state that an install has replaced, if it was open. Close it before `remove_old_generations`.
    pub replaced: Option<S>,
}

#[derive(Clone, Copy, Debug)]
pub struct ApplierOptions {
    /// Write a batch once it has this many bytes. A small batch is still in the CPU cache then.
    pub batch_bytes: usize,
    /// End a step once its entries have this many bytes. Clients get their responses only after a
    /// step, and a leader whose applier reports nothing for seconds assumes that its disk has
    /// failed.
    pub group_bytes: usize,
    /// Compute a content digest at each multiple of this index, in addition to the requested
    /// digests; 0 means only on request.
    pub digest_every: u64,
}

impl Default for ApplierOptions {
    fn default() -> Self {
        ApplierOptions { batch_bytes: 256 * KIB, group_bytes: 512 * KIB, digest_every: 0 }
    }
}

pub struct Applier<S: Storage> {
    storage: Arc<S>,
    live: Arc<Live<S::State>>,
    state: Option<State>,
    cache: MetaCache,
    options: ApplierOptions,
}

impl<S: Storage> Applier<S> {
    /// Creates the applier. `state` is the state in the live generation.
    pub fn new(
        storage: Arc<S>,
        live: Arc<Live<S::State>>,
        state: Option<State>,
        options: ApplierOptions,
    ) -> Self {
        Applier { storage, live, state, cache: MetaCache::default(), options }
    }

    /// Executes an install, or a group of entries from one or more `Apply` jobs. An error halts the
    /// node: its state may lack entries that it has acknowledged.
    pub fn step(
        &mut self,
        jobs: &mut VecDeque<ApplyJob>,
    ) -> Result<Option<ApplyOutput<S::State>>, ReplicaError> {
        match jobs.pop_front() {
            None => Ok(None),
            Some(ApplyJob::Install(plan)) => self.install(&plan).map(Some),
            Some(ApplyJob::Replace { generation, index }) => {
                self.replace(generation, index).map(Some)
            }
            Some(ApplyJob::Apply(..)) if self.live.health.condition() == Condition::Frozen => {
                Ok(None)
            }
            Some(ApplyJob::Apply(generation, first)) => {
                let entries = take_group(generation, first, jobs, self.options.group_bytes);
                let applied = self.apply(generation, &entries).map(Some);
                applied.or_else(|error| self.live.freeze(error).map(|()| None))
            }
        }
    }

    fn apply(
        &mut self,
        generation: u64,
        entries: &[Committed],
    ) -> Result<ApplyOutput<S::State>, ReplicaError> {
        let not_prepared = || ReplicaError::NotPrepared(generation);
        let (_, db) = self.live.current().ok_or_else(not_prepared)?;
        let state = self.state.as_mut().ok_or_else(not_prepared)?;

        let latest = db.latest();
        let mut view = self.cache.view(&latest);
        let mut batch = Batch::default();
        let mut replies = Vec::with_capacity(entries.len());
        let mut digests = Vec::new();
        let mut marks = Vec::with_capacity(entries.len());
        let mut pins = false;
        let mut nodes = false;
        let mut written_versions = 0;
        let mut starts_work = false;
        let mut purged = Vec::new();

        for entry in entries {
            let level = state.feature_level();
            let outcome = state.apply(&view, &mut batch, entry)?;
            if state.feature_level() != level {
                require_supported(&self.live.release, state.feature_level())?;
                self.storage.directory().raise_feature_level(state.feature_level())?;
            }

            pins |= outcome.pins_changed;
            nodes |= outcome.nodes_changed;

            let is_digest_due = outcome.digest_due
                || (self.options.digest_every > 0
                    && entry.index.is_multiple_of(self.options.digest_every));
            if is_digest_due || batch.bytes() >= self.options.batch_bytes {
                self.live.change_state(state.register(), || db.write(&batch))?;
                self.cache.note_written(&batch);
                written_versions += versions_in(&batch);
                view = self.cache.view(&latest);
                batch = Batch::default();
            }

            if is_digest_due {
                // This view contains the entry and nothing newer.
                digests.push((entry.index, db.view_for_sweep()));
            }
            if outcome.digest_due {
                self.live.health.keep_view(entry.index, db.view_for_sweep());
            }

            starts_work |= outcome.starts_work;
            purged.extend((outcome.purged.rows > 0).then_some(outcome.purged));
            marks.push(state.mark());
            replies.push(AppliedReply {
                index: entry.index,
                executed_at: outcome.index,
                reply: outcome.reply,
            });
        }

        if !batch.is_empty() {
            self.live.change_state(state.register(), || db.write(&batch))?;
            self.cache.note_written(&batch);
            written_versions += versions_in(&batch);
        }
        self.live.health.note_applied(&marks);

        let report = Input::Applied {
            generation,
            index: state.applied(),
            replies,
            pins: pins.then(|| state.pins()),
            nodes: nodes.then(|| state.nodes()),
            time: state.time(),
            unconfirmed: state.clock_unconfirmed(),
        };
        Ok(ApplyOutput { report, digests, written_versions, starts_work, purged, replaced: None })
    }

    /// Executes the plan of an install. A step that a crash interrupts is repeated at boot: see
    /// `Generations`.
    fn install(&mut self, plan: &InstallPlan) -> Result<ApplyOutput<S::State>, ReplicaError> {
        let live = self.live.clone();
        let mut prepared = live.lock_prepared();
        let next = take_prepared(&mut prepared, plan.generation)?;

        self.storage.directory().raise_feature_level(next.state.feature_level())?;
        self.storage.directory().begin_install(plan)?;
        self.storage.log().reset_to(plan.start, plan.hard_state)?;
        self.storage.directory().finish_install()?;
        Ok(self.switch(next))
    }

    /// Switches to a repaired state. The log stays, so one atomic write on the disk switches the
    /// state, and no plan is needed.
    fn replace(
        &mut self,
        generation: u64,
        index: Index,
    ) -> Result<ApplyOutput<S::State>, ReplicaError> {
        let live = self.live.clone();
        let mut prepared = live.lock_prepared();
        let mut next = take_prepared(&mut prepared, generation)?;
        while next.state.applied() < index {
            self.replay_group(&mut next, index)?;
        }
        next.db.flush()?;
        fault::point(Point::RepairReplayed);
        self.storage.directory().raise_feature_level(next.state.feature_level())?;
        self.storage.directory().switch_to_repaired(generation)?;
        // The repair says nothing about the log.
        let log_corruption = live.health.log_corruption();
        let output = self.switch(next);
        live.health.note_log_corruption(log_corruption.unwrap_or_default());
        Ok(output)
    }

    /// Applies the next entries of the log, at most up to `last`, to a generation that is not live yet.
    fn replay_group(&self, next: &mut Prepared<S::State>, last: Index) -> Result<(), ReplicaError> {
        let Prepared { db, state, .. } = next;
        let bytes_max = self.options.group_bytes as u64;
        let mut batch = Batch::default();
        for entry in self.storage.log().entries(state.applied() + 1, last + 1, bytes_max)? {
            let logged = logged_entry(&entry).map_err(|error| LogError {
                attempted: format!("replaying entry {}", entry.index),
                cause: error.to_string(),
                fault: StoreFault::Corrupt,
            })?;
            let entry = to_committed(logged, state);
            state.apply(&db.latest(), &mut batch, &entry)?;
            require_supported(&self.live.release, state.feature_level())?;
        }
        Ok(db.write(&batch)?)
    }

    /// Makes a generation live in this process. It must be live on the disk already, and the caller
    /// must have held `Live::lock_prepared` since then.
    fn switch(&mut self, next: Prepared<S::State>) -> ApplyOutput<S::State> {
        let Prepared { generation, db, state, .. } = next;
        let report = Input::Installed(InstalledState {
            generation,
            conf_state: state.conf_state().clone(),
            pins: state.pins(),
            nodes: state.nodes(),
            time: state.time(),
            unconfirmed: state.clock_unconfirmed(),
        });
        self.cache = MetaCache::default();
        let replaced =
            self.live.change_state(state.register(), || self.live.switch(generation, db));
        self.live.health.note_applied(&[state.mark()]);
        self.state = Some(state);
        ApplyOutput {
            report,
            digests: Vec::new(),
            written_versions: 0,
            starts_work: false,
            purged: Vec::new(),
            replaced,
        }
    }
}

fn take_prepared<S>(
    prepared: &mut Option<Prepared<S>>,
    generation: u64,
) -> Result<Prepared<S>, ReplicaError> {
    let taken = prepared.take_if(|prepared| prepared.generation == generation);
    taken.ok_or(ReplicaError::NotPrepared(generation))
}

/// Takes entries from consecutive jobs until they reach `bytes_max`, and puts the rest back.
/// `entries` belong to the first job, which has left the queue.
fn take_group(
    generation: u64,
    mut entries: Vec<Committed>,
    jobs: &mut VecDeque<ApplyJob>,
    bytes_max: usize,
) -> Vec<Committed> {
    let mut bytes: usize = entries.iter().map(command_bytes).sum();
    for _ in 1..GROUP_MAX {
        if bytes >= bytes_max {
            break;
        }
        let Some(ApplyJob::Apply(_, more)) = jobs.front_mut() else {
            break;
        };
        bytes += more.iter().map(command_bytes).sum::<usize>();
        entries.append(more);
        jobs.pop_front();
    }
    let mut taken_bytes = 0;
    let last = entries.iter().position(|entry| {
        taken_bytes += command_bytes(entry);
        taken_bytes >= bytes_max
    });
    let rest = last.map_or_else(Vec::new, |last| entries.split_off(last + 1));
    if !rest.is_empty() {
        jobs.push_front(ApplyJob::Apply(generation, rest));
    }
    entries
}

fn command_bytes(entry: &Committed) -> usize {
    match &entry.payload {
        Payload::Command(command) => command.len(),
        Payload::Empty | Payload::ConfChange { .. } => 0,
    }
}

fn versions_in(batch: &Batch) -> u64 {
    batch.family(Family::Records).puts.len() as u64
}

#[cfg(test)]
mod tests {
    use ratoon_model::types::Term;

    use std::ops::Range;

    use super::*;

    fn job(indexes: Range<Index>, bytes: usize) -> ApplyJob {
        let payload = Payload::Command(vec![0; bytes].into());
        let entry = |index| Committed { index, term: Term(1), payload: payload.clone() };
        ApplyJob::Apply(1, indexes.map(entry).collect())
    }

    /// The indexes of each group, with a limit of 100 bytes.
    fn groups(jobs: impl IntoIterator<Item = ApplyJob>) -> Vec<Vec<Index>> {
        let mut jobs = VecDeque::from_iter(jobs);
        let mut groups = Vec::new();
        while let Some(ApplyJob::Apply(generation, first)) = jobs.pop_front() {
            let group = take_group(generation, first, &mut jobs, 100);
            groups.push(group.iter().map(|entry| entry.index).collect());
        }
        groups
    }

    #[test]
    fn small_jobs_are_applied_together() {
        assert_eq!(groups([job(1..3, 10), job(3..4, 10), job(4..6, 10)]), [[1, 2, 3, 4, 5]]);
    }

    #[test]
    fn a_backlog_is_applied_in_order_and_in_groups_of_a_limited_size() {
        let groups = groups([job(1..5, 40), job(5..7, 500), job(7..8, 1)]);
        assert_eq!(groups, [vec![1, 2, 3], vec![4, 5], vec![6], vec![7]]);
    }
}
