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
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::{BoxFuture, pending, select};
use parking_lot::Mutex;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_model::proto::v1::job::State;
use ratoon_model::proto::{failure_to_proto, v1};
use ratoon_model::types::{Code, Failure, Index, Instant, Now};
use slog::{info, warn};

use super::{Host, Priority};

/// A step that takes longer than this is shown as working, whatever the previous step returned.
const VISIBLE_STEP: Duration = Duration::from_secs(2);
/// Rate limit for logging: a job logs one failure per code in this period.
const LOG_PERIOD: Duration = Duration::from_mins(1);
/// The polling interval while a node has no state. It is short, so that the network link does not
/// sit idle once the state is there.
const NOT_READY_PAUSE: Duration = Duration::from_millis(50);

#[async_trait]
pub trait Job: Send {
    /// Does a bounded part of the work. The job may be dropped at any `await`.
    async fn step(&mut self) -> Result<JobStep, Failure>;

    /// The backoff after consecutive failures.
    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_millis(250), Duration::from_secs(10))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JobStep {
    Worked {
        pause: Duration,
    },
    /// There was nothing to do.
    Idle {
        pause: Duration,
    },
    Finished,
}

/// A kind of job: where it runs, and how it is supervised.
pub struct JobKind {
    pub name: &'static str,
    pub priority: Priority,
    /// A step that takes longer is reported.
    pub step_deadline: Duration,
    /// Whether a log entry can give the job new work, and so ends its pause.
    pub follows_entries: bool,
    pub runs: Runs,
}

pub enum Runs {
    OnEveryNode(fn(Arc<dyn Host>) -> Box<dyn Job>),
    /// The leader runs the jobs that the function lists, for as long as it lists them.
    OnLeader(ListAssignments),
    /// A node runs it while a client waits.
    OnRequest,
}

type ListAssignments = fn(&Arc<dyn Host>) -> Result<Vec<Assignment>, Failure>;
type CreateJob = Box<dyn FnOnce(Arc<dyn Host>) -> Box<dyn Job> + Send>;

/// One job that the leader should run.
pub struct Assignment {
    /// What it works on; empty if its kind has only one job.
    pub subject: String,
    /// If this changes, a new job replaces the running one.
    pub started_index: Index,
    pub create: CreateJob,
}

impl JobKind {
    /// The deadline of a step that reads a few rows, or makes a few calls.
    pub const SHORT_STEP: Duration = Duration::from_mins(2);
    pub const LONG_STEP: Duration = Duration::from_hours(1);
    /// The deadline of a step that may read all data, or send a huge file.
    pub const HUGE_STEP: Duration = Duration::from_hours(24);

    pub const fn new(
        name: &'static str,
        priority: Priority,
        step_deadline: Duration,
        runs: Runs,
    ) -> JobKind {
        JobKind { name, priority, step_deadline, follows_entries: false, runs }
    }

    pub const fn following_entries(self) -> JobKind {
        JobKind { follows_entries: true, ..self }
    }
}

impl Assignment {
    pub fn new<J: Job + 'static>(
        subject: impl ToString,
        create: impl FnOnce(Arc<dyn Host>) -> J + Send + 'static,
    ) -> Assignment {
        let create = Box::new(|host| Box::new(create(host)) as Box<dyn Job>);
        Assignment { subject: subject.to_string(), started_index: 0, create }
    }
}

#[async_trait]
impl Job for Box<dyn Job> {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        (**self).step().await
    }

    fn backoff(&self) -> Backoff {
        (**self).backoff()
    }
}

/// The status of all running jobs.
#[derive(Default)]
pub struct JobBoard(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    /// By a unique number, because a job that is being dropped may overlap with its successor.
    by_job: BTreeMap<u64, Line>,
    last_number: u64,
}

struct Line {
    kind: &'static JobKind,
    subject: String,
    state: State,
    since: Instant,
    /// When the current step began; `None` during a pause.
    step_began: Option<Instant>,
    failures: u32,
    failure: Option<Failure>,
}

impl JobBoard {
    pub fn status(&self, now: Now) -> Vec<v1::Job> {
        let lines = self.0.lock();
        lines.by_job.values().map(|line| line.status(now.instant)).collect()
    }

    fn add(&self, kind: &'static JobKind, subject: String, now: Instant) -> u64 {
        let mut lines = self.0.lock();
        lines.last_number += 1;
        let key = lines.last_number;
        let line = Line {
            kind,
            subject,
            state: State::Idle,
            since: now,
            step_began: None,
            failures: 0,
            failure: None,
        };
        lines.by_job.insert(key, line);
        key
    }

