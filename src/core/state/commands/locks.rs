//! Commands on locks. `state/locks.rs` explains them.

use super::{Plan, Rules};
use crate::proto::{DecodeError, collection_from, v1};
use crate::types::{LockName, LockTtl, Permission};

pub fn acquire(request: v1::AcquireLockRequest) -> Result<Plan, DecodeError> {
    let name = LockName::new(collection_from(request.collection)?, request.key)?;
    let ttl = LockTtl::from_ms(request.ttl_ms)?;
    Ok(rules(&name)
        .stores_data()
        .metered()
        .call(move |execution| execution.acquire_lock(&name, ttl)))
}

/// Renews a lock. A renewal is refused neither for a full disk nor for its client's rate limit, so
/// neither can cost a holder its lock.
pub fn renew(request: v1::RenewLockRequest) -> Result<Plan, DecodeError> {
    let name = LockName::new(collection_from(request.collection)?, request.key)?;
    Ok(rules(&name).call(move |execution| execution.renew_lock(&name, request.fence)))
}

pub fn release(request: v1::ReleaseLockRequest) -> Result<Plan, DecodeError> {
    let name = LockName::new(collection_from(request.collection)?, request.key)?;
    Ok(rules(&name).call(move |execution| execution.release_lock(&name, request.fence)))
}

fn rules(name: &LockName) -> Rules {
    Rules::needs(Permission::Write, &name.collection.namespace).despite_protection()
}
