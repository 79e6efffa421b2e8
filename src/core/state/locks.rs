//! Distributed locks with fencing tokens. A lock is a row with a deadline, outside of all layers,
//! so nothing that copies or changes records ever sees it. `ratoon_api::types::LockTtl` explains
//! its times.
//!
//! The row belongs to the *name* of a collection. If it followed the collection, a rename or a drop would free
//! the name while its holder still works.
//!
//! The *fence* of a holder, its fencing token, is the index of the entry that acquired the lock. No
//! record has that version, so a check for it can only mean the lock: that is the *guard* of a
//! batch.

use super::apply::Execution;
use super::deadlines::deadline_of;
use super::error::{RequestError, StateError};
use super::key::{Expiring, Key};
use super::rows;
use super::visibility::require_thawed;
use super::write::shown_key;
use crate::codec::stored::Lock;
use crate::types::{Action, Code, Condition, Failure, Index, LockName, LockTtl, Reply, Write};

impl Execution<'_> {
    pub fn acquire_lock(&mut self, name: &LockName, ttl: LockTtl) -> Result<Reply, RequestError> {
        self.require_lockable(name)?;
        if self.held_lock(name)?.is_some() {
            return Err(held(name));
        }
        let lock = Lock { fence: self.index(), reserved_ms: ttl.reserved_ms() };
        self.transaction.put(&Key::Lock(name.clone()), &lock);
        self.set_deadline(Expiring::Lock(name.clone()), Some(lock.reserved_ms))?;
        Ok(Reply::Done)
    }

    pub fn renew_lock(&mut self, name: &LockName, fence: Index) -> Result<Reply, RequestError> {
        self.require_lockable(name)?;
        let lock = self.require_holder(name, fence)?;
        self.set_deadline(Expiring::Lock(name.clone()), Some(lock.reserved_ms))?;
        Ok(Reply::Done)
    }

    pub fn release_lock(&mut self, name: &LockName, fence: Index) -> Result<Reply, RequestError> {
        self.require_holder(name, fence)?;
        self.remove_lock(name)?;
        Ok(Reply::Done)
    }

    pub(super) fn remove_lock(&mut self, name: &LockName) -> Result<(), StateError> {
        self.transaction.delete(&Key::Lock(name.clone()));
        self.set_deadline(Expiring::Lock(name.clone()), None)
    }

    /// Revokes every lock. The deadlines stay, because the holders do not know that yet.
    pub(super) fn revoke_locks(&mut self) -> Result<(), StateError> {
        let fence = self.index();
        for (name, lock) in rows::locks().all(&self.transaction)? {
            self.transaction.put(&Key::Lock(name), &Lock { fence, ..lock });
        }
        Ok(())
    }

    /// Whether a write is the guard of a lock's current holder.
    pub(super) fn is_valid_guard(&self, write: &Write) -> Result<bool, StateError> {
        match write {
            Write { action: Action::Check, condition: Condition::Version(fence), .. } => {
                Ok(self.held_lock(&lock_at(write))?.is_some_and(|lock| lock.fence == *fence))
            }
            _ => Ok(false),
        }
    }

    /// The lock with this name, unless it has expired. The row of an expired lock remains until
    /// garbage collection removes it.
    fn held_lock(&self, name: &LockName) -> Result<Option<Lock>, StateError> {
        match deadline_of(&self.transaction, &Expiring::Lock(name.clone()))? {
            Some(end) if !end.has_passed(self.time()) => self.find(&Key::Lock(name.clone())),
            _ => Ok(None),
        }
    }

    fn require_holder(&self, name: &LockName, fence: Index) -> Result<Lock, RequestError> {
        match self.held_lock(name)? {
            Some(lock) if lock.fence == fence => Ok(lock),
            _ => {
                let message = format!("{} is not held with fence {fence}", shown(name));
                let hint = "stop the work that needs the lock, and acquire it again";
                Err(Failure::new(Code::ConditionFailed, message).hint(hint).into())
            }
        }
    }

    /// Fails if the collection of a lock is missing or frozen. A mirror has no locks, because they
    /// would not exclude the holders at its source.
    fn require_lockable(&self, name: &LockName) -> Result<(), RequestError> {
        let layer = self.layer(self.collection(&name.collection)?.layer)?;
        Ok(require_thawed(&name.collection, &layer)?)
    }
}

fn lock_at(write: &Write) -> LockName {
    LockName { collection: write.collection.clone(), key: write.key.clone() }
}

fn held(name: &LockName) -> RequestError {
    Failure::new(Code::ConditionFailed, format!("{} is held", shown(name)))
        .hint("try again when its holder has released it")
        .into()
}

fn shown(name: &LockName) -> String {
    format!("the lock with {} of {}", shown_key(&name.key), name.collection)
}
