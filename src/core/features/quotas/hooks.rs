//! Charges what each command has written, and refuses what exceeds a quota.

use super::{check_quotas, require_quota, settle};
use crate::store::RequestError;
use crate::store::hooks::{Feature, Proposal};
use crate::store::transaction::Transaction;

pub struct Hooks;

impl Feature for Hooks {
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
}
