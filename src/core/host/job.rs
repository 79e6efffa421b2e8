//! The framework for background jobs. A job works in steps. `Supervised` adds what every job needs:
//! pauses, backoff, logging, and a status.
//!
//! A job is cancelled by being dropped, for example when its node loses the leadership, so it may stop at
//! any `await`. Whatever its successor needs must therefore be in the replicated state. A failed step is
//! never final: it is logged, shown in the status, and retried with backoff.
//!
//! No job can stall unnoticed. A job that keeps failing raises a health condition, and so does a
//! step that misses its deadline. Such a step is not cancelled: it may be blocked in the kernel, or
//! merely very slow.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::{BoxFuture, pending, select};
use parking_lot::Mutex;
use ratoon_api::backoff::Backoff;
use ratoon_model::proto::v1::job::State;
use ratoon_model::proto::{failure_to_proto, v1};
use ratoon_model::types::{Code, Failure, Index, Now, Scope};
use slog::{info, warn};

use super::{Host, Priority};
use crate::features::mirrors::PushTarget;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// A step that takes longer than this is shown as working, whatever the previous step returned.
const LONG_STEP_MS: u64 = 2_000;
/// Rate limit for logging: a job logs one failure per code in this period.
const LOG_PERIOD_MS: u64 = 60_000;
/// The polling interval while a node has no state. It is short, so that the network link does not
/// sit idle once the state is there.
const NOT_READY_MS: u64 = 50;

#[async_trait]
pub trait Job: Send {
    /// Does a bounded part of the work. The job may be dropped at any `await`.
    async fn step(&mut self) -> Result<JobStep, Failure>;

    /// The backoff after consecutive failures.
    fn backoff(&self) -> Backoff {
        Backoff::new(250, 10_000)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JobStep {
    Worked {
        pause_ms: u64,
    },
    /// There was nothing to do.
    Idle {
        pause_ms: u64,
    },
    Finished,
}

/// Names a job of a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum JobId {
    /// Tells the Raft core whether the state is intact.
    Health,
    /// Asks the voters whose hash chain is right.
    Chain,
    /// Reads this node's data after a crash or an install.
    SelfCheck,
    /// Notices that a file of this node was deleted or replaced.
    OwnFiles,
    Repair,
    /// Pulls a snapshot by key ranges.
    Ranges,
    Packs,
    /// Probes the object stores with packs.
    Stores,
    /// Keeps the entries that the next backup needs.
    LogRetention,
    /// Logs the health conditions that are raised and cleared.
    Conditions,
    Collector,
    Scrub,
    /// Tells the nodes of the old cluster to stop, after a takeover.
    TakeOver,
    /// Looks for other takeovers in the object stores.
    Rivals,
    Backup {
        url: String,
    },
    /// Runs a fetch or a mirror, identified by its scope in this cluster.
    Replication(Scope),
    /// Runs a push, identified by the remote and by the scope in the remote cluster.
    Push {
        target: String,
    },
    /// Pushes a mirror. A restarted mirror has a new index, and so gets a new job.
    PushedMirror {
        target: PushTarget,
        started_index: Index,
    },
}

impl JobId {
    /// Returns the name of the job's kind, and what the job works on.
    pub fn describe(&self) -> (&'static str, String) {
        match self {
            JobId::Health => ("health", String::new()),
            JobId::Chain => ("chain", String::new()),
            JobId::SelfCheck => ("self-check", String::new()),
            JobId::OwnFiles => ("own-files", String::new()),
            JobId::Repair => ("repair", String::new()),
            JobId::Ranges => ("ranges", String::new()),
            JobId::Packs => ("packs", String::new()),
            JobId::Stores => ("stores", String::new()),
            JobId::LogRetention => ("log-retention", String::new()),
            JobId::Conditions => ("conditions", String::new()),
            JobId::Collector => ("collector", String::new()),
            JobId::Scrub => ("scrub", String::new()),
            JobId::TakeOver => ("take-over", String::new()),
            JobId::Rivals => ("rivals", String::new()),
            JobId::Backup { url } => ("backup", url.clone()),
            JobId::Replication(scope) => ("replication", scope.to_string()),
            JobId::Push { target } => ("push", target.clone()),
            JobId::PushedMirror { target, .. } => ("replication", target.to_string()),
        }
    }

