//! Timers of the replicated state. They expire clones and tags with a TTL, what the commit history of a
//! collection retains, and rows of features.
//!
//! Each deadline has two rows: one by its owner, and one by its time. The leader's planner looks at the
//! earliest, and proposes `Expire` when it has passed. Until that is applied, the owner stays as it is.

use ratoon_model::kv::View;
use ratoon_model::types::{CommitTime, Dependants, RunningTime, Scope};

use super::audit::{self, Audit, AuditPart};
use super::catalog;
use super::collections::{Disposal, clones, disposal, log, retention, temporary_tags};
use super::error::{RequestError, StateError};
use super::key::Expiring;
use super::stored::Deadline;
use super::tables::{DEADLINES, DUE};
use super::transaction::Transaction;
use crate::store::hooks::{self, Event};

/// The maximum number of deadlines that one entry expires. It is small, because each may drop a
/// namespace with many collections.
const EXPIRED_PER_ENTRY_MAX: usize = 16;
/// The delay before a failed expiry is retried. For example, a clone cannot be dropped while it is
/// the target of a merge, or has a replication.
const RETRY_MS: u64 = 60_000;

pub fn deadline_of(view: &dyn View, owner: &Expiring) -> Result<Option<RunningTime>, StateError> {
    Ok(DEADLINES.get(view, &owner)?.map(|Deadline(end)| end))
}

/// The owners whose deadlines have passed, and that the next `Expire` therefore expires.
pub fn due(view: &dyn View, now: CommitTime) -> Result<Vec<Expiring>, StateError> {
    let mut due = Vec::new();
    for row in DUE.scan().rows(view).take(EXPIRED_PER_ENTRY_MAX) {
        let ((_, owner), Deadline(end)) = row?;
        due.extend(end.has_passed(now).then_some(owner));
    }
    Ok(due)
}

/// Replaces the deadline of an owner. None: it never expires.
pub fn set_deadline(
    tx: &mut Transaction<'_>,
    owner: Expiring,
    after_ms: Option<u64>,
) -> Result<(), StateError> {
    if let Some(old) = deadline_of(tx, &owner)? {
        DUE.delete(tx, &(old.ms, owner.clone()));
        DEADLINES.delete(tx, &owner);
    }
    if let Some(end) = after_ms.map(|ms| tx.time().deadline(ms)) {
        DUE.put(tx, &(end.ms, owner.clone()), &Deadline(end));
        DEADLINES.put(tx, &owner, &Deadline(end));
    }
    Ok(())
}

/// Postpones deadlines, so that every clone lives at least this long.
pub fn postpone_clones(tx: &mut Transaction<'_>, ms: u64) -> Result<(), StateError> {
    let earliest = tx.time().after(ms);
    for ((_, owner), Deadline(end)) in DUE.scan().all(tx)? {
        let is_clone = matches!(owner, Expiring::Namespace(_) | Expiring::Collection(_));
        if is_clone && end.has_passed(earliest) {
            set_deadline(tx, owner, Some(ms))?;
        }
    }
    Ok(())
}

pub fn expire(tx: &mut Transaction<'_>, lacks_space: bool) -> Result<(), RequestError> {
    temporary_tags::remove_yielding_tags(tx, lacks_space)?;

    let mut purged = Vec::new();
    for owner in due(tx, tx.time())? {
        // The purge of a namespace also removes the deadlines of its collections.
        if deadline_of(tx, &owner)?.is_none() {
            continue;
        }
        match tx.attempt(|tx| end(tx, &owner))? {
            Ok(clone) => purged.extend(clone.map(|scope| scope.to_string())),
            Err(_refusal) => set_deadline(tx, owner, Some(RETRY_MS))?,
        }
    }
    if !purged.is_empty() {
        let audit = Audit::access("expire clone", purged.join(", "));
        audit::audit(tx, Audit { part: AuditPart::Clones, ..audit })?;
    }
    Ok(())
}

/// Expires one owner. If that purges a clone, returns the name of the clone.
fn end(tx: &mut Transaction<'_>, owner: &Expiring) -> Result<Option<Scope>, RequestError> {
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
