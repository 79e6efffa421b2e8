//! Ends the clones, tags and rows whose deadlines have passed.

use std::time::Duration;

use ratoon_model::types::{Dependants, Scope};

use super::{Disposal, clones, disposal};
use crate::catalog;
use crate::deadlines::{deadline_of, due, set_deadline};
use crate::error::RequestError;
use crate::history::{log, retention, temporary_tags};
use crate::key::Expiring;
use crate::transaction::Transaction;
use crate::transaction::audit::{self, Audit, AuditPart};
use crate::transaction::hooks::{self, Event};

/// The delay before a failed expiry is retried. For example, a clone cannot be dropped while it is
/// the target of a merge, or has a replication.
const RETRY_PAUSE: Duration = Duration::from_mins(1);

pub fn expire(tx: &mut Transaction<'_>, lacks_space: bool) -> Result<(), RequestError> {
    temporary_tags::remove_yielding_tags(tx, lacks_space)?;

    let mut purged = Vec::new();
    for owner in due(tx, tx.time())? {
        // The purge of a namespace also removes the deadlines of its collections.
        if deadline_of(tx, &owner)?.is_none() {
            continue;
        }
        match tx.attempt(|tx| end(tx, &owner)) {
            Ok(clone) => purged.extend(clone.map(|scope| scope.to_string())),
            Err(error @ RequestError::State(_)) => return Err(error),
            Err(_refusal) => set_deadline(tx, owner, Some(RETRY_PAUSE))?,
        }
    }
    if !purged.is_empty() {
        let audit = Audit::access("expire clone", purged.join(", "));
        audit::audit(tx, Audit { part: AuditPart::Clones, ..audit })?;
    }
    Ok(())
}

/// Expires one owner. If that purges a clone, returns the name of the clone.
pub fn end(tx: &mut Transaction<'_>, owner: &Expiring) -> Result<Option<Scope>, RequestError> {
    match owner {
        Expiring::Namespace(name) => {
            disposal::drop_namespace_recursively(tx, name, Disposal::Purge)?;
            Ok(Some(name.into()))
        }
        Expiring::Collection(id) => {
            let name = catalog::name_in(&catalog::newest_descriptor(tx, *id)?)?;
            clones::drop_collection(tx, &name, Dependants::Detach, Disposal::Purge)?;
            Ok(Some((&name).into()))
        }
        Expiring::Tag(id, name) => Ok(retention::remove_tag(tx, *id, name).map(|()| None)?),
        Expiring::Undo(id, index) => Ok(log::end_undo(tx, *id, *index).map(|()| None)?),
        Expiring::Row(key) => {
            hooks::announce(tx, Event::DeadlinePassed(key))?;
            Ok(None)
        }
    }
}
