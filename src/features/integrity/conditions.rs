//! The health conditions of scrubs.

use std::time::Duration;

use ratoon_jobs::conditions::{Finding, HealthRules, Observation, seconds};
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::ConditionCode as Code;
use ratoon_model::types::UnixTime;
use ratoon_store::{StateError, read};

use super::state::status;

/// A scrub cycle may take this long, in addition to one more interval.
const SCRUB_CYCLE: Duration = Duration::from_hours(24);

pub struct Rules;

impl HealthRules for Rules {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError> {
        Ok(scrubs(&status(view)?, read::created_at(view)?, observation))
    }

    fn is_undecided(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
        earlier: &Finding,
    ) -> Result<bool, StateError> {
        // Only the leader reports it.
        Ok(earlier.code == Code::ScrubOverdue
            && overdue_scrub(&status(view)?, read::created_at(view)?, observation).is_some())
    }
}

fn scrubs(
    status: &v1::ScrubStatus,
    created_at: UnixTime,
    observation: &Observation<'_>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    if !status.alarm.is_empty() {
        found.push(Finding::new(Code::ReplicasDisputed, "", status.alarm.clone()));
    }
    // Only the setting of the leader counts.
    let leads = observation.status.leader == observation.status.id;
    if leads && let Some(passed) = overdue_scrub(status, created_at, observation) {
        let message = format!("no full scrub has ended for {}", seconds(passed));
        found.push(Finding::new(Code::ScrubOverdue, "", message));
    }
    found
}

/// The time since the last full scrub, if the next one is overdue.
fn overdue_scrub(
    status: &v1::ScrubStatus,
    created_at: UnixTime,
    observation: &Observation<'_>,
) -> Option<Duration> {
    let last_ended_at = status
        .last_cycle
        .as_ref()
        .map_or(created_at, |cycle| UnixTime::from_millis(cycle.finished_unix_ms));
    // An unconfirmed clock jump does not count as time in which a scrub could have run.
    let passed = observation
        .now
        .unix
        .since(last_ended_at)
        .saturating_sub(Duration::from_millis(observation.status.clock_unconfirmed_ms));
    let every = observation.scrub_every;
    (!every.is_zero() && passed > 2 * every + SCRUB_CYCLE).then_some(passed)
}
