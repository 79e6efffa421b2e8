//! Locks on a replica.

use std::time::Duration;

use ratoon_model::proto::v1;

use crate::*;

impl Replica {
    /// Acquires a lock as a node, and returns its fence.
    pub fn acquire(&mut self, name: &LockName) -> Result<u64, Failure> {
        Ok(self.run(acquire_lock(name))?.decode::<v1::AcquireLockResponse>()?.fence)
    }
}

pub fn lock_name(of: &str, key: &str) -> LockName {
    LockName::new(collection(of), key.to_owned().into()).unwrap()
}

/// The command that acquires a lock with a TTL of one second.
pub fn acquire_lock(name: &LockName) -> Command {
    name.acquire_request(LockTtl::new(Duration::from_secs(1)).unwrap()).into()
}
