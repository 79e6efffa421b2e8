//! The dataset: records that are written once and must be unchanged at the end. It makes the state
//! large.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::TryStreamExt as _;
use ratoon_harness::NodeNumber;
use ratoon_model::types::{Action, CollectionName, Condition, ScanOptions, Write, WriteBatch};

use super::checks::DatasetCheck;
use super::cluster::{ChaosCluster, LONG_TIMEOUT};

const DATASET: &str = "ratoon-chaos/dataset";
const VALUE_BYTES: usize = 64 << 10;
/// Records per write request.
const BATCH: u64 = 32;

/// Creates the collection, writes `bytes` of records, and compacts the log, so that every new node
/// pulls a snapshot.
pub async fn fill(cluster: &mut ChaosCluster, bytes: u64) -> Result<()> {
    cluster.client().create_collection(&DATASET.parse()?).await?;
    write(cluster, 0, bytes).await?;
    compact(cluster, cluster.numbers()).await
}

/// Builds a snapshot on each of these nodes and compacts its log.
pub async fn compact(cluster: &mut ChaosCluster, nodes: Vec<NodeNumber>) -> Result<()> {
    for number in nodes {
        let client = cluster.client_of(number).with_timeout(LONG_TIMEOUT);
        client.create_snapshot().await?;
        client.compact_log().await?;
    }
    Ok(())
}

/// Writes records, the first with the number `first`. Returns the number after the last record.
pub async fn write(cluster: &mut ChaosCluster, first: u64, bytes: u64) -> Result<u64> {
    let collection: CollectionName = DATASET.parse()?;
    let after = first + bytes.div_ceil(VALUE_BYTES as u64);
    let mut next = first;
    while next < after {
        let numbers = next..after.min(next + BATCH);
        next = numbers.end;
        cluster.dataset.bytes += (numbers.end - numbers.start) * VALUE_BYTES as u64;
        let writes = numbers.clone().map(|number| Write {
            collection: collection.clone(),
            key: format!("{number:08}").into(),
            condition: Condition::Always,
            action: Action::put(record_value(number), ""),
        });
        let batch = WriteBatch { writes: writes.collect() };
        cluster.client().with_timeout(LONG_TIMEOUT).write(batch).await?;
        cluster.dataset.acknowledged.extend(numbers);
        cluster.check_processes()?;
    }
    Ok(after)
}

/// Reads all records and compares them with what was written.
pub async fn read(cluster: &ChaosCluster, timeout: Duration) -> DatasetCheck {
    let mut missing = cluster.dataset.acknowledged.clone();
    let written = missing.len() as u64;
    let bytes = written * VALUE_BYTES as u64;
    let mut dataset = DatasetCheck { written, bytes, wrong: Vec::new() };
    if missing.is_empty() {
        return dataset;
    }
    let collection: CollectionName = DATASET.parse().expect("the name is a valid constant");
    let client = cluster.client().with_timeout(timeout);
    let mut records = std::pin::pin!(client.scan(&collection, ScanOptions::default()));
    loop {
        match records.try_next().await {
            Ok(Some(record)) => {
                dataset.wrong.extend(wrong_record(&record.key, &record.value, &mut missing));
            }
            Ok(None) => break,
            Err(failure) => {
                dataset.wrong.push(format!("the scan failed: {failure}"));
                return dataset;
            }
        }
    }
    dataset.wrong.extend(missing.iter().map(|number| format!("record {number} is missing")));
    dataset
}

/// Removes the record from `missing` and returns what is wrong with it. A record whose write was
/// not acknowledged may exist.
fn wrong_record(key: &[u8], value: &[u8], missing: &mut BTreeSet<u64>) -> Option<String> {
    let name = String::from_utf8_lossy(key);
    let Ok(number) = name.parse::<u64>() else { return Some(format!("unknown key {name}")) };
    missing.remove(&number);
    (record_value(number) != value).then(|| format!("record {number} has another value"))
}

fn record_value(number: u64) -> Bytes {
    crate::random_bytes(number, VALUE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_changed_record_is_found() {
        let mut missing = BTreeSet::from([1, 2, 3]);
        assert_eq!(wrong_record(b"00000001", &record_value(1), &mut missing), None);
        assert!(wrong_record(b"00000002", &record_value(3), &mut missing).is_some());
        assert!(wrong_record(b"x", &record_value(1), &mut missing).is_some());
        // Written, but not acknowledged.
        assert_eq!(wrong_record(b"00000009", &record_value(9), &mut missing), None);
        assert_eq!(missing, [3].into());
    }
}