    pub fn priority(&self) -> Priority {
        match self {
            JobId::Health | JobId::Chain => Priority::Urgent,
            JobId::SelfCheck | JobId::Repair | JobId::Scrub | JobId::Backup { .. } => Priority::Low,
            JobId::OwnFiles
            | JobId::Ranges
            | JobId::Packs
            | JobId::Stores
            | JobId::LogRetention
            | JobId::Conditions
            | JobId::Collector
            | JobId::TakeOver
            | JobId::Rivals
            | JobId::Replication(_)
            | JobId::PushedMirror { .. }
            | JobId::Push { .. } => Priority::Normal,
        }
    }

    /// The deadline of one step. A step that takes longer is reported.
    pub fn step_deadline_ms(&self) -> u64 {
        match self {
            JobId::Health
            | JobId::Chain
            | JobId::OwnFiles
            | JobId::LogRetention
            | JobId::Conditions
            | JobId::Collector
            | JobId::TakeOver => 2 * MINUTE_MS,
            JobId::Packs | JobId::Stores | JobId::Scrub | JobId::Rivals => HOUR_MS,
            // One step may read all data, or send a huge file. Replications and backups have their
            // own health conditions, which detect a stall much sooner.
            JobId::SelfCheck
            | JobId::Repair
            | JobId::Ranges
            | JobId::Backup { .. }
            | JobId::Replication(_)
            | JobId::Push { .. }
            | JobId::PushedMirror { .. } => 24 * HOUR_MS,
        }
    }

    /// Whether a log entry can give the job new work, and so ends its pause.
    fn follows_entries(&self) -> bool {
        matches!(self, JobId::Collector | JobId::Backup { .. } | JobId::Replication(_))
    }
}

/// The status of all running jobs.
#[derive(Default)]
pub struct JobBoard(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    /// The status of each job, by its id and a unique number. The number is needed because a job
    /// that is being dropped may overlap with its successor.
    by_job: BTreeMap<(JobId, u64), Line>,
    last_number: u64,
}

struct Line {
    state: State,
    since_ms: u64,
    /// When the current step began; `None` during a pause.
    step_began_ms: Option<u64>,
    failures: u32,
    failure: Option<Failure>,
}

impl JobBoard {
    pub fn status(&self, now: Now) -> Vec<v1::Job> {
        let lines = self.0.lock();
        lines.by_job.iter().map(|((id, _), line)| line.status(id, now.monotonic_ms)).collect()
    }

    fn add(&self, id: JobId, now_ms: u64) -> (JobId, u64) {
        let mut lines = self.0.lock();
        lines.last_number += 1;
        let key = (id, lines.last_number);
        let line = Line {
            state: State::Idle,
            since_ms: now_ms,
            step_began_ms: None,
            failures: 0,
            failure: None,
        };
        lines.by_job.insert(key.clone(), line);
        key
    }

    fn update(&self, key: &(JobId, u64), change: impl FnOnce(&mut Line)) {
        change(self.0.lock().by_job.get_mut(key).expect("only its job removes a line"));
    }
}

impl Line {
    fn end_step(&mut self, result: &Result<JobStep, Failure>, now_ms: u64) {
        let state = match result {
            Ok(JobStep::Worked { .. }) => State::Working,
            Ok(JobStep::Idle { .. } | JobStep::Finished) => State::Idle,
            Err(failure) if failure.code == Code::NotReady => State::Waiting,
            Err(_) => State::Failing,
        };
        if state != self.state {
            self.state = state;
            self.since_ms = now_ms;
        }
        self.step_began_ms = None;
        self.failures = if state == State::Failing { self.failures.saturating_add(1) } else { 0 };
        self.failure = result.as_ref().err().cloned();
    }

    fn status(&self, id: &JobId, now_ms: u64) -> v1::Job {
        let long_step = self.step_began_ms.filter(|began_ms| began_ms + LONG_STEP_MS < now_ms);
        let (state, since_ms) = match (self.state, long_step) {
            (State::Idle | State::Waiting, Some(began_ms)) => (State::Working, began_ms),
            _ => (self.state, self.since_ms),
        };
        let (name, subject) = id.describe();
        let step_ms = self.step_began_ms.map_or(0, |began_ms| now_ms.saturating_sub(began_ms));
        v1::Job {
            name: name.to_owned(),
            subject,
            state: state.into(),
            state_ms: now_ms.saturating_sub(since_ms),
            failures: self.failures,
            overdue_step_ms: if step_ms > id.step_deadline_ms() { step_ms } else { 0 },
            failure: match state {
                State::Working => None,
                _ => self.failure.as_ref().map(failure_to_proto),
            },
        }
    }
}

/// A job with its pauses, backoff and logging. The job is listed on its node's `JobBoard` until
/// this is dropped.
pub struct Supervised<J> {
    host: Arc<dyn Host>,
    key: (JobId, u64),
    job: J,
    backoff: Backoff,
    /// The pause before the next step, and what may end it early.
    pause: Option<(u64, BoxFuture<'static, ()>)>,
    /// When a failure with each code was last logged, since the last success.
    logged_ms: BTreeMap<&'static str, u64>,
}

impl<J: Job> Supervised<J> {
    pub fn new(host: Arc<dyn Host>, id: JobId, job: J) -> Self {
        let key = host.jobs().board.add(id, host.elapsed_ms());
        let backoff = job.backoff();
        Supervised { host, key, job, backoff, pause: None, logged_ms: BTreeMap::new() }
    }

