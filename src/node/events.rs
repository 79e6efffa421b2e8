//! Gives the other nodes a copy of this node's latest events, so that the events survive it. Nothing
//! is sent while nothing happens.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ratoon_model::types::{NodeId, Retry};

use super::calls;
use super::shared::Shared;

const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Serves all peers concurrently, because one that hangs must not delay the others.
pub(super) async fn share(shared: Arc<Shared>) {
    let mut served = BTreeSet::from([shared.id()]);
    let mut serving = FuturesUnordered::new();
    loop {
        for (peer, _) in shared.addresses.all() {
            if served.insert(peer) {
                serving.push(share_with(&shared, peer));
            }
        }
        tokio::select! {
            Some(removed) = serving.next() => {
                served.remove(&removed);
            }
            () = tokio::time::sleep(CHECK_EVERY) => {}
        }
    }
}

/// Keeps the copy of one peer up to date. Returns the peer once it has left the cluster.
async fn share_with(shared: &Shared, peer: NodeId) -> NodeId {
    let mut delivered = Vec::new();
    while shared.addresses.all().iter().any(|(node, _)| *node == peer) {
        let latest = shared.jobs.conditions.events().latest();
        if latest != delivered {
            match calls::send_events(shared, peer, latest.clone()).await {
                Err(failure) if failure.retry != Retry::Never => {}
                // A peer that has refused these events would refuse them again.
                Ok(()) | Err(_) => delivered = latest,
            }
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
    peer
}
