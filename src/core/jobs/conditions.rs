//! Applies the rules of health regularly, so that conditions have an age and reach the log even if no client asks.

use std::sync::Arc;

use async_trait::async_trait;

use crate::host::{Host, Job, JobStep};
use crate::types::Failure;

const PAUSE_MS: u64 = 1_000;

pub(super) struct ConditionWatch(pub Arc<dyn Host>);

#[async_trait]
impl Job for ConditionWatch {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        self.0.conditions(&self.0.status().await);
        Ok(JobStep::Idle { pause_ms: PAUSE_MS })
    }
}
