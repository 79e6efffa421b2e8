//! How jobs notice another takeover of their cluster, in the object stores that both use. The feature
//! `recovery` explains rivals.

use std::sync::Arc;

use ratoon_api::objects::Objects;
use ratoon_model::proto::internal::v1::{Authority, RecordRival, TakeOver};
use ratoon_model::types::{Command, Failure, Index};
use ratoon_store::read;

use super::Host;

/// The directory of the markers of takeovers, beside a cluster's packs in an object store.
pub const EPOCHS: &str = "epochs";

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

/// The epochs of the takeovers that have used a store.
pub async fn marked_epochs(store: &dyn Objects, directory: &str) -> Result<Vec<Index>, Failure> {
    Ok(store.list(directory).await?.iter().filter_map(|name| name.parse().ok()).collect())
}
