//! What the holder of a lock and the cluster must agree on: its name and its timing.
//!
//! ```text
//! renewal sent           holder gives up     cluster frees the lock
//!      |---- ttl ----|-- grace --|-- clock skew --|
//! ```
//!
//! The holder counts from when it sent a renewal, and the cluster from when it proposed that
//! renewal, which is later. So the holder gives up first, even if the cluster's clock follows a
//! machine that is ahead.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::{
    Action, Code, CollectionName, Failure, Index, ShownDuration, Write, escape, validate_key,
};
use crate::limits::{CLOCK_SKEW_MS_MAX, LOCK_TTL_MAX};
use crate::parse::milliseconds;
use crate::v1;

/// Shortest time to live of a lock.
const LOCK_TTL_MIN: Duration = Duration::from_secs(1);
/// Grace period: a holder keeps its lock this long beyond the time to live, which is enough for
/// an election.
const LOCK_GRACE: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LockName {
    pub collection: CollectionName,
    pub key: Bytes,
}

/// A valid time to live of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockTtl(Duration);

impl LockName {
    pub fn new(collection: CollectionName, key: Bytes) -> Result<LockName, Failure> {
        validate_key(&key)?;
        Ok(LockName { collection, key })
    }

    /// The name with the empty key, which stands for all locks of a collection.
    pub fn all_of(collection: CollectionName) -> LockName {
        LockName { collection, key: Bytes::new() }
    }

    /// A write that changes nothing, and fails unless the lock is held with this fencing token.
    pub fn guard(&self, fence: Index) -> Write {
        Write::new(&self.collection, self.key.clone(), Action::Check).if_version(fence)
    }

    pub fn acquire_request(&self, ttl: LockTtl) -> v1::AcquireLockRequest {
        let collection = Some((&self.collection).into());
        let key = self.key.clone();
        v1::AcquireLockRequest {
            collection,
            key,
            ttl_ms: milliseconds(ttl.0),
            ..Default::default()
        }
    }

    pub fn renew_request(&self, fence: Index) -> v1::AcquireLockRequest {
        let collection = Some((&self.collection).into());
        v1::AcquireLockRequest { collection, key: self.key.clone(), fence, ..Default::default() }
    }

    pub fn release_request(&self, fence: Index) -> v1::ReleaseLockRequest {
        let collection = Some((&self.collection).into());
        v1::ReleaseLockRequest { collection, key: self.key.clone(), fence, ..Default::default() }
    }

    pub fn break_request(&self) -> v1::ReleaseLockRequest {
        v1::ReleaseLockRequest { force: true, ..self.release_request(0) }
    }
}

impl fmt::Display for LockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.collection, escape(&self.key))
    }
}

impl LockTtl {
    pub fn new(ttl: Duration) -> Result<LockTtl, Failure> {
        // The cluster knows only whole milliseconds.
        let ttl = Duration::from_millis(milliseconds(ttl));
        if (LOCK_TTL_MIN..=LOCK_TTL_MAX).contains(&ttl) {
            return Ok(LockTtl(ttl));
        }
        let shortest = ShownDuration(LOCK_TTL_MIN);
        let longest = ShownDuration(LOCK_TTL_MAX);
        let message = format!("the ttl of a lock is between {shortest} and {longest}");
        Err(Failure::new(Code::InvalidArgument, message).hint("renew a lock to hold it longer"))
    }

    pub fn get(self) -> Duration {
        self.0
    }

    /// How long the holder may rely on a renewal.
    pub fn held_for(self) -> Duration {
        self.0 + LOCK_GRACE
    }

    /// How long after a renewal the cluster refuses to give the lock to another client.
    pub fn reserved_for(self) -> Duration {
        self.held_for() + Duration::from_millis(CLOCK_SKEW_MS_MAX)
    }
}
