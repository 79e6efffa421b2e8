//! Notices another takeover of this cluster.
//!
//! ```text
//! original ──> A ──> C      C replaces A, and is no rival of it
//!     └──────> B            B is a rival of A and of C
//! ```
//!
//! A takeover has a *lineage*: its own epoch, and the epochs of all takeovers that its operator has
//! knowingly replaced. Any other takeover is a *rival*. Both sides have acknowledged writes, so no
//! rule can choose between them. Each records the other in its log and refuses writes
//! (`store/cluster/rivals.rs`), until an operator takes over once more from the side to keep.
//!
//! | they meet | by | which is trusted |
//! |---|---|---|
//! | at the address of an old node | the lineages in a notice and its response | with a proof of a common predecessor's secret |
//! | in an object store | their markers (`markers/`) | always: their writer could also delete the data |
//!
//! A stolen disk has the secret of a predecessor, too. So a rotation deletes the keys that verify proofs.

use std::collections::BTreeSet;
use std::sync::Arc;

use ratoon_api::objects::Objects;
use ratoon_model::proto::internal::v1::{Authority, RecordRival, TakeOver};
use ratoon_model::types::{ClusterId, Code, Command, Failure, Index};
use ratoon_store::read;

use super::Host;

/// The directory of the markers, beside a cluster's packs in an object store.
pub const EPOCHS: &str = "epochs";

/// Like `EPOCHS`, beside a backup. The URL of a backup does not name the cluster, so another
/// cluster may use it by mistake.
pub fn epochs_of_backup(cluster: ClusterId) -> String {
    format!("{EPOCHS}/{cluster}")
}

pub fn own_take_over(host: &Arc<dyn Host>) -> TakeOver {
    host.register().keyring.take_over.clone().unwrap_or_default()
}

/// Returns what a successor of this cluster needs to know: the keyring, the cluster secret, and the
/// API addresses.
pub fn authority_of(host: &Arc<dyn Host>) -> Result<Authority, Failure> {
    let keyring = host.register().keyring.clone();
    let secret = host.cluster_secret(&keyring)?.to_vec().into();
    let endpoints = read::nodes(&*host.state()?)?.into_iter().map(|node| node.addresses.api);
    Ok(Authority { keyring: Some((*keyring).clone()), secret, endpoints: endpoints.collect() })
}

/// Records each epoch in `epochs` that is a new rival. The caller must have evidence that these
/// takeovers have run.
pub async fn record_rivals(host: &Arc<dyn Host>, epochs: &[Index]) -> Result<(), Failure> {
    for &epoch in epochs {
        if own_take_over(host).is_new_rival(epoch) {
            host.commit(Command::from(RecordRival { epoch })).await?;
        }
    }
    Ok(())
}

/// Stops this cluster if one of the epochs, which a store has shown, is not in its lineage.
pub(super) async fn require_newest_epoch(
    host: &Arc<dyn Host>,
    mut epochs: BTreeSet<Index>,
) -> Result<(), Failure> {
    let own = own_take_over(host);
    epochs.retain(|epoch| *epoch != own.epoch && !own.includes(*epoch));
    let Some(&newest) = epochs.last() else { return Ok(()) };

    // Every takeover has replaced the original cluster.
    if own.epoch == 0 {
        host.end_replaced(newest);
    } else {
        record_rivals(host, &Vec::from_iter(epochs)).await?;
    }
    let message = format!("the cluster of epoch {newest} has taken over the object store");
    Err(Failure::new(Code::WrongCluster, message).hint("`ratoon status` shows what to do"))
}

/// The epochs of the takeovers that have used a store.
pub async fn marked_epochs(store: &dyn Objects, directory: &str) -> Result<Vec<Index>, Failure> {
    Ok(store.list(directory).await?.iter().filter_map(|name| name.parse().ok()).collect())
}
