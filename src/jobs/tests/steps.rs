use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use ratoon_jobs::host::job::{Job, JobKind, JobStep, Supervised};
use ratoon_jobs::host::{Host, Priority};
use ratoon_jobs::kinds;
use ratoon_model::proto::v1::job::State;
use ratoon_model::types::{Code, Failure, Instant};
use ratoon_testkit::memory::Machine;

/// Returns its results in order, each after this many milliseconds.
struct Script(Arc<dyn Host>, Vec<(u64, Result<JobStep, Code>)>);

#[async_trait]
impl Job for Script {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let (took_ms, result) = self.1.remove(0);
        self.0.sleep(Duration::from_millis(took_ms)).await;
        result.map_err(|code| Failure::new(code, "scripted"))
    }
}

const IDLE: Result<JobStep, Code> = Ok(JobStep::Idle { pause: Duration::from_secs(1) });
const FAILED: Result<JobStep, Code> = Err(Code::StoreFailed);

fn supervised(
    name: &str,
    script: &[(u64, Result<JobStep, Code>)],
) -> (Machine, Arc<dyn Host>, Supervised<Script>) {
    let machine = Machine::default();
    let host = machine.found(1).host();
    let kind = kinds(&*host).find(|kind| kind.name == name).unwrap();
    let job =
        Supervised::new(host.clone(), kind, String::new(), Script(host.clone(), script.to_vec()));
    (machine, host, job)
}

fn shown(host: &Arc<dyn Host>) -> Vec<(State, u64, u32)> {
    let jobs = host.jobs().board.status(host.local_time());
    jobs.iter().map(|job| (job.state(), job.state_ms, job.failures)).collect()
}

#[test]
fn pauses_grow_with_failures_in_a_row_and_a_success_ends_that() {
    let script = [FAILED, FAILED, FAILED, IDLE, FAILED, IDLE].map(|result| (0, result));
    let (machine, host, mut job) = supervised("packs", &script);
    let times = script.map(|_| machine.run(job.step().map(|_| host.instant())));
    assert_eq!(times, [0, 250, 750, 1_750, 2_750, 3_000].map(Instant::from_millis));
}

#[test]
fn the_status_shows_since_when_a_job_fails_and_leaves_with_the_job() {
    let script = [(0, Err(Code::NotReady)), (0, FAILED), (0, FAILED), (0, IDLE), (9_000, IDLE)];
    let (machine, host, mut job) = supervised("packs", &script);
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

#[test]
fn every_job_that_hangs_or_keeps_failing_raises_a_condition() {
    for JobKind { name, step_deadline, .. } in kinds(&*Machine::default().found(1)) {
        let is_reported = |script: &[_], after_ms| {
            let (machine, host, job) = supervised(name, script);
            let _running = host.spawn(Priority::Normal, job.run().map(Ok));
            machine.pass(after_ms);
            let conditions = host.conditions(&machine.run(host.status()));
            conditions.iter().any(|condition| condition.code == "job_failing")
        };
        let deadline_ms = step_deadline.as_millis() as u64;
        let hanging = [(2 * deadline_ms, IDLE)];
        assert!(!is_reported(&hanging, deadline_ms - 1_000), "{name}");
        assert!(is_reported(&hanging, deadline_ms + 1_000), "{name}");

        // These raise `repair_failing`, `backup_failing` and the health conditions of mirrors
        // instead.
        let has_own_condition = ["repair", "backup", "replication", "push"].contains(name);
        assert_eq!(is_reported(&[(0, FAILED); 20], 60_000), !has_own_condition, "{name}");
    }
}

#[test]
fn new_work_ends_the_pause_of_a_job_that_follows_entries() {
    for (name, due_ms) in [("collector", 0), ("repair", 1_000)] {
        let (machine, host, mut job) = supervised(name, &[(0, IDLE), (0, IDLE)]);
        machine.run(job.step()).unwrap();
        host.jobs().started.raise();
        machine.run(job.step()).unwrap();
        assert_eq!(host.instant(), Instant::from_millis(due_ms));
    }
}
