//! Detects split brain after disaster recovery: one cluster was taken over twice.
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
//! | in an object store | a marker for each epoch, or the manifest of a backup | always: its writer could also delete the data |
//!
//! A stolen disk has the secret of a predecessor, too. So a rotation deletes the keys that verify proofs.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use ratoon_api::objects::{Objects, PutMode};
use ratoon_files::state;
use ratoon_jobs::host::epochs::{EPOCHS, marked_epochs, own_take_over, record_rivals};
use ratoon_jobs::host::{Host, Job, JobStep, Place};
use ratoon_model::types::{ClusterId, Failure, Index, UnixTime};
use ratoon_store::read;

/// The pause between two listings is the age of the takeover divided by this. Listings cost money,
/// and rivals mostly begin during the same outage.
const AGE_PER_PAUSE: u32 = 1_000;
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_mins(10);

/// Like `EPOCHS`, beside a backup. The URL of a backup does not name the cluster, so another
/// cluster may use it by mistake.
pub fn epochs_of_backup(cluster: ClusterId) -> String {
    format!("{EPOCHS}/{cluster}")
}

/// Where the markers are in one store.
struct Markers {
    store: Arc<dyn Objects>,
    directory: String,
}

/// The leader's job that leaves its marker in every object store, and looks for the markers of
/// rivals.
pub struct RivalWatch(pub Arc<dyn Host>);

impl RivalWatch {
    /// Returns the stores of packs and of backups that can be opened.
    fn stores(&self) -> Result<Vec<Markers>, Failure> {
        let host = &self.0;
        let view = host.state()?;
        let (cluster, _) = read::cluster(&*view)?;
        let mut stores = Vec::new();
        for url in state::stores(&*view)?.used {
            let opened = host.objects(&Place::Store(ratoon_files::packs_url(&url, cluster)));
            stores.extend(opened.map(|store| Markers { store, directory: EPOCHS.to_owned() }));
        }
        for backup in ratoon_backups::list(&*view, host.now())? {
            let key = ratoon_backups::destination(&*view, &backup.url)?.key;
            let opened = host.destination(&backup.url, &key, Arc::default());
            stores.extend(
                opened.map(|store| Markers { store, directory: epochs_of_backup(cluster) }),
            );
        }
        Ok(stores)
    }

    async fn visit(
        &self,
        Markers { store, directory }: Markers,
        own: Index,
    ) -> Result<(), Failure> {
        let epochs = marked_epochs(&*store, &directory).await?;
        record_rivals(&self.0, &epochs).await?;
        if !epochs.contains(&own) {
            store.put(&format!("{directory}/{own}"), Vec::new(), PutMode::Overwrite).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Job for RivalWatch {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let own = own_take_over(&self.0);
        if own.lineage.is_none() {
            return Ok(JobStep::Finished);
        }
        let visits = self.stores()?.into_iter().map(|store| self.visit(store, own.epoch));
        // An old backup may be offline or read-only on purpose. The jobs that need a store report its failures.
        let _visited = join_all(visits).await;
        let age = self.0.now().unix - UnixTime::from_millis(own.unix_ms);
        Ok(JobStep::Idle { pause: (age / AGE_PER_PAUSE).clamp(PAUSE_MIN, PAUSE_MAX) })
    }
}
