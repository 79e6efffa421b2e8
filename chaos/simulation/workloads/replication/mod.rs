//! The replication workload: watches, diffs, merges, fetches, pushes, mirrors, promotions and
//! failbacks between two clusters. The jobs of the nodes carry the pages.
//!
//! The actors send commands without waiting for responses. `oracle.rs` checks every committed entry.

mod actors;
mod merges;
mod oracle;
mod watcher;

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use oracle::Oracle;
use prost::Message;
use ratoon_core::features::mirrors;
use ratoon_core::features::mirrors::messages::Page;
use ratoon_core::host::Task;
use ratoon_core::store::read;
use ratoon_history::random::Random;
use ratoon_model::kv::View;
use ratoon_model::proto::failure_from_proto;
use ratoon_model::proto::internal::v1::{FeedCursor, ReceivePage};
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::{Code, Command, Index, Scope};
use watcher::Watcher;

use super::{Stage, Workload};
use crate::cluster::{Cluster, Entry};
use crate::world::{Site, World};

pub const NAMESPACE: &str = "data";

/// What a seed has chosen.
#[derive(Clone, Debug)]
struct Plan {
    scope: Scope,
    is_mirror: bool,
    /// The source sends the copies, instead of the receiver fetching them.
    is_push: bool,
    /// A source that is one collection is still to be dropped below its mirror.
    drops_source: bool,
    history_ms: u64,
    keys: u64,
    /// Shares of the ticks or commands, permille.
    writes: u64,
    expiring: u64,
    restructuring: u64,
    operating: u64,
    cuts: u64,
    /// Both clusters agree on when a record expires.
    has_one_clock: bool,
}

pub struct Replications {
    plan: Plan,
    random: Random,
    oracle: Oracle,
    watchers: Vec<Watcher>,
    /// For each site, the last entry that the oracle has checked.
    indexes: [Index; 2],
    /// The running push into each site.
    pushes: [Option<Task<()>>; 2],
    /// For each site, a page that it has applied, and the cursor at which that page begins.
    old_pages: [Option<(Bytes, FeedCursor)>; 2],
    tick: u64,
    /// `indexes` when the faults ended.
    calm_since: Option<[Index; 2]>,
}

/// The state of a replica, which may lag.
fn some_replica(cluster: &Cluster, random: &mut Random) -> Arc<dyn View> {
    let lag = if random.chance(500) { 0 } else { random.magnitude(1, 12) };
    let index = cluster.reference().index().saturating_sub(lag).max(1);
    cluster.reference().entry(index).expect("it is applied").state.view()
}

impl Replications {
    pub fn new(world: &mut World) -> Replications {
        let mut random = world.random.fork();
        let is_mirror = random.chance(750);
        let scope: Scope = random.pick(&[NAMESPACE, "data/a"]).parse().expect("they are scopes");
        let plan = Plan {
            drops_source: scope.name.is_some() && random.chance(600),
            scope,
            is_mirror,
            is_push: !is_mirror && random.chance(400),
            history_ms: *random.pick(&[0, 1_000, 8_000, 600_000]),
            keys: random.magnitude(4, 40),
            writes: random.between(150, 700),
            expiring: *random.pick(&[0, 0, 200]),
            restructuring: *random.pick(&[10, 60, 200]),
            operating: *random.pick(&[60, 120, 200]),
            cuts: *random.pick(&[0, 4, 12]),
            has_one_clock: world
                .clusters
                .iter()
                .all(|cluster| cluster.settings.faults.clock_ms == 0),
        };
        world.clusters[0].describe(|| format!("{plan:?}"));
        Replications {
            watchers: (0..4).map(|number| Watcher::new(number, &mut random)).collect(),
            oracle: Oracle::new(plan.clone()),
            indexes: [1; 2],
            pushes: [None, None],
            old_pages: [None, None],
            tick: 0,
            calm_since: None,
            plan,
            random,
        }
    }

    fn is_calm(&self) -> bool {
        self.calm_since.is_some()
    }

    fn tick(&mut self, world: &mut World) -> Result<()> {
        self.tick += 1;
        (0..2).for_each(|site| self.act_at(world, site));
        let figures = &mut world.environment.lock().figures;
        match self.random.below(8) as usize {
            number @ 0..4 => {
                let cluster = &mut world.clusters[number % 2];
                self.watchers[number].poll(cluster, &self.oracle, figures).context("a watch")
            }
            4 => {
                let site = self.random.below(2) as usize;
                let replica = some_replica(&world.clusters[site], &mut self.random);
                self.oracle.check_past(site, &*replica, &mut self.random, figures)
            }
            5 => {
                let site = self.random.below(2) as usize;
                let shown = self.shown(&world.clusters[site]).unwrap_or_default();
                self.oracle.check_heartbeat(site, &shown)
            }
            _ => Ok(()),
        }
    }

