//! Compares files with what was uploaded, and the disks with what the state says of them.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Result, anyhow, ensure};
use bytes::Buf;
use ratoon_core::features::files::{self, ChunkSource, File, FileReader, Packs};
use ratoon_core::host::Host;
use ratoon_core::store::read;
use ratoon_model::kv::View;
use ratoon_model::pack::PackId;
use ratoon_model::types::{Code, Failure, Name, NodeId, Revision, ScanOptions};
use ratoon_testkit::memory::MemoryObjects;

use super::actors::namespace;
use super::{Contents, Losses};
use crate::workloads::replication;
use crate::world::{Environment, Site, World};

/// Checks that every pack that the state names is wherever the state says, apart from one corrupt
/// copy, and from what a store has lost.
pub fn packs_are_stored(
    world: &World,
    site: Site,
    corrupt: &[String],
    losses: &Losses,
) -> Result<()> {
    let reference = world.clusters[site].reference();
    let environment = &world.environment;
    for (id, row) in files::packs(&*reference.newest(), |id, _| !losses.contains(id))? {
        let holders = row.holders.iter().copied().map(NodeId);
        let members = holders.filter(|node| reference.state().conf_state().contains(*node));
        let mut places: Vec<_> = members.map(|node| environment.packs(site, node)).collect();
        if !row.store.is_empty() {
            places.push(
                environment.store(&files::packs_url(&row.store, reference.state().cluster())),
            );
        }
        let name = id.to_string();
        let lacking = places.iter().filter(|place| !place.content().contains_key(&name)).count();
        ensure!(
            lacking < places.len() && lacking <= usize::from(corrupt.contains(&name)),
            "the referenced pack {name} is missing at {lacking} places: {row:?}"
        );
    }
    Ok(())
}

/// Returns all files that are readable, now or at a tag.
pub fn visible_files(view: &dyn View) -> Result<Vec<File>, Failure> {
    let mut all = Vec::new();
    for namespace in [namespace(), Name::parse("namespace", replication::NAMESPACE)?] {
        for name in read::collection_names(view, &namespace).unwrap_or_default() {
            let mut revisions = vec![Revision::Now];
            for tag in read::list_tags(view, &name)? {
                revisions.push(Revision::Tag(Name::parse("tag", &tag.name)?));
            }
            for revision in revisions {
                let page =
                    read::scan(view, &name, &ScanOptions { revision, ..Default::default() })?;
                all.extend(page.records.iter().filter_map(|record| record.file()));
            }
        }
    }
    all.sort_by_key(|file| file.blake3.clone());
    all.dedup();
    Ok(all)
}

/// Reads a range of a file, and compares it with what was uploaded. Wrong bytes are a violation
/// (the outer error); a failed read is the inner error.
pub async fn compare(
    contents: &Contents,
    source: &dyn ChunkSource,
    file: &File,
    range: Range<u64>,
) -> Result<Result<(), Failure>> {
    let mut expected =
        contents.lock()[&file.blake3].slice(range.start as usize..range.end as usize);
    let mut reader = FileReader::new(file, range);
    while let Some(data) = reader.next(source).await.transpose() {
        let Ok(data) = data else { return Ok(data.map(drop)) };
        ensure!(expected.starts_with(&data), "a file has wrong bytes");
        expected.advance(data.len());
    }
    ensure!(expected.is_empty(), "a file is too short");
    Ok(Ok(()))
}

/// Passes a violation to the world, and returns a failure.
fn checked(
    environment: &Environment,
    compared: Result<Result<(), Failure>>,
) -> Result<(), Failure> {
    compared.unwrap_or_else(|violation| {
        environment.check(Err(violation));
        Ok(())
    })
}

pub async fn some_file(
    host: Arc<dyn Host>,
    environment: Arc<Environment>,
    contents: Contents,
) -> Result<(), Failure> {
    let all = visible_files(&*host.state()?)?;
    let mut random = environment.random();
    let Some(file) = all.get(random.below(all.len() as u64 + 1) as usize) else { return Ok(()) };
    let start = random.between(0, file.size);
    let range = start..random.between(start, file.size);
    let compared = compare(&contents, &Packs::new(host.clone()), file, range).await;
    let read = checked(&environment, compared);
    // An object store may return wrong results several times in a row.
    if let Err(failure @ Failure { code: Code::Corrupt, .. }) = &read
        && files::stores(&*host.state()?)?.used.is_empty()
    {
        environment.check(Err(anyhow!("a read reports a loss that has not happened: {failure}")));
    }
    read
}

pub async fn all_files(
    host: Arc<dyn Host>,
    environment: Arc<Environment>,
    contents: Contents,
) -> Result<(), Failure> {
    host.catch_up().await?;
    let all = visible_files(&*host.state()?)?;
    let packs = Packs::new(host);
    for file in all {
        checked(&environment, compare(&contents, &packs, &file, 0..file.size).await)?;
    }
    Ok(())
}

/// What is missing until every member has every pack, and no pack has dead chunks.
pub fn unreplicated(world: &World, site: Site) -> Result<Option<String>> {
    let reference = world.clusters[site].reference();
    let storage = files::storage(&*reference.newest())?;
    let mut members = reference.state().nodes();
    members.retain(|node| reference.state().conf_state().contains(node.id));
    let is_lacking = members.iter().any(|node| node.lacks_packs || storage.lacking(node.id) > 0);
    let is_done = !is_lacking && storage.dead_bytes == 0;
    Ok((!is_done).then(|| format!("packs are not fetched or rewritten: {storage:?}")))
}

/// A place that still has a pack.
pub fn leftover(world: &World, site: Site) -> Result<Option<String>> {
    let cluster = &world.clusters[site];
    let environment = &world.environment;
    let state = cluster.reference().state();
    let view = cluster.reference().newest();
    let any_pack =
        |place: Arc<MemoryObjects>| place.content().keys().find_map(|name| PackId::from_name(name));
    let now = read::time(&*view)?.monotonic;
    let stays = |pack: PackId, place: &str| {
        format!(
            "the unreferenced pack {pack} stays at {place}, at the commit time {}",
            now.as_millis()
        )
    };
    for node in state.nodes().into_iter().filter(|node| cluster.is_running(node.id)) {
        if let Some(pack) = any_pack(environment.packs(site, node.id)) {
            return Ok(Some(stays(pack, &format!("node {}", node.id))));
        }
    }
    for url in files::stores(&*view)?.used {
        if let Some(pack) = any_pack(environment.store(&files::packs_url(&url, state.cluster()))) {
            return Ok(Some(stays(pack, &url)));
        }
    }
    files::check_references(&*view)?;
    Ok(None)
}
