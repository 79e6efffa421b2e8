//! The health conditions of backups.

use ratoon_jobs::conditions::{Finding, HealthRules, Observation, node_name};
use ratoon_model::kv::View;
use ratoon_model::proto::v1;
use ratoon_model::types::{ConditionCode as Code, ShownTime};
use ratoon_store::StateError;

use super::probe::Probes;

pub struct Rules;

impl HealthRules for Rules {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError> {
        let backups = super::list(view, observation.now)?;
        let failing = backups.iter().filter_map(backup);
        Ok(failing.chain(backups.iter().filter_map(lost_points)).collect())
    }

    fn findings_of_node(&self, observation: &Observation<'_>) -> Vec<Finding> {
        let node = node_name(observation.status.id);
        let mut found = Vec::new();
        for (url, probed) in observation.notes.get::<Probes>().0.lock().iter() {
            let Some(failure) = &probed.failure else { continue };
            let message = format!("backups would fail if {node} led: {}", failure.message);
            found.push(Finding::new(Code::BackupFailing, url, message).advising(&failure.hint));
        }
        found
    }
}

fn backup(backup: &v1::Backup) -> Option<Finding> {
    let has_failed = |progress: &v1::BackupProgress| {
        progress.failure.is_some() || !progress.missing_object.is_empty()
    };
    let code = if backup.progress.as_ref().is_some_and(has_failed) {
        Code::BackupFailing
    } else {
        Code::BackupLate
    };
    let failure = backup.progress.as_ref().and_then(|progress| progress.failure.as_ref());
    let hint = failure.map_or("", |failure| &failure.hint);
    let message = || format!("backup to {}: {}", backup.url, backup.warning);
    (!backup.warning.is_empty()).then(|| Finding::new(code, &backup.url, message()).advising(hint))
}

fn lost_points(backup: &v1::Backup) -> Option<Finding> {
    let progress = backup.progress.as_ref().filter(|progress| progress.lost_point_ms > 0)?;
    let message = format!(
        "backup to {}: restore points up to {} may be gone, or lack files",
        backup.url,
        ShownTime(progress.lost_point_unix_ms)
    );
    Some(Finding::new(Code::RestorePointsLost, &backup.url, message))
}
