//! Measures how fast garbage collection frees disk space, in two cases: without a tag,
//! and with the temporary tag of a crashed client. In each case, the benchmark overwrites a collection
//! without history twenty times. Then it waits until the state of every node is at most 1.5 times
//! as large as the live data, and checks that all nodes have equal content.

use std::time::{Duration, Instant};

use ratoon_client::v1;
use ratoon_harness::files::directory_bytes;
use ratoon_model::limits::MIB;
use ratoon_model::types::{Name, SettingsChange};

use super::support::cluster::{Cluster, collection, fill};
use super::support::{Failed, report};

/// Number of times that all records are overwritten.
const ROUNDS: u64 = 20;
/// Timeout until the disk space is free.
const TIMEOUT: Duration = Duration::from_secs(600);
/// TTL of the tag of the crashed client.
const TAG_TTL: Duration = Duration::from_secs(120);

pub const COLUMNS: &[&str] =
    &["what", "MiB live", "MiB after the writes", "MiB after GC", "seconds until 1.5x"];

/// Runs both cases. Returns a table row for each.
pub async fn run(
    cluster: &mut Cluster,
    churn_bytes: u64,
    value_bytes: usize,
) -> Result<Vec<Vec<String>>, Failed> {
    let new_bytes = churn_bytes / ROUNDS;
    let records = (new_bytes / value_bytes as u64).max(1);
    let mut rows = Vec::new();
    for with_tag in [false, true] {
        let name = if with_tag { "held" } else { "free" };
        let collection = collection(name);
        let settings = SettingsChange { history_ms: Some(0), ..SettingsChange::default() };
        cluster.client().create_collection(&collection).await?;
        cluster.client().configure_collection(&collection, &settings).await?;
        let live_before = live_bytes(cluster).await?;
        for round in 0..=ROUNDS {
            fill(cluster, &collection, records, value_bytes, round).await?;
            if round == 0 && with_tag {
                let request = v1::CreateTagRequest {
                    collection: Some((&collection).into()),
                    tag: Name::temporary_tag(0).to_string(),
                    ttl_ms: TAG_TTL.as_millis() as u64,
                    ..Default::default()
                };
                cluster.client().call(request).await?;
            }
        }
        let written = state_bytes(cluster);
        check_equal(cluster).await?;
        let live = live_before + new_bytes;
        let (seconds, collected) = wait_for_space(cluster, live * 3 / 2).await?;
        check_equal(cluster).await?;
        let mib = |bytes: u64| format!("{:.0}", bytes as f64 / MIB as f64);
        rows.push(vec![
            if with_tag { "tag of a crashed client" } else { "no tag" }.to_owned(),
            mib(live),
            mib(written),
            mib(collected),
            format!("{seconds:.0}"),
        ]);
        report::progress(rows.last().expect("it was just added").join(", "));
    }
    Ok(rows)
}

/// Size of the records in all collections.
async fn live_bytes(cluster: &Cluster) -> Result<u64, Failed> {
    let found = cluster.client().list_collections(None).await?;
    Ok(found.iter().map(|collection| collection.bytes).sum())
}

/// Disk usage of the largest state database of all nodes.
fn state_bytes(cluster: &Cluster) -> u64 {
    cluster.nodes.values().map(|node| directory_bytes(&node.data.join("state"))).max().unwrap_or(0)
}

/// Waits until no state database is larger than `bytes_max`. Returns the seconds and the size.
async fn wait_for_space(cluster: &mut Cluster, bytes_max: u64) -> Result<(f64, u64), Failed> {
    let began = Instant::now();
    loop {
        let bytes = state_bytes(cluster);
        if bytes <= bytes_max {
            return Ok((began.elapsed().as_secs_f64(), bytes));
        }
        if began.elapsed() > TIMEOUT {
            let seconds = TIMEOUT.as_secs();
            return Err(format!("after {seconds} s, the state still has {bytes} bytes").into());
        }
        cluster.check()?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Checks that all nodes have equal content at one index.
async fn check_equal(cluster: &Cluster) -> Result<(), Failed> {
    let answer = cluster.client().digest().await?;
    let Some(first) = answer.digests.first() else { return Err("no node has a digest".into()) };
    for digest in &answer.digests {
        if !digest.error.is_empty() || digest.digest != first.digest {
            return Err(
                format!("nodes differ at index {}: {:?}", answer.index, answer.digests).into()
            );
        }
    }
    Ok(())
}
