//! Clients write, read, clone and delete files. Invariants: no referenced byte is ever missing, and
//! every unreferenced byte is eventually deleted.

mod actors;
mod checks;
mod losses;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actors::namespace;
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::FutureExt;
use losses::Losses;
use parking_lot::Mutex;
use ratoon_core::features::files;
use ratoon_core::host::{Priority, Task};
use ratoon_core::store::read;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::{AddChunks, NewPack};
use ratoon_model::types::{ClusterTime, Command, Dependants, Digest, FileCommand, NodeId};

use super::{Features, Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World};

pub use checks::{compare, visible_files};

/// The deadline for deleting an orphaned pack. It is much less than the time after which even an
/// idle leader commits an entry.
const ORPHAN_US_MAX: u64 = 60_000_000;

/// The content of every file that was ever uploaded, by its digest.
pub type Contents = Arc<Mutex<BTreeMap<Bytes, Bytes>>>;

pub struct Files {
    features: Features,
    contents: Contents,
    /// The packs of which one copy was corrupted, by name.
    corrupt: Vec<String>,
    /// Whether this run prefers an object store, which loses packs.
    loses_packs: bool,
    /// The lost packs of each site.
    losses: [Losses; 2],
    /// For each site, a command that has added a pack, and the deadline of that pack.
    added: [Option<(Command, u64)>; 2],
    /// Whether a holder of a new pack was already cut off in this run.
    has_isolated_holder: bool,
    /// Uploads and reads.
    running: Vec<Task<()>>,
    /// For each site, the reading of all its files at the end.
    verifying: [Verifying; 2],
    /// When a pack without a row was left in the idle cluster.
    orphaned_us: Option<u64>,
}

#[derive(Default)]
enum Verifying {
    #[default]
    NotYet,
    Running(Task<()>),
    Done,
}

impl Files {
    pub fn new(world: &mut World, features: Features, contents: Contents) -> Files {
        Files {
            features,
            contents,
            corrupt: Vec::new(),
            // A takeover ends this workload, so nothing would bring the packs back.
            loses_packs: !features.take_over && world.random.chance(300),
            losses: Default::default(),
            added: [None, None],
            has_isolated_holder: false,
            running: Vec::new(),
            verifying: Default::default(),
            orphaned_us: None,
        }
    }

    /// Reads all files at some node. A read may fail because its pack was just rewritten, or its
    /// node is being repaired, so it is retried.
    fn verify(&mut self, world: &mut World, site: Site) -> Result<Option<String>> {
        let mut missing = "the files are being read".to_owned();
        match &mut self.verifying[site] {
            Verifying::Done => return Ok(None),
            Verifying::Running(task) => match task.now_or_never() {
                None => {}
                Some(Ok(())) => self.verifying[site] = Verifying::Done,
                Some(Err(failure)) => {
                    missing = format!("a file cannot be read: {failure}");
                    self.verifying[site] = Verifying::NotYet;
                }
            },
            Verifying::NotYet => {
                files::check_references(&*world.clusters[site].reference().newest())?;
                if let Some(host) = world.clusters[site].some_host() {
                    let reading = checks::all_files(
                        host.clone(),
                        world.environment.clone(),
                        self.contents.clone(),
                    );
                    self.verifying[site] =
                        Verifying::Running(host.spawn(Priority::Normal, reading));
                }
            }
        }
        Ok(Some(missing))
    }

    /// Sends a command that adds a pack once more, when nodes may already have deleted the pack.
    fn add_late(&mut self, world: &mut World, site: Site) -> Result<()> {
        let cluster = &mut world.clusters[site];
        let now = read::time(&*cluster.reference().newest())?.monotonic;
        if let Some((add, _)) =
            self.added[site].take_if(|(_, deadline_ms)| *deadline_ms < now.as_millis())
        {
            cluster.propose(add);
        }
        Ok(())
    }

    /// Provokes two races that random faults seldom hit, just after a pack was added.
    fn disturb_upload(&mut self, world: &mut World, site: Site, add: &AddChunks, pack: &NewPack) {
        let cluster = &mut world.clusters[site];
        let random = &mut world.random;
        if pack.holders.len() < 2 || !add.replaces.is_empty() || !random.chance(100) {
            return;
        }
        let holder = *random.pick(&pack.holders);
        if random.chance(500) {
            // The same upload, by a node whose stale state shows only one voter.
            let pack = Some(NewPack { holders: vec![holder], ..pack.clone() });
            cluster.propose(Command::from(FileCommand::Add(AddChunks { pack, ..add.clone() })));
        } else if !std::mem::replace(&mut self.has_isolated_holder, true) {
            cluster.isolate_past_upload_deadline(NodeId(holder));
        }
    }

