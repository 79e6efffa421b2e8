//! Ends the invitations of a dropped namespace, and the S3 keys of a revoked authority.

use super::{guests, s3_keys};
use crate::store::StateError;
use crate::store::hooks::{Event, Feature};
use crate::store::transaction::Transaction;

pub struct Hooks;

impl Feature for Hooks {
    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        match event {
            Event::NamespaceDropped(name, row) => guests::dismiss_guests(tx, name, row),
            Event::AuthorityRevoked => {
                s3_keys::revoke_all_s3_keys(tx);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
