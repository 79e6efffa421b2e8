//! Retention holds for paginated reads: while such a read goes on, garbage collection keeps the
//! revision that it shows, however short the history of the collection is.
//!
//! A read goes on without a hold if the cluster does not grant one. It then fails only if its
//! revision is collected before its end.

use std::time::Duration;

use ratoon_api::types::{Code, CollectionName, Consistency, Failure, OpenHold, Revision};
use tokio::task::JoinHandle;

use super::Client;
use super::detached::detached;

/// TTL of a hold, after which the hold of a crashed reader expires.
const TTL_MS: u64 = 120_000;
const RENEWAL: Duration = Duration::from_secs(30);
/// A slow reader retains at most this much garbage.
const GROWTH_BYTES_MAX: u64 = 16 << 30;
/// Timeout for opening or closing a hold, which is best effort.
const CALL_MAX: Duration = Duration::from_secs(2);

/// Keeps a revision of a collection readable until it is closed or dropped.
#[derive(Default)]
pub(super) struct ReadHold(Option<Held>);

struct Held {
    client: Client,
    hold: u64,
    renewal: JoinHandle<()>,
}

impl ReadHold {
    /// Opens a retention hold at the revision that a read shows.
    ///
    /// # Errors
    ///
    /// [`Code::BelowGcHorizon`] if this revision has just been collected.
    pub(super) async fn open(
        client: &Client,
        collection: &CollectionName,
        revision: Revision,
    ) -> Result<ReadHold, Failure> {
        // Stale reads must work without a leader, and only a leader can grant a hold.
        if client.consistency != Consistency::Linearizable {
            return Ok(ReadHold(None));
        }
        let client = client.with_timeout(client.options.timeout.min(CALL_MAX));
        let request = OpenHold {
            collection: collection.clone(),
            revision,
            ttl_ms: TTL_MS,
            bytes_max: GROWTH_BYTES_MAX,
        };
        detached(ReadHold::request(client, request)).await
    }

    async fn request(client: Client, request: OpenHold) -> Result<ReadHold, Failure> {
        match client.open_hold(&request).await {
            Ok(opened) => {
                let renewal = tokio::spawn(renew(client.clone(), opened.hold));
                Ok(ReadHold(Some(Held { client, hold: opened.hold, renewal })))
            }
            Err(failure) if failure.code == Code::BelowGcHorizon => Err(failure),
            Err(_) => Ok(ReadHold(None)),
        }
    }

    pub(super) async fn close(mut self) {
        if let Some(held) = self.0.take() {
            // The task is lost only if the runtime is shutting down. The hold then expires.
            let _closed = tokio::spawn(held.close()).await;
        }
    }
}

impl Drop for ReadHold {
    fn drop(&mut self) {
        if let (Some(held), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(held.close());
        }
    }
}

impl Held {
    async fn close(self) {
        // If this fails, the hold expires.
        let _ignored = self.client.close_hold(self.hold).await;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

/// Renews a hold until it is released or has expired.
async fn renew(client: Client, hold: u64) {
    loop {
        tokio::time::sleep(RENEWAL).await;
        if let Err(failure) = client.renew_hold(hold, TTL_MS).await
            && failure.code == Code::HoldExpired
        {
            return;
        }
    }
}
