//! Clients, the operator, and what happens to machines.

use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use ratoon_core::backup::BackupWorker;
use ratoon_core::files::{File, FileWriter, Host, Place, Upkeep, Upload, concatenate, digest_of};
use ratoon_core::proto::v1::{BackupAction, SetBackupRequest, SetFileStoreRequest};
use ratoon_core::replica::Collector;
use ratoon_core::state::{StepSizes, files, read};
use ratoon_core::types::{
    BackupCommand, ChangeCommand, CloneCollection, CollectionCommand, CollectionName, Command,
    CreateTag, DeleteRange, Dependants, Expiry, Failure, FileCommand, Moment, Name, NodeId,
    OnConflict, RetentionCommand, Role, SettingsChange, Write,
};

use super::checks;
use super::node::Node;
use super::world::Sim;
use crate::cluster::{addresses, keys};
use crate::random::Random;

pub const BACKUP_URL: &str = "s3://backups";
const CHUNK_BYTES: usize = 256;

pub fn namespace() -> Name {
    collection("a").namespace
}

fn collection(name: &str) -> CollectionName {
    CollectionName::parse("default", name).expect("the names are valid")
}

fn some_collection(random: &mut Random) -> CollectionName {
    collection(random.pick::<&str>(&["a", "a", "b", "c"]))
}

fn some_key(random: &mut Random) -> Bytes {
    random.below(4).to_string().into()
}

pub fn set_backup(action: BackupAction, every_ms: Option<u64>, keep_ms: Option<u64>) -> Command {
    let (url, key) = (BACKUP_URL.to_owned(), vec![1; 32].into());
    Command::Backup(
        BackupCommand::Set(SetBackupRequest {
            url,
            action: action.into(),
            key,
            every_ms,
            keep_ms,
            rate: None,
        })
        .into(),
    )
}

fn settings(random: &mut Random) -> SettingsChange {
    SettingsChange { history_ms: Some(*random.pick(&[0, 0, 10_000])), ..SettingsChange::default() }
}

pub fn set_up(sim: &Sim) -> Result<()> {
    let mut random = sim.random();
    boot(sim, NodeId(1));
    sim.lock().machine(NodeId(1)).leads = true;
    for _ in 0..*random.pick(&[0, 2, 2, 2, 4]) {
        sim.execute(Command::PromoteNode(join(sim)?))??;
    }
    sim.execute(CollectionCommand::Create {
        name: collection("a"),
        settings: settings(&mut random),
    })??;
    let (every_ms, keep_ms) = (*random.pick(&[0, 2_000, 5_000]), *random.pick(&[20_000, 1 << 40]));
    sim.execute(set_backup(BackupAction::Unspecified, Some(every_ms), Some(keep_ms)))??;
    sim.spawn(None, collect_garbage(sim.clone()));
    Ok(())
}

async fn collect_garbage(sim: Sim) -> Result<()> {
    let mut collector = Collector::new(StepSizes { rows: 200, bytes: 20_000, times: 150 });
    loop {
        let now_ms = sim.lock().now_ms;
        let step = collector.next(Role::Leader, &*sim.view(), now_ms)?;
        let executed = step.map(|step| sim.lock().append(step.encode(), false)).transpose()?;
        sim.sleep(if executed.is_some() { 100 } else { 1_000 }).await;
    }
}

fn join(sim: &Sim) -> Result<NodeId> {
    let keyring = sim.lock().state.register().keyring.clone();
    let (node, sponsor) = (NodeId(keyring.last_node + 1), members(sim)[0]);
    let (secret_hash, keys) =
        (keys::key(node.0), keys::join_keys(sponsor, &keyring, 100 + node.0).into());
    sim.execute(Command::CreateToken {
        secret_hash,
        ttl_ms: 60_000,
        learner: false,
        host: String::new(),
    })??;
    sim.execute(Command::RedeemToken { secret_hash, addresses: addresses(node, 0), keys })??;
    let (index, _) = sim.execute(Command::AddLearner(node))??;
    sim.lock().machine(node).log_start = index;
    boot(sim, node);
    Ok(node)
}

pub fn members(sim: &Sim) -> Vec<NodeId> {
    sim.lock().state.nodes().iter().map(|node| node.id).collect()
}

