//! Lets every follower prove that it could continue the backups, before it has to: it will lead just
//! when another node has failed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{Either, join_all, select};
use parking_lot::Mutex;
use ratoon_api::objects::PutMode;
use ratoon_jobs::host::{Host, Job, JobStep};
use ratoon_model::types::{Code, Failure, Instant, ShownDuration};

use super::ObjectSnapshotStore;
use super::messages::BackupRow;
use super::store::PROBES;
use super::writer::not_found;
use crate::tables::BACKUPS;

const PROBE_EVERY: Duration = Duration::from_mins(10);
const RETRY_EVERY: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(1);

/// The last probe of each scheduled destination, by URL. See `Service::new_notes`.
#[derive(Default)]
pub struct Probes(pub(super) Mutex<BTreeMap<String, Probed>>);

pub(super) struct Probed {
    pub failure: Option<Failure>,
    next_at: Instant,
}

pub struct ProbeJob(pub Arc<dyn Host>);

impl ProbeJob {
    /// Checks that this node finds the earlier backups, and can write and delete beside them.
    async fn probe(&self, url: &str, row: &BackupRow) -> Result<(), Failure> {
        let host = &self.0;
        let store = ObjectSnapshotStore(host.destination(url, &row.key, Arc::default())?);
        if store.manifest_numbers().await?.is_empty() {
            return Err(not_found(host, url));
        }
        let name = format!("{PROBES}/{}", host.id());
        store.0.put(&name, Vec::new(), PutMode::Overwrite).await?;
        store.0.delete(&name).await
    }

    async fn probe_in_time(&self, url: String, row: BackupRow) {
        let host = &self.0;
        let failure = match select(pin!(self.probe(&url, &row)), host.sleep(PROBE_TIMEOUT)).await {
            Either::Left((result, _)) => result.err(),
            Either::Right(_) => {
                let message =
                    format!("{url} has not answered for {}", ShownDuration(PROBE_TIMEOUT));
                Some(Failure::new(Code::StoreFailed, message))
            }
        };
        let next_at = host.instant() + if failure.is_some() { RETRY_EVERY } else { PROBE_EVERY };
        host.notes::<Probes>().0.lock().insert(url, Probed { failure, next_at });
    }
}

#[async_trait]
impl Job for ProbeJob {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = &self.0;
        // The leader's backups are its probes. A destination without a schedule may be offline on
        // purpose, and one without a manifest has nothing to find yet.
        let mut needed = BACKUPS.scan().all(&*host.state()?)?;
        needed.retain(|(_, row)| {
            let backup = row.status.clone().unwrap_or_default();
            !host.leads() && backup.every_ms > 0 && backup.progress.unwrap_or_default().manifest > 0
        });
        {
            let mut probes = host.notes::<Probes>().0.lock();
            probes.retain(|probed, _| needed.iter().any(|(url, _)| url == probed));
            needed.retain(|(url, _)| probes.get(url).is_none_or(|it| it.next_at <= host.instant()));
        }
        join_all(needed.into_iter().map(|(url, row)| self.probe_in_time(url, row))).await;
        Ok(JobStep::Idle { pause: PAUSE })
    }
}
