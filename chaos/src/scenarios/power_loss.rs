//! Power losses, in which disks lose unsynced data.

use anyhow::{Context, Result};
use ratoon_harness::Node;
use tempfile::TempDir;

use ratoon_harness::NodeNumber;
use ratoon_runner::cluster::{ChaosCluster, INITIAL_NODES};
use ratoon_runner::kind::{self, Kind};
use ratoon_runner::pull::PullProgress;
use ratoon_runner::timeline::FaultId;

use crate::power::PowerFs;

/// The disk of a node, and the directory with its blocks.
struct Disk {
    file_system: PowerFs,
    _blocks: TempDir,
}

pub fn mount_disk(node: &mut Node) -> Result<()> {
    let at = node.data.with_extension("disk");
    std::fs::create_dir(&at)?;
    let blocks = tempfile::tempdir_in(at.with_file_name(""))?;
    let file_system = PowerFs::mount(&blocks.path().join("blocks"), &at)
        .context("mount a FUSE file system that simulates power losses")?;

    node.data = at.join("data");
    node.disk = Some(Box::new(Disk { file_system, _blocks: blocks }));
    Ok(())
}

pub async fn run(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.has_time_left() {
        let number = cluster.join().await?;
        let began = cluster.wait_for_pull(number, PullProgress::is_pulling).await?;
        let third = began.map_or(1, |pull| pull.newest.total_bytes / 3);
        while let Some(pull) = cluster.wait_for_more_bytes(number, third).await? {
            let source = cluster.number_of(pull.newest.source).unwrap_or(1);
            let (kind, victims) = draw(cluster, number, source).await?;
            let fault = fail_power(cluster, kind, &victims).await?;
            // The next fault may begin as soon as the node is pulling again.
            cluster.wait_for_pull(number, PullProgress::is_pulling).await?;
            cluster.leader().await?;
            cluster.timeline.recovered(fault);
        }
        let fault = fail_power(cluster, kind::POWER_OF_RECEIVER_AFTER, &[number]).await?;
        cluster.recover(fault).await?;
        cluster.wait_until_joined(number).await?;
        let all = cluster.numbers();
        let fault = fail_power(cluster, kind::POWER_OF_ALL, &all).await?;
        cluster.recover(fault).await?;
        cluster.compare_digests().await?;
        cluster.remove(number).await?;
    }
    Ok(())
}

/// Draws the nodes of the next power loss.
async fn draw(
    cluster: &mut ChaosCluster,
    receiver: NodeNumber,
    source: NodeNumber,
) -> Result<(Kind, Vec<NodeNumber>)> {
    Ok(match cluster.random.below(6) {
        0 | 1 => (kind::POWER_OF_RECEIVER, vec![receiver]),
        2 => (kind::POWER_OF_SOURCE, vec![source]),
        3 => (kind::POWER_OF_LEADER, vec![cluster.leader().await?]),
        4 => (kind::POWER_OF_BOTH_ENDS, vec![receiver, source]),
        _ => (kind::POWER_OF_INITIAL_NODES, (1..=INITIAL_NODES).collect()),
    })
}

/// Cuts the power of these nodes at the same time, and restores it shortly afterwards.
async fn fail_power(
    cluster: &mut ChaosCluster,
    kind: Kind,
    victims: &[NodeNumber],
) -> Result<FaultId> {
    let fault = cluster.begin_fault(kind, victims, format!("{victims:?}"));
    // All processes are killed before any disk loses data.
    for number in victims {
        cluster.kill(*number)?;
    }
    for number in victims {
        lose_unsynced_data(cluster, *number)?;
    }
    cluster.sleep_between(200, 4_000).await?;
    for number in victims {
        cluster.start_process(*number)?;
    }
    cluster.end_fault(fault);
    Ok(fault)
}

fn lose_unsynced_data(cluster: &mut ChaosCluster, number: NodeNumber) -> Result<()> {
    cluster.monitor.record_power_loss(number);
    let seed = cluster.random.next_u64();
    let disk = &cluster.node(number).disk::<Disk>()?.file_system;
    let losses = tokio::task::block_in_place(|| disk.lose_power(seed))?;

    cluster.timeline.note(format!(
        "the disk of node {number} lost {} blocks and {} directory changes; {} files lost, {} \
         restored",
        losses.blocks_lost, losses.entries_lost, losses.files_lost, losses.files_returned
    ));
    Ok(())
}
