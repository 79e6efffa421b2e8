//! A second survivor takes over, too. Only one of the two successors is reachable at an old
//! address, so the other one is never called. They also share the object stores, if there are any.
//!
//! Both must learn of each other, neither may execute a write afterwards, and neither may stop the other's nodes.

use anyhow::{Result, ensure};
use ratoon_model::proto::internal::v1::TakeOver;
use ratoon_model::types::{Command, Index, NodeId};

use super::{CALM_MS_MAX, SUCCESSOR, mirror};
use crate::cluster::Cluster;
use crate::workloads::Workloads;
use crate::world::{Site, World};

const RIVAL: Site = SUCCESSOR + 1;
/// Added to the rival's epoch, because both sides are recovered at the same instant here. Epochs are
/// multiples of 1,000, so this makes them differ. The first successor gets no offset, which would
/// hide an epoch that is too low.
const EPOCH_OFFSET: u64 = 1_000_001;
/// Clients go on writing for this time after both sides have met.
const AFTERMATH_US: u64 = 3_000_000;

struct Rivalry {
    workloads: Workloads,
    sides: [Side; 2],
}

struct Side {
    site: Site,
    checked: Index,
    /// Its log has an entry that records the other side.
    has_met: bool,
}

pub fn take_over_of(world: &World, site: Site) -> TakeOver {
    world.clusters[site]
        .reference()
        .state()
        .register()
        .keyring
        .take_over
        .clone()
        .unwrap_or_default()
}

pub fn play(
    world: &mut World,
    workloads: Workloads,
    old: Site,
    survivor: NodeId,
    steps: u64,
) -> Result<()> {
    let Some(rival) = world.clusters[old].recover(survivor, RIVAL, EPOCH_OFFSET)? else {
        return Ok(());
    };
    world.clusters.push(rival);
    let [first, second] = [SUCCESSOR, RIVAL].map(|site| take_over_of(world, site));
    // Nothing is promised if a rotation lies between the two survivors.
    if !first.lineage_keys.iter().any(|key| second.lineage_keys.contains(key)) {
        return Ok(());
    }
    let (caller, called) = *world.random.pick(&[(&first, RIVAL), (&second, SUCCESSOR)]);
    let address = world.random.pick(&caller.endpoints).clone();
    world.environment.lock().reused_addresses.push((address, called));

    let side = |site: Site| Side {
        site,
        checked: world.clusters[site].reference().index(),
        has_met: false,
    };
    let mut run = Rivalry { workloads, sides: [SUCCESSOR, RIVAL].map(side) };
    let until = world.steps() + steps;
    while world.steps() < until {
        run.step(world)?;
    }
    world.end_faults();
    run.finish(world)
}

impl Rivalry {
    fn step(&mut self, world: &mut World) -> Result<()> {
        let is_tick = self.workloads.step_and_check(world)?;
        for side in &mut self.sides {
            let cluster = &mut world.clusters[side.site];
            side.check(cluster)?;
            if is_tick {
                mirror::write_something(cluster, &mut world.random);
            }
        }
        Ok(())
    }

    fn finish(&mut self, world: &mut World) -> Result<()> {
        let recovery_ms = world.clusters.iter().map(Cluster::recovery_ms_max).max().unwrap_or(0);
        let ends_us = world.now_us() + (recovery_ms + CALM_MS_MAX) * 1_000;
        while !self.sides.iter().all(|side| side.has_met) {
            ensure!(
                world.now_us() < ends_us,
                "two take-overs reach each other, and one still accepts writes"
            );
            self.step(world)?;
        }
        let ends_us = world.now_us() + AFTERMATH_US;
        while world.now_us() < ends_us {
            self.step(world)?;
        }
        world.environment.lock().figures.rivalries += 1;
        Ok(())
    }
}

impl Side {
    fn check(&mut self, cluster: &Cluster) -> Result<()> {
        ensure!(
            !cluster.has_replaced_node(),
            "a rival stops a node before the operator has chosen"
        );
        while let Some(entry) = cluster.reference().entry(self.checked + 1) {
            self.checked = entry.index;
            match (&entry.command, &entry.reply) {
                (Some(Command::RecordRival(_)), Ok(_)) => self.has_met = true,
                (
                    Some(
                        Command::Batch(_)
                        | Command::CreateCollection(_)
                        | Command::DropCollection(_)
                        | Command::ReceivePage(_),
                    ),
                    Ok(_),
                ) => {
                    ensure!(!self.has_met, "a takeover has met its rival, and executes {entry}");
                }
                _ => {}
            }
        }
        Ok(())
    }
}
