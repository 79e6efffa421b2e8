//! The health conditions of named watches, and of the mirrors that read them.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_jobs::conditions::{Finding, HealthRules, Observation, seconds};
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::ConditionCode as Code;
use ratoon_store::StateError;
use ratoon_store::read::expected_absence_ms;

use super::slots::list_slots;

/// A mirror that is further behind raises a condition, at its source and at its receiver.
pub const MIRROR_LAG_MAX: Duration = Duration::from_mins(1);

pub struct Rules;

impl HealthRules for Rules {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError> {
        let mut findings = Vec::new();
        for mut watch in list_slots(view, observation.now, observation.contacts, |_| true)? {
            let absence_ms = expected_absence_ms(view, &watch.client)?;
            // With a maximum lag, an absence stops the writes.
            let is_expected = |mirror: &mut v1::MirrorProgress| {
                watch.lag_ms_max == 0 && mirror.progress_age_ms < absence_ms
            };
            watch.mirror.take_if(is_expected);
            findings.extend(slot(&watch));
        }
        Ok(findings)
    }
}

fn slot(slot: &v1::NamedWatch) -> Option<Finding> {
    let name = format!("{}/{}", slot.scope.split('/').next().unwrap_or_default(), slot.name);
    let behind = slot.mirror.and_then(|mirror| mirror_behind(slot, &name, mirror));
    let lost = || match &*slot.client {
        "" => format!("the watch {name} has lost changes of {}", slot.scope),
        client => {
            format!("the watch {name} of the client {client} has lost changes of {}", slot.scope)
        }
    };
    behind.or_else(|| slot.lost.then(|| Finding::new(Code::WatchLost, &name, lost())))
}

fn mirror_behind(slot: &v1::NamedWatch, name: &str, mirror: v1::MirrorProgress) -> Option<Finding> {
    let behind = Duration::from_millis(mirror.lag_ms.unwrap_or(mirror.progress_age_ms));
    let report_age = Duration::from_millis(mirror.report_age_ms);
    let stops_writes = mirror.lag_ms.is_some()
        && (1..milliseconds(behind.max(report_age))).contains(&slot.lag_ms_max);
    if behind <= MIRROR_LAG_MAX && !stops_writes {
        return None;
    }
    let state = match mirror.lag_ms {
        Some(_) => format!("is {} behind", seconds(behind.max(report_age))),
        None => "has no content yet".to_owned(),
    };
    let effect = if stops_writes { ", so writes are refused" } else { "" };
    let client = &slot.client;
    let scope = &slot.scope;
    let reported = seconds(report_age);
    let message = format!(
        "the mirror of {scope} at the client {client} {state}{effect}; it last reported {reported} ago, through the watch {name}"
    );
    Some(
        Finding::new(Code::MirrorBehind, name, message).aged(behind.saturating_sub(MIRROR_LAG_MAX)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_is_behind_after_a_minute_or_beyond_its_maximum_lag() {
        let message = |lag_ms, age_ms, lag_ms_max| {
            let mirror =
                Some(v1::MirrorProgress { lag_ms, progress_age_ms: age_ms, report_age_ms: age_ms });
            slot(&v1::NamedWatch { mirror, lag_ms_max, ..Default::default() })
                .map_or(String::new(), |finding| finding.message)
        };
        assert_eq!(message(Some(500), 19_000, 0), "");
        assert!(
            message(Some(500), 19_000, 10_000).contains("is 19s behind, so writes are refused")
        );
        assert!(message(Some(300_000), 1_000, 0).contains("is 5m behind;"));
        assert!(message(None, 61_000, 0).contains("has no content yet"));
    }
}