    fn remember_page(&mut self, site: Site, entry: &Entry) {
        if let (Some(Command::ReceivePage(ReceivePage { page, .. })), Ok(_)) =
            (oracle::own_command(entry), &entry.reply)
            && self.old_pages[site].is_none()
            && let Ok(Page { previous: Some(previous), lineage, .. }) = Page::decode(&page[..])
            && lineage.is_empty()
        {
            self.old_pages[site] = Some((page.clone(), previous));
        }
    }

    /// Simulates a faulty sender that takes an old page for the response to the current request.
    /// The replication's step is correct, so only the cursor reveals the mistake.
    fn repeat_page(&mut self, cluster: &mut Cluster, site: Site) -> Result<()> {
        let Some((page, previous)) = self.old_pages[site].take() else { return Ok(()) };
        let view = cluster.reference().newest();
        let scope = &self.plan.scope;
        if let Ok((_, Some(request))) =
            mirrors::next_request(&*view, scope, read::time(&*view)?, &cluster.contacts())
            && !request.fence_only
            && request.cursor.is_some_and(|cursor| cursor != previous)
        {
            let scope = scope.to_string();
            let step = request.step;
            cluster.propose(ReceivePage { scope, step, page, ..ReceivePage::default() });
        }
        Ok(())
    }

    /// The replication of a cluster, with what its heartbeats have confirmed.
    fn shown(&self, cluster: &Cluster) -> Option<v1::Replication> {
        let view = cluster.reference().newest();
        let now = read::time(&*view).ok()?;
        Some(mirrors::next_request(&*view, &self.plan.scope, now, &cluster.contacts()).ok()?.0)
    }

    /// What is still missing for convergence: a receiver must have everything from before the calm phase.
    fn unfinished(&self, world: &World, ends: [Index; 2]) -> Option<String> {
        let replications = [0, 1].map(|at| self.shown(&world.clusters[at]).unwrap_or_default());
        let has_all = |at: usize| {
            matches!(
                replications[at].state(),
                ReplicationState::Following | ReplicationState::Copied
            ) && replications[at].source_index >= ends[1 - at]
                && !replications[at].verifying
        };
        let is_done = (has_all(0) || has_all(1)) && !self.oracle.is_merging();
        (!is_done).then(|| format!("the clusters do not converge: {replications:?}"))
    }
}

/// Checks that a replication fails only for expected reasons: no source is ever restored from an
/// old disk, and none sends malformed pages.
fn check_replication_entry(entry: &Entry) -> Result<()> {
    match (&entry.command, &entry.reply) {
        (Some(Command::ReceivePage(_)), Err(failure)) => {
            let is_expected = matches!(
                failure.code,
                Code::ConditionFailed
                    | Code::Diverged
                    | Code::ReplicationNotFound
                    | Code::HasDependants
                    | Code::ChunkMissing
            );
            ensure!(is_expected, "the receiver refuses a page: {failure}");
        }
        (Some(Command::ReportReplicationFailure(report)), _) => {
            let failure = failure_from_proto(report.failure.clone().unwrap_or_default());
            let blames_history = failure.message.contains("has not reached");
            let is_defect = matches!(failure.code, Code::CursorInvalid | Code::Internal);
            ensure!(!blames_history && !is_defect, "the source cannot answer: {failure}");
        }
        _ => {}
    }
    Ok(())
}

/// Whether a receiver resynchronises, because it has fallen behind the history of its source.
fn is_resync(entry: &Entry) -> bool {
    let Some(Command::ReceivePage(ReceivePage { page, .. })) = &entry.command else {
        return false;
    };
    Page::decode(&page[..]).is_ok_and(|page| page.has_gap && page.previous.is_some())
}

impl Workload for Replications {
    fn check_entry(&mut self, world: &mut World, site: Site, entry: &Entry) -> Result<()> {
        check_replication_entry(entry)?;
        self.indexes[site] = entry.index;
        self.remember_page(site, entry);
        let figures = &mut world.environment.lock().figures;
        figures.resyncs += u64::from(is_resync(entry));
        self.oracle.check(site, entry, &*entry.state.view(), figures)
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        if self.random.chance(self.plan.cuts) {
            let until_us = world.now_us() + self.random.magnitude(300_000, 10_000_000);
            world.environment.lock().cut_until_us = until_us;
        }
        if self.random.chance(50) {
            let site = self.random.below(2) as usize;
            self.repeat_page(&mut world.clusters[site], site)?;
        }
        self.tick(world)
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        let ends = *self.calm_since.get_or_insert(self.indexes);
        let missing = if stage == Stage::Converge { self.unfinished(world, ends) } else { None };
        if missing.is_some() {
            self.tick(world)?;
        } else if stage == Stage::Leave {
            self.pushes = [None, None];
            world.clusters.iter().try_for_each(|cluster| cluster.reference().check_restart())?;
        }
        Ok(missing)
    }
}
