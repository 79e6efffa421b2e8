//! Evaluates the health rules periodically, so that health conditions have an age and reach the
//! server log even if no client asks. It also detects and saves the recent events.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_model::types::Failure;
use slog::warn;

use crate::host::{Host, Job, JobStep};

const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct ConditionWatch {
    host: Arc<dyn Host>,
    is_starting: bool,
}

impl ConditionWatch {
    pub fn new(host: Arc<dyn Host>) -> ConditionWatch {
        ConditionWatch { host, is_starting: true }
    }
}

/// A failure to load or save the events does not fail the job: no decision depends on them, and a
/// failing job would be another event.
#[async_trait]
impl Job for ConditionWatch {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = &self.host;
        let conditions = &host.jobs().conditions;
        let status = host.status().await;
        let now = host.local_time().unix;
        if std::mem::take(&mut self.is_starting) {
            let saved = host.disk().saved_events().unwrap_or_else(|error| {
                warn!(host.logger(), "the events of earlier runs are lost"; "error" => %error);
                Vec::new()
            });
            conditions.events().start(saved, &status, now);
        }
        conditions.events().observe(&status, now);
        host.conditions(&status);
        let unsaved = conditions.events().take_unsaved();
        if let Some(events) = unsaved
            && let Err(error) = host.disk().save_events(events)
        {
            warn!(host.logger(), "recent events are not saved until the next one"; "error" => %error);
        }
        Ok(JobStep::Idle { pause: PAUSE })
    }
}
