//! Ends locks with their deadline, client, collection or namespace, and lets them guard writes.

use super::{is_valid_guard, remove_lock, remove_locks_in, remove_locks_of};
use crate::store::StateError;
use crate::store::hooks::{Event, Feature};
use crate::store::key::Expiring;
use crate::store::transaction::Transaction;
use ratoon_model::types::Write;

pub struct Hooks;

impl Feature for Hooks {
    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::DeadlinePassed(Expiring::Lock(name)) => remove_lock(tx, name),
            Event::ClientEvicted(client) => remove_locks_of(tx, client),
            Event::NameEnded(collection) => remove_locks_in(tx, &collection.into()),
            Event::NamespaceDropped(namespace, _) => remove_locks_in(tx, &namespace.into()),
            _ => Ok(()),
        }
    }

    fn meets_condition(&self, tx: &Transaction<'_>, write: &Write) -> Result<bool, StateError> {
        is_valid_guard(tx, write)
    }
}
