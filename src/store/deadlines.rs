//! Timers of the replicated state. They expire clones and tags with a TTL, what the commit history of a
//! collection retains, and rows of features.
//!
//! Each deadline has two rows: one by its owner, and one by its time. The leader's planner looks at the
//! earliest, and proposes `Expire` when it has passed. Until that is applied, the owner stays as it is.

use std::time::Duration;

use ratoon_model::kv::View;
use ratoon_model::types::{CommitTime, RunningTime};

use super::error::StateError;
use super::key::Expiring;
use super::stored::Deadline;
use super::tables::{DEADLINES, DUE};
use super::transaction::Transaction;

/// The maximum number of deadlines that one entry expires. It is small, because each may drop a
/// namespace with many collections.
const EXPIRED_PER_ENTRY_MAX: usize = 16;

pub fn deadline_of(view: &dyn View, owner: &Expiring) -> Result<Option<RunningTime>, StateError> {
    Ok(DEADLINES.get(view, owner)?.map(|Deadline(end)| end))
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
    lifetime: Option<Duration>,
) -> Result<(), StateError> {
    if let Some(old) = deadline_of(tx, &owner)? {
        DUE.delete(tx, &(old.ms, owner.clone()));
        DEADLINES.delete(tx, &owner);
    }
    if let Some(end) = lifetime.map(|lifetime| tx.time().deadline(lifetime)) {
        DUE.put(tx, &(end.ms, owner.clone()), &Deadline(end));
        DEADLINES.put(tx, &owner, &Deadline(end));
    }
    Ok(())
}

/// Postpones deadlines, so that every clone lives at least this long.
pub fn postpone_clones(tx: &mut Transaction<'_>, by: Duration) -> Result<(), StateError> {
    let earliest = tx.time().after(by);
    for ((_, owner), Deadline(end)) in DUE.scan().all(tx)? {
        let is_clone = matches!(owner, Expiring::Namespace(_) | Expiring::Collection(_));
        if is_clone && end.has_passed(earliest) {
            set_deadline(tx, owner, Some(by))?;
        }
    }
    Ok(())
}
