//! The health conditions of scrubs.

use ratoon_jobs::conditions::{Finding, HealthRules, Observation, seconds};
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::ConditionCode as Code;
use ratoon_store::{StateError, read};

use super::state::status;

/// A scrub cycle may take this long, in addition to one more interval.
const SCRUB_CYCLE_MS: u64 = 24 * 3_600_000;

pub struct Rules;

impl HealthRules for Rules {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError> {
        Ok(scrubs(&status(view)?, read::created_unix_ms(view)?, observation))
    }

    fn is_undecided(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
        earlier: &Finding,
    ) -> Result<bool, StateError> {
        // Only the leader reports it.
        Ok(earlier.code == Code::ScrubOverdue
            && overdue_scrub_ms(&status(view)?, read::created_unix_ms(view)?, observation)
                .is_some())
    }
}

fn scrubs(
    status: &v1::ScrubStatus,
    created_unix_ms: u64,
    observation: &Observation<'_>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    if !status.alarm.is_empty() {
        found.push(Finding::new(Code::ReplicasDisputed, "", status.alarm.clone()));
    }
    // Only the setting of the leader counts.
    let leads = observation.status.leader == observation.status.id;
    if leads && let Some(passed_ms) = overdue_scrub_ms(status, created_unix_ms, observation) {
        let message = format!("no full scrub has ended for {}", seconds(passed_ms));
        found.push(Finding::new(Code::ScrubOverdue, "", message));
    }
    found
}

/// The time since the last full scrub, if the next one is overdue.
fn overdue_scrub_ms(
    status: &v1::ScrubStatus,
    created_unix_ms: u64,
    observation: &Observation<'_>,
) -> Option<u64> {
    let last_unix_ms =
        status.last_cycle.as_ref().map_or(created_unix_ms, |cycle| cycle.finished_unix_ms);
    // An unconfirmed clock jump does not count as time in which a scrub could have run.
    let passed_ms = observation
        .now
        .unix_ms
        .saturating_sub(last_unix_ms)
        .saturating_sub(observation.status.clock_unconfirmed_ms);
    let every_ms = observation.scrub_every_ms;
    (every_ms > 0 && passed_ms > 2 * every_ms + SCRUB_CYCLE_MS).then_some(passed_ms)
}
