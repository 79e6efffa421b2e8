//! No referenced byte is ever missing, no unreferenced one stays for good, and every restore point restores
//! the state that the cluster had.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use futures::TryStreamExt;
use ratoon_core::backup::{self, ObjectSnapshotStore, Restore};
use ratoon_core::files::{ChunkSource, File, FileReader, Host, PackId, Place};
use ratoon_core::kv::{Batch, Family, View};
use ratoon_core::state::{content_digest, files, read};
use ratoon_core::storage::StateStorage;
use ratoon_core::storage::memory::MemoryState;
use ratoon_core::types::{
    BackupCommand, Code, Command, Failure, FileCommand, Moment, NodeId, ScanOptions,
};

use super::actors::{BACKUP_URL, members, namespace};
use super::node::{Node, SimObjects};
use super::world::{Sim, World, at_once};

fn backups(sim: &Sim) -> ObjectSnapshotStore {
    ObjectSnapshotStore(Arc::new(SimObjects {
        sim: sim.clone(),
        place: Place::Store(BACKUP_URL.to_owned()),
        is_perfect: true,
    }))
}

/// After a command of a node was accepted.
pub fn after(sim: &Sim, command: &Command) -> Result<()> {
    match command {
        Command::File(command) => {
            let mut world = sim.lock();
            if let FileCommand::Add(add) = &**command
                && let Some(pack) = &add.pack
            {
                let voters = &world.state.conf_state().voters;
                let count = pack.holders.iter().filter(|holder| voters.contains(holder)).count();
                ensure!(
                    !pack.store.is_empty() || 2 * count > voters.len(),
                    "a pack is added without a majority"
                );
                world.figures.repacks += u64::from(!add.replaces.is_empty());
            }
            files::packs(&*world.view(), |_, _| true)?
                .into_iter()
                .try_for_each(|(id, _)| pack_is_stored(&world, &id.to_string()))
        }
        Command::Backup(command) => {
            let BackupCommand::Report(report) = &**command else { return Ok(()) };
            let (reported, manifest) = (
                report.progress.clone().unwrap_or_default(),
                at_once(backups(sim).newest(0))?.unwrap_or_default(),
            );
            let newest =
                backup::restore_points(&manifest.points).last().map_or(0, |(_, point)| point.index);
            ensure!(
                newest >= reported.index && manifest.number >= reported.manifest,
                "a reported backup is not in the store"
            );
            Ok(())
        }
        _ => Ok(()),
    }
}

/// If the state names a pack, it is wherever the state says.
pub fn pack_is_stored(world: &World, name: &str) -> Result<()> {
    let Some(row) =
        PackId::from_name(name).map(|id| files::pack(&*world.view(), id)).transpose()?.flatten()
    else {
        return Ok(());
    };
    let holders = row
        .holders
        .iter()
        .map(|it| NodeId(*it))
        .filter(|it| world.state.conf_state().contains(*it));
    let store = (!row.store.is_empty())
        .then(|| Place::Store(files::packs_url(&row.store, world.state.cluster())));
    let has =
        |place: &Place| world.places.get(place).is_some_and(|stored| stored.contains_key(name));
    let (have, lack): (Vec<_>, Vec<_>) = holders.map(Place::Node).chain(store).partition(has);
    ensure!(
        !have.is_empty() && lack.len() <= usize::from(world.damaged.contains(name)),
        "the referenced pack {name} is missing at {lack:?}"
    );
    Ok(())
}

/// Now, and at the tags.
fn visible_files(view: &dyn View) -> Result<Vec<File>> {
    let mut all = Vec::new();
    for name in read::collection_names(view, &namespace())? {
        let tags = read::list_tags(view, &name)?
            .into_iter()
            .flat_map(|it| ratoon_core::types::Name::parse("tag", &it.name));
        for moment in tags.map(Moment::Tag).chain([Moment::Now]) {
            all.extend(
                read::scan(view, &name, &ScanOptions { moment, ..ScanOptions::default() })?
                    .records
                    .iter()
                    .flat_map(|it| it.file()),
            );
        }
    }
    all.sort_by_key(|file| file.blake3.clone());
    all.dedup();
    Ok(all)
}

/// Wrong bytes are a violation. A failure is returned.
async fn compare(
    sim: &Sim,
    source: &dyn ChunkSource,
    file: &File,
    range: std::ops::Range<u64>,
) -> Result<Result<(), Failure>> {
    let mut expected =
        sim.lock().contents[&file.blake3].slice(range.start as usize..range.end as usize);
    let mut reader = FileReader::new(file, range);
    while let Some(data) = reader.next(source).await.transpose() {
        let Ok(data) = data else { return Ok(data.map(drop)) };
        ensure!(expected.starts_with(&data), "a file has wrong bytes");
        expected.advance(data.len());
    }
    ensure!(expected.is_empty(), "a file is too short");
    Ok(Ok(()))
}