    fn delete(&mut self, world: &mut World) -> Result<Option<String>> {
        let cluster = &mut world.clusters[0];
        let names = read::collection_names(&*cluster.reference().newest(), &namespace());
        if let Some(name) = names.unwrap_or_default().pop() {
            cluster.propose(Command::drop_collection_with(name, Dependants::Detach));
            return Ok(Some("a collection is not dropped".to_owned()));
        }
        let leftover = checks::leftover(world, 0)?;
        // Backups and scrubs would keep the cluster busy.
        let becomes_idle = !self.features.backups && !self.features.corruption;
        match (&leftover, self.orphaned_us) {
            (None, None) if becomes_idle => return self.leave_orphan(world).map(Some),
            (Some(leftover), Some(since_us)) => {
                ensure!(
                    world.now_us() < since_us + ORPHAN_US_MAX,
                    "in an idle cluster, {leftover}"
                );
            }
            _ => {}
        }
        Ok(leftover)
    }

    /// Simulates an upload that stores a pack and dies, with no client writing afterwards. Returns
    /// what is missing.
    fn leave_orphan(&mut self, world: &World) -> Result<String> {
        let cluster = &world.clusters[0];
        if let Err(missing) = cluster.is_recovered() {
            return Ok(missing);
        }
        let reference = cluster.reference();
        let deadline_ms = read::time(&*reference.newest())?.monotonic + Duration::from_secs(2);
        let id = PackId { deadline: deadline_ms, digest: Digest::of(b"orphan") };
        let voter = NodeId(reference.state().conf_state().voters[0]);
        world.environment.packs(0, voter).content().insert(id.to_string(), Bytes::new());
        self.orphaned_us = Some(world.now_us());
        Ok("a pack without a row stays".to_owned())
    }
}

impl Workload for Files {
    fn check_entry(&mut self, world: &mut World, site: Site, entry: &Entry) -> Result<()> {
        let (Some(Command::File(command)), Ok(_)) = (&entry.command, &entry.reply) else {
            return Ok(());
        };
        if let Some(FileCommand::Add(add)) = &command.kind
            && let Some(pack) = &add.pack
        {
            let voters = read::conf_state(&*entry.state.view())?.voters;
            let count = pack.holders.iter().filter(|holder| voters.contains(holder)).count();
            let is_durable = !pack.store.is_empty() || 2 * count > voters.len();
            ensure!(is_durable, "a pack is added without a majority");
            let is_in_time = read::time(&*entry.state.view())?.monotonic
                <= ClusterTime::from_millis(pack.deadline_ms);
            ensure!(is_in_time, "a pack is added after its deadline");
            // A duplicate entry may move chunks into a lost pack, which no upload can foresee.
            self.losses[site].undo(PackId {
                deadline: ClusterTime::from_millis(pack.deadline_ms),
                digest: Digest::of(&pack.index),
            });
            self.added[site]
                .get_or_insert_with(|| (Command::File(command.clone()), pack.deadline_ms));
            if !add.replaces.is_empty() {
                world.environment.lock().figures.repacks += 1;
            }
            if !world.clusters[site].calm {
                self.disturb_upload(world, site, add, pack);
            }
        }
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        self.losses.iter().for_each(Losses::note_returns);
        self.running.retain_mut(|task| task.now_or_never().is_none());
        let site = world.random.below(world.clusters.len() as u64) as usize;
        if world.random.chance(300) {
            checks::packs_are_stored(world, site, &self.corrupt, &self.losses[site])?;
            self.act_at(world, site)?;
            self.add_late(world, site)?;
        }
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        self.losses.iter().for_each(Losses::note_returns);
        self.running.retain_mut(|task| task.now_or_never().is_none());
        let mut missing = None;
        for site in 0..world.clusters.len() {
            let of_site = match stage {
                Stage::Converge if !self.running.is_empty() => Some("an upload runs".to_owned()),
                Stage::Converge => {
                    self.losses[site].finish(world, site)?.or(checks::unreplicated(world, site)?)
                }
                Stage::Verify => self.verify(world, site)?,
                // The files of a mirror stay.
                Stage::Delete if !self.features.replications => self.delete(world)?,
                Stage::Delete | Stage::Prune => None,
                Stage::Leave => {
                    checks::packs_are_stored(world, site, &self.corrupt, &self.losses[site])
                        .map(|()| None)?
                }
            };
            missing = missing.or(of_site);
        }
        Ok(missing)
    }
}
