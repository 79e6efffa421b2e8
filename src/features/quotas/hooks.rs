//! Charges what each command has written, and refuses what exceeds a quota.

use ratoon_jobs::conditions::HealthRules;
use ratoon_jobs::host::Service;
use ratoon_model::kv::View;
use ratoon_model::types::CollectionId;
use ratoon_store::RequestError;
use ratoon_store::error::StateError;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Feature, Proposal, Shortage};

use super::{accounts, check_quotas, require_quota, settle};

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn check(&self, tx: &Transaction<'_>, proposal: Proposal<'_>) -> Result<(), RequestError> {
        match proposal {
            Proposal::KeepWrites => check_quotas(tx),
            Proposal::Grow { namespace, bytes } => require_quota(tx, namespace, bytes),
            _ => Ok(()),
        }
    }

    fn settle(&self, tx: &mut Transaction<'_>, may_overdraw: bool) -> Result<(), RequestError> {
        settle(tx, may_overdraw)
    }

    fn has_shortage(
        &self,
        view: &dyn View,
        collection: CollectionId,
        shortage: Shortage,
    ) -> Result<bool, StateError> {
        match shortage {
            Shortage::Scarce => accounts::is_space_scarce(view, collection),
            Shortage::NearlyFull => accounts::is_nearly_full(view, collection),
        }
    }
}

impl Service for Hooks {
    fn health_rules(&self) -> Option<&'static dyn HealthRules> {
        Some(&super::conditions::Rules)
    }
}
