//! Garbage collection on the leader: one step at a time, with pauses that leave half of the apply
//! throughput to clients.

use crate::kv::View;
use crate::raft::{Answer, ClientRequest};
use crate::state::{Planner, StateError, Step, StepSizes};
use crate::types::{Code, CollectCommand, Command, Failure, Reply, Role};

/// Interval between checks for garbage, ms.
const CHECK_MS: u64 = 1_000;
/// Pause of materializations after a disk was full, ms.
const COPY_PAUSE_MS: u64 = 60_000;
/// Minimum pause between steps, ms.
const STEP_PAUSE_MS_MIN: u64 = 5;

/// Proposes steps of garbage collection.
#[derive(Default)]
pub struct Collector {
    sizes: StepSizes,
    planner: Planner,
    /// Whether the current step removes garbage.
    purges: bool,
    /// Whether writers wait for the current step.
    is_urgent: bool,
    /// Time of the last check.
    now_ms: u64,
    /// Number of completed passes since the start. Each pass covers one layer of a collection.
    passes: u64,
}

impl Collector {
    pub fn new(sizes: StepSizes) -> Self {
        Collector { sizes, planner: Planner::new(sizes), ..Collector::default() }
    }

    /// The next step at a monotonic commit time; pass its result to `pause_ms`. None: ask again after
    /// `CHECK_MS`.
    pub fn next(
        &mut self,
        role: Role,
        view: &dyn View,
        now_ms: u64,
    ) -> Result<Option<Step>, StateError> {
        if role != Role::Leader {
            self.planner = Planner::new(self.sizes);
            return Ok(None);
        }
        self.now_ms = now_ms;
        let step = self.planner.next(view, now_ms)?;
        self.purges = matches!(step, Some(Step::Collect(CollectCommand::Purge(_))));
        self.is_urgent = matches!(step, Some(Step::Collect(CollectCommand::Advance(_))));
        Ok(step)
    }

    /// The request that proposes a step. Set `forwarded` in its `Input::Client`: a node that is no
    /// longer the leader must not forward the request.
    pub fn request(step: Step) -> ClientRequest {
        match &step {
            Step::Collect(command) if Command::from(command.clone()).stores_data() => {
                ClientRequest::ProposeData(step.encode())
            }
            Step::Collect(_) | Step::Time => ClientRequest::Propose(step.encode()),
        }
    }

    /// Pause before the next check, ms. `outcome`: the result and duration (ms) of the proposed
    /// step, if there was one.
    pub fn pause_ms(&mut self, outcome: Option<(&Result<Answer, Failure>, u64)>) -> u64 {
        if let Some((Err(failure), _)) = outcome
            && failure.code == Code::DiskFull
        {
            // Only copies and merges are refused. Collecting garbage instead makes space for them.
            self.planner.pause_copies_until(self.now_ms + COPY_PAUSE_MS);
        }
        let Some((Ok(answer), took_ms)) = outcome else { return CHECK_MS };
        if self.purges && matches!(answer, Answer::Applied(_, Reply::Purged { done: true, .. })) {
            self.passes += 1;
        }
        if self.is_urgent { STEP_PAUSE_MS_MIN } else { took_ms.clamp(STEP_PAUSE_MS_MIN, CHECK_MS) }
    }

    pub fn passes(&self) -> u64 {
        self.passes
    }

    /// Estimated number of versions to collect.
    pub fn superseded(&self) -> u64 {
        self.planner.superseded()
    }
}
