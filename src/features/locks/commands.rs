//! Commands on locks. `lib.rs` explains them.

use std::time::Duration;

use ratoon_model::proto::{DecodeError, collection_from, v1};
use ratoon_model::types::{LockName, LockTtl, Permission};
use ratoon_store::transaction::audit::{Audit, shortened};
use ratoon_store::transaction::plan::{Planned, Rules};

const HOLDER_BYTES_MAX: usize = 128;

pub fn acquire_lock(request: v1::AcquireLockRequest) -> Planned<v1::AcquireLockResponse> {
    let name = LockName::new(collection_from(request.collection)?, request.key)?;
    let rules = rules(Permission::Write, &name);
    if request.fence != 0 {
        // Neither a full disk nor a rate limit refuses a renewal, so neither can cost a holder its lock.
        return Ok(rules.call(move |tx| {
            crate::renew_lock(tx, &name, request.fence)?;
            Ok(v1::AcquireLockResponse { fence: request.fence, index: tx.index() })
        }));
    }

    let ttl = LockTtl::new(Duration::from_millis(request.ttl_ms))?;
    let holder = request.holder;
    if holder.len() > HOLDER_BYTES_MAX || holder.contains(char::is_control) {
        let problem =
            format!("a holder has at most {HOLDER_BYTES_MAX} bytes, and no control characters");
        return Err(DecodeError::refused(problem));
    }
    Ok(rules.stores_data().metered().call(move |tx| {
        let fence = crate::acquire_lock(tx, &name, ttl, holder)?;
        Ok(v1::AcquireLockResponse { fence, index: tx.index() })
    }))
}

pub fn release_lock(request: v1::ReleaseLockRequest) -> Planned<v1::ReleaseLockResponse> {
    let collection = collection_from(request.collection)?;
    let name = if request.force && request.key.is_empty() {
        LockName::all_of(collection)
    } else {
        LockName::new(collection, request.key)?
    };

    if request.force {
        let key = shortened(&name.key);
        let audit = Audit::data("break lock", format!("{} {key:?}", name.collection));
        let rules = rules(Permission::Own, &name).audit(audit);
        return Ok(rules.call(move |tx| {
            crate::break_lock(tx, &name)?;
            Ok(v1::ReleaseLockResponse { index: tx.index() })
        }));
    }
    let rules = rules(Permission::Write, &name);
    Ok(rules.call(move |tx| {
        crate::release_lock(tx, &name, request.fence)?;
        Ok(v1::ReleaseLockResponse { index: tx.index() })
    }))
}

fn rules(permission: Permission, name: &LockName) -> Rules {
    Rules::needs(permission, &name.collection.namespace).despite_protection()
}
