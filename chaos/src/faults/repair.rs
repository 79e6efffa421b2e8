//! Crashes while a node repairs its state, and a node that applies an entry wrongly.

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_core::proto::v1::Repair;
use ratoon_core::types::{REPAIR_COMPLETED, Write};
use ratoon_harness::files::{files_ending, flip_bit};

use super::test_cluster::{TIMEOUT, TestCluster, name_of, start_with_failpoint};

const WRITERS: usize = 32;
const WRITES: u32 = 3_000;
/// A wrong entry must be found within this many further entries.
const ENTRIES_MAX: u64 = 1_000;

pub async fn repair(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let number = test.kill_follower().await?;
    let files = files_ending(&test.node(number).data.join("state"), ".sst");
    let largest = files.first().context("the state has no table file")?;
    if name_of(failpoint) == "repair.state.replayed" {
        // Then only the new generation is left, and it is not live yet.
        std::fs::remove_dir_all(largest.with_file_name(""))?;
    } else {
        // Without its last bytes, a table file cannot be opened.
        flip_bit(largest, largest.metadata()?.len() - 1)?;
    }
    test.write_batch().await?;
    test.crash_at(number, failpoint).await?;
    test.write_batch().await?;
    test.restart_and_check(number).await?;
    Ok("repaired; all nodes are equal; no write lost".to_owned())
}

/// The leader writes one wrong value while many clients write.
pub async fn wrong_entry(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let number = test.kill_follower().await?;
    let client = test.cluster.client.clone();
    test.restart_and_check(number).await?;
    // Nothing is replayed after a graceful shutdown.
    test.node(number).stop()?;
    start_with_failpoint(test.node(number), &format!("{failpoint}=error"))?;
    test.node(number).wait_until_ready(TIMEOUT).await?;
    test.cluster.make_leader(number).await?;
    let name = "faults/wrong".parse()?;
    let id = test.node(number).id;
    client.create_collection(&name).await?;
    // With a precondition, each put gets an entry of its own.
    let put = |number: u32| Write::put(&name, number.to_string(), "right").if_absent();
    let writes = stream::iter(0..WRITES).map(|number| client.write([put(number)]));
    writes.buffer_unordered(WRITERS).try_collect::<Vec<_>>().await?;
    let is_it = |it: &Repair| it.event == REPAIR_COMPLETED && it.reason.contains("applied entry");
    let repair = test.cluster.wait_for("the repair", async |cluster| {
        cluster.client.status(true).await.ok()?.scrub?.repairs.into_iter().find(is_it)
    });
    let Repair { node, reason, .. } = repair.await?;
    let numbers: Vec<u64> = reason.split([' ', ')']).filter_map(|it| it.parse().ok()).collect();
    let late = numbers[numbers.len() - 1] - numbers[0];
    ensure!(node == id && late <= ENTRIES_MAX, "node {id} was wrong; node {node}: {reason}");
    test.node(number).kill()?;
    test.restart_and_check(number).await?;
    Ok(format!("named after {late} entries, and repaired: {reason}"))
}
