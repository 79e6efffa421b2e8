//! The clients of the file workload, and the corruption of packs.

use std::sync::Arc;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use ratoon_core::features::files::{
    self, File, FileWriter, LocalChunks, Upload, User, concatenate, digest_of,
};
use ratoon_core::host::{Host, Priority};
use ratoon_core::store::read::{self, describe};
use ratoon_history::random::Random;
use ratoon_model::kv::View;
use ratoon_model::types::{
    CloneCollection, CollectionName, Command, CreateTag, DeleteRange, Dependants, Expiry, Failure,
    Name, NodeId, OnConflict, Revision, SettingsChange, Write,
};

use super::{Contents, Files, checks};
use crate::workloads::replication;
use crate::world::{Site, World};

const CHUNK_BYTES: usize = 256;
const RUNNING_MAX: usize = 6;
const STORE: &str = "s3://packs";

pub fn namespace() -> Name {
    collection("a").namespace
}

fn collection(name: &str) -> CollectionName {
    CollectionName::parse("files", name).expect("the names are valid")
}

fn some_collection(random: &mut Random) -> CollectionName {
    collection(random.pick::<&str>(&["a", "a", "b", "c"]))
}

fn some_key(random: &mut Random) -> Bytes {
    random.below(4).to_string().into()
}

fn settings(random: &mut Random) -> SettingsChange {
    SettingsChange {
        history_ms: Some(*random.pick(&[0, 0, 10_000])),
        // A collection that a restore drops keeps its files for this long.
        undo_ms: Some(60_000),
        ..SettingsChange::default()
    }
}

impl Files {
    pub(super) fn act_at(&mut self, world: &mut World, site: Site) -> Result<()> {
        let mut random = world.random.fork();
        let environment = world.environment.clone();
        let cluster = &mut world.clusters[site];
        let view = cluster.reference().newest();
        if describe::describe(&*view, &collection("a")).is_err() {
            cluster.propose(Command::create_namespace(namespace()));
            let settings = settings(&mut random);
            cluster.propose(Command::create_collection_with(collection("a"), settings));
            return Ok(());
        }
        let mut host = cluster.some_host();
        if self.running.len() >= RUNNING_MAX {
            host = None;
        }
        let contents = self.contents.clone();
        match (random.below(12), host) {
            (0..=4, Some(host)) => {
                let target = match self.features.replications && random.chance(600) {
                    true => CollectionName::parse(replication::NAMESPACE, "a")?,
                    false => some_collection(&mut random),
                };
                let content = some_content(&contents, &mut random);
                self.begin_upload(world, site, &host, target, content);
            }
            (9 | 10, Some(host)) if self.loses_packs => self.lose_packs(world, site, &host)?,
            (5..=6, Some(host)) => {
                let reading = checks::some_file(host.clone(), environment, contents);
                self.running.push(host.spawn(Priority::Normal, reading));
            }
            (7, _) if self.features.corruption => self.corrupt_pack(world, site)?,
            (8, _) => {
                files::check_references(&*view)?;
                cluster.figures.compressed_packs += files::storage(&*view)?.saved_bytes.min(1);
            }
            // Many of these commands are refused.
            _ => cluster.propose(restructure(&mut random, &*view)),
        }
        Ok(())
    }

    fn begin_upload(
        &mut self,
        world: &mut World,
        site: Site,
        host: &Arc<dyn Host>,
        target: CollectionName,
        content: Bytes,
    ) {
        self.contents.lock().insert(digest_of(&content), content.clone());
        let environment = world.environment.clone();
        let earlier_losses = self.losses[site].clone();
        let writing = write_file(host.clone(), target, content, world.random.fork());
        let own = host.clone();
        let checking = async move {
            let file = writing.await?;
            environment.lock().figures.files += 1;
            if let Some(pack) = earlier_losses.needed_by(&*own.state()?, &file)? {
                environment
                    .check(Err(anyhow!("an acknowledged upload relies on the lost pack {pack}")));
            }
            Ok(())
        };
        self.running.push(host.spawn(Priority::Normal, checking));
    }

    /// Makes the store lose packs, and has a client upload one of their files before any job can
    /// notice that.
    fn lose_packs(&mut self, world: &mut World, site: Site, host: &Arc<dyn Host>) -> Result<()> {
        let view = world.clusters[site].reference().newest();
        if files::stores(&*view)?.current.is_empty() {
            world.clusters[site].propose(set_store(STORE));
        }
        self.losses[site].strike(world, site)?;
        // If the files cannot be listed, this loss goes without an upload.
        for file in checks::visible_files(&*view).unwrap_or_default() {
            if self.losses[site].needed_by(&*view, &file)?.is_some() && world.random.chance(500) {
                let content = self.contents.lock()[&file.blake3].clone();
                self.begin_upload(world, site, host, collection("a"), content);
                break;
            }
        }
        Ok(())
    }

