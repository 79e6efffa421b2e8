//! Checks that every stall is reported. At some point in a run, the active faults are frozen for
//! more than a minute. An observer that is independent of the health rules records what makes no
//! progress meanwhile, and requires a health condition that names it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use ratoon_core::features::{backups, mirrors};
use ratoon_core::host::Priority;
use ratoon_core::store::read;
use ratoon_history::random::Random;
use ratoon_model::proto::v1::{HealthCondition, ReplicationState};
use ratoon_model::types::{Command, Index, NodeId, Severity};

use crate::cluster::{Cluster, Event};
use crate::trace::Listener;
use crate::workloads::{Features, Workloads};
use crate::world::{Site, World};

const SEEDS: u64 = 40;
/// Work that was in flight when the faults were frozen finishes within this time.
const SETTLE_SECONDS: u64 = 10;
/// How long a stall lasts: a minute, plus the interval of the slowest report.
const STALL_SECONDS: u64 = 80;
/// Health conditions count throughout this last part of the stall, because a new leader reports
/// none for a few seconds.
const WATCH_SECONDS: u64 = 20;
/// A node that leads at the end of the observation gets this much time in total to report that
/// another node is unreachable.
const LEAD_SECONDS: u64 = 10;

/// Something that progresses in a healthy cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Activity {
    Writes,
    Replica(NodeId),
    /// A mirror, by its scope (the collection or namespace).
    Mirror(String),
    /// A backup, by its URL.
    Backup(String),
}

impl Activity {
    fn kind(&self) -> &'static str {
        match self {
            Activity::Writes => "writes",
            Activity::Replica(_) => "replica",
            Activity::Mirror(_) => "mirror",
            Activity::Backup(_) => "backup",
        }
    }

    fn is_named_by(&self, condition: &HealthCondition) -> bool {
        let subject = match self {
            Activity::Writes => return condition.severity() == Severity::Critical,
            Activity::Replica(node) => &format!("node {node}"),
            Activity::Mirror(subject) | Activity::Backup(subject) => subject,
        };
        condition.subject == *subject && condition.severity() > Severity::Notice
    }
}

impl Cluster {
    /// Freezes the faults: none begins or ends for this time.
    fn freeze_faults(&mut self, length_us: u64) {
        let is_fault = |event: &Event| matches!(event, Event::Fault(_) | Event::Boot(_));
        let faults: Vec<_> = self.queue.extract_if(.., |_, event| is_fault(event)).collect();
        for ((at_us, _), event) in faults {
            self.push_at(at_us + length_us, event);
        }
        for machine in self.machines.values_mut() {
            for until_us in [&mut machine.paused_until_us, &mut machine.slow_until_us] {
                extend(until_us, self.now_us, length_us);
            }
        }
    }

    /// The nodes that an operator can ask.
    fn responsive_nodes(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|node| self.is_responsive(*node)).collect()
    }

    fn responsive_leader(&self) -> Option<NodeId> {
        let leads = |node: &NodeId| self.node_status(*node).leader == node.0;
        self.responsive_nodes().into_iter().find(leads)
    }

    /// A number that changes while the node applies entries, or receives a snapshot.
    fn replica_progress(&self, node: NodeId) -> u64 {
        let Some(process) = &self.machine(node).process else { return 0 };
        let transfers = self.node_status(node).transfers;
        process.core.applied_index() + transfers.iter().map(|pull| pull.done_bytes).sum::<u64>()
    }
}

/// Prolongs a fault that has not ended yet.
fn extend(until_us: &mut u64, now_us: u64, length_us: u64) {
    if *until_us > now_us {
        *until_us += length_us;
    }
}

struct Run {
    world: World,
    workloads: Workloads,
    /// For each site, the number of acknowledged writes of the observer.
    acknowledged: [Arc<AtomicU64>; 2],
}

impl Run {
    fn with_frozen_faults(seed: u64) -> Run {
        let mut random = Random::new(seed);
        let features = Features { corruption: false, ..Features::ALL };
        let mut world = World::new(features.settings(&mut random), random, &Listener::default());
        let mut workloads = Workloads::begin(&mut world, features).unwrap();
        while world.steps() < 15_000 {
            workloads.step(&mut world).unwrap();
        }
        // Each second of the observation ends with the first event after it, which is late if all
        // nodes are down.
        let now_us = world.now_us();
        let length_us = 2 * (SETTLE_SECONDS + STALL_SECONDS) * 1_000_000;
        world.clusters.iter_mut().for_each(|cluster| cluster.freeze_faults(length_us));
        // These two faults are too short to be met by chance.
        let is_cut = world.random.chance(400);
        let is_unmounted = world.random.chance(400);
        // Before the first manifest is written, the volume cannot be told from its empty mount point.
        let has_manifest = world.clusters.iter().any(|cluster| {
            let view = cluster.reference().newest();
            let all = backups::list(&*view, read::time(&*view).unwrap()).unwrap();
            all.into_iter().filter_map(|backup| backup.progress).any(|done| done.manifest > 0)
        });
        let mut environment = world.environment.lock();
        if is_cut {
            environment.cut_until_us = now_us + length_us;
        }
        if is_unmounted && has_manifest {
            environment.unmounted_until_us = now_us + length_us;
        }
        drop(environment);
        Run { world, workloads, acknowledged: Default::default() }
    }

