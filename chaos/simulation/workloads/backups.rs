//! One cluster writes backups to a volume that may be unmounted for a while. Every restore point
//! must restore the state that the cluster had, and a restored cluster must not touch the
//! original's remotes and stores.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use ratoon_core::FEATURES;
use ratoon_core::features::backups::messages::BackupManifest;
use ratoon_core::features::backups::{self, ObjectSnapshotStore, Restore, restore_points};
use ratoon_core::features::integrity::content_digest;
use ratoon_core::host::Priority;
use ratoon_core::host::epochs::EPOCHS;
use ratoon_model::proto::v1::{Backup, BackupAction, SetBackupRequest};
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{BackupCommand, Command, Index, Release, Revision};
use ratoon_testkit::memory::Machine;

use super::files::{Contents, compare, visible_files};
use super::{Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World, at_once};

const URL: &str = "file:///backups";
/// The duration of a restore drill: long enough for every job to take its first steps.
const DRILL_MS: u64 = 3_000;
/// A command that had no effect is retried after this time.
const REPEAT_US: u64 = 1_000_000;

pub struct Backups {
    site: Site,
    /// After a takeover: the cluster that has written the earlier points.
    predecessor: Option<Site>,
    contents: Contents,
    every_ms: u64,
    keep_ms: u64,
    may_unmount: bool,
    /// The final stage that is in progress, and the index at which it began.
    stage: Option<(Stage, Index)>,
    completed: Option<Stage>,
    next_command_us: u64,
}

fn command(action: BackupAction, every_ms: Option<u64>, keep_ms: Option<u64>) -> Command {
    let url = URL.to_owned();
    let key = vec![1; 32].into();
    let set = SetBackupRequest { url, action: action.into(), key, every_ms, keep_ms, rate: None };
    Command::from(BackupCommand::Set(set))
}

/// The underlying volume, without injected delays or errors.
fn store(world: &World) -> ObjectSnapshotStore {
    ObjectSnapshotStore(world.environment.store(URL))
}

fn manifest(world: &World) -> Result<BackupManifest> {
    Ok(at_once(store(world).newest(0))?.unwrap_or_default())
}

impl Backups {
    pub fn new(world: &mut World, contents: Contents) -> Backups {
        let random = &mut world.random;
        Backups {
            site: random.below(world.clusters.len() as u64) as usize,
            predecessor: None,
            contents,
            every_ms: *random.pick(&[0, 1_000, 2_000, 5_000]),
            keep_ms: *random.pick(&[10_000, 1 << 40]),
            may_unmount: random.chance(500),
            stage: None,
            completed: None,
            next_command_us: 0,
        }
    }

    /// Creates the workload for the backups that a cluster has inherited. It only verifies them.
    pub fn of_successor(site: Site, predecessor: Site) -> Backups {
        Backups {
            site,
            predecessor: Some(predecessor),
            contents: Contents::default(),
            every_ms: 0,
            keep_ms: 0,
            may_unmount: false,
            stage: None,
            completed: None,
            next_command_us: 0,
        }
    }

    /// Makes a backup, and restores some points. Returns what is still missing.
    pub fn verify(&mut self, world: &mut World) -> Result<Option<String>> {
        self.finish(world, Stage::Verify)
    }

    fn status(&self, world: &World) -> Option<Backup> {
        let view = world.clusters[self.site].reference().newest();
        backups::destination(&*view, URL).ok()?.status
    }

    fn propose(&mut self, world: &mut World, command: Command) {
        if world.now_us() >= self.next_command_us {
            self.next_command_us = world.now_us() + REPEAT_US;
            world.clusters[self.site].propose(command);
        }
    }

    /// Restores up to `count` points, chosen at random, and runs a restore drill with the last of them.
    fn restore_some(&self, world: &mut World, count: usize) -> Result<()> {
        let manifest = manifest(world)?;
        let mut restored = None;
        let mut points = restore_points(&manifest.points);
        for _ in 0..count.min(points.len()) {
            let index =
                points.swap_remove(world.random.below(points.len() as u64) as usize).1.index;
            let restoring = self.restore(world, &manifest, index);
            let db =
                at_once(restoring).with_context(|| format!("the restore point {index} fails"))?;
            restored = Some(db);
            world.environment.lock().figures.restores += 1;
        }
        restored.map_or(Ok(()), drill)
    }

    async fn restore(
        &self,
        world: &World,
        manifest: &BackupManifest,
        index: Index,
    ) -> Result<MemoryState> {
        let is_earlier = |_: &Site| index < world.clusters[self.site].reference().first_index();
        let cluster = &world.clusters[self.predecessor.filter(is_earlier).unwrap_or(self.site)];
        let plan =
            Restore::plan(&store(world), manifest, &Revision::Index(index), &Release::NEXT).await?;
        let mut parts: Vec<Bytes> = Vec::new();
        for part in plan.parts() {
            parts.push(
                plan.read(part.pieces.clone()).try_collect::<Vec<_>>().await?.concat().into(),
            );
        }
        let db = cluster.snapshot_with(&parts).context("no node has built its snapshot")?;
        plan.replay(&db, FEATURES).await?;
        let original = cluster.reference().entry(index).context("it is not committed")?;
        let digests = (content_digest(&*db.view())?, content_digest(&*original.state.view())?);
        ensure!(digests.0 == digests.1, "it has another state");
        let packs = plan.packs(&*db.view())?;
        plan.require_wanted().and(packs.require_complete())?;
        // A store that returns wrong results makes a pack look lost for a while.
        if packs.corrupt.is_empty() && self.predecessor.is_none() {
            let chunks = plan.chunks(db.view());
            for file in visible_files(&*db.view())? {
                compare(&self.contents, &chunks, &file, 0..file.size).await??;
            }
        }
        let objects = packs.stored.into_iter().map(|(_, _, object)| object).collect();
        plan.read(objects).try_collect::<Vec<_>>().await?;
        Ok(db)
    }

