//! Keeps the merge bases of clones, and ends the loads that nobody continues.

use super::merge::{load, publish, rearrange};
use crate::store::StateError;
use crate::store::deadlines::set_deadline;
use crate::store::hooks::{Event, Feature};
use crate::store::key::{Expiring, Key};
use crate::store::transaction::Transaction;

pub struct Hooks;

impl Feature for Hooks {
    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::NamespaceCloned { clone, source_index } => {
                rearrange::begin_branch(tx, clone, source_index)
            }
            Event::NamespaceDropped(name, _) => rearrange::forget_merges_of(tx, name),
            Event::CollectionRemoved(id) => publish::set_merge_base(tx, id, None),
            Event::ClientEvicted(client) => load::cancel_loads_of(tx, client),
            Event::DeadlinePassed(Expiring::Load(index)) => load::expire_load(tx, *index),
            Event::DeadlinePassed(owner @ Expiring::MergeOutcome(index)) => {
                tx.delete(&Key::MergeOutcome(*index));
                set_deadline(tx, owner.clone(), None)
            }
            _ => Ok(()),
        }
    }
}
