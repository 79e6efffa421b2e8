//! A planned promotion must lose no write, and never leave both clusters writable. After a forced
//! promotion, the failback must keep the writes of the former source in a clone.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ratoon_client::v1::ReplicationState;
use ratoon_client::{CollectionName, DeleteRange, ReplicationAction, Revision};
use tokio::time::sleep;

use super::{Pair, Writers, content, kill_leader};

const WRITING: Duration = Duration::from_millis(700);

pub async fn run(pair: &mut Pair, name: &CollectionName, rounds: usize) -> Result<String> {
    let clients = pair.clusters.each_ref().map(|cluster| cluster.client().clone());
    let mut expected = BTreeSet::new();
    let mut lost_writes = 0;
    pair.replication(1, name, true).await?;
    for round in 0..rounds {
        let (old, new, is_forced) = roles(round);
        let start = |at: usize| {
            Writers::start(&clients[at], name, move |it| format!("{round:03}-{at}-{it}"))
        };
        let old_writers = start(old);
        let new_writers = start(new);
        sleep(WRITING).await;
        pair.wait_for_state(new, name, ReplicationState::Following).await?;
        promote(pair, name, round).await?;
        let cut = pair.wait_for_state(new, name, ReplicationState::Promoted).await?.source_index;
        sleep(WRITING).await;
        pair.cut(false);
        pair.wait_for_state(old, name, ReplicationState::Fenced).await?;
        pair.replication(old, name, true).await?;
        let lost = pair.wait_for_state(old, name, ReplicationState::Following).await?.lost;
        let old_puts = old_writers.stop().await?;
        let new_puts = new_writers.stop().await?;

        let opened = new_puts
            .iter()
            .map(|put| put.acknowledged)
            .min()
            .context("the new source took no write")?;
        ensure!(
            is_forced || old_puts.iter().all(|put| put.sent < opened),
            "both clusters accepted writes"
        );
        let (kept, tail): (Vec<_>, _) = old_puts.into_iter().partition(|put| put.version <= cut);
        ensure!(
            is_forced != tail.is_empty() && is_forced != lost.is_empty(),
            "{} writes are lost to {lost:?}",
            tail.len()
        );
        if is_forced {
            let clone = content(&clients[old], &lost.parse()?, Revision::Now).await?;
            ensure!(tail.iter().all(|put| clone.contains_key(&put.key)), "{lost} lacks a write");
            lost_writes += tail.len();
        }
        let last = new_puts.last().map_or(0, |put| put.version);
        expected.extend(kept.into_iter().chain(new_puts).map(|put| put.key));
        let source = content(&clients[new], name, Revision::Now).await?;
        ensure!(source.keys().eq(&expected), "the source has other records than were acknowledged");
        ensure!(
            source == content(&clients[old], name, Revision::SourceIndex(last)).await?,
            "the mirror differs"
        );
        let verified = pair.wait_for(old, name, |replication| !replication.verifying).await?;
        ensure!(
            verified.received.is_some_and(|it| it.repaired_ranges == 0),
            "the range sums differ"
        );
    }
    Ok(format!(
        "{} planned and {} forced promotions, each with a failback; both clusters have exactly the {} \
         writes that were acknowledged and kept, and clones have the other {lost_writes}",
        rounds - rounds / 3,
        rounds / 3,
        expected.len(),
    ))
}

/// Runs one promotion. The rounds take turns: planned, planned with a killed leader, and forced.
async fn promote(pair: &mut Pair, name: &CollectionName, round: usize) -> Result<()> {
    let (old, new, is_forced) = roles(round);
    let clients = pair.clusters.each_ref().map(|cluster| cluster.client().clone());
    if is_forced {
        pair.cut(true);
        sleep(WRITING).await;
        // The failback must restore these records.
        let range =
            DeleteRange { collection: name.clone(), start: "000".into(), end: "001".into() };
        clients[old].delete_range(&range).await?;
    }
    let action =
        if is_forced { ReplicationAction::ForcePromote } else { ReplicationAction::Promote };
    clients[new].change_replication(&name.into(), action).await?;
    if round % 3 == 1 {
        sleep(Duration::from_millis(round as u64 * 2)).await;
        kill_leader(&mut pair.clusters[round / 6 % 2]).await?;
    }
    Ok(())
}

/// The source, the mirror, and whether the promotion is forced.
fn roles(round: usize) -> (usize, usize, bool) {
    (round % 2, 1 - round % 2, round % 3 == 2)
}
