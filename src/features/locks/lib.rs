//! Distributed locks with fencing tokens. A lock is a row with a deadline, outside of all layers,
//! so nothing that copies or changes records ever sees it. `ratoon_api::types::LockTtl` explains
//! its times.
//!
//! The row belongs to the *name* of a collection, so a rename does not free it while its holder still
//! works. It is deleted when a client drops a collection of that name, and with its namespace or client.
//!
//! The *fence* of a holder is its fencing token. In a batch, a check for that version of the lock's
//! key is a *guard*: it passes while the lock is held with this fence.
//!
//! Mirrors do not copy locks. Two things keep a promotion safe:
//!
//! - A fenced source renews no locks, and reports for each collection when its last lock ends. Until
//!   then, the mirror has a lock with the empty key, which excludes all others of that collection.
//! - A fence is the index of the entry that acquired the lock, unless an earlier fence was higher. A
//!   promotion skips far beyond the last fence that the source has reported.

pub mod commands;
pub mod hooks;
pub mod list;
pub mod tables;

pub use list::list_locks;

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::limits::{LOCK_TTL_MAX, LOCKS_OF_CLIENT_MAX};
use ratoon_model::types::{
    Action, Code, CollectionName, CommitTime, Condition, Failure, LockName, LockTtl, Name,
    RunningTime, Scope, ShownDuration, UnixTime, Write,
};
use ratoon_store::deadlines::{self, deadline_of};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::table::Scan;
use ratoon_store::transaction::{Transaction, permissions};
use ratoon_store::visibility::require_thawed;
use ratoon_store::write::shown_key;

use crate::tables::{LOCK_COUNTS, LOCKS, Lock, LockCount, LockKey, key_of, name_of};

/// The fence of a lock that nobody can renew.
const REVOKED: u64 = 0;
/// More fences than a former source, or a lost cluster, can have issued unnoticed.
const FENCES_SKIPPED: u64 = 1 << 32;
/// The highest fence that another cluster may report. All later ones still fit a JSON number.
const REPORTED_FENCE_MAX: u64 = 1 << 52;

/// When a lock is free; None if it is free now. The row of an expired lock remains until garbage
/// collection removes it.
pub fn held_until(
    view: &dyn View,
    name: &LockName,
    now: CommitTime,
) -> Result<Option<RunningTime>, StateError> {
    Ok(deadline_of(view, &LOCKS.expiring(&key_of(name)))?.filter(|end| !end.has_passed(now)))
}

/// The time until all locks of a collection are free, unless they are renewed.
pub fn longest_lock(
    view: &dyn View,
    collection: &CollectionName,
    now: CommitTime,
) -> Result<Option<Duration>, StateError> {
    let mut longest = None;
    for row in LOCKS.with_prefix(collection).rows(view) {
        let name = name_of(row?.0);
        let left = held_until(view, &name, now)?.map(|end| left(end, now));
        longest = longest.max(left);
    }
    Ok(longest)
}

pub fn acquire_lock(
    tx: &mut Transaction<'_>,
    name: &LockName,
    ttl: LockTtl,
    holder: String,
) -> Result<u64, RequestError> {
    require_lockable(tx, name)?;
    require_no_former_holders(tx, &name.collection)?;
    if let Some(lock) = held_lock(tx, name)? {
        let mut message = format!("{} is held", shown(name));
        if !lock.client.is_empty() {
            message += &format!(" by the client {}", lock.client);
        }
        let hint = "try again when its holder has released it";
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    }

    // The row of an expired lock still counts for its client.
    remove_lock(tx, name)?;
    let client = tx.client_name().to_owned();
    if count_locks(tx, &client, 1)? > LOCKS_OF_CLIENT_MAX {
        let message = format!("the client has its limit of {LOCKS_OF_CLIENT_MAX} locks");
        return Err(Failure::new(Code::LimitReached, message).into());
    }

    let fence = tx.index().max(tx.state.counters.last_fence + 1);
    tx.state.counters.last_fence = fence;
    let lock = Lock {
        fence,
        reserved_ms: milliseconds(ttl.reserved_for()),
        client,
        holder,
        acquired_at: UnixTime::ZERO,
    };
    put_lock(tx, name, lock)?;
    Ok(fence)
}

pub fn renew_lock(
    tx: &mut Transaction<'_>,
    name: &LockName,
    fence: u64,
) -> Result<(), RequestError> {
    require_lockable(tx, name)?;
    let lock = require_holder(tx, name, fence)?;
    deadlines::set_deadline(
        tx,
        LOCKS.expiring(&key_of(name)),
        Some(Duration::from_millis(lock.reserved_ms)),
    )?;
    Ok(())
}

pub fn release_lock(
    tx: &mut Transaction<'_>,
    name: &LockName,
    fence: u64,
) -> Result<(), RequestError> {
    require_holder(tx, name, fence)?;
    remove_lock(tx, name)?;
    Ok(())
}

/// Frees a lock at once. Its holder learns that at its next renewal or guarded write.
pub fn break_lock(tx: &mut Transaction<'_>, name: &LockName) -> Result<(), RequestError> {
    if held_lock(tx, name)?.is_none() {
        let message = format!("{} is not held", shown(name));
        let hint = format!("`ratoon lock list {}` shows its locks", name.collection);
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    }
    remove_lock(tx, name)?;
    Ok(())
}

pub fn remove_lock(tx: &mut Transaction<'_>, name: &LockName) -> Result<(), StateError> {
    let Some(lock) = LOCKS.get(tx, &key_of(name))? else { return Ok(()) };
    count_locks(tx, &lock.client, -1)?;
    LOCKS.delete(tx, &key_of(name));
    deadlines::set_deadline(tx, LOCKS.expiring(&key_of(name)), None)
}

