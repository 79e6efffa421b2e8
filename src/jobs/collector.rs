//! Garbage collection, materializations and merges on the leader: one step at a time, with pauses that leave
//! at least half of the apply throughput to clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::EndCopy;
use ratoon_model::types::{ClusterTime, Code, Command, Failure, LayerId, Purged};
use ratoon_raft::{Answer, ClientRequest, Route};
use ratoon_store::{Features, Planner, Step, read};

use crate::host::{Host, Job, JobStep};
use crate::pacer::{PAUSE_MAX, Pacer, StepReport};

/// Interval between checks for garbage.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause of materializations after a disk was full.
const COPY_PAUSE: Duration = Duration::from_mins(1);
/// Minimum pause between steps.
const STEP_PAUSE_MIN: Duration = Duration::from_millis(5);

pub struct Collector {
    host: Arc<dyn Host>,
    planner: Planner,
    pub pacer: Pacer,
}

impl Collector {
    pub fn new(host: Arc<dyn Host>) -> Collector {
        Collector { planner: Planner::new(host.options().collect), pacer: Pacer::default(), host }
    }

    fn plan(&mut self, now: ClusterTime) -> Result<Option<Step>, Failure> {
        if !self.host.register().keyring.rivals().is_empty() {
            return Ok(None);
        }
        let view = self.host.state()?;
        let step = self.planner.next(&*view, self.host.features(), now)?;
        self.host.jobs().collected.lock().superseded = self.planner.superseded();
        if let Some(Step::Collect(Command::EndCopy(EndCopy { layer, proved: false }))) = step {
            self.report_broken_copy(&*view, LayerId(layer));
        }
        Ok(step)
    }

    fn pause_after_deleting(&mut self, deleted_rows: u64, took: Duration) -> Duration {
        self.pacer.pause(StepReport {
            now: self.host.instant(),
            took,
            deleted_rows,
            written_versions: self.host.jobs().written_versions.load(Ordering::Relaxed),
            is_busy: self.host.is_busy(),
        })
    }

    fn report_broken_copy(&self, view: &dyn View, layer: LayerId) {
        // If the name cannot be read, the number of the layer is shown instead.
        let name = read::collection_of(view, layer).ok().flatten().map(|name| name.to_string());
        slog::error!(self.host.logger(), "a materialization is abandoned: a copy differs from its original";
            "collection" => name, "layer" => layer.0);
    }
}

#[async_trait]
impl Job for Collector {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let now = self.host.now().monotonic;
        if let Some(lack) = self.host.live().take_lack_of_space() {
            self.pacer.hurry();
            if lack == Code::DiskFull {
                self.planner.note_full_disk();
            }
        }
        let Some(step) = self.plan(now)? else {
            self.pacer.note_idle();
            return Ok(JobStep::Idle { pause: CHECK_INTERVAL });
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
        let began = self.host.instant();
        self.host.note_job_proposal();
        let answer =
            self.host.request(proposal(self.host.features(), step), Route::OnlyThisNode).await;
        // Only copies and merges are refused. Collecting garbage instead makes space for them.
        if let Err(Failure { code: Code::DiskFull, .. }) = &answer {
            self.planner.pause_copies_until(now + COPY_PAUSE);
        }

        let took = self.host.instant() - began;
        let pause = match answer? {
            _ if clients_wait => 0,
            Answer::Applied(_, response) if deletes => {
                let purged: Purged = response.decode()?;
                self.host.jobs().collected.lock().passes += u64::from(is_purge && purged.done);
                milliseconds(self.pause_after_deleting(purged.rows, took))
            }
            _ => milliseconds(took),
        };
        Ok(JobStep::Worked {
            pause: Duration::from_millis(
                pause.clamp(milliseconds(STEP_PAUSE_MIN), milliseconds(PAUSE_MAX)),
            ),
        })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(CHECK_INTERVAL, CHECK_INTERVAL)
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
