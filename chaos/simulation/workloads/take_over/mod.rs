//! Disaster recovery: one of two clusters loses its quorum, and a survivor takes over. The old
//! nodes return at any time, and keep running as a cluster until they learn of it. The other
//! cluster reaches both at random: unlike a real cluster, it is not protected by certificates.
//! Clients also reach both, and have only that protection.

mod client;
mod mirror;
mod rivals;

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use ratoon_core::features::{backups, files};
use ratoon_core::store::{gaps, read};
use ratoon_model::kv::View;
use ratoon_model::proto::v1::ReplicationState;
use ratoon_model::types::{Action, Command, Condition, Index, Revision, Write};

use self::client::Client;
use self::mirror::{COPY, Content, LOST, Mirror, SOURCE, content};
use super::backups::Backups;
use super::{Workloads, has_collections_of_clients};
use crate::cluster::Cluster;
use crate::world::{Site, World};

const CENTRE: Site = 0;
const SITE: Site = 1;
const SUCCESSOR: Site = 2;
const CLIENTS: usize = 4;
const TICK_US: u64 = 100_000;
/// The time allowed for the calm phase, in addition to the time for a recovery.
const CALM_MS_MAX: u64 = 300_000;

pub struct TakeOver {
    workloads: Workloads,
    next_tick_us: u64,
    /// The cluster that has lost its quorum.
    old: Option<Site>,
    mirror: Option<Mirror>,
    /// The clients of the cluster that has lost its quorum.
    clients: Vec<Client>,
    /// The last entry of the receiver that the mirror's observer has checked.
    checked: Index,
}

impl TakeOver {
    /// Runs until a successor has recovered, or returns early if there is no survivor.
    pub fn play(world: &mut World, workloads: Workloads, steps: u64) -> Result<()> {
        let mut run = TakeOver {
            workloads,
            next_tick_us: 0,
            old: None,
            mirror: None,
            clients: Vec::new(),
            checked: 0,
        };
        run.while_faults(world, |world| world.steps() < steps)?;
        let old = if world.random.chance(750) { CENTRE } else { SITE };
        let isolation_us = world.random.magnitude(100_000, 6_000_000);
        let Some(survivor) = world.clusters[old].choose_survivor(isolation_us) else {
            return Ok(());
        };
        let has_rival = world.random.chance(250);
        let second_survivor =
            if has_rival { world.clusters[old].choose_survivor(isolation_us) } else { None };
        let until_us = world.now_us() + isolation_us;
        run.while_faults(world, |world| world.now_us() < until_us)?;
        world.clusters[old].lose_quorum()?;
        let Some(successor) = world.clusters[old].recover(survivor, SUCCESSOR, 0)? else {
            return Ok(());
        };
        run.begin_epoch(world, old, successor)?;
        if let Some(survivor) = second_survivor
            && rivals::take_over_of(world, SUCCESSOR).lineage.is_some()
        {
            return rivals::play(world, run.workloads, old, survivor, steps / 2);
        }
        let until = world.steps() + steps / 2;
        run.while_faults(world, |world| world.steps() < until)?;
        world.end_faults();
        run.finish(world, old)?;
        versions_mean_one_thing(&world.clusters[old], &world.clusters[SUCCESSOR])?;
        world.clusters[SUCCESSOR].judge()
    }

    fn begin_epoch(&mut self, world: &mut World, old: Site, successor: Cluster) -> Result<()> {
        let receiver = world.clusters[SITE].reference();
        if old == CENTRE {
            self.mirror = Some(Mirror::new(successor.reference().index(), &*receiver.newest())?);
            self.checked = receiver.index();
        }
        let keyring = &world.clusters[old].reference().state().register().keyring;
        self.clients = (0..CLIENTS).map(|_| Client::new(keyring)).collect();
        self.old = Some(old);
        self.workloads.end_all();
        world.clusters.push(successor);
        let mut environment = world.environment.lock();
        environment.successor = Some((old, SUCCESSOR));
        environment.figures.take_overs += 1;
        Ok(())
    }

