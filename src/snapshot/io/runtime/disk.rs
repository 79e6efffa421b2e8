//! Executes the receiver's disk operations, with one task for each queue. When the disk is full, the
//! task keeps its operation and waits, so that no received byte is lost.
//!
//! The tasks share tokio's pool of blocking threads, so a receiver has no threads of its own.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use ratoon_snapshot_proto::SnapshotId;
use ratoon_snapshot_proto::receiver::{DiskOperation, DiskResult};
use ratoon_snapshot_proto::staging::DiskQueue;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio_util::task::TaskTracker;

use super::{LocalState, spawn_blocking};
use crate::logging::emit;
use crate::store::{Bases, SnapshotManager, StagedPull, StoreError};

/// The handle to the tasks. They stop after their current operation once the results have no reader.
///
/// The receiver bounds the number of its operations, so the channels need no bound.
pub(super) struct Disk {
    workers: BTreeMap<DiskQueue, Worker>,
}

struct Worker {
    jobs: UnboundedSender<Job>,
    decisions: UnboundedSender<Decision>,
}

struct Job {
    ticket: u64,
    operation: DiskOperation,
}

/// Whether to retry or drop an operation that found the disk full.
#[derive(Clone, Copy)]
struct Decision {
    ticket: u64,
    retry: bool,
}

struct Executor {
    snapshots: Arc<SnapshotManager>,
    state: Arc<dyn LocalState>,
    open: Mutex<BTreeMap<SnapshotId, Arc<OpenPull>>>,
    results: UnboundedSender<(u64, DiskResult)>,
}

struct OpenPull {
    staged: StagedPull,
    bases: Bases,
}

impl Disk {
    /// Starts the tasks. Results are sent on the returned channel.
    pub fn start(
        snapshots: Arc<SnapshotManager>,
        state: Arc<dyn LocalState>,
        tasks: &TaskTracker,
    ) -> (Self, UnboundedReceiver<(u64, DiskResult)>) {
        let (results, receiver) = mpsc::unbounded_channel();
        let executor = Arc::new(Executor { snapshots, state, open: Mutex::default(), results });
        let workers = DiskQueue::ALL.map(|queue| {
            let (jobs, job_queue) = mpsc::unbounded_channel();
            let (decisions, decision_queue) = mpsc::unbounded_channel();
            tasks.spawn(executor.clone().run(job_queue, decision_queue));
            (queue, Worker { jobs, decisions })
        });
        (Disk { workers: workers.into() }, receiver)
    }

    /// Queues an operation without blocking.
    pub fn execute(&self, ticket: u64, operation: DiskOperation) {
        // This fails only if the runtime is shutting down.
        let _ = self.workers[&operation.queue()].jobs.send(Job { ticket, operation });
    }

    /// Retries or drops an operation that found the disk full.
    pub fn decide(&self, ticket: u64, retry: bool) {
        // Only the task that waits with this ticket reacts. Sending fails only during a shutdown.
        for worker in self.workers.values() {
            let _ = worker.decisions.send(Decision { ticket, retry });
        }
    }
}

impl Executor {
    async fn run(
        self: Arc<Self>,
        mut queue: UnboundedReceiver<Job>,
        mut decisions: UnboundedReceiver<Decision>,
    ) {
        let mut jobs = VecDeque::new();
        while !self.results.is_closed() {
            if jobs.is_empty() {
                let Some(job) = queue.recv().await else { return };
                jobs.push_back(job);
            }
            jobs.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            // What was decided until now concerns other queues.
            while decisions.try_recv().is_ok() {}

            let executor = self.clone();
            let Ok(left) = spawn_blocking(move || executor.execute_all(jobs)).await else { return };
            jobs = left;

            while let Some(blocked) = jobs.front() {
                let Some(Decision { ticket, retry }) = decisions.recv().await else { return };
                if ticket == blocked.ticket {
                    jobs.pop_front_if(|_| !retry);
                    break;
                }
            }
        }
    }

