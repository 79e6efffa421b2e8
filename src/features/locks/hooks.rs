//! Ends locks with their deadline, client, collection or namespace, and lets them guard writes.

use std::time::Duration;

use ratoon_model::kv::View;
use ratoon_model::types::{CollectionName, CommitTime, Write};
use ratoon_store::StateError;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Event, Feature};

use super::{
    await_former_holders, is_valid_guard, longest_lock, remove_lock, remove_locks_in,
    remove_locks_of, succeed_locks,
};
use crate::tables::{LOCKS, name_of};

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::DeadlinePassed(key) => {
                LOCKS.decode_key(key).map_or(Ok(()), |key| remove_lock(tx, &name_of(key)))
            }
            Event::ClientEvicted(client) => remove_locks_of(tx, client),
            Event::NameEnded(collection) => remove_locks_in(tx, &collection.into()),
            Event::NamespaceDropped(namespace, _) => remove_locks_in(tx, &namespace.into()),
            Event::HeldAtSource { collection, left } => {
                await_former_holders(tx, collection.clone(), left)
            }
            Event::Promoted { scope, last_fence } => {
                succeed_locks(tx, LOCKS.in_scope(scope), last_fence)
            }
            // The locks may have passed to other holders in the lost time.
            Event::EpochBegun(_) => succeed_locks(tx, LOCKS.scan(), tx.state.counters.last_fence),
            _ => Ok(()),
        }
    }

    fn meets_condition(&self, tx: &Transaction<'_>, write: &Write) -> Result<bool, StateError> {
        is_valid_guard(tx, write)
    }

    fn held_for(
        &self,
        view: &dyn View,
        collection: &CollectionName,
        now: CommitTime,
    ) -> Result<Option<Duration>, StateError> {
        longest_lock(view, collection, now)
    }
}
