//! Ends named watches with their client or namespace, keeps their unread changes from garbage
//! collection, holds writes back for late mirrors, and reports watches that lag.

use ratoon_jobs::conditions::HealthRules;
use ratoon_jobs::host::Service;
use ratoon_model::kv::View;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Event, Feature, Holds, Proposal};
use ratoon_store::{RequestError, StateError};

use super::slots;

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn check(&self, tx: &Transaction<'_>, proposal: Proposal<'_>) -> Result<(), RequestError> {
        match proposal {
            Proposal::ChangeRecords(name, layer) => {
                Ok(slots::require_no_late_mirror(tx, name, layer)?)
            }
            _ => Ok(()),
        }
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::ChangesTrimmed(layer, lost_to) => slots::mark_lost_slots(tx, layer, lost_to),
            Event::ClientEvicted(client) => {
                slots::remove_slots(tx, |_, slot| slot.client == client.as_str())
            }
            Event::NamespaceDropped(name, _) => {
                slots::remove_slots(tx, |namespace, _| namespace == name)
            }
            // No mirror follows the new cluster, so a lag limit would block its writes forever.
            Event::EpochBegun(epoch) if epoch.is_new_cluster => {
                tx.state.counters.lag_guards.clear();
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn hold(&self, view: &dyn View, holds: &mut Holds) -> Result<(), StateError> {
        let slots = slots::Slots::load(view)?;
        if !slots.is_empty() {
            holds.readers.push(Box::new(slots));
        }
        Ok(())
    }
}

impl Service for Hooks {
    fn health_rules(&self) -> Option<&'static dyn HealthRules> {
        Some(&super::conditions::Rules)
    }
}