    /// Runs the job until it has finished. Every failure is retried.
    pub async fn run(mut self) {
        while self.step().await != Ok(JobStep::Finished) {}
    }

    /// Waits until the next step is due, and runs it.
    pub async fn step(&mut self) -> Result<JobStep, Failure> {
        if let Some((pause_ms, new_work)) = self.pause.take() {
            select(self.host.sleep(pause_ms), new_work).await;
        }
        let new_work = if self.key.0.follows_entries() {
            self.host.jobs().started.next().boxed()
        } else {
            pending().boxed()
        };
        let began_ms = self.host.elapsed_ms();
        self.host.jobs().board.update(&self.key, |line| line.step_began_ms = Some(began_ms));
        let result = self.job.step().await;
        let now_ms = self.host.elapsed_ms();
        self.host.jobs().board.update(&self.key, |line| line.end_step(&result, now_ms));
        self.pause = Some(match &result {
            Ok(step) => (self.succeeded(*step), new_work),
            Err(failure) if failure.code == Code::NotReady => (NOT_READY_MS, new_work),
            Err(failure) => (self.failed(failure, now_ms), new_work),
        });
        result
    }

    fn succeeded(&mut self, step: JobStep) -> u64 {
        self.backoff.reset();
        if !std::mem::take(&mut self.logged_ms).is_empty() {
            let (job, subject) = self.key.0.describe();
            info!(self.host.logger(), "a failed job has recovered or ended"; "job" => job, "subject" => subject);
        }
        match step {
            JobStep::Worked { pause_ms } | JobStep::Idle { pause_ms } => pause_ms,
            JobStep::Finished => 0,
        }
    }

