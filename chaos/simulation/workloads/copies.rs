//! Someone starts a copy of the cluster's state beside the original, with the same object stores, and
//! deletes everything in it. An old state stands for a rollback, too.
//!
//! - The original never takes itself for a copy, whatever its nodes go through.
//! - A copy whose future is in the stores changes nothing there, apart from its markers.
//! - A copy of the present state is stopped by a healthy original before it changes anything there.
//!
//! The other workloads check that the original loses no file and no restore point, and that it
//! deletes again once the operator has dismissed the copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::FutureExt;
use ratoon_core::features::backups::store::RESERVE;
use ratoon_core::features::{backups, files};
use ratoon_core::host::epochs::EPOCHS;
use ratoon_core::host::markers::{Kind, Marker};
use ratoon_core::host::{Host, Priority, Task};
use ratoon_core::store::cluster::incarnations;
use ratoon_core::store::read;
use ratoon_core::store::tables::{COLLECTIONS, DISMISSED_COPIES, INCARNATIONS};
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::Incarnation;
use ratoon_model::proto::v1::{BackupAction, DismissCopyRequest, SetBackupRequest};
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{BackupCommand, Command, Dependants, Index};
use ratoon_testkit::memory::{Machine, MemoryObjects};

use super::{Features, Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World};

/// How long an old copy runs: long enough to sweep its files, and to delete their packs.
const OLD_COPY_MS: u64 = 150_000;
/// The time in which the cluster recovers from its last faults, before a copy of its present starts.
const CALM_US: u64 = 30_000_000;
/// The time in which a healthy original stops that copy.
const STOP_US: u64 = 20_000_000;

pub struct Copies {
    /// How many old copies may still be started.
    old_left: u64,
    present: Present,
}

/// The copy of the present state, which runs once all faults have ended.
enum Present {
    Planned,
    Due { at_us: u64 },
    Running { copy: Copy, began_us: u64, now_us: u64 },
    Done,
}

/// One node in memory, with all its jobs.
struct Copy {
    machine: Machine,
    host: Arc<dyn Host>,
    _jobs: Task<()>,
}

type Stores = BTreeMap<String, Arc<MemoryObjects>>;

fn stores_of(world: &World, view: &dyn View) -> Result<Stores> {
    let (cluster, _) = read::cluster(view)?;
    let of_packs = files::stores(view)?.used.into_iter().map(|url| files::packs_url(&url, cluster));
    let of_backups = backups::list(view, read::time(view)?)?.into_iter().map(|backup| backup.url);
    Ok(of_packs.chain(of_backups).map(|url| (url.clone(), world.environment.store(&url))).collect())
}

fn markers_in(store: &MemoryObjects) -> Vec<Kind> {
    let content = store.content();
    let names = content.keys().filter(|name| name.starts_with(EPOCHS));
    names.filter_map(|name| Some(Marker::parse(name.rsplit('/').next()?)?.kind)).collect()
}

fn heads_in(store: &MemoryObjects) -> impl Iterator<Item = Incarnation> + use<> {
    markers_in(store).into_iter().filter_map(|kind| match kind {
        Kind::Head(head) => Some(head),
        Kind::Copy(_) | Kind::TakeOver => None,
    })
}

/// The objects that have data. A prune releases the reserve before it can claim a store that is full.
fn data_in(stores: &Stores) -> Vec<BTreeMap<String, Bytes>> {
    let data = |store: &Arc<MemoryObjects>| {
        let mut content = store.content().clone();
        content.retain(|name, _| {
            !name.starts_with(EPOCHS) && !name.starts_with("probe") && name != RESERVE
        });
        content
    };
    stores.values().map(data).collect()
}

impl Copy {
    /// Starts the state of an entry, and asks it to delete all that it can.
    fn start(entry: &Entry, stores: &Stores) -> Result<Copy> {
        let machine = Machine::default();
        for (url, store) in stores {
            machine.add_store(url, store.clone());
        }
        let host = machine.resume(MemoryState::from_checkpoint(&entry.state)).host();

        let view = entry.state.view();
        let mut commands = Vec::new();
        for (name, _) in COLLECTIONS.scan().all(&*view)? {
            commands.push(Command::drop_collection_with(name, Dependants::Detach));
        }
        for backup in backups::list(&*view, read::time(&*view)?)? {
            let action = BackupAction::Prune.into();
            let prune = SetBackupRequest {
                url: backup.url,
                action,
                keep_ms: Some(0),
                ..Default::default()
            };
            commands.push(Command::from(BackupCommand::Set(prune)));
        }
        for command in commands {
            // Some collections are protected, or belong to a mirror.
            let _refused = machine.run(host.commit(command));
        }
        let jobs = host.spawn(Priority::Normal, ratoon_core::jobs::supervise(host.clone()).map(Ok));
        Ok(Copy { machine, host, _jobs: jobs })
    }

    fn has_stopped(&self) -> bool {
        self.host.register().keyring.fork.is_some()
    }
}