/// The state goes back to what was flushed.
fn boot(sim: &Sim, id: NodeId) {
    let (mut random, mut world) = (sim.random(), sim.lock());
    let machine = world.machine(id);
    machine.applied =
        random.between(machine.log_start, machine.applied.max(machine.log_start)).max(1);
    (machine.suspects, machine.pipeline) = Default::default();
    drop(world);
    let node = Node { sim: sim.clone(), id };
    sim.spawn(Some(id), keep_packs(node.clone()));
    sim.spawn(Some(id), write_backups(node));
}

fn crash(sim: &Sim, id: NodeId) {
    sim.lock().machine(id).tasks.drain(..).for_each(|task| task.abort());
}

async fn keep_packs(node: Node) -> Result<()> {
    let mut upkeep = Upkeep::new(node.packs());
    loop {
        // The next step repeats what has failed.
        let _failed = upkeep.step().await;
        node.sim.lock().figures.repaired_packs += std::mem::take(&mut upkeep.repaired);
        if node.sim.random().chance(700) {
            let _lags = node.catch_up().await;
        }
        node.sleep(1_000).await;
    }
}

async fn write_backups(node: Node) -> Result<()> {
    loop {
        let mut worker =
            BackupWorker::new(node.packs(), Arc::new(node.clone()), BACKUP_URL.to_owned());
        while node.leads() {
            let (result, pause_ms) = worker.step().await;
            result.err().iter().for_each(|it| {
                node.sim.lock().trace.describe(0, node.id, || format!("backup: {it}"))
            });
            node.sleep(pause_ms).await;
        }
        node.sleep(1_000).await;
    }
}

/// Starts the machines that are down, and leaves one leader.
pub fn end_faults(sim: &Sim) {
    sim.lock().faults = 0;
    for (position, node) in members(sim).into_iter().enumerate() {
        if sim.lock().machine(node).tasks.is_empty() {
            boot(sim, node);
        }
        sim.lock().machine(node).leads = position == 0;
    }
}

pub fn act(sim: &Sim) -> Result<()> {
    let mut random = sim.random();
    let node = Node { sim: sim.clone(), id: *random.pick(&members(sim)) };
    if sim.lock().machine(node.id).tasks.is_empty() {
        boot(sim, node.id);
    }
    let client = node.clone();
    match random.below(10) {
        0..=3 => sim.spawn(Some(node.id), async move {
            let is_written = write_file(&client).await.is_ok();
            client.sim.lock().figures.files += u64::from(is_written);
            Ok(())
        }),
        4..=5 => sim.spawn(Some(node.id), checks::some_file(client)),
        // Many of these commands are refused.
        _ => drop(sim.execute(restructure(&mut random, &*sim.view()))?),
    }
    operate(sim, *random.pick(&members(sim)), &mut random)
}

fn operate(sim: &Sim, node: NodeId, random: &mut Random) -> Result<()> {
    let (view, voters) = (sim.view(), sim.lock().state.conf_state().voters.clone());
    let lacks_packs = read::nodes(&*view)?.iter().any(|it| it.id == node && it.lacks_packs);
    match random.below(60) {
        _ if !voters.contains(&node.0) && !lacks_packs => {
            drop(sim.execute(Command::PromoteNode(node))??)
        }
        0..=4 => crash(sim, node),
        5..=8 => {
            // An old leader may go on for a while.
            sim.lock()
                .machines
                .values_mut()
                .for_each(|machine| machine.leads &= random.chance(300));
            sim.lock().machine(node).leads = true;
        }
        9 if voters.len() < 5 => drop(join(sim)?),
        10..=12 if voters.len() > 2 && files::require_removable(&*view, node).is_ok() => {
            sim.execute(Command::RemoveNode(node))??;
            crash(sim, node);
            sim.lock().places.remove(&Place::Node(node));
        }
        13..=14 => {
            sim.lock().machines.values_mut().for_each(|machine| machine.log_start = machine.applied)
        }
        15..=16 => sim.skip(random.magnitude(60_000, 200_000_000)),
        17..=20 => drop(sim.execute(set_backup(
            *random.pick(&[BackupAction::Create, BackupAction::Prune]),
            None,
            None,
        ))??),
        21..=22 => checks::restore_points(sim, 1)?,
        23..=24 => files::check_references(&*view)?,
        25..=28 if voters.len() > 2 => {
            let safe = files::packs(&*view, |_, row| {
                voters.iter().all(|voter| row.holders.contains(voter))
            })?;
            safe.get(random.below(8) as usize)
                .iter()
                .for_each(|(id, _)| damage(sim, node, id.to_string(), random));
        }
        _ => {}
    }
    Ok(())
}