pub fn remove_locks_in(tx: &mut Transaction<'_>, scope: &Scope) -> Result<(), StateError> {
    for (key, _) in LOCKS.in_scope(scope).all(tx)? {
        remove_lock(tx, &name_of(key))?;
    }
    Ok(())
}

pub fn remove_locks_of(tx: &mut Transaction<'_>, client: &Name) -> Result<(), StateError> {
    for (key, lock) in LOCKS.scan().all(tx)? {
        if lock.client == client.as_str() {
            remove_lock(tx, &name_of(key))?;
        }
    }
    Ok(())
}

/// Takes over these locks from another cluster, whose last known fence is given. Locks from before
/// are revoked, but their deadlines stay, because the holders do not know that yet.
pub fn succeed_locks(
    tx: &mut Transaction<'_>,
    locks: Scan<LockKey, Lock>,
    last_fence: u64,
) -> Result<(), StateError> {
    for (key, lock) in locks.all(tx)? {
        LOCKS.put(tx, &key, &Lock { fence: REVOKED, ..lock });
    }

    let counters = &mut tx.state.counters;
    let skipped_to = last_fence.min(REPORTED_FENCE_MAX) + FENCES_SKIPPED;
    counters.last_fence = counters.last_fence.max(skipped_to);
    Ok(())
}

/// Grants no lock of a mirrored collection until the holders at its source have given up.
pub fn await_former_holders(
    tx: &mut Transaction<'_>,
    collection: CollectionName,
    left: Duration,
) -> Result<(), StateError> {
    let longest = LockTtl::new(LOCK_TTL_MAX).expect("the limit is a valid TTL");
    let left = left.min(longest.reserved_for());
    let lock = Lock { fence: REVOKED, reserved_ms: milliseconds(left), ..Lock::default() };
    put_lock(tx, &LockName::all_of(collection), lock)
}

/// Whether a write is the guard of a lock's current holder.
pub fn is_valid_guard(tx: &Transaction<'_>, write: &Write) -> Result<bool, StateError> {
    let Write { action: Action::Check, condition: Condition::Version(fence), .. } = write else {
        return Ok(false);
    };
    let name = LockName { collection: write.collection.clone(), key: write.key.clone() };
    Ok(lock_with_fence(tx, &name, *fence)?.is_some())
}

fn put_lock(tx: &mut Transaction<'_>, name: &LockName, lock: Lock) -> Result<(), StateError> {
    let lock = Lock { acquired_at: tx.time().unix, ..lock };
    LOCKS.put(tx, &key_of(name), &lock);
    deadlines::set_deadline(
        tx,
        LOCKS.expiring(&key_of(name)),
        Some(Duration::from_millis(lock.reserved_ms)),
    )
}

/// Adds to the number of a client's locks, and returns it. The locks of nodes are not counted.
fn count_locks(tx: &mut Transaction<'_>, client: &str, more: i64) -> Result<u64, StateError> {
    let Ok(client) = Name::parse("client", client) else { return Ok(0) };
    let LockCount(count) = LOCK_COUNTS.get(tx, &client)?.unwrap_or_default();
    let count = count.saturating_add_signed(more);
    if count == 0 {
        LOCK_COUNTS.delete(tx, &client);
    } else {
        LOCK_COUNTS.put(tx, &client, &LockCount(count));
    }
    Ok(count)
}

fn held_lock(tx: &Transaction<'_>, name: &LockName) -> Result<Option<Lock>, StateError> {
    match held_until(tx, name, tx.time())? {
        Some(_) => LOCKS.get(tx, &key_of(name)),
        None => Ok(None),
    }
}

fn lock_with_fence(
    tx: &Transaction<'_>,
    name: &LockName,
    fence: u64,
) -> Result<Option<Lock>, StateError> {
    Ok(held_lock(tx, name)?.filter(|lock| lock.fence == fence && fence != REVOKED))
}

/// Fences are no secret, so this also checks the client.
fn require_holder(tx: &Transaction<'_>, name: &LockName, fence: u64) -> Result<Lock, RequestError> {
    let Some(lock) = lock_with_fence(tx, name, fence)? else {
        let message = format!("{} is not held with fence {fence}", shown(name));
        let hint = "stop the work that needs the lock, and acquire it again";
        return Err(Failure::new(Code::ConditionFailed, message).hint(hint).into());
    };
    permissions::require_creator_or_owner(tx, &lock.client, &name.collection.namespace)?;
    Ok(lock)
}

/// Fails if the collection of a lock is missing or frozen. A mirror grants no locks, because they
/// would not exclude the holders at its source.
fn require_lockable(tx: &Transaction<'_>, name: &LockName) -> Result<(), RequestError> {
    let layer = tx.layer(tx.collection(&name.collection)?.layer)?;
    Ok(require_thawed(&name.collection, &layer)?)
}

fn require_no_former_holders(
    tx: &Transaction<'_>,
    collection: &CollectionName,
) -> Result<(), RequestError> {
    let all = LockName::all_of(collection.clone());
    let Some(end) = held_until(tx, &all, tx.time())? else { return Ok(()) };

    let left = ShownDuration(left(end, tx.time()));
    let message = format!("locks of {collection} are held at its former source for {left}");
    let hint = format!("wait, or stop their holders and run `ratoon lock break {collection}`");
    Err(Failure::new(Code::ConditionFailed, message).hint(hint).into())
}

fn left(end: RunningTime, now: CommitTime) -> Duration {
    end.unix_at(now) - now.unix
}

fn shown(name: &LockName) -> String {
    format!("the lock with {} of {}", shown_key(&name.key), name.collection)
}
