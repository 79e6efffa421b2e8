//! Schedules the workers of a node. Their disk may fail in any operation, and a crash may interrupt
//! a step.

use std::collections::VecDeque;

use anyhow::{Context, Result};
use ratoon_core::features::integrity::content_digest;
use ratoon_core::replica::{Applier, ApplyJob, LogJob, LogOutput, LogWriter, ReplicaError};
use ratoon_model::storage::memory::{MemoryLog, MemoryStorage};
use ratoon_model::storage::{Generations, Storage};
use ratoon_model::types::NodeId;
use ratoon_raft::Input;

use super::Cluster;
use super::machine::MachineEvent;

/// Maximum duration of a hanging sync, microseconds.
const HANG_US_MAX: u64 = 20_000_000;
/// Extra latency of a write on a slow disk.
const SLOW_WRITE_US: u64 = 200_000;
/// Factor by which an install raises the probability of a disk failure.
const INSTALL_FAILURES: u64 = 100;
/// The disk fails early in an install that replaces a state, permille.
const REPLACEMENT_FAILURES: u64 = 300;
/// A scheduled disk failure happens within this many write operations.
pub const OPERATIONS_MAX: u64 = 6;

/// The workers of a process with their jobs.
pub struct Workers {
    pub log: LogWriter<MemoryLog>,
    pub log_jobs: VecDeque<LogJob>,
    pub applier: Applier<MemoryStorage>,
    pub apply_jobs: VecDeque<ApplyJob>,
    /// The applier hangs until this time.
    pub applies_from_us: u64,
    /// Workers whose next step is scheduled.
    busy: [bool; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Worker {
    Log,
    Apply,
}

impl Workers {
    pub fn new(log: LogWriter<MemoryLog>, applier: Applier<MemoryStorage>) -> Self {
        Workers {
            log,
            log_jobs: VecDeque::new(),
            applier,
            apply_jobs: VecDeque::new(),
            applies_from_us: 0,
            busy: [false; 2],
        }
    }

    fn is_idle(&self, worker: Worker) -> bool {
        match worker {
            Worker::Log => self.log_jobs.is_empty(),
            Worker::Apply => self.apply_jobs.is_empty(),
        }
    }

    /// Simulates a crash during the scheduled steps: executes them until the disk stops, and
    /// discards their results.
    pub fn cut_off(&mut self) {
        if self.busy[Worker::Log as usize] {
            drop(self.log.step(&mut self.log_jobs));
        }
        if self.busy[Worker::Apply as usize] {
            drop(self.applier.step(&mut self.apply_jobs));
        }
    }
}

impl Cluster {
    pub(super) fn log_job(&mut self, node: NodeId, job: LogJob) {
        self.machine_mut(node).alive().workers.log_jobs.push_back(job);
        self.plan_step(node, Worker::Log);
    }

    pub(super) fn apply_job(&mut self, node: NodeId, job: ApplyJob) {
        self.machine_mut(node).alive().workers.apply_jobs.push_back(job);
        self.plan_step(node, Worker::Apply);
    }

    /// Schedules the next step of a worker, unless one is scheduled or there is no job.
    fn plan_step(&mut self, node: NodeId, worker: Worker) {
        let workers = &mut self.machine_mut(node).alive().workers;
        if workers.is_idle(worker) || std::mem::replace(&mut workers.busy[worker as usize], true) {
            return;
        }
        let installs = matches!(workers.apply_jobs.front(), Some(ApplyJob::Install(_)));
        let has_entries =
            |job: &LogJob| matches!(job, LogJob::Write(_, write) if !write.entries.is_empty());
        let appends = worker == Worker::Log && workers.log_jobs.iter().any(has_entries);
        let from_us = if worker == Worker::Apply { workers.applies_from_us } else { 0 };
        let disk = &self.settings.disk;
        let (mean, hangs) = match worker {
            Worker::Log => (disk.sync_us, disk.hangs),
            Worker::Apply if installs => (4 * disk.install_us, 0),
            Worker::Apply => (disk.apply_us, 0),
        };
        let mut delay = from_us.saturating_sub(self.now_us) + self.about(mean);
        if worker == Worker::Log && self.now_us < self.machine(node).slow_until_us {
            delay += SLOW_WRITE_US;
        }
        if appends {
            delay += self.machine(node).slow_append_us;
        }
        if hangs > 0 && !self.calm && self.random.chance(hangs) {
            delay += self.random.below(HANG_US_MAX);
        }
        self.push_machine(node, delay, MachineEvent::Step(worker));
    }

    pub(super) fn step_worker(&mut self, node: NodeId, worker: Worker) -> Result<()> {
        let workers = &mut self.machine_mut(node).alive().workers;
        workers.busy[worker as usize] = false;
        let installs = worker == Worker::Apply
            && matches!(workers.apply_jobs.front(), Some(ApplyJob::Install(_)));
        self.maybe_break_disk(node, if installs { INSTALL_FAILURES } else { 1 });
        let replaces_state = installs && self.machine(node).disk.state().is_some();
        if replaces_state && !self.calm && self.random.chance(REPLACEMENT_FAILURES) {
            // The install plan is written, but the log is not reset.
            self.machine(node).disk.data.fuse().light(2);
        }
        let stepped = match worker {
            Worker::Log => self.step_log(node),
            Worker::Apply => self.step_applier(node),
        };
        if self.halts_by_disk(node)? {
            return Ok(());
        }
        // A repair replays the log.
        let error = stepped.as_ref().err().and_then(anyhow::Error::downcast_ref);
        if matches!(error, Some(ReplicaError::Log(_)))
            && self.machine(node).disk.data.log().is_unreadable()
        {
            return self.halt_by_log(node);
        }
        stepped?;
        self.plan_step(node, worker);
        Ok(())
    }

    /// Executes all queued jobs, unless the node halts. The log comes first, because it passes installs on.
    pub(super) fn drain_workers(&mut self, node: NodeId) -> Result<()> {
        for worker in [Worker::Log, Worker::Apply] {
            while self.is_running(node) && !self.machine_mut(node).alive().workers.is_idle(worker) {
                self.step_worker(node, worker)?;
            }
        }
        Ok(())
    }

    fn step_log(&mut self, node: NodeId) -> Result<()> {
        let workers = &mut self.machine_mut(node).alive().workers;
        match workers.log.step(&mut workers.log_jobs)? {
            Some(LogOutput::Report(input)) => {
                if let Input::Persisted { number, .. } = input {
                    self.checks.synced(node, number)?;
                }
                self.report(node, input);
            }
            Some(LogOutput::Install(plan)) => self.apply_job(node, ApplyJob::Install(plan)),
            None => {}
        }
        Ok(())
    }

    fn step_applier(&mut self, node: NodeId) -> Result<()> {
        let workers = &mut self.machine_mut(node).alive().workers;
        let is_repair = matches!(workers.apply_jobs.front(), Some(ApplyJob::Replace { .. }));
        let Some(output) = workers.applier.step(&mut workers.apply_jobs)? else { return Ok(()) };
        if matches!(output.report, Input::Installed(_)) {
            self.machine_mut(node).disk.taint = Default::default();
        }
        if is_repair {
            self.figures.repairs += 1;
            self.check_rows(node).context("after its repair")?;
        }
        let taint = self.machine(node).disk.taint;
        for (_, view) in if taint.differs { &[][..] } else { &output.digests } {
            self.checks.digest(node, &content_digest(&**view)?)?;
        }
        if matches!(output.report, Input::Installed(_)) {
            self.machine(node).disk.data.directory().remove_old_generations()?;
        }
        if self.random.chance(self.settings.disk.early_flushes) {
            let seed = self.random.next_u64();
            if let Some((_, db)) = self.machine_mut(node).alive().live.current() {
                db.flush_some(seed);
            }
        }
        let now = self.machine(node).now(self.now_us);
        let process = self.machine_mut(node).alive();
        process.commit_clock.note(&output.report, now);
        process.jobs.iter().for_each(|jobs| jobs.note_applied(&output));
        self.figures.garbage_steps += output.purged.len() as u64;
        self.figures.rows_collected += output.purged.iter().map(|step| step.rows).sum::<u64>();
        self.report(node, output.report);
        Ok(())
    }

    /// Decides at random whether the disk fails in one of its next operations. `times` multiplies
    /// the usual probability.
    pub(super) fn maybe_break_disk(&mut self, node: NodeId, times: u64) {
        if !self.calm && self.random.chance(self.settings.disk.halts * times) {
            let operation = 1 + self.random.below(OPERATIONS_MAX);
            self.machine(node).disk.data.fuse().light(operation);
        }
    }
}