pub async fn some_file(node: Node) -> Result<()> {
    let (all, mut random) = (visible_files(&*node.state()?)?, node.sim.random());
    let Some(file) = all.get(random.below(all.len() as u64 + 1) as usize) else { return Ok(()) };
    let start = random.between(0, file.size);
    let read =
        compare(&node.sim, &*node.packs(), file, start..random.between(start, file.size)).await?;
    // An object store may answer wrongly several times in a row.
    let is_excused = !files::stores(&*node.sim.view())?.used.is_empty();
    ensure!(
        is_excused || !read.is_err_and(|it| it.code == Code::Corrupt),
        "a read reports a loss that has not happened"
    );
    Ok(())
}

pub async fn all_files(sim: &Sim) -> Result<()> {
    files::check_references(&*sim.view())?;
    for file in visible_files(&*sim.view())? {
        let node = Node { sim: sim.clone(), id: *sim.random().pick(&members(sim)) };
        node.catch_up().await?;
        let mut read = compare(sim, &*node.packs(), &file, 0..file.size).await?;
        // Its pack may just have been rewritten, or it may have expired.
        for _ in 0..3 {
            if read.as_ref().is_err_and(|it| it.code == Code::Unavailable) {
                read = compare(sim, &*node.packs(), &file, 0..file.size).await?;
            }
        }
        ensure!(
            read.is_ok() || !visible_files(&*sim.view())?.contains(&file),
            "a file cannot be read: {read:?}"
        );
    }
    Ok(())
}

pub fn is_replicated(sim: &Sim) -> Result<()> {
    let storage = files::storage(&*sim.view())?;
    let lacking = read::nodes(&*sim.view())?
        .into_iter()
        .find(|it| it.lacks_packs || storage.lacking(it.id) > 0);
    ensure!(
        lacking.is_none() && storage.dead_bytes == 0,
        "packs are never fetched or rewritten: {storage:?}"
    );
    Ok(())
}

pub fn is_empty(sim: &Sim) -> Result<()> {
    let world = sim.lock();
    let left = world
        .places
        .iter()
        .find(|(_, stored)| stored.keys().any(|name| PackId::from_name(name).is_some()));
    ensure!(left.is_none(), "unreferenced packs stay for good at {:?}", left.map(|it| it.0));
    Ok(files::check_references(&*world.view())?)
}

async fn restore(sim: &Sim, plan: &Restore) -> Result<()> {
    let (db, mut batch) = (MemoryState::new(), Batch::default());
    for (part, family) in plan.parts().iter().zip(Family::ALL) {
        let mut bytes =
            Bytes::from(plan.read(part.pieces.clone()).try_collect::<Vec<_>>().await?.concat());
        while !bytes.is_empty() {
            let [key, value] = [(); 2].map(|()| {
                let length = bytes.get_u32();
                bytes.split_to(length as usize).to_vec()
            });
            batch.put(family, key, value);
        }
    }
    db.write(&batch)?;
    plan.replay(&db).await?;
    let original = sim.lock().log[plan.point.index as usize].1.clone();
    ensure!(content_digest(&*db.view())? == content_digest(&*original)?, "it has another state");
    let ((packs, lost), chunks) = (plan.packs(&*db.view())?, plan.chunks(db.view()));
    ensure!(lost == 0, "it lacks packs");
    plan.read(packs.into_iter().map(|it| it.2).collect()).try_collect::<Vec<_>>().await?;
    for file in visible_files(&*db.view())? {
        compare(sim, &chunks, &file, 0..file.size).await??;
    }
    Ok(())
}

/// Restores up to `count` points, chosen at random.
pub fn restore_points(sim: &Sim, count: usize) -> Result<()> {
    let (store, mut random) = (backups(sim), sim.random());
    let manifest = at_once(store.newest(0))?.unwrap_or_default();
    let mut points = backup::restore_points(&manifest.points);
    for _ in 0..count.min(points.len()) {
        let index = points.swap_remove(random.below(points.len() as u64) as usize).1.index;
        let restored = at_once(async {
            restore(sim, &Restore::plan(&store, &manifest, &Moment::Index(index)).await?).await
        });
        restored.with_context(|| format!("the restore point {index} fails"))?;
        sim.lock().figures.restores += 1;
    }
    Ok(())
}

/// Only the last restore point and its manifest are left.
pub fn is_pruned(sim: &Sim) -> Result<()> {
    let manifest = at_once(backups(sim).newest(0))?.unwrap_or_default();
    let plan = at_once(Restore::plan(&backups(sim), &manifest, &Moment::Now))?;
    let stored = sim.lock().stored(&Place::Store(BACKUP_URL.to_owned())).len();
    let (needed, points) =
        (plan.objects().len() + 1, backup::restore_points(&manifest.points).len());
    ensure!(
        (stored, points) == (needed, 1),
        "pruning leaves {points} points, and {stored} objects instead of {needed}"
    );
    Ok(())
}
