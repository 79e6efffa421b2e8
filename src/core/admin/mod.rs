//! What a node decides for administrators and for joining machines, before anything is in the log:
//! authentication, certificates, enrollment, membership changes, leadership transfer, and upgrades.
//!
//! It does no cryptography. Where a step needs keys, the caller passes a function.

mod certificates;
mod clients;
mod enrollment;
mod node_changes;
pub mod upgrade;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};

pub use certificates::{CertificateCache, issuing_keyring, issuing_time, rotate_authority};
pub use clients::{
    Credentials, authenticate, authenticate_bearer, confirm_denial, enroll_client,
    refuse_lasting_access, register_administrator,
};
pub use enrollment::{Enrolled, Enrollment, NewToken, TokenFacts, create_token, enroll, readmit};
pub use node_changes::{change_membership, hand_over, remove_node, successor, transfer_leader};
pub use upgrade::finalize_upgrade;

use ratoon_jobs::host::Host;

/// Runs `work`. Returns `None`, and drops the work, if it times out.
pub async fn within<T>(
    host: &Arc<dyn Host>,
    timeout: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), host.sleep(timeout)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}
