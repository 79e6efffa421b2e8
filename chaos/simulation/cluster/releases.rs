//! A rolling upgrade among all other faults. The cluster begins with this release, and the operator
//! restarts its nodes with the next release, rolls some back, and asks to finalize, often too
//! early.
//!
//! Both releases are this build. The next release differs only in its version, and in that it
//! supports `TEST_LEVEL`. A node of this release halts if the cluster gets that level. A cluster
//! that is upgraded begins at the level of the previous release, so that the older levels run too.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use ratoon_history::random::Random;
use ratoon_model::types::{FIRST_LEVEL, FeatureLevel, NEWEST_LEVEL, NodeId, Release};

use super::{Cluster, Event};

const RESTART_US_MAX: u64 = 300_000;
/// How long a forgotten machine is down, in request timeouts: long enough for a request to finalize
/// the upgrade.
const FORGOTTEN_TIMEOUTS: u64 = 3;

/// Which release is installed on which machine.
pub struct Releases {
    /// A separate random stream, so that runs without an upgrade are not affected.
    random: Random,
    /// Mean time between two steps of the upgrade; 0: there is none.
    step_ms: u64,
    /// The machines with the next release.
    upgraded: BTreeSet<NodeId>,
    /// The release of the machine that joins next.
    joiner: Release,
    /// The last machine with the old release, while it is down and the operator overlooks it.
    forgotten: Option<NodeId>,
    /// Whether the operator has asked to finalize the upgrade. The request may be executed at any
    /// later time, so no node is rolled back any more.
    has_asked_to_finalize: bool,
}

impl Releases {
    pub fn new(step_ms: u64, random: Random) -> Releases {
        Releases {
            random,
            step_ms,
            upgraded: BTreeSet::new(),
            joiner: Release::THIS,
            forgotten: None,
            has_asked_to_finalize: false,
        }
    }

    /// Gives the founder, and all machines that join it, the next release from the start.
    pub fn begin_upgraded(&mut self, founder: NodeId) {
        self.upgraded.insert(founder);
        self.joiner = Release::NEXT;
    }

    /// The level at which the cluster is founded.
    pub fn first_level(&self) -> FeatureLevel {
        if self.step_ms > 0 { FIRST_LEVEL } else { NEWEST_LEVEL }
    }

    pub fn of(&self, node: NodeId) -> Release {
        if self.is_old(node) { Release::THIS } else { Release::NEXT }
    }

    fn is_old(&self, node: NodeId) -> bool {
        !self.upgraded.contains(&node)
    }

    pub fn joiner(&self) -> Release {
        self.joiner
    }

    /// Chooses the release of the next joining machine. Some joiners have the old release even
    /// after the upgrade, and must be refused.
    pub fn choose_joiner(&mut self) {
        if self.step_ms > 0 {
            let permille = if self.has_asked_to_finalize { 200 } else { 600 };
            self.joiner = if self.random.chance(permille) { Release::THIS } else { Release::NEXT };
        }
    }

    pub fn add_joiner(&mut self, node: NodeId) {
        if self.joiner == Release::NEXT {
            self.upgraded.insert(node);
        }
    }
}

impl Cluster {
    /// Schedules the next step of the upgrade, if the run has one.
    pub(super) fn plan_upgrade(&mut self) {
        if let step_ms @ 1.. = self.releases.step_ms {
            let pause_us = self.releases.random.interval(1_000 * step_ms);
            self.push(pause_us, Event::Upgrade);
        }
    }

    pub(super) fn step_upgrade(&mut self) -> Result<()> {
        self.plan_upgrade();
        if self.calm {
            return self.end_wait_of_repairs();
        }
        let is_away = |node: &NodeId| self.members().contains(node) && !self.is_running(*node);
        self.releases.forgotten = self.releases.forgotten.filter(is_away);
        if self.releases.forgotten.is_some() {
            self.ask_to_finalize();
            return Ok(());
        }
        let (old, new): (Vec<NodeId>, Vec<NodeId>) =
            self.members().into_iter().partition(|node| self.releases.is_old(*node));
        let Releases { random, has_asked_to_finalize, .. } = &mut self.releases;
        match random.below(8) {
            0 | 1 if !new.is_empty() && !*has_asked_to_finalize => {
                let node = *random.pick(&new);
                self.figures.downgrades += 1;
                self.restart_with(node, Release::THIS)
            }
            2 | 3 if old.len() == 1 && new.len() > 1 => self.forget(old[0]),
            0..=6 if !old.is_empty() => {
                let node = *random.pick(&old);
                self.restart_with(node, Release::NEXT)
            }
            // Once the level is raised, further requests would only take events from the rest of the run.
            _ if self.figures.upgrades_finalized == 0 && old.len() + new.len() > 1 => {
                self.ask_to_finalize();
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn ask_to_finalize(&mut self) {
        self.releases.has_asked_to_finalize = true;
        self.operator.plan_finalize();
    }

    /// Crashes a node that the operator overlooks, and asks to finalize the upgrade. All reachable
    /// nodes then have the next release, yet the upgrade must not be finalized.
    fn forget(&mut self, node: NodeId) -> Result<()> {
        self.trace.describe(self.now_us, node, || "is forgotten in the upgrade".to_owned());
        self.releases.forgotten = Some(node);
        self.crash(node)?;
        self.boot_after(node, FORGOTTEN_TIMEOUTS * 1_000 * self.settings.request_timeout_ms);
        self.ask_to_finalize();
        Ok(())
    }

    /// Handles a successful request to finalize. If no node has the next release, the cluster gets
    /// the highest level of this one.
    pub(super) fn note_finalized(&mut self, level: FeatureLevel) -> Result<()> {
        for node in self.members() {
            let is_supported = self.releases.of(node).levels.contains(level);
            ensure!(
                is_supported,
                "level {level} is finalized, but node {node} does not support it"
            );
        }
        self.figures.upgrades_finalized += u64::from(level > NEWEST_LEVEL);
        Ok(())
    }

    /// A node whose digest was outvoted by nodes of another release waits until all nodes run the
    /// same release and it is restarted. Other clusters must recover with mixed releases.
    fn end_wait_of_repairs(&mut self) -> Result<()> {
        let waits = |node: NodeId| {
            let process = self.machine(node).process.as_ref();
            process.is_some_and(|it| it.live.health.status().repair_failure.contains("one release"))
        };
        let mut nodes = self.members();
        let is_needed = nodes.iter().copied().any(waits);
        nodes.retain(|node| waits(*node) || (is_needed && self.releases.is_old(*node)));
        nodes.into_iter().try_for_each(|node| self.restart_with(node, Release::NEXT))
    }

    fn restart_with(&mut self, node: NodeId, release: Release) -> Result<()> {
        self.trace.describe(self.now_us, node, || format!("gets the release {}", release.version));
        if release == Release::NEXT {
            self.releases.upgraded.insert(node);
        } else {
            self.releases.upgraded.remove(&node);
        }
        if self.is_running(node) {
            self.crash(node)?;
            let absence_us = self.releases.random.between(1, RESTART_US_MAX);
            self.boot_after(node, absence_us);
        }
        Ok(())
    }
}
