//! Files are written, copied and deleted, and backed up every second, during the faults of `everything`.
//! They share most of their chunks, and unreferenced chunks are deleted within seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::stream;
use ratoon_client::{Client, Code, CollectionName, Failure, Retry, Revision, Write};
use ratoon_harness::files::directory_bytes;
use ratoon_history::random::Random;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::membership;
use crate::cluster::ChaosCluster;
use crate::load::long_timeout;

pub const SETTINGS: &[&str] = &["files.grace_ms=2000", "files.upload_ms=20000"];

const FILES: &str = "default/files";
const RESTORED: &str = "default/restored";
const WRITERS: u64 = 2;
/// The number of files of one writer.
const KEYS: usize = 5;
/// The number of shared blocks. A file consists of such blocks, and of one new block.
const SHARED_BLOCKS: u64 = 12;
const BLOCKS_MAX: u64 = 5;
const BLOCK_BYTES: usize = 700_000;
const PAUSE: Duration = Duration::from_millis(300);
/// The minimum number of acknowledged changes of one writer. Fewer prove nothing.
const CHANGES_MIN: u64 = 10;

/// The digest of a file's content; None: there is no such file.
pub type Content = Option<blake3::Hash>;

struct Writer {
    client: Client,
    name: CollectionName,
    random: Random,
    /// The keys in use. A key that had a write of unknown outcome is replaced.
    keys: Vec<String>,
    /// The contents that each key may have.
    expected: BTreeMap<String, Vec<Content>>,
    changes: u64,
}

pub async fn read(client: &Client, name: &CollectionName, key: &str) -> Result<Content, Failure> {
    let Some(mut download) = client.get_file(name, key.to_owned()).await? else { return Ok(None) };
    let mut hasher = blake3::Hasher::new();
    while let Some(data) = download.next().await? {
        hasher.update(&data);
    }
    Ok(Some(hasher.finalize()))
}

