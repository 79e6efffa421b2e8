//! Keeps the merge bases of clones, and ends the loads that nobody continues.

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::AdvanceMerge;
use ratoon_model::types::{Command, Index};
use ratoon_store::StateError;
use ratoon_store::deadlines::set_deadline;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Epoch, Event, Feature};

use super::merge::{load, publish, rearrange, steps};
use crate::tables::{MERGE_OUTCOMES, MERGES};

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::NamespaceCloned { clone, source_index } => {
                rearrange::begin_branch(tx, clone, source_index)
            }
            Event::NamespaceDropped(name, _) => rearrange::forget_merges_of(tx, name),
            Event::CollectionRemoved(id) => publish::set_merge_base(tx, id, None),
            Event::ClientEvicted(client) => load::cancel_loads_of(tx, client),
            Event::DeadlinePassed(key) => expire(tx, key),
            Event::EpochBegun(&Epoch { uncertain_after: Some(committed), .. }) => {
                steps::restart_merges_after(tx, committed)
            }
            _ => Ok(()),
        }
    }

    fn next_step(
        &self,
        view: &dyn View,
        from: Index,
        is_disk_full: bool,
    ) -> Result<Option<(Index, Command)>, StateError> {
        let step = |began_index| (began_index, AdvanceMerge { began_index, is_disk_full }.into());
        Ok(super::merge::first_to_advance(view, from)?.map(step))
    }
}

/// Ends a load whose client has timed out, or forgets the outcome of a merge.
fn expire(tx: &mut Transaction<'_>, key: &[u8]) -> Result<(), StateError> {
    if let Some(index) = MERGES.decode_key(key) {
        load::expire_load(tx, index)?;
    } else if let Some(index) = MERGE_OUTCOMES.decode_key(key) {
        MERGE_OUTCOMES.delete(tx, &index);
        set_deadline(tx, MERGE_OUTCOMES.expiring(&index), None)?;
    }
    Ok(())
}
