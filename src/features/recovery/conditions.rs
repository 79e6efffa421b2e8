//! The health conditions of a cluster that has met another history of itself.

use ratoon_jobs::conditions::{Finding, HealthRules, Observation};
use ratoon_jobs::host::markers::SeenCopy;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::Fork;
use ratoon_model::types::ConditionCode as Code;
use ratoon_store::tables::DISMISSED_COPIES;
use ratoon_store::{StateError, read};

pub struct Rules;

impl HealthRules for Rules {
    fn findings(
        &self,
        view: &dyn View,
        observation: &Observation<'_>,
    ) -> Result<Vec<Finding>, StateError> {
        let (_, keyring) = read::cluster(view)?;
        if let Some(Fork { url, other }) = &keyring.fork {
            let message = format!(
                "this cluster runs from a copy or an old state of its disks, so it refuses writes: \
                 {url} has writes that it lacks, by {other}"
            );
            return Ok(vec![Finding::new(Code::ClusterIsCopy, "", message)]);
        }

        let mut found = Vec::new();
        if let Err(refusal) = keyring.require_writable() {
            found.push(Finding::new(Code::RivalTakeOver, "", refusal.message));
        }

        // One finding for each copy, even if it has come to several stores.
        let mut copies = observation.markers.copies();
        copies.sort_by_key(|copy| copy.id);
        copies.dedup_by_key(|copy| copy.id);
        for SeenCopy { id, description, url } in copies {
            if DISMISSED_COPIES.get(view, &id)?.is_none() {
                let message = format!(
                    "a copy of this cluster has run as {description}, so nothing is deleted from {url}"
                );
                found.push(Finding::new(Code::CopyDetected, format!("{id:016x}"), message));
            }
        }
        Ok(found)
    }
}
