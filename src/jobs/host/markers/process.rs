//! The incarnation of this process, and what the process has seen in each store.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use ratoon_model::proto::internal::v1::{AdvanceIncarnation, Incarnation};
use ratoon_model::types::{Capability, Command, Failure, Instant};
use ratoon_store::cluster::incarnations;
use ratoon_store::read;
use twox_hash::XxHash3_64;

use super::NOTICE_TIME;
use crate::host::Host;

/// Lives as long as the process.
#[derive(Default)]
pub struct MarkerNotes {
    /// The incarnation of this process, and when it began.
    incarnation: AsyncMutex<Option<(Incarnation, Instant)>>,
    /// By the URL of the store, and the directory of the markers. Packs and backups may share a URL.
    stores: Mutex<BTreeMap<(String, String), Arc<StoreNotes>>>,
}

#[derive(Default)]
pub(super) struct StoreNotes {
    pub seen: Mutex<Seen>,
    /// The number of requests for a head that the stored heads have served. Its holder stores the
    /// next head.
    pub served: AsyncMutex<u64>,
}

#[derive(Clone, Default)]
pub(super) struct Seen {
    /// When the last listing began, if it has let this cluster go on.
    pub listed_at: Option<Instant>,
    /// When this process stored its first head.
    pub claimed_at: Option<Instant>,
    /// Whether a process that began before this one had left a head by then. It may still run.
    pub has_predecessor: bool,
    /// The number of requests for a head so far.
    pub requests: u64,
    /// A description of each copy that is marked in the store, by the id of its incarnation.
    pub copies: BTreeMap<u64, String>,
}

/// A copy of the cluster that has come to one of its stores.
pub struct SeenCopy {
    pub id: u64,
    pub description: String,
    pub url: String,
}

impl MarkerNotes {
    pub(super) fn of_store(&self, url: &str, directory: &str) -> Arc<StoreNotes> {
        self.stores.lock().entry((url.to_owned(), directory.to_owned())).or_default().clone()
    }

    /// The copies as of the last listing of each store, including the dismissed ones.
    pub fn copies(&self) -> Vec<SeenCopy> {
        let mut all = Vec::new();
        for ((url, _), store) in self.stores.lock().iter() {
            for (id, description) in store.seen.lock().copies.clone() {
                all.push(SeenCopy { id, description, url: url.clone() });
            }
        }
        all
    }

    /// Lets the process begin another incarnation.
    pub(super) async fn end_incarnation(&self) {
        *self.incarnation.lock().await = None;
    }
}

/// Forgets the copies in the stores that the cluster no longer uses.
pub fn retain_stores(host: &Arc<dyn Host>, is_used: impl Fn(&str) -> bool) {
    for ((url, _), store) in host.jobs().markers.stores.lock().iter() {
        if !is_used(url) {
            store.seen.lock().copies.clear();
        }
    }
}

/// The incarnation of this process and its start; recorded now if necessary. Returns `None` while
/// the cluster's feature level has no incarnations.
pub async fn incarnation(host: &Arc<dyn Host>) -> Result<Option<(Incarnation, Instant)>, Failure> {
    let mut own = host.jobs().markers.incarnation.lock().await;
    if own.is_none() && Capability::Incarnations.is_in(read::feature_level(&*host.state()?)?) {
        // The core has no random numbers, but two processes never read the same two clocks.
        let seed = format!("{:?} {}", host.local_time(), host.id());
        let id = XxHash3_64::oneshot(seed.as_bytes()).max(1);
        let begun = advance(host, AdvanceIncarnation { began_index: 0, id }).await?;
        *own = Some((begun, host.instant()));
    }
    Ok(*own)
}

pub(super) async fn advance(
    host: &Arc<dyn Host>,
    command: AdvanceIncarnation,
) -> Result<Incarnation, Failure> {
    host.note_job_proposal();
    host.commit(Command::from(command)).await?.response.decode()
}

/// If this process is a copy of a cluster with stores, waits until a running original has had the
/// time to stop it. For writers that have no store to look into.
pub async fn wait_for_original(host: &Arc<dyn Host>) -> Result<(), Failure> {
    if !incarnations::has_markers_before(&*host.state()?, u64::MAX)? {
        return Ok(());
    }
    if let Some((own, began_at)) = incarnation(host).await?
        && incarnations::has_markers_before(&*host.state()?, own.began_index)?
    {
        host.sleep(began_at + NOTICE_TIME - host.instant()).await;
    }
    Ok(())
}
