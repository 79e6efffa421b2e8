//! The disk of a pulling node becomes full, and gets free space again.

use std::time::Duration;

use anyhow::{Context, Result};
use ratoon_harness::SmallDisk;

use ratoon_harness::NodeNumber;
use ratoon_runner::cluster::ChaosCluster;
use ratoon_runner::kind;
use ratoon_runner::pull::PullProgress;

/// Free space that the joining node keeps for its log.
const RESERVE: &str = "storage.disk_reserve_bytes=16777216";
/// The size of a disk that is smaller than the state.
const SMALL_BYTES: u64 = 40 << 20;
/// The size of a disk that is large enough for the state, until a file takes most of the free
/// space.
const MIDDLE_BYTES: u64 = 96 << 20;
const LARGE_BYTES: u64 = 1 << 30;
/// Free space that this file leaves.
const LEFT_BYTES: u64 = 24 << 20;
/// Bytes that the node pulls before the file is created.
const BYTES_BEFORE_FULL: u64 = 4 << 20;

pub async fn run(cluster: &mut ChaosCluster) -> Result<()> {
    for round in 0.. {
        if round >= 2 && !cluster.has_time_left() {
            break;
        }
        let is_small = round % 2 == 0;
        let number = cluster.add().await?;
        let node = cluster.node_mut(number);
        node.mount_small_disk(if is_small { SMALL_BYTES } else { MIDDLE_BYTES })?;
        node.settings.push(RESERVE.to_owned());
        cluster.start_joining(number).await?;
        fill_up(cluster, number, is_small).await?;
        cluster.wait_until_joined(number).await?;
        cluster.compare_digests().await?;
        cluster.remove(number).await?;
    }
    Ok(())
}

/// Fills the disk, either from the beginning or during the pull, and enlarges it later.
async fn fill_up(cluster: &mut ChaosCluster, number: NodeNumber, is_small: bool) -> Result<()> {
    if !is_small {
        cluster.wait_for_pull(number, |pull| pull.newest.done_bytes >= BYTES_BEFORE_FULL).await?;
        cluster.node(number).disk::<SmallDisk>()?.take_all_but(LEFT_BYTES)?;
    }
    let kind = if is_small { kind::DISK_TOO_SMALL } else { kind::DISK_FILLS_UP };
    let fault = cluster.begin_fault(kind, &[number], format!("node {number}"));
    let is_stalled = |pull: &PullProgress| stall_reason(pull).starts_with("disk full");
    let stalled = cluster.wait_for_pull(number, is_stalled).await?;
    let stalled = stalled.context("the pull did not fill the disk")?;
    cluster.timeline.note(format!("node {number}: {}", stall_reason(&stalled)));
    // A restart must not change anything while the disk is full.
    if cluster.random.chance(500) {
        cluster.kill(number)?;
        cluster.start_process(number)?;
    }
    cluster.sleep_between(1_000, 6_000).await?;
    cluster.node(number).disk::<SmallDisk>()?.resize(LARGE_BYTES)?;
    cluster.end_fault(fault);
    let done = stalled.newest.done_bytes;
    cluster.wait_for_pull(number, |pull| pull.newest.done_bytes > done).await?;
    cluster.timeline.recovered(fault);
    cluster.sleep(Duration::from_secs(1)).await
}

fn stall_reason(pull: &PullProgress) -> &str {
    &pull.newest.stall_reason
}
