//! How quotas treat what a *replication* receives from another cluster.
//!
//! Rows are charged as they arrive. A collection that is not published yet has no name, so an *incoming* row
//! says which namespace pays for it.
//!
//! Readers see the old content until the replication publishes, and only then can it be collected.
//! So a replication that updates existing collections may use twice the quota meanwhile. It
//! publishes only if the namespace fits without the versions that the publication makes obsolete.

use ratoon_model::types::{CollectionId, CommitTime, Scope};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::sizes::layer_bytes;
use ratoon_store::stored::Incoming;
use ratoon_store::tables::INCOMING;
use ratoon_store::transaction::Transaction;

use super::messages::{Member, Replication};
use super::publish::name_of;

impl Replication {
    pub(super) fn updates_collections(&self) -> bool {
        self.phase().is_receiving() && self.members.iter().any(|member| !member.is_hidden)
    }
}

/// Fails if a publication at the source's `time` would leave the namespace above a quota
/// permanently.
pub(super) fn require_quota_to_publish(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
    time: CommitTime,
) -> Result<(), RequestError> {
    let staged = replication.staged.take().unwrap_or_default();
    if !staged.has_values || !tx.has_accounts() {
        return Ok(());
    }
    let mut obsolete_bytes = staged.obsolete_bytes;
    for member in replication.members.iter().filter(|member| !member.is_hidden) {
        let layer = tx.layer(member.layer())?;
        let is_dropped = !member.has_source();
        // How many records have expired is unknown. It may be all.
        let has_expired = layer.stored.next_expiry.is_some_and(|next| next.has_passed(time));
        if is_dropped || has_expired {
            obsolete_bytes = obsolete_bytes.saturating_add(layer_bytes(&layer));
        }
    }
    tx.allow_overdraft(obsolete_bytes);
    ratoon_quotas::require_quota(tx, &scope.namespace, 0)
}

pub(super) fn register_incoming(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    member: &Member,
) -> Result<(), RequestError> {
    let name = name_of(scope, member)?.name.to_string();
    let incoming = Incoming { namespace: scope.namespace.to_string(), name };
    INCOMING.put(tx, &member.incoming_id(), &incoming);
    Ok(())
}

/// Deletes the incoming row of a collection. Call it once the collection has got its name, or
/// is gone.
pub fn unregister_incoming(tx: &mut Transaction<'_>, id: CollectionId) -> Result<(), StateError> {
    if INCOMING.get(tx, &id)?.is_some() {
        INCOMING.delete(tx, &id);
    }
    Ok(())
}