    /// The cluster that now stands for a site.
    fn current(&self, site: Site) -> Site {
        if self.old == Some(site) { SUCCESSOR } else { site }
    }

    /// Advances the world by one step. Returns whether a tick was due.
    fn step(&mut self, world: &mut World) -> Result<bool> {
        self.workloads.step(world)?;
        while let Some(mirror) = &mut self.mirror
            && let Some(entry) = world.clusters[SITE].reference().entry(self.checked + 1)
        {
            self.checked = entry.index;
            let [old, _, new] = &world.clusters[..] else { unreachable!("there is a successor") };
            mirror.check(&entry, |index, content| has_had(old, new, index, content))?;
        }
        let is_due = world.now_us() >= self.next_tick_us;
        if is_due {
            self.next_tick_us = world.now_us() + world.random.interval(TICK_US);
            if self.old.is_none() && !has_collections_of_clients(world) {
                return Ok(false);
            }
            self.call_both_epochs(world)?;
            if world.random.chance(300) {
                mirror::set_up(&mut world.clusters[self.current(SITE)]);
            }
        }
        Ok(is_due)
    }

    fn call_both_epochs(&mut self, world: &mut World) -> Result<()> {
        let Some(old) = self.old else { return Ok(()) };
        for client in &mut self.clients {
            let site = *world.random.pick(&[old, SUCCESSOR]);
            let Some(host) = world.clusters[site].some_host() else { continue };
            let keyring = host.live().register().keyring.clone();
            let epoch = client.epoch;
            client.call(&keyring, host.local_time().unix.as_millis(), &mut world.random)?;
            if client.epoch > epoch {
                world.environment.lock().figures.clients_moved += 1;
            }
        }
        Ok(())
    }

    fn while_faults(&mut self, world: &mut World, goes_on: impl Fn(&World) -> bool) -> Result<()> {
        while goes_on(world) {
            if self.step(world)? {
                for site in BTreeSet::from([CENTRE, self.current(CENTRE)]) {
                    mirror::write_something(&mut world.clusters[site], &mut world.random);
                }
            }
        }
        Ok(())
    }

    fn finish(&mut self, world: &mut World, old: Site) -> Result<()> {
        let recovery_ms = world.clusters.iter().map(Cluster::recovery_ms_max).max().unwrap_or(0);
        let ends_us = world.now_us() + (recovery_ms + CALM_MS_MAX) * 1_000;
        let has_backups = |world: &World| {
            let view = world.clusters[SUCCESSOR].reference().newest();
            Ok::<_, anyhow::Error>(!backups::list(&*view, read::time(&*view)?)?.is_empty())
        };
        let mut backups = has_backups(world)?.then(|| Backups::of_successor(SUCCESSOR, old));
        loop {
            while !self.step(world)? {}
            ensure!(
                !world.clusters[SUCCESSOR].has_replaced_node(),
                "a node of the new epoch stops"
            );
            ensure!(
                rivals::take_over_of(world, SUCCESSOR).rivals.is_empty(),
                "the only successor sees a rival"
            );
            delete_incomplete_files(world, self.current(CENTRE))?;
            let missing = match (self.missing(world, old)?, &mut backups) {
                (None, Some(backups)) => backups.verify(world)?,
                (missing, _) => missing,
            };
            match missing {
                None => break,
                Some(missing) if world.now_us() > ends_us => {
                    bail!("after the takeover, {missing}")
                }
                Some(_) => {}
            }
        }
        let receiver = world.clusters[self.current(SITE)].reference().newest();
        world.environment.lock().figures.lost_clones += u64::from(mirror::exists(&*receiver, LOST));
        Ok(())
    }