    fn failed(&mut self, failure: &Failure, now_ms: u64) -> u64 {
        let code = failure.code.as_str();
        if self.logged_ms.get(code).is_none_or(|logged_ms| logged_ms + LOG_PERIOD_MS <= now_ms) {
            self.logged_ms.insert(code, now_ms);
            let (job, subject) = self.key.0.describe();
            warn!(self.host.logger(), "a job has failed, and is repeated";
                "job" => job, "subject" => subject, "error" => %failure);
        }
        self.backoff.next_ms()
    }
}

impl<J> Drop for Supervised<J> {
    fn drop(&mut self) {
        self.host.jobs().board.0.lock().by_job.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Machine;

    /// Returns its results in order, each after this many milliseconds.
    struct Script(Arc<dyn Host>, Vec<(u64, Result<JobStep, Code>)>);

    #[async_trait]
    impl Job for Script {
        async fn step(&mut self) -> Result<JobStep, Failure> {
            let (took_ms, result) = self.1.remove(0);
            self.0.sleep(took_ms).await;
            result.map_err(|code| Failure::new(code, "scripted"))
        }
    }

    const IDLE: Result<JobStep, Code> = Ok(JobStep::Idle { pause_ms: 1_000 });
    const FAILED: Result<JobStep, Code> = Err(Code::StoreFailed);

    fn supervised(
        id: JobId,
        script: &[(u64, Result<JobStep, Code>)],
    ) -> (Machine, Arc<dyn Host>, Supervised<Script>) {
        let machine = Machine::default();
        let host = machine.found(1).host();
        let job = Supervised::new(host.clone(), id, Script(host.clone(), script.to_vec()));
        (machine, host, job)
    }

    fn shown(host: &Arc<dyn Host>) -> Vec<(State, u64, u32)> {
        let jobs = host.jobs().board.status(host.local_time());
        jobs.iter().map(|job| (job.state(), job.state_ms, job.failures)).collect()
    }

    #[test]
    fn pauses_grow_with_failures_in_a_row_and_a_success_ends_that() {
        let script = [FAILED, FAILED, FAILED, IDLE, FAILED, IDLE].map(|result| (0, result));
        let (machine, host, mut job) = supervised(JobId::Packs, &script);
        let times = script.map(|_| machine.run(job.step().map(|_| host.elapsed_ms())));
        assert_eq!(times, [0, 250, 750, 1_750, 2_750, 3_000]);
    }

    #[test]
    fn the_status_shows_since_when_a_job_fails_and_leaves_with_the_job() {
        let script = [(0, Err(Code::NotReady)), (0, FAILED), (0, FAILED), (0, IDLE), (9_000, IDLE)];
        let (machine, host, mut job) = supervised(JobId::Packs, &script);
        let mut next = || machine.run(job.step().map(|_| shown(&host)));
        assert_eq!(next(), [(State::Waiting, 0, 0)]);
        assert_eq!(next(), [(State::Failing, 0, 1)]);
        assert_eq!(next(), [(State::Failing, 250, 2)]);
        assert_eq!(next(), [(State::Idle, 0, 0)]);
        let running = host.spawn(Priority::Normal, job.run().map(Ok));
        machine.pass(4_000);
        assert_eq!(shown(&host), [(State::Working, 3_000, 0)], "a long step is work");
        drop(running);
        machine.pass(1);
        assert_eq!(shown(&host), []);
    }

    /// Each kind names the next, so a new one does not compile until it is in this chain.
    fn all_kinds() -> impl Iterator<Item = JobId> {
        std::iter::successors(Some(JobId::Health), |id| {
            let target = PushTarget::parse("far", "a/b").unwrap();
            Some(match id {
                JobId::Health => JobId::Chain,
                JobId::Chain => JobId::SelfCheck,
                JobId::SelfCheck => JobId::OwnFiles,
                JobId::OwnFiles => JobId::Repair,
                JobId::Repair => JobId::Ranges,
                JobId::Ranges => JobId::Packs,
                JobId::Packs => JobId::Stores,
                JobId::Stores => JobId::LogRetention,
                JobId::LogRetention => JobId::Conditions,
                JobId::Conditions => JobId::Collector,
                JobId::Collector => JobId::Scrub,
                JobId::Scrub => JobId::TakeOver,
                JobId::TakeOver => JobId::Rivals,
                JobId::Rivals => JobId::Backup { url: "s3://b".into() },
                JobId::Backup { .. } => JobId::Replication(target.scope),
                JobId::Replication(_) => JobId::Push { target: target.to_string() },
                JobId::Push { .. } => JobId::PushedMirror { target, started_index: 1 },
                JobId::PushedMirror { .. } => return None,
            })
        })
    }

    #[test]
    fn every_job_that_hangs_or_keeps_failing_raises_a_condition() {
        for id in all_kinds() {
            let is_reported = |script: &[_], after_ms| {
                let (machine, host, job) = supervised(id.clone(), script);
                let _running = host.spawn(Priority::Normal, job.run().map(Ok));
                machine.pass(after_ms);
                let conditions = host.conditions(&machine.run(host.status()));
                conditions.iter().any(|condition| condition.code == "job_failing")
            };
            let deadline_ms = id.step_deadline_ms();
            let hanging = [(2 * deadline_ms, IDLE)];
            assert!(!is_reported(&hanging, deadline_ms - 1_000), "{id:?}");
            assert!(is_reported(&hanging, deadline_ms + 1_000), "{id:?}");

            // These raise `repair_failing`, `backup_failing` and the health conditions of mirrors
            // instead.
            let has_own_condition = matches!(
                id,
                JobId::Repair
                    | JobId::Backup { .. }
                    | JobId::Replication(_)
                    | JobId::Push { .. }
                    | JobId::PushedMirror { .. }
            );
            assert_eq!(is_reported(&[(0, FAILED); 20], MINUTE_MS), !has_own_condition, "{id:?}");
        }
    }

    #[test]
    fn new_work_ends_the_pause_of_a_job_that_follows_entries() {
        for (id, due_ms) in [(JobId::Collector, 0), (JobId::Repair, 1_000)] {
            let (machine, host, mut job) = supervised(id, &[(0, IDLE), (0, IDLE)]);
            machine.run(job.step()).unwrap();
            host.jobs().started.raise();
            machine.run(job.step()).unwrap();
            assert_eq!(host.elapsed_ms(), due_ms);
        }
    }
}
