//! Crashes while a node repairs its state, and a node that applies an entry wrongly.

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_harness::files::{files_ending, flip_bit};
use ratoon_model::proto::v1::Repair;
use ratoon_model::types::{REPAIR_COMPLETED, Write};

use super::rig::{Rig, TIMEOUT, name_of, start_with_failpoint};

const WRITERS: usize = 32;
const WRITES: u32 = 3_000;
/// A wrong entry must be found within this many further entries.
const ENTRIES_MAX: u64 = 1_000;

pub async fn repair(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    let files = files_ending(&rig.node(number).data.join("state"), ".sst");
    let largest = files.first().context("the state has no table file")?;
    if name_of(failpoint) == "repair.state.replayed" {
        // Then only the new generation is left, and it is not live yet.
        std::fs::remove_dir_all(largest.with_file_name(""))?;
    } else {
        // Without its last bytes, a table file cannot be opened.
        flip_bit(largest, largest.metadata()?.len() - 1)?;
    }
    rig.write_batch().await?;
    rig.crash_at(number, failpoint).await?;
    rig.write_batch().await?;
    rig.restart_and_check(number).await?;
    Ok("repaired; all nodes are equal; no write lost".to_owned())
}

/// The leader writes one wrong value while many clients write.
pub async fn wrong_entry(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    let client = rig.cluster.client().clone();
    rig.restart_and_check(number).await?;
    // Nothing is replayed after a graceful shutdown.
    rig.node(number).stop()?;
    start_with_failpoint(rig.node(number), &format!("{failpoint}=error"))?;
    rig.node(number).wait_until_ready(TIMEOUT).await?;
    rig.cluster.make_leader(number).await?;
    let name = "faults/wrong".parse()?;
    let id = rig.node(number).id;
    client.create_collection(&name).await?;
    // With a precondition, each put gets an entry of its own.
    let put = |number: u32| Write::put(&name, number.to_string(), "right").if_absent();
    let writes = stream::iter(0..WRITES).map(|number| client.write([put(number)]));
    writes.buffer_unordered(WRITERS).try_collect::<Vec<_>>().await?;
    let is_it = |it: &Repair| it.event == REPAIR_COMPLETED && it.reason.contains("applied entry");
    let repair = rig.cluster.wait_for("the repair", async |cluster| {
        cluster.client().status(true).await.ok()?.scrub?.repairs.into_iter().find(is_it)
    });
    let Repair { node, reason, .. } = repair.await?;
    let numbers: Vec<u64> = reason.split([' ', ')']).filter_map(|it| it.parse().ok()).collect();
    let late = numbers[numbers.len() - 1] - numbers[0];
    ensure!(node == id && late <= ENTRIES_MAX, "node {id} was wrong; node {node}: {reason}");
    rig.node(number).kill()?;
    rig.restart_and_check(number).await?;
    Ok(format!("named after {late} entries, and repaired: {reason}"))
}
