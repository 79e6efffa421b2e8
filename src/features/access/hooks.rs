//! Ends the grants of a dropped namespace, and the S3 keys of a revoked authority.

use std::sync::Arc;

use ratoon_model::kv::View;
use ratoon_model::types::Register;
use ratoon_store::StateError;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Event, Feature};

use super::{access_tokens, ended_grants, guests, s3_keys};

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::NamespaceDropped(name, row) => {
                ended_grants::end_grants(tx, name, row)?;
                guests::dismiss_guests(tx, name, row)
            }
            Event::NamespaceRestored(name, index) => ended_grants::return_grants(tx, name, index),
            Event::AuthorityRevoked => {
                s3_keys::revoke_all_s3_keys(tx);
                Ok(())
            }
            // The old cluster may still run, and its bearers have no business in the new one.
            Event::EpochBegun(epoch) if epoch.is_new_cluster => {
                for client in tx.state.register.clone().clients.keys() {
                    access_tokens::remove_access_tokens(tx, client, |_| true)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn load_register(&self, view: &dyn View, register: &mut Register) -> Result<(), StateError> {
        register.access_tokens = Arc::new(access_tokens::load(view)?);
        register.s3_keys = Arc::new(s3_keys::load(view)?);
        register.invitations = Arc::new(guests::load(view)?);
        Ok(())
    }
}
