//! Chaos tests for two clusters of three real nodes: a copy, a watch and a mirror under kills and
//! network partitions.

mod clusters;
mod copy;
mod promotion;
mod watch;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::TryStreamExt;
use ratoon_client::{Client, CollectionName, Index, Retry, Revision, ScanOptions};
use ratoon_harness::{Cluster, ClusterOptions, Launcher, TIMEOUT};
use ratoon_runner::Check;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::clusters::Pair;
use super::{Stage, check};

const FETCHED_MEGABYTES: usize = 1_000;
/// Killed leaders in a watch, and promotions. Three rounds have each kind of promotion.
const ROUNDS: usize = 20;
const ROUNDS_MIN: usize = 3;

pub async fn fetch(stage: &Stage<'_>) -> Result<Vec<Check>> {
    let mut pair = Pair::start(stage).await?;
    let name = create_collection(&pair.clusters[0]).await?;
    let megabytes = FETCHED_MEGABYTES / stage.selection.sample;
    let result = copy::run(&mut pair, &name, megabytes as u64).await;
    Ok(verdict("the copy resumes and equals its source", result, &mut pair.clusters))
}

pub async fn promotions(stage: &Stage<'_>) -> Result<Vec<Check>> {
    let mut pair = Pair::start(stage).await?;
    let name = create_collection(&pair.clusters[0]).await?;
    let result = promotion::run(&mut pair, &name, rounds(stage)).await;
    Ok(verdict("no promotion loses a write", result, &mut pair.clusters))
}

pub async fn watch(stage: &Stage<'_>) -> Result<Vec<Check>> {
    let mut cluster = start_cluster(stage, "watched").await?;
    let name = create_collection(&cluster).await?;
    let result = watch::run(&mut cluster, &name, rounds(stage)).await;
    Ok(verdict("a watch has every write once", result, &mut [cluster]))
}

fn rounds(stage: &Stage) -> usize {
    ROUNDS_MIN.max(ROUNDS / stage.selection.sample)
}

fn verdict(name: &str, result: Result<String>, clusters: &mut [Cluster]) -> Vec<Check> {
    let are_alive = clusters.iter_mut().try_for_each(Cluster::check);
    vec![check(name, are_alive.and(result))]
}

async fn start_cluster(stage: &Stage<'_>, name: &str) -> Result<Cluster> {
    let directory = stage.directory.join(name);
    std::fs::create_dir(&directory)?;
    let mut options = ClusterOptions::default();
    options.client.timeout = TIMEOUT;
    Cluster::start(Launcher::new(stage.program.to_owned(), &directory), options, 3).await
}

async fn create_collection(cluster: &Cluster) -> Result<CollectionName> {
    let name = "default/records".parse()?;
    cluster.client().create_collection(&name).await?;
    Ok(name)
}

/// Kills the leader, and starts it again.
async fn kill_leader(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let node = cluster.node_mut(leader);
    node.kill()?;
    node.start()?;
    node.wait_until_ready(TIMEOUT).await
}

/// The hash of each value, by key.
async fn content(
    client: &Client,
    name: &CollectionName,
    revision: Revision,
) -> Result<BTreeMap<Bytes, blake3::Hash>> {
    let records = client.scan(name, ScanOptions { revision, ..ScanOptions::default() });
    // A slice of the page would keep all its values in memory.
    Ok(records
        .map_ok(|it| (Bytes::copy_from_slice(&it.key), blake3::hash(&it.value)))
        .try_collect()
        .await?)
}

/// An acknowledged put. Its value is unique.
struct Put {
    version: Index,
    key: Bytes,
    value: Bytes,
    sent: std::time::Instant,
    acknowledged: std::time::Instant,
}

/// Clients that put records until they are stopped. A write may be refused, but needs an outcome.
struct Writers {
    tasks: JoinSet<Result<Vec<Put>>>,
    stop: CancellationToken,
}

impl Writers {
    /// Starts the writers. `key` gets the number of a write.
    fn start(
        client: &Client,
        name: &CollectionName,
        key: impl Fn(u64) -> String + Clone + Send + 'static,
    ) -> Writers {
        const COUNT: usize = 4;
        let mut tasks = JoinSet::new();
        let stop = CancellationToken::new();
        for writer in 0..COUNT as u64 {
            let client = client.clone();
            let name = name.clone();
            let key = key.clone();
            let stop = stop.clone();
            tasks.spawn(async move {
                let mut puts = Vec::new();
                for number in (writer..).step_by(COUNT).take_while(|_| !stop.is_cancelled()) {
                    let key = Bytes::from(key(number));
                    let value = Bytes::from(number.to_string());
                    let sent = std::time::Instant::now();
                    match client.put(&name, key.clone(), value.clone()).await {
                        Ok(version) => puts.push(Put {
                            version,
                            key,
                            value,
                            sent,
                            acknowledged: std::time::Instant::now(),
                        }),
                        Err(failure) if failure.retry == Retry::Unknown => {
                            return Err(failure.into());
                        }
                        Err(_) => {}
                    }
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Ok(puts)
            });
        }
        Writers { tasks, stop }
    }

    /// The acknowledged puts in the order of a watch: by version, and then by key.
    async fn stop(self) -> Result<Vec<Put>> {
        self.stop.cancel();
        let puts: Vec<_> = self.tasks.join_all().await.into_iter().collect::<Result<_>>()?;
        let mut puts: Vec<Put> = puts.into_iter().flatten().collect();
        puts.sort_by_key(|put| (put.version, put.key.clone()));
        Ok(puts)
    }
}