    /// Flips a bit in one copy of a pack that three voters have, or deletes it.
    fn corrupt_pack(&mut self, world: &mut World, site: Site) -> Result<()> {
        let cluster = &mut world.clusters[site];
        let random = &mut world.random;
        let voters = cluster.reference().state().conf_state().voters.clone();
        let is_everywhere = |holders: &[u64]| voters.iter().all(|voter| holders.contains(voter));
        let packs = files::packs(&*cluster.reference().newest(), |id, row| {
            is_everywhere(&row.holders) && !self.corrupt.contains(&id.to_string())
        })?;
        if packs.is_empty() || voters.len() < 3 || cluster.is_shrinking() {
            return Ok(());
        }
        let name = random.pick(&packs).0.to_string();
        let disk = world.environment.packs(site, NodeId(*random.pick(&voters)));
        let intact = disk.content().remove(&name);
        if let Some(mut bytes) = intact.map(Vec::from)
            && random.chance(700)
        {
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1;
            disk.content().insert(name.clone(), bytes.into());
        }
        cluster.has_corrupt_pack = true;
        self.corrupt.push(name);
        Ok(())
    }
}

fn set_store(url: &str) -> Command {
    Command::set_file_store(namespace().as_str(), url)
}

fn restructure(random: &mut Random, view: &dyn View) -> Command {
    let name = some_collection(random);
    let other = collection(random.pick::<&str>(&["b", "c"]));
    let tag = collection("tag").name;
    let key = some_key(random);
    let step_rows = random.between(1, 4) as u32;
    match random.below(16) {
        0..=2 => Command::clone_collection(CloneCollection {
            source: name,
            target: other,
            revision: Revision::Now,
            settings: settings(random),
        }),
        3 => Command::drop_collection_with(other, Dependants::Detach),
        4 => Command::truncate_collection(name),
        5 | 6 => Command::materialize_collection(other, random.chance(800)),
        7 => Command::merge_clone(
            other,
            *random.pick(&[OnConflict::Theirs, OnConflict::Refuse]),
            step_rows,
        ),
        8 => Command::restore(&name, Revision::Tag(tag), step_rows),
        9 => Command::create_tag(CreateTag { collection: name, tag, revision: Revision::Now }),
        10 => {
            Command::delete_range(DeleteRange { collection: name, start: key, end: Bytes::new() })
        }
        11 => set_store(random.pick::<&str>(&["", "", STORE])),
        draw => Command::write(
            [
                match read::get(view, &other, &some_key(random), &Revision::Now)
                    .ok()
                    .flatten()
                    .and_then(|record| record.file())
                {
                    Some(file) if draw < 14 => Write::new(&name, key, file.put()),
                    _ => Write::delete(&name, key),
                },
            ]
            .into(),
        ),
    }
}

/// New bytes, often between two parts of an earlier file. Half of them can be compressed.
fn some_content(contents: &Contents, random: &mut Random) -> Bytes {
    let size = random.magnitude(16, 14_000);
    let alphabet = if size.is_multiple_of(2) { 256 } else { 8 };
    let new: Vec<u8> = (0..size).map(|_| random.below(alphabet) as u8).collect();
    let old = contents.lock().values().nth(random.below(12) as usize).cloned().unwrap_or_default();
    let [end, start] = [(); 2].map(|()| random.between(0, old.len() as u64) as usize);
    if random.chance(150) {
        return old;
    }
    [&old[..end], &new, &old[start.max(end)..]].concat().into()
}

async fn write_file(
    host: Arc<dyn Host>,
    target: CollectionName,
    content: Bytes,
    mut random: Random,
) -> Result<File, Failure> {
    host.catch_up().await?;
    let user = User { namespace: target.namespace.clone(), client: None };
    let mut upload = Upload::new(Arc::new(LocalChunks::new(host.clone(), user)), 2);
    upload.chunk_bytes = CHUNK_BYTES;
    let mut parts = Vec::new();
    for part in content.chunks(*random.pick(&[usize::MAX, usize::MAX, 2_000])) {
        let mut writer = FileWriter::default();
        for data in part.chunks(random.magnitude(100, 5_000) as usize) {
            writer.write(&mut upload, data).await?;
        }
        parts.push(writer.finish(&mut upload, File::default()).await?);
    }
    let attributes = File { blake3: digest_of(&content), ..File::default() };
    let file = match parts.len() {
        1 => parts.remove(0),
        _ => concatenate(&mut upload, parts, attributes).await?,
    };
    upload.flush().await?;
    // The oracle of the replication workload decides whether its records expire.
    let expires = target.namespace == namespace() && random.chance(150);
    let expiry = if expires { Expiry::AfterMs(5_000) } else { Expiry::Never };
    let write = Write::new(&target, some_key(&mut random), file.put()).expires(expiry);
    host.commit(Command::write([write].into())).await?;
    Ok(file)
}
