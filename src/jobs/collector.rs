//! Garbage collection, materializations and merges on the leader: one step at a time, with pauses that leave
//! at least half of the apply throughput to clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use ratoon_api::backoff::Backoff;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::EndCopy;
use ratoon_model::types::{Code, Command, Failure, Purged};
use ratoon_raft::{Answer, ClientRequest, Route};
use ratoon_store::{Features, Planner, Step, read};

use crate::host::{Host, Job, JobStep};
use crate::pacer::{PAUSE_MS_MAX, Pacer, StepReport};

/// Interval between checks for garbage, ms.
const CHECK_MS: u64 = 1_000;
/// Pause of materializations after a disk was full, ms.
const COPY_PAUSE_MS: u64 = 60_000;
/// Minimum pause between steps, ms.
const STEP_PAUSE_MS_MIN: u64 = 5;

pub struct Collector {
    host: Arc<dyn Host>,
    planner: Planner,
    pub pacer: Pacer,
}

impl Collector {
    pub fn new(host: Arc<dyn Host>) -> Collector {
        Collector { planner: Planner::new(host.options().collect), pacer: Pacer::default(), host }
    }

    fn plan(&mut self, now_ms: u64) -> Result<Option<Step>, Failure> {
        if !self.host.register().keyring.rivals().is_empty() {
            return Ok(None);
        }
        let view = self.host.state()?;
        let step = self.planner.next(&*view, self.host.features(), now_ms)?;
        self.host.jobs().collected.lock().superseded = self.planner.superseded();
        if let Some(Step::Collect(Command::EndCopy(EndCopy { layer, proved: false }))) = step {
            self.report_broken_copy(&*view, layer);
        }
        Ok(step)
    }

    fn pause_after_deleting(&mut self, deleted_rows: u64, took_ms: u64) -> u64 {
        self.pacer.pause_ms(StepReport {
            now_ms: self.host.elapsed_ms(),
            took_ms,
            deleted_rows,
            written_versions: self.host.jobs().written_versions.load(Ordering::Relaxed),
            is_busy: self.host.is_busy(),
        })
    }

    fn report_broken_copy(&self, view: &dyn View, layer: u64) {
        // If the name cannot be read, the number of the layer is shown instead.
        let name = read::collection_of(view, layer).ok().flatten().map(|name| name.to_string());
        slog::error!(self.host.logger(), "a materialization is abandoned: a copy differs from its original";
            "collection" => name, "layer" => layer);
    }
}

#[async_trait]
impl Job for Collector {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let now_ms = self.host.now().monotonic_ms;
        if let Some(lack) = self.host.live().take_lack_of_space() {
            self.pacer.hurry();
            if lack == Code::DiskFull {
                self.planner.note_full_disk();
            }
        }
        let Some(step) = self.plan(now_ms)? else {
            self.pacer.note_idle();
            return Ok(JobStep::Idle { pause_ms: CHECK_MS });
        };
        let is_purge = matches!(step, Step::Collect(Command::Purge(_)));
        let deletes = is_purge
            || matches!(step, Step::Collect(Command::TrimChanges(_) | Command::TrimTimes(_)));
        let clients_wait =
            matches!(step, Step::Collect(Command::AdvanceLayer(_) | Command::AdvanceMerge(_)));
        // These steps take turns with the steps that delete garbage, so longer pauses would delay
        // them, too.
        if clients_wait || matches!(step, Step::Collect(Command::CopyBelow(_))) {
            self.pacer.hurry();
        }
        let began_ms = self.host.elapsed_ms();
        self.host.note_job_proposal();
        let answer =
            self.host.request(proposal(self.host.features(), step), Route::OnlyThisNode).await;
        // Only copies and merges are refused. Collecting garbage instead makes space for them.
        if let Err(Failure { code: Code::DiskFull, .. }) = &answer {
            self.planner.pause_copies_until(now_ms + COPY_PAUSE_MS);
        }

        let took_ms = self.host.elapsed_ms() - began_ms;
        let pause_ms = match answer? {
            _ if clients_wait => 0,
            Answer::Applied(_, response) if deletes => {
                let purged: Purged = response.decode()?;
                self.host.jobs().collected.lock().passes += u64::from(is_purge && purged.done);
                self.pause_after_deleting(purged.rows, took_ms)
            }
            _ => took_ms,
        };
        Ok(JobStep::Worked { pause_ms: pause_ms.clamp(STEP_PAUSE_MS_MIN, PAUSE_MS_MAX) })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(CHECK_MS, CHECK_MS)
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.host.jobs().collected.lock().superseded = 0;
    }
}

fn proposal(features: &Features, step: Step) -> ClientRequest {
    match &step {
        Step::Collect(command) if features.stores_data(command) => {
            ClientRequest::ProposeData(step.encode())
        }
        Step::Collect(_) | Step::Time => ClientRequest::Propose(step.encode()),
    }
}
