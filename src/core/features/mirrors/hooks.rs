//! Reserves the names that a replication controls, and moves its row with its collection.

use super::state::{archive, quota, reservations};
use crate::store::hooks::{Event, Feature, Proposal};
use crate::store::transaction::Transaction;
use crate::store::{RequestError, StateError};

pub struct Hooks;

impl Feature for Hooks {
    fn check(&self, tx: &Transaction<'_>, proposal: Proposal<'_>) -> Result<(), RequestError> {
        match proposal {
            Proposal::TakeName(name) => reservations::require_unreserved(tx, name),
            Proposal::GiveUpName(name, id) => archive::require_no_archive(tx, name, id),
            Proposal::CloseNamespace(name) => reservations::require_no_reservation(tx, name),
            _ => Ok(()),
        }
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::CollectionMoved { from, to } => reservations::move_replication(tx, from, to),
            Event::NamespaceDropped(name, _) => reservations::unlink_namespace(tx, name),
            Event::CollectionRemoved(id) => quota::unregister_incoming(tx, id),
            _ => Ok(()),
        }
    }
}
