//! Verifies a stored snapshot in the background, before it is handed to a state machine. It may have
//! lain on the disk for long.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};

use super::Transfers;
use crate::{DiskSnapshotStore, Instant, SnapshotId, SnapshotStore, StoreError};

/// How long a verification counts. Callers come back at least once a second to look for its result.
const VALID_FOR: Duration = Duration::from_secs(10);

/// Completes with the time at which the snapshot was found intact, or with the reason why it was not.
pub(super) type Verification = Shared<BoxFuture<'static, Result<Instant, String>>>;

impl Transfers {
    /// Returns the running or recent verification of a snapshot, or starts one. A snapshot that is
    /// corrupt leaves the store, so the next offer pulls it again.
    pub(super) fn verification(&self, id: SnapshotId) -> Verification {
        let clock = self.0.clock;
        let is_current = |verification: &Verification| match verification.peek() {
            Some(Ok(verified_at)) => clock.now().instant - *verified_at <= VALID_FOR,
            Some(Err(_)) => false,
            None => true,
        };
        let mut verifications = self.0.verifications.lock();
        verifications.retain(|_, verification| is_current(verification));

        let start = || {
            let store = Arc::clone(&self.0.store);
            let task = self.0.runtime.spawn_blocking(move || {
                let verified = verify_or_quarantine(&store, id);
                verified.map(|()| clock.now().instant).map_err(|error| error.to_string())
            });
            let verification =
                task.map(|ended| ended.unwrap_or_else(|error| Err(error.to_string())));
            let verification = verification.boxed().shared();
            // So it also completes, and expires, if no caller comes back.
            self.0.runtime.spawn(verification.clone());
            verification
        };
        verifications.entry(id).or_insert_with(start).clone()
    }

    /// Whether a stored snapshot has just been found intact. It never waits.
    #[cfg(feature = "raft-rs")]
    pub(crate) fn is_verified(&self, id: SnapshotId) -> bool {
        matches!(self.verification(id).peek(), Some(Ok(_)))
    }
}

/// Reads every byte of a stored snapshot.
pub(super) fn verify_or_quarantine(
    store: &DiskSnapshotStore,
    id: SnapshotId,
) -> Result<(), StoreError> {
    let Some(problem) = store.verify(id, &|| true)?.problems.into_iter().next() else {
        return Ok(());
    };
    store.set_aside(id, &problem)?;
    Err(StoreError::Corrupt { what: format!("snapshot {id}"), problem })
}
