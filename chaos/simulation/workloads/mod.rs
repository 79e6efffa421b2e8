//! Workloads: what runs in a world besides the faults and the clients that write records. A seed
//! chooses any combination of them.

mod backups;
mod branches;
mod copies;
mod features;
mod files;
mod loads;
mod locks;
mod prefixes;
mod pushed_mirrors;
mod quotas;
mod replication;
mod take_over;
mod three_way;

use anyhow::{Context, Result, bail};
use ratoon_core::store::read::describe;

use crate::cluster::{Cluster, Entry, collection};
use crate::world::{Site, World};

pub use features::Features;
pub use take_over::TakeOver;

/// Mean time between two actions of each workload.
const TICK_US: u64 = 100_000;
/// Time allowed for each final stage of a workload in the calm phase, in addition to the time for recovery.
const STAGE_MS_MAX: u64 = 300_000;

trait Workload {
    /// Checks a committed entry. It gets all entries of a cluster, in order.
    fn check_entry(&mut self, world: &mut World, site: Site, entry: &Entry) -> Result<()>;

    /// Acts at random, while there are faults.
    fn act(&mut self, world: &mut World) -> Result<()>;

    /// Acts after all faults have ended, until the workload is complete. Returns what is still missing.
    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>>;
}

/// The stages of the end of a run. All workloads complete one stage before the next begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Mirrors and packs catch up.
    Converge,
    /// Everything is read, backed up and restored.
    Verify,
    /// Everything is deleted, and must leave the disks.
    Delete,
    /// Backups are pruned.
    Prune,
    /// Nothing is left that would retain the log.
    Leave,
}

const STAGES: [Stage; 5] =
    [Stage::Converge, Stage::Verify, Stage::Delete, Stage::Prune, Stage::Leave];

pub struct Workloads {
    all: Vec<Box<dyn Workload>>,
    /// For each site, the last entry that was checked.
    checked: Vec<u64>,
    next_tick_us: u64,
}

impl Workloads {
    /// Starts the workloads. Call it before the first step of the world.
    pub fn begin(world: &mut World, features: Features) -> Result<Workloads> {
        features.prepare(world)?;
        let contents = files::Contents::default();
        let mut all: Vec<Box<dyn Workload>> = Vec::new();
        if features.replications {
            all.push(Box::new(replication::Replications::new(world)));
            all.push(Box::new(loads::Loads::new(&[replication::NAMESPACE], 12, 15)));
            // Their heartbeats take events from the other workloads.
            if world.random.chance(400) {
                all.push(Box::new(pushed_mirrors::PushedMirrors::default()));
            }
        }
        if features.files {
            all.push(Box::new(files::Files::new(world, features, contents.clone())));
            all.push(Box::new(quotas::Quotas));
            all.push(Box::new(locks::Locks::default()));
            all.push(Box::new(prefixes::Prefixes));
            all.push(Box::new(branches::Branches::default()));
            all.push(Box::new(branches::loads()));
            all.push(Box::new(branches::Rearranged::default()));
        }
        if features.backups {
            all.push(Box::new(backups::Backups::new(world, contents)));
        }
        if features.files || features.backups {
            all.push(Box::new(copies::Copies::new(world, features)));
        }
        Ok(Workloads { all, checked: vec![1; world.clusters.len()], next_tick_us: 0 })
    }

    /// One step of the world while there are faults.
    pub fn step(&mut self, world: &mut World) -> Result<()> {
        if self.step_and_check(world)? && is_set_up(world, &self.all) {
            self.all.iter_mut().try_for_each(|workload| workload.act(world))?;
        }
        Ok(())
    }

    /// Ends all workloads at a takeover, because their checks know only one history of each
    /// cluster.
    fn end_all(&mut self) {
        self.all.clear();
    }

    /// Brings all workloads to their end, after all faults have ended.
    pub fn finish(&mut self, world: &mut World) -> Result<()> {
        if self.all.is_empty() {
            return Ok(());
        }
        for stage in STAGES {
            let recovery_ms = world.clusters.iter().map(|cluster| cluster.recovery_ms_max()).max();
            let ends_us = world.now_us() + (recovery_ms.unwrap_or(0) + STAGE_MS_MAX) * 1_000;
            while let Some(missing) = self.missing(world, stage)? {
                if world.now_us() > ends_us {
                    bail!("the stage {stage:?} never ends: {missing}");
                }
                while !self.step_and_check(world)? {}
            }
        }
        Ok(())
    }

    fn missing(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        if !is_set_up(world, &self.all) {
            return Ok(Some("the collection of the clients is not created".to_owned()));
        }
        let mut missing = None;
        for workload in &mut self.all {
            missing = missing.or(workload.finish(world, stage)?);
        }
        Ok(missing)
    }

    /// Advances the world by one step, and checks the new entries. Returns whether a tick was due.
    pub fn step_and_check(&mut self, world: &mut World) -> Result<bool> {
        world.step()?;
        // Check after every step, so that an entry is checked after the entries of the other site
        // that have caused it.
        for site in 0..world.clusters.len() {
            world.clusters[site].follow_log()?;
            if !self.all.is_empty() {
                self.check_entries(world, site)?;
            }
        }
        if world.now_us() < self.next_tick_us {
            return Ok(false);
        }
        self.next_tick_us = world.now_us() + world.random.interval(TICK_US);
        world.clusters.iter().try_for_each(Cluster::check_jobs).map(|()| true)
    }

    fn check_entries(&mut self, world: &mut World, site: Site) -> Result<()> {
        while let Some(entry) = world.clusters[site].reference().entry(self.checked[site] + 1) {
            self.checked[site] = entry.index;
            world.clusters[site].describe(|| entry.to_string());
            for workload in &mut self.all {
                let checked = workload.check_entry(world, site, &entry);
                checked.with_context(|| format!("cluster {}, entry {}", site + 1, entry.index))?;
            }
        }
        Ok(())
    }
}

fn is_set_up(world: &World, workloads: &[Box<dyn Workload>]) -> bool {
    !workloads.is_empty() && has_collections_of_clients(world)
}

/// Whether the clients' collections exist. The checks of the records expect them to be created
/// first.
fn has_collections_of_clients(world: &World) -> bool {
    let mut references = world.clusters.iter().map(|cluster| cluster.reference().newest());
    references.all(|view| describe::describe(&*view, &collection()).is_ok())
}