    /// Requests backups until one that began after `since` is complete and satisfies `holds`.
    fn back_up(
        &mut self,
        world: &mut World,
        since: Index,
        request: Command,
        holds: fn(&World) -> Result<Option<String>>,
    ) -> Result<Option<String>> {
        let backup = self.status(world).unwrap_or_default();
        let progress = backup.progress.clone().unwrap_or_default();
        if backup.requested > progress.served || world.environment.lock().requests_under_way > 0 {
            return Ok(Some(format!("a backup does not end: {backup:?}")));
        }
        ensure!(progress.lost_objects == 0, "the store has lost an object: {progress:?}");
        let missing = match backup.requested > since && progress.index >= backup.requested {
            true => holds(world)?,
            false => Some(format!("backups fail without faults: {backup:?}")),
        };
        if missing.is_some() {
            self.propose(world, request);
        }
        Ok(missing)
    }
}

/// Starts a restored state as a new cluster, with all its jobs.
fn drill(db: MemoryState) -> Result<()> {
    Machine::refound(&db, 1)?;
    let machine = Machine::default();
    let host = machine.resume(db).host();
    let _jobs = host.spawn(Priority::Normal, ratoon_core::jobs::supervise(host.clone()).map(Ok));
    machine.pass(DRILL_MS);
    let remotes = machine.dialled();
    let stores = machine.opened_stores();
    ensure!(remotes.is_empty(), "a restored cluster calls the remotes {remotes:?}");
    ensure!(stores.is_empty(), "a restored cluster uses the stores {stores:?}");
    Ok(())
}

/// What is left besides the last restore point and its two manifests, the reserve and the markers.
fn unpruned(world: &World) -> Result<Option<String>> {
    let manifest = manifest(world)?;
    let plan = at_once(Restore::plan(&store(world), &manifest, &Revision::Now, &Release::NEXT))?;
    let stored = Vec::from_iter(world.environment.store(URL).content().keys().cloned());
    let stored = stored.iter().filter(|name| !name.starts_with(EPOCHS)).count();
    let needed = plan.objects().len() + 3;
    let points = restore_points(&manifest.points).len();
    let is_pruned = (stored, points) == (needed, 1);
    Ok((!is_pruned)
        .then(|| format!("pruning leaves {points} points, {stored} of {needed} objects")))
}

impl Workload for Backups {
    fn check_entry(&mut self, world: &mut World, _: Site, entry: &Entry) -> Result<()> {
        if let (Some(Command::Backup(command)), Ok(_)) = (&entry.command, &entry.reply)
            && let Some(BackupCommand::Report(report)) = &command.kind
        {
            let reported = report.progress.clone().unwrap_or_default();
            let manifest = manifest(world)?;
            let newest =
                restore_points(&manifest.points).last().map_or(0, |(_, point)| point.index);
            ensure!(
                newest >= reported.index && manifest.number >= reported.manifest,
                "a reported backup is not in the store"
            );
        }
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        let Some(backup) = self.status(world) else {
            let first = command(BackupAction::Create, Some(self.every_ms), Some(self.keep_ms));
            self.propose(world, first);
            return Ok(());
        };
        // Before the first manifest is written, the volume cannot be told from its empty mount point.
        let has_manifest = backup.progress.is_some_and(|progress| progress.manifest > 0);
        match world.random.below(100) {
            0..=1 => self.propose(world, command(BackupAction::Create, None, None)),
            2 => self.propose(world, command(BackupAction::Prune, None, None)),
            3 => self.restore_some(world, 1)?,
            4..=5 if self.may_unmount && has_manifest => {
                self.may_unmount = false;
                let until_us = world.now_us() + world.random.magnitude(50_000, 10_000_000);
                let mut environment = world.environment.lock();
                environment.unmounted_until_us = until_us;
                environment.figures.unmounts += 1;
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        if self.completed == Some(stage) {
            return Ok(None);
        }
        self.stage.take_if(|(begun, _)| *begun != stage);
        let index = world.clusters[self.site].reference().index();
        let (_, since) = *self.stage.get_or_insert((stage, index));
        let (missing, restores) = match stage {
            Stage::Converge | Stage::Delete => return Ok(None),
            Stage::Verify => {
                let request = command(BackupAction::Create, Some(0), None);
                (self.back_up(world, since, request, |_| Ok(None))?, 4)
            }
            Stage::Prune => {
                let request = command(BackupAction::Prune, Some(0), Some(0));
                (self.back_up(world, since, request, unpruned)?, 1)
            }
            Stage::Leave if self.status(world).is_none() => return Ok(None),
            Stage::Leave => {
                self.propose(world, command(BackupAction::Forget, None, None));
                return Ok(Some("the destination is not forgotten".to_owned()));
            }
        };
        if missing.is_none() {
            self.completed = Some(stage);
            self.restore_some(world, restores)?;
        }
        Ok(missing)
    }
}
