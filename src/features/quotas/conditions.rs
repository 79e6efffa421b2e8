//! The health condition of quotas.

use ratoon_jobs::conditions::{Finding, HealthRules, Observation};
use ratoon_model::kv::View;
use ratoon_model::types::{ConditionCode as Code, ShownSize};
use ratoon_store::StateError;

use super::accounts::list_quotas;

const QUOTA_PERCENT_MAX: u64 = 95;

pub struct Rules;

impl HealthRules for Rules {
    fn findings(&self, view: &dyn View, _: &Observation<'_>) -> Result<Vec<Finding>, StateError> {
        let reached = list_quotas(view, QUOTA_PERCENT_MAX)?.into_iter().map(|(pattern, quota)| {
            let [used, limit] = [quota.used_bytes, quota.bytes_max].map(ShownSize);
            let message = format!("{} uses {used} of its quota of {limit}", pattern.described());
            Finding::new(Code::QuotaReached, pattern, message)
        });
        Ok(reached.collect())
    }
}
