//! Ends named watches with their client or namespace, and holds writes back for late mirrors.

use super::slots;
use crate::store::hooks::{Event, Feature, Proposal};
use crate::store::transaction::Transaction;
use crate::store::{RequestError, StateError};

pub struct Hooks;

impl Feature for Hooks {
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
            _ => Ok(()),
        }
    }
}
