//! Starts a cluster of `ratoon` and fills it with records.

use std::path::Path;

use bytes::Bytes;
use futures::StreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ratoon_client::Client;
use ratoon_model::limits::MIB;
use ratoon_model::types::{Action, CollectionName, Condition, Name, Write, WriteBatch};

pub use ratoon_harness::Cluster;
use ratoon_harness::{ClusterOptions, Launcher};

use super::Failed;

const NAMESPACE: &str = "bench";
/// Largest number of concurrent batches.
const CONCURRENT_BATCHES: usize = 8;

/// A collection name in the namespace of the benchmarks. `start` creates the collection `records`.
pub fn collection(name: &str) -> CollectionName {
    CollectionName::parse(NAMESPACE, name).expect("the name is valid")
}

/// Starts a cluster of `nodes` voters that run `program`, with their files in `directory`.
pub async fn start(program: &Path, directory: &Path, nodes: usize) -> Result<Cluster, Failed> {
    let cluster = start_empty(program, directory, nodes, &[]).await?;
    create_collection(cluster.client()).await?;
    Ok(cluster)
}

/// Like `start`, with these settings and without the collection.
pub async fn start_empty(
    program: &Path,
    directory: &Path,
    nodes: usize,
    settings: &[&str],
) -> Result<Cluster, Failed> {
    let launcher = Launcher::linked(program, directory)?;
    Ok(Cluster::start(launcher, ClusterOptions::with_settings(settings), nodes).await?)
}

/// Creates the namespace of the benchmarks, and its collection `records`.
pub async fn create_collection(client: &Client) -> Result<(), Failed> {
    client.create_namespace(&Name::parse("namespace", NAMESPACE)?).await?;
    client.create_collection(&collection("records")).await?;
    Ok(())
}

/// The key of a numbered record.
pub fn key(number: u64) -> Bytes {
    Bytes::from(format!("record/{number:016}"))
}

/// Creates a batch that writes random values to numbered records. The values do not compress.
pub fn batch(
    collection: &CollectionName,
    numbers: impl Iterator<Item = u64>,
    value_bytes: usize,
    random: &mut StdRng,
) -> WriteBatch {
    let writes = numbers.map(|number| {
        let mut value = vec![0; value_bytes];
        random.fill(&mut value[..]);
        let key = key(number);
        let action = Action::put(value, "");
        Write { collection: collection.clone(), key, condition: Condition::Always, action }
    });
    WriteBatch { writes: writes.collect() }
}

/// Writes `records` records in batches of about 1 MiB.
pub async fn fill(
    cluster: &Cluster,
    collection: &CollectionName,
    records: u64,
    value_bytes: usize,
    seed: u64,
) -> Result<(), Failed> {
    let batch_records = (MIB / value_bytes).max(1);
    let batches = (0..records).step_by(batch_records).map(|first| {
        let numbers = first..records.min(first + batch_records as u64);
        let mut random = StdRng::seed_from_u64(seed << 40 | first);
        cluster.client().write(batch(collection, numbers, value_bytes, &mut random))
    });
    let mut batches = futures::stream::iter(batches).buffer_unordered(CONCURRENT_BATCHES);
    while let Some(written) = batches.next().await {
        written?;
    }
    Ok(())
}
