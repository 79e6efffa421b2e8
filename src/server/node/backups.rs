//! Runs a `BackupWorker` for each destination while this node leads. Every node keeps the log entries that
//! the next backup needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use super::{Handle, background};
use crate::net::LogLimit;
use crate::objects::{Encrypted, Traffic};
use ratoon_core::backup::{BackupHost, BackupWorker, OpenParts};
use ratoon_core::files::Host;
use ratoon_core::limits::{MIB, PAGE_BYTES_MAX};
use ratoon_core::objects::Objects;
use ratoon_core::proto::internal::v1::LoggedEntry;
use ratoon_core::raft::{Input, LogStore, logged_entry};
use ratoon_core::state::{backups, read};
use ratoon_core::types::{Code, Consistency, Failure, Index};

const CHECK_EVERY: Duration = Duration::from_millis(500);
const SEGMENT_BYTES: u64 = 8 * MIB as u64;

struct Destination {
    handle: Handle,
    traffic: Arc<Traffic>,
}

fn unavailable(error: impl ToString) -> Failure {
    Failure::new(Code::Unavailable, error.to_string())
}

#[tonic::async_trait]
impl BackupHost for Destination {
    fn open(&self, url: &str, key: &[u8]) -> Result<Arc<dyn Objects>, Failure> {
        Ok(Arc::new(Encrypted::open(url, key, self.traffic.clone())?))
    }

    fn is_busy(&self) -> bool {
        self.handle.page_bytes() < PAGE_BYTES_MAX
    }

    fn take_written_bytes(&self) -> u64 {
        self.traffic.written_bytes.swap(0, Ordering::Relaxed)
    }

    fn entries(&self, after: Index, to: Index) -> Result<Option<Vec<LoggedEntry>>, Failure> {
        let log = &self.handle.shared.storage.log;
        let entries = log.entries(after + 1, to + 1, SEGMENT_BYTES);
        if log.start().index > after {
            return Ok(None);
        }
        entries
            .map_err(unavailable)?
            .iter()
            .map(|entry| logged_entry(entry).map(Some).map_err(unavailable))
            .collect()
    }

    async fn snapshot(&self) -> Result<OpenParts, Failure> {
        let applied = read::applied(&*self.handle.state()?)?;
        loop {
            // A build that was already running has an older state.
            let built = self.handle.create_snapshot().await?;
            if built.index >= applied {
                return self
                    .handle
                    .shared
                    .snapshots
                    .open_parts(built.id.parse().map_err(unavailable)?)
                    .map_err(unavailable);
            }
        }
    }
}

async fn work(destination: Destination, url: String) {
    let handle = destination.handle.clone();
    let (log, mut started) =
        (LogLimit::new(handle.shared.logger.clone(), 1), handle.shared.started.subscribe());
    let mut worker = BackupWorker::new(handle.packs(), Arc::new(destination), url.clone());
    // Otherwise a former leader would take the next request away from its successor.
    while handle.leads() {
        let (result, pause_ms) = worker.step().await;
        if let Err(failure) = result
            && let Some(logger) = log.admit(failure.code.as_str())
        {
            slog::warn!(logger, "a backup has failed"; "url" => &url, "error" => %failure);
        }
        let _or_due =
            tokio::time::timeout(Duration::from_millis(pause_ms), started.changed()).await;
    }
}

pub(super) async fn supervise(handle: Handle) {
    let mut workers: BTreeMap<String, (Arc<Traffic>, AbortOnDropHandle<()>)> = BTreeMap::new();
    loop {
        let listing = handle.inspect(Consistency::Stale { min_index: 0 }, |it| {
            Ok(backups::list(&*it.view, it.now)?)
        });
        let listed = listing.await;
        if let Ok(all) = &listed {
            let after = backups::needed_log(all, handle.shared.storage.log.start().index);
            handle.shared.inbox.put(Input::KeepLog { after }).await;
        }
        // A node that cannot read its state writes no backups.
        let mut all = listed.unwrap_or_default();
        all.retain(|_| handle.leads());
        workers.retain(|url, (_, task)| all.iter().any(|it| it.url == *url) && !task.is_finished());
        for backup in all {
            let (traffic, _) = workers.entry(backup.url).or_insert_with_key(|url| {
                let destination = Destination { handle: handle.clone(), traffic: Arc::default() };
                (destination.traffic.clone(), background::spawn(work(destination, url.clone())))
            });
            traffic.rate.store(backup.rate, Ordering::Relaxed);
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
