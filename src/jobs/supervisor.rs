//! The supervisor: starts and stops the background jobs of a node and of its features.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use ratoon_model::types::{Index, Instant};

use crate::collector::Collector;
use crate::condition_watch::ConditionWatch;
use crate::host::{Assignment, Host, Job, JobKind, Priority, Runs, Supervised, Task};
use crate::ranges::RangePull;

/// Interval of the check whether this node leads.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A leader lists its assignments this often, and whenever an entry has started work.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);

/// The jobs that belong to no feature.
const OWN_JOBS: &[JobKind] = &[
    JobKind::new(
        "ranges",
        Priority::Normal,
        JobKind::HUGE_STEP,
        Runs::OnEveryNode(|host| Box::new(RangePull::new(host))),
    ),
    JobKind::new(
        "conditions",
        Priority::Normal,
        JobKind::SHORT_STEP,
        Runs::OnEveryNode(|host| Box::new(ConditionWatch::new(host))),
    ),
    JobKind::new(
        "collector",
        Priority::Normal,
        JobKind::SHORT_STEP,
        Runs::OnLeader(|_| Ok(vec![Assignment::new("", Collector::new)])),
    )
    .following_entries(),
];

/// All kinds of job that a node may run.
pub fn kinds(host: &dyn Host) -> impl Iterator<Item = &'static JobKind> + use<> {
    host.services().iter().flat_map(|service| service.jobs()).chain(OWN_JOBS)
}

/// Runs the jobs of a node. They are cancelled when this future is dropped.
pub async fn supervise(host: Arc<dyn Host>) {
    let mut on_every_node = Vec::new();
    for kind in kinds(&*host) {
        if let Runs::OnEveryNode(create) = kind.runs {
            on_every_node.push(spawn(&host, kind, String::new(), create(host.clone())));
        }
    }

    let mut of_leader = LeaderJobs::default();
    loop {
        let started = host.next_work();
        of_leader.update(&host);
        // The meter averages between its calls, so it needs regular ones.
        host.is_busy();
        if let Either::Left(_) = select(started, host.sleep(CHECK_INTERVAL)).await {
            of_leader.listing_due = Instant::ZERO;
        }
    }
}

#[derive(Default)]
struct LeaderJobs {
    /// By the position of their kind, and then by the subject and the index of their assignment.
    running: BTreeMap<usize, BTreeMap<(String, Index), Task<()>>>,
    listing_due: Instant,
}

impl LeaderJobs {
    fn update(&mut self, host: &Arc<dyn Host>) {
        if !host.leads() {
            *self = LeaderJobs::default();
            return;
        }
        if host.instant() < self.listing_due {
            return;
        }

        self.listing_due = host.instant() + LISTING_INTERVAL;
        for (position, kind) in kinds(&**host).enumerate() {
            let Runs::OnLeader(list) = kind.runs else { continue };
            let Ok(assignments) = list(host) else {
                // The running jobs hit the same failure, and show it. The next check lists again.
                self.listing_due = Instant::ZERO;
                continue;
            };

            let mut before = self.running.remove(&position).unwrap_or_default();
            let running =
                assignments.into_iter().map(|Assignment { subject, started_index, create }| {
                    let id = (subject.clone(), started_index);
                    let task = before.remove(&id);
                    (id, task.unwrap_or_else(|| spawn(host, kind, subject, create(host.clone()))))
                });
            self.running.insert(position, running.collect());
        }
    }
}

fn spawn(
    host: &Arc<dyn Host>,
    kind: &'static JobKind,
    subject: String,
    job: Box<dyn Job>,
) -> Task<()> {
    let supervised = Supervised::new(host.clone(), kind, subject, job);
    host.spawn(kind.priority, async move {
        supervised.run().await;
        Ok(())
    })
}