    /// Executes jobs until one finds the disk full. Returns that one, and those after it.
    fn execute_all(&self, mut jobs: VecDeque<Job>) -> VecDeque<Job> {
        while let Some(Job { ticket, operation }) = jobs.front() {
            let result = self.execute(operation).unwrap_or_else(|error| self.failed(&error));
            let is_full = matches!(result, DiskResult::Full { .. });
            if self.results.send((*ticket, result)).is_err() || is_full {
                break;
            }
            jobs.pop_front();
        }
        jobs
    }

    fn failed(&self, error: &StoreError) -> DiskResult {
        let reason = error.to_string();
        if error.is_disk_full() {
            return DiskResult::Full { reason };
        }
        // The queued inspections of a pull that has ended may find its snapshot removed.
        if !matches!(error, StoreError::Unknown(_)) {
            emit!(self.snapshots.logger(), Warn, "the staging area failed", "error" => reason);
        }
        DiskResult::Failed { reason }
    }

    fn execute(&self, operation: &DiskOperation) -> Result<DiskResult, StoreError> {
        let staging = self.snapshots.staging();
        match operation {
            DiskOperation::Open { snapshot, encoded, manifest } => {
                // Earlier pulls are kept until their parts are reused, unless they take the space
                // that this pull needs.
                if staging.check_space(encoded.len() as u64).is_err() {
                    self.remove_others(&[*snapshot])?;
                }
                let (staged, record) = staging.begin(*snapshot, encoded, Arc::clone(manifest))?;
                let bases = Bases::find(&self.snapshots, *snapshot, manifest.clone());
                self.open.lock().insert(*snapshot, Arc::new(OpenPull { staged, bases }));
                return Ok(DiskResult::Opened { record: record.map(Box::new) });
            }
            DiskOperation::Inspect { snapshot, part, block_bytes, recorded } => {
                let OpenPull { staged, bases } = &*self.open(*snapshot)?;
                let bases = bases.of(*part, self.state.file_for(staged.part(*part)));
                return Ok(DiskResult::Inspected(staged.inspect(
                    *part,
                    *block_bytes,
                    recorded,
                    &bases,
                )?));
            }
            DiskOperation::Search { snapshot, search, sums } => {
                let OpenPull { staged, bases } = &*self.open(*snapshot)?;
                let bases = bases.of(search.part, self.state.file_for(staged.part(search.part)));
                let mut search = search.clone();
                staged.search(&mut search, sums, &bases)?;
                return Ok(DiskResult::Searched(search));
            }
            DiskOperation::Verify { snapshot, part } => {
                return Ok(DiskResult::Checked(self.open(*snapshot)?.staged.check(*part)?));
            }
            DiskOperation::CheckSpace { snapshot, bytes } => {
                let to_install =
                    self.state.bytes_to_install(self.open(*snapshot)?.staged.manifest());
                staging.check_space(bytes + to_install)?;
            }
            DiskOperation::Write { snapshot, part, offset, bytes } => {
                self.open(*snapshot)?.staged.write(*part, *offset, bytes)?;
            }
            DiskOperation::Persist { snapshot, parts, record } => {
                self.open(*snapshot)?.staged.persist(parts, record)?;
            }
            DiskOperation::Finish { snapshot, record } => {
                self.open(*snapshot)?.staged.finish(record)?
            }
            // If this fails, the next pull removes the remaining files.
            DiskOperation::Remove { snapshot } => {
                let open = self.open.lock().remove(snapshot);
                match open {
                    Some(open) => open.staged.remove()?,
                    None => staging.remove(*snapshot)?,
                }
            }
            DiskOperation::RemoveOthers { keep } => self.remove_others(keep)?,
            DiskOperation::SaveStatus(status) => staging.save_status(status)?,
        }
        Ok(DiskResult::Done)
    }

    fn remove_others(&self, keep: &[SnapshotId]) -> Result<(), StoreError> {
        self.open.lock().retain(|id, _| keep.contains(id));
        self.snapshots.staging().remove_others(keep)
    }

    fn open(&self, snapshot: SnapshotId) -> Result<Arc<OpenPull>, StoreError> {
        self.open.lock().get(&snapshot).cloned().ok_or(StoreError::Unknown(snapshot))
    }
}