impl Copies {
    pub fn new(world: &mut World, features: Features) -> Copies {
        // A repair restarts nodes even after the last fault, and a takeover ends this workload.
        let has_present = !features.corruption && !features.take_over && world.random.chance(400);
        let present = if has_present { Present::Planned } else { Present::Done };
        Copies { old_left: world.random.below(3), present }
    }

    /// Runs an old state, if every one of its stores has a later head.
    fn run_old_copy(&mut self, world: &mut World, site: Site, index: Index) -> Result<()> {
        let Some(entry) = world.clusters[site].reference().entry(index) else { return Ok(()) };
        let view = entry.state.view();
        let stores = stores_of(world, &*view)?;
        // This reads the rows itself, so that a bug in the product's comparison cannot blind it.
        let rows = INCARNATIONS.scan().all(&*view)?;
        let is_later = |head: Incarnation| {
            !rows.iter().any(|(_, own)| own.id == head.id && own.markers >= head.markers)
        };
        let is_witnessed = stores.values().all(|store| heads_in(store).any(is_later));
        if stores.is_empty() || !is_witnessed {
            return Ok(());
        }

        self.old_left -= 1;
        let before = data_in(&stores);
        let copy = Copy::start(&entry, &stores)?;
        copy.machine.pass(OLD_COPY_MS);
        ensure!(data_in(&stores) == before, "a copy of index {index} has changed a store");
        // Below the level with incarnations, a cluster cannot record that it is a copy.
        let can_stop = incarnations::newest_at(&*copy.host.state()?, Index::MAX)? != 0;
        ensure!(copy.has_stopped() || !can_stop, "a copy of index {index} accepts writes");
        world.environment.lock().figures.old_copies += 1;
        Ok(())
    }

    /// Advances the copy of the present state. Returns whether it is done.
    fn run_present_copy(&mut self, world: &mut World) -> Result<bool> {
        let now = world.now_us();
        match &mut self.present {
            Present::Planned => self.present = Present::Due { at_us: now + CALM_US },
            Present::Due { at_us } if now < *at_us => {}
            Present::Due { .. } => {
                let reference = world.clusters[0].reference();
                let entry = reference.entry(reference.index()).expect("it is applied");
                let stores = stores_of(world, &*entry.state.view())?;
                let is_claimed = stores.values().all(|store| heads_in(store).next().is_some());
                self.present = if is_claimed && !stores.is_empty() {
                    let copy = Copy::start(&entry, &stores)?;
                    Present::Running { copy, began_us: now, now_us: now }
                } else {
                    Present::Done
                };
            }
            Present::Running { copy, began_us, now_us } => {
                let passed_ms = (now - *now_us) / 1_000;
                let stores = stores_of(world, &*copy.host.state()?)?;
                let before = data_in(&stores);
                copy.machine.pass(passed_ms);
                ensure!(
                    data_in(&stores) == before,
                    "a copy of a running cluster has changed a store"
                );
                *now_us += passed_ms * 1_000;
                if now > *began_us + STOP_US {
                    ensure!(copy.has_stopped(), "a copy of a running cluster accepts writes");
                    world.environment.lock().figures.present_copies += 1;
                    self.present = Present::Done;
                }
            }
            Present::Done => return Ok(true),
        }
        Ok(false)
    }
}

/// Dismisses one of the copies that the stores show. Returns whether there was one.
fn dismiss_copy(world: &mut World, site: Site) -> Result<bool> {
    let view = world.clusters[site].reference().newest();
    for marker in stores_of(world, &*view)?.values().flat_map(|store| markers_in(store)) {
        if let Kind::Copy(Incarnation { id, .. }) = marker
            && DISMISSED_COPIES.get(&*view, &id)?.is_none()
        {
            let request = DismissCopyRequest { id: format!("{id:016x}"), session: None };
            world.clusters[site].propose(request);
            return Ok(true);
        }
    }
    Ok(false)
}

impl Workload for Copies {
    fn check_entry(&mut self, _: &mut World, _: Site, entry: &Entry) -> Result<()> {
        let has_stopped = matches!(entry.command, Some(Command::RecordFork(_)));
        ensure!(!has_stopped, "the original takes itself for a copy: {entry}");
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        let site = world.random.below(world.clusters.len() as u64) as usize;
        if self.old_left > 0 && world.random.chance(30) {
            let newest = world.clusters[site].reference().index();
            let index = newest + 1 - world.random.magnitude(1, newest);
            self.run_old_copy(world, site, index)?;
        } else if world.random.chance(10) {
            dismiss_copy(world, site)?;
        }
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        if stage != Stage::Converge {
            return Ok(None);
        }
        if !self.run_present_copy(world)? {
            return Ok(Some("a copy runs".to_owned()));
        }
        for site in 0..world.clusters.len() {
            if dismiss_copy(world, site)? {
                return Ok(Some("a copy is not dismissed".to_owned()));
            }
        }
        Ok(None)
    }
}
