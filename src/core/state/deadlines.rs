//! Timers of the replicated state. They expire clones and tags with a TTL, locks, what the commit
//! history of a collection retains, the outcomes of merges, and loads whose client has timed out.
//!
//! Each deadline has two rows: one by its owner, and one by its time. The leader's planner looks at the
//! earliest, and proposes `Expire` when it has passed. Until that is applied, the owner stays as it is.

use ratoon_model::kv::View;
use ratoon_model::types::{CommitTime, Dependants, RunningTime, Scope};

use super::apply::Execution;
use super::audit::Audit;
use super::collections::Disposal;
use super::error::{RequestError, StateError};
use super::key::{AuditPart, Expiring, Key};
use super::stored::Deadline;
use super::{catalog, rows};

/// The maximum number of deadlines that one entry expires. It is small, because each may drop a
/// namespace with many collections.
const EXPIRED_PER_ENTRY_MAX: usize = 16;
/// The delay before a failed expiry is retried. For example, a clone cannot be dropped while it is
/// the target of a merge, or has a replication.
const RETRY_MS: u64 = 60_000;

pub fn deadline_of(view: &dyn View, owner: &Expiring) -> Result<Option<RunningTime>, StateError> {
    Ok(rows::find(view, &Key::Deadline(owner.clone()))?.map(|Deadline(end)| end))
}

/// The owners whose deadlines have passed, and that the next `Expire` therefore expires.
pub fn due(view: &dyn View, now: CommitTime) -> Result<Vec<Expiring>, StateError> {
    let mut due = Vec::new();
    for row in rows::deadlines().rows(view).take(EXPIRED_PER_ENTRY_MAX) {
        let (owner, Deadline(end)) = row?;
        due.extend(end.has_passed(now).then_some(owner));
    }
    Ok(due)
}

impl Execution<'_> {
    /// Replaces the deadline of an owner. None: it never expires.
    pub fn set_deadline(
        &mut self,
        owner: Expiring,
        after_ms: Option<u64>,
    ) -> Result<(), StateError> {
        if let Some(old) = deadline_of(&self.transaction, &owner)? {
            self.transaction.delete(&Key::Due(old.ms, owner.clone()));
            self.transaction.delete(&Key::Deadline(owner.clone()));
        }
        if let Some(end) = after_ms.map(|ms| self.time().deadline(ms)) {
            self.transaction.put(&Key::Due(end.ms, owner.clone()), &Deadline(end));
            self.transaction.put(&Key::Deadline(owner), &Deadline(end));
        }
        Ok(())
    }

    /// Postpones deadlines, so that every clone lives at least this long.
    pub fn postpone_clones(&mut self, ms: u64) -> Result<(), StateError> {
        let earliest = self.time().after(ms);
        for (owner, Deadline(end)) in rows::deadlines().all(&self.transaction)? {
            let is_clone = matches!(owner, Expiring::Namespace(_) | Expiring::Collection(_));
            if is_clone && end.has_passed(earliest) {
                self.set_deadline(owner, Some(ms))?;
            }
        }
        Ok(())
    }

    pub fn expire(&mut self, lacks_space: bool) -> Result<(), RequestError> {
        self.remove_yielding_tags(lacks_space)?;

        let mut purged = Vec::new();
        for owner in due(&self.transaction, self.time())? {
            // The purge of a namespace also removes the deadlines of its collections.
            if deadline_of(&self.transaction, &owner)?.is_none() {
                continue;
            }
            match self.attempt(|execution| execution.end(&owner))? {
                Ok(clone) => purged.extend(clone.map(|scope| scope.to_string())),
                Err(_refusal) => self.set_deadline(owner, Some(RETRY_MS))?,
            }
        }
        if !purged.is_empty() {
            let audit = Audit::access("expire clone", purged.join(", "));
            self.audit(Audit { part: AuditPart::Clones, ..audit })?;
        }
        Ok(())
    }

    /// Expires one owner. If that purges a clone, returns the name of the clone.
    fn end(&mut self, owner: &Expiring) -> Result<Option<Scope>, RequestError> {
        match owner {
            Expiring::Namespace(name) => {
                self.drop_namespace_recursively(name, Disposal::Purge)?;
                Ok(Some(name.into()))
            }
            Expiring::Collection(id) => {
                let name = catalog::name_in(&catalog::newest_descriptor(&self.transaction, *id)?)?;
                self.drop_collection(&name, Dependants::Detach, Disposal::Purge)?;
                Ok(Some((&name).into()))
            }
            Expiring::Lock(name) => Ok(self.remove_lock(name).map(|()| None)?),
            Expiring::Tag(id, name) => Ok(self.remove_tag(*id, name).map(|()| None)?),
            Expiring::Undo(id, index) => Ok(self.end_undo(*id, *index).map(|()| None)?),
            Expiring::Load(index) => Ok(self.expire_load(*index).map(|()| None)?),
            Expiring::MergeOutcome(index) => {
                self.transaction.delete(&Key::MergeOutcome(*index));
                Ok(self.set_deadline(owner.clone(), None).map(|()| None)?)
            }
        }
    }
}
