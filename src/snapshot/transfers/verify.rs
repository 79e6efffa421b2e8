//! Verifies a stored snapshot before it is handed to a state machine. It may have lain on the disk for long.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use ratoon_snapshot_proto::Instant;

use super::Transfers;
use crate::{Snapshot, StoreError};

/// How long a verification counts. Callers come back at least once a second to look for its result.
const VALID_FOR: Duration = Duration::from_secs(10);

/// Completes with the time at which the snapshot was found intact, or with the reason why it was not.
pub(super) type Verification = Shared<BoxFuture<'static, Result<Instant, String>>>;

impl Transfers {
    /// Reads every byte of a stored snapshot, and blocks meanwhile.
    ///
    /// # Errors
    ///
    /// The store fails, or the snapshot is corrupt. It then leaves the store, so that the next offer is pulled
    /// again.
    pub fn verify(&self, snapshot: &Snapshot) -> Result<(), StoreError> {
        let _working = self.begin_work()?;
        let id = snapshot.id();
        let Some(problem) = self.0.snapshots.verify(id, &|| true)?.problems.into_iter().next()
        else {
            return Ok(());
        };
        self.0.snapshots.set_aside(id, &problem)?;
        Err(StoreError::Corrupt { what: format!("snapshot {id}"), problem })
    }

    /// Returns the running or recent verification of a snapshot, or starts one.
    pub(super) fn verification(&self, snapshot: &Snapshot) -> Verification {
        let is_current = |verification: &Verification| match verification.peek() {
            Some(Ok(verified_at)) => self.now() - *verified_at <= VALID_FOR,
            Some(Err(_)) => false,
            None => true,
        };
        let mut verifications = self.0.verifications.lock();
        verifications.retain(|_, verification| is_current(verification));

        let start = || {
            let snapshot = snapshot.clone();
            let task = self.in_background(move |transfers| {
                let verified = transfers.verify(&snapshot);
                verified.map(|()| transfers.now()).map_err(|error| error.to_string())
            });
            let verification =
                task.map(|ended| ended.unwrap_or_else(|error| Err(error.to_string())));
            let verification = verification.boxed().shared();
            // So it also completes, and expires, if no caller comes back.
            self.0.runtime.spawn(verification.clone());
            verification
        };
        verifications.entry(snapshot.id()).or_insert_with(start).clone()
    }
}