/// Flips a bit in one copy of a pack, or deletes it.
fn damage(sim: &Sim, node: NodeId, name: String, random: &mut Random) {
    let mut world = sim.lock();
    if world.damaged.insert(name.clone())
        && let Some(mut bytes) = world.stored(&Place::Node(node)).remove(&name).map(Vec::from)
        && random.chance(700)
    {
        let at = random.below(bytes.len() as u64) as usize;
        bytes[at] ^= 1;
        world.stored(&Place::Node(node)).insert(name, bytes.into());
    }
}

fn restructure(random: &mut Random, view: &dyn ratoon_core::kv::View) -> Command {
    let (name, other, tag) = (
        some_collection(random),
        collection(random.pick::<&str>(&["b", "c"])),
        collection("tag").name,
    );
    let (key, step_rows) = (some_key(random), random.between(1, 4) as u32);
    match random.below(16) {
        0..=2 => CollectionCommand::Clone(CloneCollection {
            source: name,
            target: other,
            moment: Moment::Now,
            settings: settings(random),
        })
        .into(),
        3 => CollectionCommand::Drop { name: other, dependants: Dependants::Detach }.into(),
        4 => CollectionCommand::Truncate(name).into(),
        5 | 6 => CollectionCommand::Materialize { name: other, wanted: random.chance(800) }.into(),
        7 => ChangeCommand::Merge {
            clone: other,
            on_conflict: *random.pick(&[OnConflict::Theirs, OnConflict::Refuse]),
            step_rows,
        }
        .into(),
        8 => ChangeCommand::Reset { collection: name, moment: Moment::Tag(tag), step_rows }.into(),
        9 => RetentionCommand::CreateTag(CreateTag { collection: name, tag, moment: Moment::Now })
            .into(),
        10 => Command::DeleteRange(DeleteRange { collection: name, start: key, end: Bytes::new() }),
        11 => {
            let url = random.pick(&["", "", "s3://packs"]).to_string();
            Command::File(
                FileCommand::SetStore(SetFileStoreRequest {
                    namespace: namespace().to_string(),
                    url,
                })
                .into(),
            )
        }
        draw => Command::Write(
            [
                match read::get(view, &other, &some_key(random), &Moment::Now)
                    .ok()
                    .flatten()
                    .and_then(|it| it.file())
                {
                    Some(file) if draw < 14 => Write::new(&name, key, file.put()),
                    _ => Write::delete(&name, key),
                },
            ]
            .into(),
        ),
    }
}

/// New bytes, often between two parts of an earlier file.
fn some_content(sim: &Sim, random: &mut Random) -> Bytes {
    let new: Vec<u8> = (0..random.magnitude(16, 14_000)).map(|_| random.next_u64() as u8).collect();
    let old =
        sim.lock().contents.values().nth(random.below(12) as usize).cloned().unwrap_or_default();
    let [end, start] = [(); 2].map(|()| random.between(0, old.len() as u64) as usize);
    if random.chance(150) {
        old
    } else {
        [&old[..end], &new, &old[start.max(end)..]].concat().into()
    }
}

async fn write_file(node: &Node) -> Result<(), Failure> {
    let (mut random, mut parts) = (node.sim.random(), Vec::new());
    let (content, mut upload) =
        (some_content(&node.sim, &mut random), Upload::new(Arc::new(node.clone()), 2));
    upload.chunk_bytes = CHUNK_BYTES;
    node.sim.lock().contents.insert(digest_of(&content), content.clone());
    node.catch_up().await?;
    for part in content.chunks(*random.pick(&[usize::MAX, usize::MAX, 2_000])) {
        let mut writer = FileWriter::default();
        for data in part.chunks(random.magnitude(100, 5_000) as usize) {
            writer.write(&mut upload, data).await?;
        }
        parts.push(writer.finish(&mut upload, File::default()).await?);
    }
    let file = match parts.len() {
        1 => parts.remove(0),
        _ => {
            concatenate(&mut upload, parts, File { blake3: digest_of(&content), ..File::default() })
                .await?
        }
    };
    upload.flush().await?;
    let expiry = if random.chance(150) { Expiry::AfterMs(5_000) } else { Expiry::Never };
    let write = Write::new(&some_collection(&mut random), some_key(&mut random), file.put())
        .expires(expiry);
    node.commit(Command::Write([write].into()).into()).await.map(drop)
}
