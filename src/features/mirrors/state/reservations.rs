//! Prevents clients from creating or dropping collections that a replication controls.
//!
//! A replication ties a *scope* (a collection or a namespace) to another cluster. It is *read-only*
//! while it receives, or while it is a source that is *fenced*: one that refuses writes in favour
//! of a mirror. A read-only replication reserves all names in its scope. Any other replication
//! reserves nothing, and is renamed or dropped together with its collection.

use ratoon_model::types::{Code, CollectionName, Failure, Name, Scope};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::transaction::Transaction;

use super::messages::Replication;
use super::phase::Phase;
use super::{delete_replication, find_replication, select_replications, store_replication};

/// Fails if only a replication may create a collection with this name.
pub fn require_unreserved(tx: &Transaction<'_>, name: &CollectionName) -> Result<(), RequestError> {
    for scope in [Scope::from(&name.namespace), name.into()] {
        if let Some(replication) = find_replication(tx, &scope)?.filter(Replication::is_read_only) {
            return Err(reserved(&scope, &replication).into());
        }
    }
    Ok(())
}

/// Fails if any replication reserves names in the namespace.
pub fn require_no_reservation(tx: &Transaction<'_>, namespace: &Name) -> Result<(), RequestError> {
    let refusal = |scope, replication: Replication| {
        replication.is_read_only().then(|| reserved(&scope, &replication))
    };
    match select_replications(tx, Some(namespace), refusal)?.pop() {
        Some(failure) => Err(failure.into()),
        None => Ok(()),
    }
}

/// Moves the replication row of a collection that is renamed, or deletes it if `to` is None.
pub fn move_replication(
    tx: &mut Transaction<'_>,
    from: &CollectionName,
    to: Option<&CollectionName>,
) -> Result<(), StateError> {
    let Some(replication) = find_replication(tx, &from.into())? else {
        return Ok(());
    };
    delete_replication(tx, &from.into());
    if let Some(to) = to {
        store_replication(tx, &to.into(), &replication);
    }
    Ok(())
}

pub(super) fn reserved(scope: &Scope, replication: &Replication) -> Failure {
    let what = match replication.phase() {
        phase if phase.is_mirror() => "a mirror",
        Phase::Fenced(_) => "fenced in favour of a mirror",
        _ => "the target of an unfinished fetch, push or restore",
    };
    Failure::new(Code::ReadOnly, format!("{scope} is {what}"))
        .hint("`ratoon mirror list` shows it, and `ratoon mirror drop` ends it")
}

/// Removes the replications of a namespace that is dropped.
pub fn unlink_namespace(tx: &mut Transaction<'_>, namespace: &Name) -> Result<(), StateError> {
    for scope in select_replications(tx, Some(namespace), |scope, _| Some(scope))? {
        delete_replication(tx, &scope);
    }
    Ok(())
}
