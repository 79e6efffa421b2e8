//! Keeps packs for backups that lag, and adapts the destinations to a takeover.

use std::any::Any;
use std::sync::Arc;

use ratoon_jobs::conditions::HealthRules;
use ratoon_jobs::host::{Assignment, Host, JobKind, Priority, Runs, Service};
use ratoon_model::kv::View;
use ratoon_model::types::{ClusterTime, CommitTime, Failure};
use ratoon_store::error::StateError;
use ratoon_store::table::AnyTable;
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::hooks::{Event, Feature};

use super::messages::BackupRow;
use super::probe::{ProbeJob, Probes};
use super::{BackupJob, LogRetention};
use crate::tables::BACKUPS;

pub struct Hooks;

impl Feature for Hooks {
    fn tables(&self) -> &'static [&'static dyn AnyTable] {
        super::tables::ALL
    }

    fn react(&self, tx: &mut Transaction<'_>, event: Event<'_>) -> Result<(), StateError> {
        let Event::EpochBegun(epoch) = event else { return Ok(()) };
        for (url, row) in BACKUPS.scan().all(tx)? {
            if epoch.is_new_cluster {
                // The old cluster may still write them.
                BACKUPS.delete(tx, &url);
            } else {
                // The restore point that a prune writes still contains the prune request. Now that
                // request would delete the newer restore points of the old cluster.
                BACKUPS.put(tx, &url, &BackupRow { prune_requested: 0, ..row });
            }
        }
        Ok(())
    }

    fn copied_up_to(&self, view: &dyn View, now: CommitTime) -> Result<ClusterTime, StateError> {
        let current = super::list(view, now)?.into_iter().filter_map(|backup| {
            let progress = backup.progress.unwrap_or_default();
            let is_running = backup.every_ms > 0 || backup.requested > progress.served;
            is_running.then_some(ClusterTime::from_millis(progress.current_ms))
        });
        Ok(current.fold(now.monotonic, ClusterTime::min))
    }
}

const JOBS: &[JobKind] = &[
    JobKind::new(
        "log-retention",
        Priority::Normal,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(LogRetention::new(host))),
    ),
    JobKind::new(
        "destinations",
        Priority::Low,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(ProbeJob(host))),
    ),
    JobKind::new("backup", Priority::Low, JobKind::HUGE_STEP, Runs::OnLeader(destinations))
        .following_entries(),
];

impl Service for Hooks {
    fn jobs(&self) -> &'static [JobKind] {
        JOBS
    }

    fn new_notes(&self) -> Option<Box<dyn Any + Send + Sync>> {
        Some(Box::new(Probes::default()))
    }

    fn health_rules(&self) -> Option<&'static dyn HealthRules> {
        Some(&super::conditions::Rules)
    }
}

fn destinations(host: &Arc<dyn Host>) -> Result<Vec<Assignment>, Failure> {
    let assign =
        |(url, _): (String, _)| Assignment::new(url.clone(), |host| BackupJob::new(host, url));
    Ok(BACKUPS.scan().all(&*host.state()?)?.into_iter().map(assign).collect())
}
