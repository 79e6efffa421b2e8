//! Makes local collections read-only for a *replication*, which copies a *scope* (a collection or a
//! namespace) from another cluster, and makes them writable again.
//!
//! The collections of a replication are its *members*. A *layer* stores the records of one
//! collection.
//!
//! - *Freezing* a layer refuses the writes of clients. Readers see it as it was at one log index,
//!   its *watermark*. Rows that the replication writes after that are *staged*: invisible until the
//!   replication publishes them.
//! - *Releasing* a layer discards its staged rows, and accepts writes again.
//! - A *hidden* member was created by the replication, has never been published, and has no name
//!   yet.

use ratoon_model::types::Scope;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::staging::frozen;
use ratoon_store::transaction::Transaction;
use ratoon_store::visibility::require_idle;
use ratoon_store::{catalog, collections, layers};

use super::collections_of;
use super::messages::{Member, Replication, SourceCollection};
use super::reservations::{require_no_reservation, require_unreserved};

/// Freezes the collections of a scope, and makes them the members of its replication. Creates
/// the namespace if the scope is one that does not exist.
pub(super) fn freeze(
    tx: &mut Transaction<'_>,
    scope: &Scope,
    replication: &mut Replication,
) -> Result<(), RequestError> {
    match scope.collection() {
        Some(name) => {
            catalog::require_namespace(tx, &name.namespace)?;
            require_unreserved(tx, &name)?;
        }
        None => {
            require_no_reservation(tx, &scope.namespace)?;
            if catalog::scope_id(tx, scope).is_err() {
                collections::create_namespace(tx, &scope.namespace)?;
            }
        }
    }

    let old_members = std::mem::take(&mut replication.members);
    for (name, entry) in collections_of(tx, scope)? {
        let mut layer = tx.layer(entry.layer)?;
        require_idle(&name, &layer)?;
        frozen::set_watermark(tx, entry.layer, &mut layer, replication.freeze_reason(), tx.time())?;
        layers::put_layer(tx, entry.layer, &layer)?;

        // A collection that was a member before keeps what is known about its source.
        let old_member = old_members.iter().find(|member| member.layer() == entry.layer);
        let old_source = old_member.and_then(|member| member.source.clone()).unwrap_or_default();
        let source = Some(SourceCollection { name: name.name.to_string(), ..old_source });
        replication.members.push(Member { layer: entry.layer.0, source, is_hidden: false });
    }
    Ok(())
}

/// Records in each layer why it is frozen, after the phase of the replication has changed.
pub(super) fn update_reasons(
    tx: &mut Transaction<'_>,
    replication: &Replication,
) -> Result<(), StateError> {
    for member in &replication.members {
        let mut layer = tx.layer(member.layer())?;
        if let Some(frozen) = &mut layer.frozen {
            frozen.reason = replication.freeze_reason();
        }
        layers::put_layer(tx, member.layer(), &layer)?;
    }
    Ok(())
}

/// Makes the members of a replication writable, with their published content.
pub(super) fn release_members(
    tx: &mut Transaction<'_>,
    replication: &mut Replication,
) -> Result<(), StateError> {
    for member in std::mem::take(&mut replication.members) {
        release_member(tx, &member)?;
    }
    replication.staged = None;
    replication.forget_position();
    Ok(())
}

pub(super) fn release_member(tx: &mut Transaction<'_>, member: &Member) -> Result<(), StateError> {
    let mut layer = tx.layer(member.layer())?;
    if member.is_hidden {
        // A hidden member never had a name, so garbage collection may remove its whole layer
        // immediately.
        layer.frozen = None;
        layer.closed_at = Some(tx.index());
        layer.settings.history_ms = 0;
    } else {
        frozen::discard_staged(tx, member.layer(), &mut layer)?;
    }
    layers::put_layer(tx, member.layer(), &layer)
}
