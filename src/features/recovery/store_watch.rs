//! The job that looks for other histories of this cluster in its object stores, even while nothing
//! is written there. `jobs/host/markers` explains the markers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ratoon_api::backoff::Backoff;
use ratoon_backups::ObjectSnapshotStore;
use ratoon_backups::tables::BACKUPS;
use ratoon_files::Packs;
use ratoon_jobs::host::markers::{self, LISTING_INTERVAL};
use ratoon_jobs::host::{Host, Job, JobStep, Priority, Task};
use ratoon_model::types::{Failure, Index};
use ratoon_store::cluster::incarnations;
use ratoon_watches::tables::SLOTS;

const PAUSE: Duration = Duration::from_secs(1);
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(100);

pub struct StoreWatch {
    host: Arc<dyn Host>,
    /// Each store has a task of its own, so that one that hangs delays no other.
    watchers: BTreeMap<Watched, Task<()>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Watched {
    Packs { url: String },
    Backups { url: String, key: Vec<u8> },
}

impl StoreWatch {
    pub fn new(host: Arc<dyn Host>) -> StoreWatch {
        StoreWatch { host, watchers: BTreeMap::new() }
    }

    fn stores(&self) -> Result<Vec<Watched>, Failure> {
        let view = self.host.state()?;
        let of_packs = ratoon_files::stores(&*view)?.used.into_iter();
        let mut stores: Vec<Watched> = of_packs.map(|url| Watched::Packs { url }).collect();
        for (url, row) in BACKUPS.scan().all(&*view)? {
            stores.push(Watched::Backups { url, key: row.key.to_vec() });
        }
        Ok(stores)
    }

    /// Whether a mirror may rely on this cluster's history, now or from before this start.
    fn has_followers(&self) -> Result<bool, Failure> {
        let view = self.host.state()?;
        let has_incarnation = incarnations::newest_at(&*view, Index::MAX)? != 0;
        Ok(has_incarnation || SLOTS.scan().first(&*view)?.is_some())
    }
}

#[async_trait]
impl Job for StoreWatch {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let stores = self.stores()?;
        self.watchers.retain(|store, _| stores.contains(store));
        markers::retain_stores(&self.host, |url| stores.iter().any(|it| it.url() == url));
        for store in stores {
            let host = self.host.clone();
            let start = || self.host.spawn(Priority::Normal, watch(host, store.clone()));
            self.watchers.entry(store.clone()).or_insert_with(start);
        }

        if self.host.leads() && self.has_followers()? {
            markers::incarnation(&self.host).await?;
        }
        Ok(JobStep::Idle { pause: PAUSE })
    }
}

impl Watched {
    fn url(&self) -> &str {
        let (Watched::Packs { url } | Watched::Backups { url, .. }) = self;
        url
    }
}

/// Visits a store regularly while this node leads, and otherwise until this process has a head there.
async fn watch(host: Arc<dyn Host>, watched: Watched) -> Result<(), Failure> {
    let (store, backups) = loop {
        let opened = match &watched {
            Watched::Packs { url } => Packs::new(host.clone()).shared(url).map(|it| (it, None)),
            Watched::Backups { url, key } => host
                .destination(url, key, Arc::default())
                .map(ObjectSnapshotStore)
                .and_then(|backups| Ok((backups.shared(&host, url)?, Some(backups)))),
        };
        match opened {
            Ok(opened) => break opened,
            Err(_) => host.sleep(LISTING_INTERVAL).await,
        }
    };

    let mut has_head = false;
    let mut backoff = Backoff::new(FIRST_RETRY_PAUSE, LISTING_INTERVAL);
    loop {
        // Leave nothing among the backups of another cluster, or where a volume is not mounted.
        let may_begin = async {
            let Some(backups) = &backups else { return Ok(true) };
            Ok(has_backed_up(&host, watched.url())?
                && !backups.manifest_numbers().await?.is_empty())
        };
        let mut pause = LISTING_INTERVAL;
        if host.leads() || !has_head {
            // An old backup may be offline on purpose. The jobs that need a store report its failures.
            has_head |= store.visit(may_begin).await == Ok(true);
            if !has_head {
                pause = backoff.next_pause();
            }
        }
        host.sleep(pause).await;
    }
}

/// Whether this cluster has recorded a manifest at a destination.
fn has_backed_up(host: &Arc<dyn Host>, url: &str) -> Result<bool, Failure> {
    let row = BACKUPS.get(&*host.state()?, &url.to_owned())?.unwrap_or_default();
    Ok(row.status.unwrap_or_default().progress.is_some_and(|progress| progress.manifest > 0))
}