    fn update(&self, key: u64, change: impl FnOnce(&mut Line)) {
        change(self.0.lock().by_job.get_mut(&key).expect("only its job removes a line"));
    }
}

impl Line {
    fn end_step(&mut self, result: &Result<JobStep, Failure>, now: Instant) {
        let state = match result {
            Ok(JobStep::Worked { .. }) => State::Working,
            Ok(JobStep::Idle { .. } | JobStep::Finished) => State::Idle,
            Err(failure) if failure.code == Code::NotReady => State::Waiting,
            Err(_) => State::Failing,
        };
        if state != self.state {
            self.state = state;
            self.since = now;
        }
        self.step_began = None;
        self.failures = if state == State::Failing { self.failures.saturating_add(1) } else { 0 };
        self.failure = result.as_ref().err().cloned();
    }

    fn status(&self, now: Instant) -> v1::Job {
        let long_step = self.step_began.filter(|began| *began + VISIBLE_STEP < now);
        let (state, since) = match (self.state, long_step) {
            (State::Idle | State::Waiting, Some(began)) => (State::Working, began),
            _ => (self.state, self.since),
        };

        let step_time = self.step_began.map_or(Duration::ZERO, |began| now - began);
        v1::Job {
            name: self.kind.name.to_owned(),
            subject: self.subject.clone(),
            state: state.into(),
            state_ms: milliseconds(now - since),
            failures: self.failures,
            overdue_step_ms: if step_time > self.kind.step_deadline {
                milliseconds(step_time)
            } else {
                0
            },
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
    kind: &'static JobKind,
    subject: String,
    /// Its line on the board.
    key: u64,
    job: J,
    backoff: Backoff,
    /// The pause before the next step, and what may end it early.
    pause: Option<(Duration, BoxFuture<'static, ()>)>,
    /// When a failure with each code was last logged, since the last success.
    logged_at: BTreeMap<&'static str, Instant>,
}

impl<J: Job> Supervised<J> {
    pub fn new(host: Arc<dyn Host>, kind: &'static JobKind, subject: String, job: J) -> Self {
        let key = host.jobs().board.add(kind, subject.clone(), host.instant());
        let backoff = job.backoff();
        Supervised {
            host,
            kind,
            subject,
            key,
            job,
            backoff,
            pause: None,
            logged_at: BTreeMap::new(),
        }
    }

    /// Runs the job until it has finished. Every failure is retried.
    pub async fn run(mut self) {
        while self.step().await != Ok(JobStep::Finished) {}
    }

    /// Waits until the next step is due, and runs it.
    pub async fn step(&mut self) -> Result<JobStep, Failure> {
        if let Some((pause, new_work)) = self.pause.take() {
            select(self.host.sleep(pause), new_work).await;
        }
        let new_work = if self.kind.follows_entries {
            self.host.next_work().boxed()
        } else {
            pending().boxed()
        };
        let began = self.host.instant();
        self.host.jobs().board.update(self.key, |line| line.step_began = Some(began));
        let result = self.job.step().await;
        let now = self.host.instant();
        self.host.jobs().board.update(self.key, |line| line.end_step(&result, now));
        self.pause = Some(match &result {
            Ok(step) => (self.succeeded(*step), new_work),
            Err(failure) if failure.code == Code::NotReady => (NOT_READY_PAUSE, new_work),
            Err(failure) => (self.failed(failure, now), new_work),
        });
        result
    }

    fn succeeded(&mut self, step: JobStep) -> Duration {
        self.backoff.reset();
        if !std::mem::take(&mut self.logged_at).is_empty() {
            info!(self.host.logger(), "a failed job has recovered or ended"; "job" => self.kind.name, "subject" => &self.subject);
        }
        match step {
            JobStep::Worked { pause } | JobStep::Idle { pause } => pause,
            JobStep::Finished => Duration::ZERO,
        }
    }

    fn failed(&mut self, failure: &Failure, now: Instant) -> Duration {
        let code = failure.code.as_str();
        if self.logged_at.get(code).is_none_or(|logged_at| *logged_at + LOG_PERIOD <= now) {
            self.logged_at.insert(code, now);

            warn!(self.host.logger(), "a job has failed, and is repeated";
                "job" => self.kind.name, "subject" => &self.subject, "error" => %failure);
        }
        self.backoff.next_pause()
    }
}

impl<J> Drop for Supervised<J> {
    fn drop(&mut self) {
        self.host.jobs().board.0.lock().by_job.remove(&self.key);
    }
}
