//! A fetch must resume after every fault, stay invisible until it is complete, and equal its source.

use std::time::Duration;

use anyhow::{Result, ensure};
use ratoon_client::v1::ReplicationState;
use ratoon_client::{Client, Code, CollectionName, Revision, Write};
use ratoon_harness::measure::shown;
use ratoon_model::limits::{CLIENT_STREAM_WINDOW_BYTES, PAGES_BYTES_MAX};
use ratoon_runner::random_bytes;

use super::{Pair, Writers, content, kill_leader};

const VALUE_BYTES: u64 = 10_000;
const BATCH_RECORDS: u64 = 100;
const PARTS: u64 = 20;
/// The bytes that a kill may cause to be sent again: the response that is being applied, the next
/// response, and the responses that the source has sent ahead.
const KILL_EXTRA_BYTES_MAX: u64 = (2 * PAGES_BYTES_MAX + CLIENT_STREAM_WINDOW_BYTES) as u64;
/// The bytes that a cut may cause to be sent again. A cut loses only what is in the network.
const CUT_EXTRA_BYTES_MAX: u64 = PAGES_BYTES_MAX as u64;
/// The bytes that may be sent again for one part of the copy, which has one cut and at most one
/// kill.
const PART_EXTRA_BYTES_MAX: u64 = CUT_EXTRA_BYTES_MAX + KILL_EXTRA_BYTES_MAX;

pub async fn run(pair: &mut Pair, name: &CollectionName, megabytes: u64) -> Result<String> {
    let [source, target] = pair.clusters.each_ref().map(|cluster| cluster.client().clone());
    let records = megabytes * BATCH_RECORDS;
    fill(&source, name, megabytes).await?;
    // They write everywhere in the collection, and replace one large record in a hundred.
    let writers = Writers::start(&source, name, move |number| match number * 7_919 % records {
        at if at % 100 == 0 => format!("{at:09}"),
        at => format!("{at:09}+"),
    });
    pair.replication(1, name, false).await?;
    let mut cuts = 0;
    let mut kills = 0;
    let mut extras = vec![0];
    for part in 1..PARTS {
        let due = records * VALUE_BYTES * part / PARTS;
        pair.wait_for(1, name, |replication| {
            replication.received.is_some_and(|it| it.bytes >= due)
        })
        .await?;
        pair.cut(true);
        let is_hidden = target
            .describe_collection(name)
            .await
            .is_err_and(|it| it.code == Code::CollectionNotFound);
        ensure!(
            is_hidden
                || target.replication(&name.into()).await?.state() == ReplicationState::Copied,
            "a part is visible"
        );
        cuts += u64::from(is_hidden);
        tokio::time::sleep(Duration::from_millis(300)).await;
        extras.push(extra_bytes(pair, name).await?);
        pair.cut(false);
        if part % 3 == 0 {
            // In the middle of a transfer.
            let before = pair.proxies[0].bytes();
            pair.wait_for(1, name, |it| {
                pair.proxies[0].bytes() > before + 500_000 || it.source_index > 0
            })
            .await?;
            kill(pair, part).await?;
            kills += 1;
        }
    }
    let replication = pair.wait_for_state(1, name, ReplicationState::Copied).await?;
    let written = writers.stop().await?.len();
    let received = replication.received.unwrap_or_default();
    ensure!(
        received.repaired_ranges == 0 && replication.verified_unix_ms > 0,
        "the range sums differ: {replication:?}"
    );
    let copy = content(&target, name, Revision::Now).await?;
    ensure!(
        copy == content(&source, name, Revision::Index(replication.source_index)).await?,
        "the copy differs"
    );
    let extra = extra_bytes(pair, name).await?;
    extras.push(extra);
    // On a busy machine, a sample also counts pages that have arrived but are not applied yet. Bytes
    // that were really sent twice stay in all later samples.
    for part in (1..extras.len()).rev() {
        extras[part - 1] = extras[part - 1].min(extras[part]);
    }
    let most = extras.windows(2).map(|it| it[1].saturating_sub(it[0])).max().unwrap_or(0);
    let overhead = format!(
        "{} more on the wire than in the records, at most {} in one part",
        shown(extra),
        shown(most)
    );
    ensure!(
        extra <= cuts * CUT_EXTRA_BYTES_MAX + kills * KILL_EXTRA_BYTES_MAX
            && most <= PART_EXTRA_BYTES_MAX,
        "{overhead}"
    );
    Ok(format!(
        "{} records, {}, equal by sums and by a scan; {written} writes meanwhile; {cuts} cuts while it was \
         hidden, {kills} kills; {overhead}",
        copy.len(),
        shown(received.bytes),
    ))
}

/// What was sent so far besides the applied records: retransmissions, headers, requests and checksums.
async fn extra_bytes(pair: &Pair, name: &CollectionName) -> Result<u64> {
    let replication = pair.clusters[1].client().replication(&name.into()).await?;
    Ok(pair.proxies[0].bytes().saturating_sub(replication.received.unwrap_or_default().bytes))
}

async fn fill(source: &Client, name: &CollectionName, megabytes: u64) -> Result<()> {
    for batch in 0..megabytes {
        let numbers = batch * BATCH_RECORDS..(batch + 1) * BATCH_RECORDS;
        let put = |number| {
            Write::put(
                name,
                format!("{number:09}"),
                random_bytes(number << 32, VALUE_BYTES as usize),
            )
        };
        source.write(numbers.map(put).collect::<Vec<_>>()).await?;
    }
    Ok(())
}

/// Kills the leader or all nodes, of the source and of the receiver in turns.
async fn kill(pair: &mut Pair, part: u64) -> Result<()> {
    let cluster = &mut pair.clusters[part as usize % 2];
    match part {
        9 | 12 => cluster
            .nodes
            .values_mut()
            .try_for_each(|node| node.kill().and_then(|()| node.start()))?,
        _ => kill_leader(cluster).await?,
    }
    Ok(())
}