    /// Tries one write at each site in each second.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for (cluster, count) in self.world.clusters.iter_mut().zip(&self.acknowledged) {
                let Some(host) = cluster.some_host() else { continue };
                let writer = host.clone();
                let count = count.clone();
                let write = async move {
                    let reply = writer.propose(Command::step_clock(0, false)).await;
                    count.fetch_add(reply.is_ok().into(), Relaxed);
                };
                host.start(Priority::Normal, Box::pin(write));
            }
            let until_us = self.world.now_us() + 1_000_000;
            while self.world.now_us() < until_us {
                self.workloads.step_and_check(&mut self.world).unwrap();
            }
        }
    }

    /// For each activity that should go on, a number that changes when it does.
    fn progress(&self, site: Site) -> BTreeMap<Activity, u64> {
        let cluster = &self.world.clusters[site];
        let view = cluster.reference().newest();
        let now = read::time(&*view).unwrap();
        let contacts = cluster.contacts();
        let mut progress =
            BTreeMap::from([(Activity::Writes, self.acknowledged[site].load(Relaxed))]);
        for node in cluster.members() {
            progress.insert(Activity::Replica(node), cluster.replica_progress(node));
        }
        for (_, replication) in mirrors::list_replications(&*view, now, &contacts).unwrap() {
            let follows = !matches!(
                replication.state(),
                ReplicationState::Promoted | ReplicationState::Fenced
            );
            if replication.is_mirror && follows {
                let received = replication.received.unwrap_or_default().wire_bytes;
                progress.insert(
                    Activity::Mirror(replication.scope),
                    replication.source_index + received,
                );
            }
        }
        for push in mirrors::list_pushes(&*view, now, &contacts).unwrap() {
            if push.is_mirror {
                let received = push.received.unwrap_or_default().wire_bytes;
                let target = format!("{}:{}", push.remote, push.scope);
                progress.insert(Activity::Mirror(target), push.source_index + received);
            }
        }
        for backup in backups::list(&*view, now).unwrap() {
            if backup.every_ms > 0 {
                let index: Index = backup.progress.unwrap_or_default().index;
                progress.insert(Activity::Backup(backup.url), index);
            }
        }
        progress
    }

    /// Advances by one second, and keeps the activities whose numbers have not changed. Comparing
    /// only the first and the last number would not do: a node that is down at both times may have
    /// run in between.
    fn watch_a_second(&mut self, unchanged: &mut [BTreeMap<Activity, u64>; 2]) {
        self.pass(1);
        for (site, unchanged) in unchanged.iter_mut().enumerate() {
            let progress = self.progress(site);
            unchanged.retain(|activity, before| progress.get(activity) == Some(before));
        }
    }
}

/// Returns the stalled activities that must be reported. If writes stall, nothing else progresses
/// either, so only the writes need to be reported as the cause.
fn stalled(unchanged: &BTreeMap<Activity, u64>) -> Vec<Activity> {
    match unchanged.contains_key(&Activity::Writes) {
        true => vec![Activity::Writes],
        false => unchanged.keys().cloned().collect(),
    }
}

fn is_unreachable_node(condition: &HealthCondition) -> bool {
    condition.code == "node_unreachable"
}

#[test]
#[ignore = "slow: make test-all"]
fn whatever_faults_stall_for_a_minute_is_named_by_a_condition() {
    let mut seen = BTreeSet::new();
    let mut unnamed = Vec::new();
    for seed in 1..=SEEDS {
        let mut run = Run::with_frozen_faults(seed);
        run.pass(SETTLE_SECONDS);
        let mut unchanged = [0, 1].map(|site| run.progress(site));
        (0..STALL_SECONDS - WATCH_SECONDS).for_each(|_| run.watch_a_second(&mut unchanged));
        // Only a leader reports a silent node whose channels are up, and it must lead for some seconds.
        run.world.clusters.iter_mut().for_each(|cluster| cluster.settings.faults.operator_ms = 0);
        let mut reported = [Vec::new(), Vec::new()];
        let mut led_seconds = [BTreeMap::new(), BTreeMap::new()];
        for _ in 0..WATCH_SECONDS {
            run.watch_a_second(&mut unchanged);
            for (site, cluster) in run.world.clusters.iter().enumerate() {
                let nodes = cluster.responsive_nodes().into_iter();
                reported[site].extend(nodes.flat_map(|node| cluster.conditions(node)));
                *led_seconds[site].entry(cluster.responsive_leader()).or_insert(0) += 1;
            }
        }
        let answers = [0, 1].map(|site| !run.world.clusters[site].responsive_nodes().is_empty());
        let leaders = [0, 1].map(|site| run.world.clusters[site].responsive_leader());
        for (site, leader) in leaders.into_iter().enumerate() {
            let Some(leader) = leader else { continue };
            for _ in led_seconds[site][&Some(leader)]..LEAD_SECONDS {
                run.pass(1);
                let conditions = run.world.clusters[site].conditions(leader).into_iter();
                reported[site].extend(conditions.filter(is_unreachable_node));
            }
        }
        for (site, cluster) in run.world.clusters.iter().enumerate() {
            // The status reports by itself that no node responds.
            if !answers[site] {
                continue;
            }
            let conditions = &reported[site];
            for activity in stalled(&unchanged[site]) {
                seen.insert(activity.kind());
                if !conditions.iter().any(|condition| activity.is_named_by(condition)) {
                    let messages: BTreeSet<_> =
                        conditions.iter().map(|found| &found.message).collect();
                    unnamed.push(format!("seed {seed}, site {site}: {activity:?}; {messages:?}"));
                    let nodes = cluster.responsive_nodes().into_iter();
                    unnamed.extend(nodes.map(|node| format!("  {:?}", cluster.node_status(node))));
                }
            }
        }
    }
    assert!(unnamed.is_empty(), "no condition names:\n{}", unnamed.join("\n"));
    assert_eq!(seen, ["backup", "mirror", "replica", "writes"].into());
}