impl Writer {
    async fn run(mut self, stop: CancellationToken) -> Result<Writer> {
        while !stop.is_cancelled() {
            while self.keys.len() < KEYS {
                let key = self.random.next_u64().to_string();
                self.expected.insert(key.clone(), vec![None]);
                self.keys.push(key);
            }
            let [key, other] = [(); 2].map(|()| self.random.pick(&self.keys).clone());
            match read(&self.client, &self.name, &other).await {
                Ok(found) => ensure!(self.expected[&other] == [found], "{other} has wrong content"),
                Err(failure) => {
                    ensure!(failure.retry != Retry::Never, "reading {other}: {failure}")
                }
            }
            match self.change(&key, &other).await {
                (content, Ok(())) => {
                    self.expected.insert(key, vec![content]);
                    self.changes += 1;
                }
                (content, Err(failure)) if failure.retry == Retry::Unknown => {
                    self.keys.retain(|it| *it != key);
                    self.expected.entry(key).or_default().push(content);
                }
                // A fault can delay an upload for longer than this cluster keeps its chunks.
                (_, Err(Failure { code: Code::ChunkMissing, .. })) => {}
                (_, Err(failure)) => ensure!(failure.retry != Retry::Never, "{key}: {failure}"),
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(self)
    }

    /// Changes a file. Returns what the key has if the change succeeds.
    async fn change(&mut self, key: &str, other: &str) -> (Content, Result<(), Failure>) {
        let client = &self.client;
        let name = &self.name;
        let key = key.to_owned();
        match (self.random.below(5), self.expected[other][0]) {
            (0, _) => (None, client.write([Write::delete(name, key)]).await.map(drop)),
            (1, original @ Some(_)) => {
                let copying = async {
                    let (copy, _) =
                        client.copy_of_file(name, other.to_owned(), &Revision::Now).await?;
                    client.write([Write::new(name, key, copy)]).await.map(drop)
                };
                (original, copying.await)
            }
            _ => {
                let mut seeds: Vec<_> = (0..self.random.below(BLOCKS_MAX))
                    .map(|_| self.random.below(SHARED_BLOCKS))
                    .collect();
                seeds.push(self.random.next_u64());
                let blocks: Vec<_> =
                    seeds.into_iter().map(|it| crate::random_bytes(it, BLOCK_BYTES)).collect();
                let content = Bytes::from(blocks.concat());
                let digest = blake3::hash(&content);
                (
                    Some(digest),
                    client.put_file(name, key, stream::iter([Ok(content)])).await.map(drop),
                )
            }
        }
    }
}

fn command(cluster: &ChaosCluster, line: &str) -> Result<()> {
    let arguments: Vec<_> = line.split(' ').collect();
    let outcome = tokio::task::block_in_place(|| cluster.launcher.run(&arguments, &[]))?;
    ensure!(outcome.code == Some(0), "{line}: {}", outcome.stderr);
    Ok(())
}

pub async fn run(cluster: &mut ChaosCluster) -> Result<()> {
    cluster.monitor.expect_packs();
    // The limit of disk space follows this size.
    cluster.dataset.bytes += WRITERS * KEYS as u64 * BLOCKS_MAX * BLOCK_BYTES as u64;
    let url = cluster.directory().join("backups").display().to_string();
    let backups = format!("{url} --key-file {url}.key");
    command(cluster, &format!("collection create {FILES} --history 0s"))?;
    command(cluster, &format!("backup key {url}.key"))?;
    command(cluster, &format!("backup schedule {backups} --every 1s"))?;
    let mut tasks = JoinSet::new();
    let stop = CancellationToken::new();
    let mut profile = cluster.profile()?;
    for _ in 0..WRITERS {
        profile.endpoints.rotate_left(1);
        let client = Client::connect_with(&profile, long_timeout())?;
        let name = FILES.parse()?;
        let random = cluster.random.fork();
        tasks.spawn(
            Writer {
                client,
                name,
                random,
                keys: Default::default(),
                expected: Default::default(),
                changes: Default::default(),
            }
            .run(stop.clone()),
        );
    }
    membership::everything(cluster).await?;
    stop.cancel();
    let writers = tasks.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
    cluster.wait_until_healthy().await?;
    command(cluster, &format!("backup create {backups}"))?;
    command(cluster, &format!("backup verify {backups}"))?;
    command(cluster, &format!("backup forget {url}"))?;
    let mut files = BTreeMap::new();
    for writer in &writers {
        ensure!(writer.changes >= CHANGES_MIN, "a writer made only {} changes", writer.changes);
        for (key, allowed) in &writer.expected {
            let found = read(cluster.client(), &writer.name, key).await?;
            ensure!(allowed.contains(&found), "{key} has wrong content at the end");
            files.insert(key.clone(), found);
        }
    }
    compare_and_drop(cluster, FILES, &files).await?;
    // The cluster has no chunk now, so every byte comes from the backup.
    command(cluster, &format!("restore {FILES} --into {RESTORED} --from {backups}"))?;
    compare_and_drop(cluster, RESTORED, &files).await?;
    let changes: u64 = writers.iter().map(|it| it.changes).sum();
    cluster.timeline.note(format!(
        "after {changes} changes of files, every node and the backup had the right bytes; no pack remains"
    ));
    Ok(())
}

/// Reads the files through every node. Then drops them, and waits until no node has a pack.
async fn compare_and_drop(
    cluster: &mut ChaosCluster,
    name: &str,
    files: &BTreeMap<String, Content>,
) -> Result<()> {
    let name = name.parse()?;
    for number in cluster.numbers() {
        let client = cluster.client_of(number);
        for (key, content) in files {
            let found = read(&client, &name, key).await?;
            ensure!(found == *content, "node {number} serves wrong content for {key} of {name}");
        }
    }
    cluster.client().drop_collection(&name).await?;
    let deleted = cluster.wait_for("the deletion of all packs", async |cluster| {
        let mut nodes = cluster.nodes.values();
        nodes.all(|it| directory_bytes(&it.data.join("packs")) == 0).then_some(())
    });
    deleted.await
}
