//! The supervisor: decides which background jobs a node runs, and starts and stops them.
//!
//! | job | runs on | is in |
//! |---|---|---|
//! | health, chain, self-check, own-files, repair | every node | `integrity` |
//! | ranges | every node | `ranges` |
//! | packs, stores | every node | `files` |
//! | log-retention | every node | `backups` |
//! | conditions | every node | `conditions.rs` |
//! | collector | the leader | `collector.rs` |
//! | scrub | the leader | `integrity` |
//! | take-over, rivals | the leader, after a takeover | `recovery` |
//! | backup | the leader, for each destination | `backups` |
//! | replication | the leader, for each fetch and mirror, and each mirror that it pushes | `mirrors` |
//! | push | the node that a client has asked, while that client waits | `mirrors` |

mod collector;
mod conditions;
mod pacer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::{Either, select};
use ratoon_model::types::Failure;

use self::collector::Collector;
use self::conditions::ConditionWatch;
use crate::features::backups::{self, BackupJob, LogRetention};
use crate::features::files::{StoreProbes, Upkeep};
use crate::features::integrity::{ChainVote, HealthReport, OwnFiles, Repair, Scrubber, SelfCheck};
use crate::features::mirrors::{self, Fetch, PushedMirror};
use crate::features::recovery::{Announcer, RivalWatch};
use crate::host::{Host, Job, JobId, Supervised, Task};
use crate::ranges::RangePull;

/// Interval of the check whether this node leads.
const CHECK_MS: u64 = 250;
/// A leader lists its destinations and replications this often, and whenever an entry has started
/// work.
const LISTING_MS: u64 = 5_000;

const ON_EVERY_NODE: [JobId; 10] = [
    JobId::Health,
    JobId::Chain,
    JobId::SelfCheck,
    JobId::OwnFiles,
    JobId::Repair,
    JobId::Ranges,
    JobId::Packs,
    JobId::Stores,
    JobId::LogRetention,
    JobId::Conditions,
];

/// Runs the jobs of a node. They are cancelled when this future is dropped.
pub async fn supervise(host: Arc<dyn Host>) {
    let _on_every_node: Vec<_> = ON_EVERY_NODE.iter().filter_map(|id| start(&host, id)).collect();
    let mut of_leader = LeaderJobs::default();
    loop {
        let started = host.jobs().started.next();
        of_leader.update(&host);
        // The meter averages between its calls, so it needs regular ones.
        host.is_busy();
        if let Either::Left(_) = select(started, host.sleep(CHECK_MS)).await {
            of_leader.listing_due_ms = 0;
        }
    }
}

#[derive(Default)]
struct LeaderJobs {
    running: BTreeMap<JobId, Option<Task<()>>>,
    listing_due_ms: u64,
}

impl LeaderJobs {
    fn update(&mut self, host: &Arc<dyn Host>) {
        if !host.leads() {
            *self = LeaderJobs::default();
            return;
        }
        if host.elapsed_ms() < self.listing_due_ms {
            return;
        }
        let mut wanted = BTreeSet::from([JobId::Collector, JobId::Scrub]);
        if host.live().register().keyring.take_over.is_some() {
            wanted.extend([JobId::TakeOver, JobId::Rivals]);
        }
        match listed_jobs(host) {
            Ok(listed) => {
                wanted.extend(listed);
                self.listing_due_ms = host.elapsed_ms() + LISTING_MS;
            }
            // The running jobs hit the same failure, and show it. The next check lists again.
            Err(_) => wanted.extend(self.running.keys().cloned()),
        }
        self.running.retain(|id, _| wanted.contains(id));
        for id in wanted {
            self.running.entry(id).or_insert_with_key(|id| start(host, id));
        }
    }
}

/// The jobs for which the state has a row.
fn listed_jobs(host: &Arc<dyn Host>) -> Result<Vec<JobId>, Failure> {
    let view = host.state()?;
    let destinations = backups::list(&*view, host.now())?.into_iter();
    let backups = destinations.map(|backup| JobId::Backup { url: backup.url });
    let fetched = mirrors::active_replications(&*view)?.into_iter().map(JobId::Replication);
    let pushed = mirrors::pushed_mirrors(&*view)?
        .into_iter()
        .map(|(target, started_index)| JobId::PushedMirror { target, started_index });
    Ok(backups.chain(fetched).chain(pushed).collect())
}

/// Starts a job. Returns `None` for the kinds of job that only a client starts.
fn start(host: &Arc<dyn Host>, id: &JobId) -> Option<Task<()>> {
    let own = host.clone();
    Some(match id {
        JobId::Health => spawn(host, id, HealthReport::new(own)),
        JobId::Chain => spawn(host, id, ChainVote::new(own)),
        JobId::SelfCheck => spawn(host, id, SelfCheck::new(own)),
        JobId::OwnFiles => spawn(host, id, OwnFiles(own)),
        JobId::Repair => spawn(host, id, Repair::new(own)),
        JobId::Ranges => spawn(host, id, RangePull::new(own)),
        JobId::Packs => spawn(host, id, Upkeep::new(own)),
        JobId::Stores => spawn(host, id, StoreProbes::new(own)),
        JobId::LogRetention => spawn(host, id, LogRetention::new(own)),
        JobId::Conditions => spawn(host, id, ConditionWatch::new(own)),
        JobId::Collector => spawn(host, id, Collector::new(own)),
        JobId::Scrub => spawn(host, id, Scrubber::new(own)),
        JobId::TakeOver => spawn(host, id, Announcer::new(own)),
        JobId::Rivals => spawn(host, id, RivalWatch(own)),
        JobId::Backup { url } => spawn(host, id, BackupJob::new(own, url.clone())),
        JobId::Replication(scope) => spawn(host, id, Fetch::new(own, scope.clone())),
        JobId::PushedMirror { target, started_index } => {
            spawn(host, id, PushedMirror::new(own, target.clone(), *started_index))
        }
        JobId::Push { .. } => return None,
    })
}

fn spawn(host: &Arc<dyn Host>, id: &JobId, job: impl Job + 'static) -> Task<()> {
    let supervised = Supervised::new(host.clone(), id.clone(), job);
    host.spawn(id.priority(), async move {
        supervised.run().await;
        Ok(())
    })
}