    fn missing(&self, world: &mut World, old: Site) -> Result<Option<String>> {
        let [source, receiver] =
            [CENTRE, SITE].map(|site| world.clusters[self.current(site)].reference().newest());
        let successor = &world.clusters[SUCCESSOR];
        if let Some(node) = world.clusters[old].unstopped_node(successor) {
            return Ok(Some(format!("the old node {node} still runs")));
        }
        // Only an operator can fix a client that has followed a rotation of the old nodes.
        let keyring = &successor.reference().state().register().keyring;
        if self
            .clients
            .iter()
            .any(|client| client.trusts(keyring) && client.epoch < keyring.epoch())
        {
            return Ok(Some("a client is not served by the new epoch".to_owned()));
        }
        let contacts = world.clusters[self.current(SITE)].contacts();
        let replication = mirror::confirmed_replication(&*receiver, &contacts).unwrap_or_default();
        let is_current = self.mirror.is_none()
            || replication.source_index >= successor.reference().first_index();
        // Only an operator can fix a mirror of a namespace that was created in the lost part of the history.
        let inherited = if old == CENTRE { successor.reference().first() } else { source.clone() };
        let follows = replication.state() == ReplicationState::Following
            && is_current
            && content(&*source, SOURCE)? == content(&*receiver, COPY)?;
        if mirror::exists(&*inherited, SOURCE) && !follows {
            return Ok(Some(format!("the mirror does not follow: {replication:?}")));
        }
        Ok(successor.is_recovered().err())
    }
}

/// Whether the successor has inherited the content that the old cluster had at an index.
fn has_had(old: &Cluster, new: &Cluster, index: Index, had: &Content) -> bool {
    let last_common = gaps::last_common_index(&*new.reference().first()).expect("it is intact");
    let common = old
        .reference()
        .entry(last_common)
        .and_then(|entry| content(&*entry.state.view(), SOURCE).ok());
    index <= last_common || common.is_some_and(|common| common == *had)
}

/// Deletes the files that lack packs, by the documented procedure. The old cluster may have deleted
/// packs in an object store before it learned of the takeover.
fn delete_incomplete_files(world: &mut World, site: Site) -> Result<()> {
    let view = world.clusters[site].reference().newest();
    let (cluster, _) = read::cluster(&*view)?;
    let lost = files::packs(&*view, |id, row| {
        let store = || world.environment.store(&files::packs_url(&row.store, cluster));
        row.is_corrupt
            || (!row.store.is_empty() && !store().content().contains_key(&id.to_string()))
    })?;
    let lost = lost.into_iter().map(|(id, _)| id).collect();
    for (collection, key) in files::incomplete_files(&*view, &lost)? {
        let write = Write { collection, key, condition: Condition::Always, action: Action::Delete };
        world.clusters[site].propose(Command::write(vec![write].into()));
    }
    Ok(())
}

/// Checks that the new indexes are above all old indexes, no record keeps a version that was not
/// known to be committed, and a version that both clusters show has the same value in both.
fn versions_mean_one_thing(old: &Cluster, new: &Cluster) -> Result<()> {
    let old = old.reference();
    let epoch = new.reference().first_index();
    ensure!(
        epoch > old.index(),
        "the new epoch begins at {epoch}, but the old one has reached {}",
        old.index()
    );
    let first = new.reference().first();
    // The old cluster rarely writes the same key at the same index, but it could have at any of these.
    let uncommitted = gaps::last_common_index(&*first)? + 1..epoch;
    for (collection, record) in mirror::records(&*first, SOURCE)? {
        let version = record.version;
        ensure!(
            !uncommitted.contains(&version),
            "{collection} keeps the version {version}, which the old cluster may issue, too"
        );
    }
    for namespace in [SOURCE, "default"] {
        for (collection, record) in mirror::records(&*first, namespace)? {
            let Some(entry) = old.entry(record.version) else { continue };
            let view: &dyn View = &*entry.state.view();
            let Ok(Some(rival)) = read::get(view, &collection, &record.key, &Revision::Now) else {
                continue;
            };
            let is_issued_twice = rival.version == record.version && rival.value != record.value;
            ensure!(!is_issued_twice, "version {} of {collection} is issued twice", record.version);
        }
    }
    Ok(())
}
