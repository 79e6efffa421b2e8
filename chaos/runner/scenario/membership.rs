//! Nodes join and leave, lose their disks, and need entries that the log no longer has. In the last
//! scenario, several kinds of faults hit the cluster.

use std::time::Duration;

use anyhow::Result;

use super::network;
use crate::cluster::{ChaosCluster, INITIAL_NODES};
use crate::timeline::FaultId;
use crate::{dataset, kind};
use ratoon_harness::{Channel, NodeNumber};

/// Size of the records written while a node is away: more than the log keeps.
const AWAY_BYTES: u64 = 12 << 20;
/// Number of the first record written while a node is away.
pub const AWAY_FIRST: u64 = 1_000_000;

/// One or two nodes join, while an initial node is killed. One of the new nodes becomes the leader.
/// Then the new nodes are removed.
pub async fn members(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.has_time_left() {
        let mut joined = Vec::new();
        for _ in 0..cluster.random.between(1, 2) {
            joined.push(cluster.join().await?);
        }
        let victim = cluster.pick_initial_node();
        let fault = cluster.begin_fault(kind::KILL_ONE, &[victim], format!("node {victim}"));
        cluster.kill(victim)?;
        cluster.sleep_between(500, 5_000).await?;
        cluster.end_and_recover(fault).await?;
        for number in &joined {
            cluster.wait_until_joined(*number).await?;
        }
        let new_leader = *cluster.random.pick(&joined);
        let what = format!("to node {new_leader}");
        let fault = cluster.begin_fault(kind::LEADER_TRANSFERRED, &[new_leader], what);
        cluster.make_leader(new_leader).await?;
        cluster.end_fault(fault);
        cluster.recover(fault).await?;
        cluster.compare_digests().await?;
        cluster.sleep_between(500, 3_000).await?;
        for number in joined {
            cluster.remove(number).await?;
        }
    }
    Ok(())
}

/// A voter is killed and loses its disk. It is removed, and a new node replaces it.
pub async fn wipe(cluster: &mut ChaosCluster) -> Result<()> {
    let mut voters: Vec<NodeNumber> = (2..=INITIAL_NODES).collect();
    while cluster.next_round().await? {
        let index = cluster.random.below(voters.len() as u64) as usize;
        let victim = voters[index];
        let fault =
            cluster.begin_fault(kind::WIPE, &[victim], format!("node {victim} loses its disk"));
        cluster.kill(victim)?;
        cluster.sleep_between(500, 3_000).await?;
        cluster.abandon(victim).await?;
        let replacement = cluster.join().await?;
        cluster.end_fault(fault);
        voters[index] = replacement;
        cluster.wait_until_joined(replacement).await?;
        cluster.recover(fault).await?;
        cluster.compare_digests().await?;
    }
    Ok(())
}

/// A node is cut off or down while more is written than the log keeps, and the log is compacted.
pub async fn compaction(cluster: &mut ChaosCluster) -> Result<()> {
    let mut first = AWAY_FIRST;
    while cluster.next_round().await? {
        let away = cluster.pick_initial_node();
        if cluster.leader().await? == away {
            cluster.make_leader(away % INITIAL_NODES + 1).await?;
        }
        let is_killed = cluster.random.chance(500);
        let kind = if is_killed { kind::AWAY_KILLED } else { kind::AWAY_CUT_OFF };
        let fault = cluster.begin_fault(kind, &[away], format!("node {away}"));
        if is_killed {
            cluster.kill(away)?;
        } else {
            cluster.net.change_node(away, &Channel::BOTH, |link| link.cut = true);
        }
        first = require_snapshot(cluster, away, first).await?;
        cluster.end_and_recover(fault).await?;
        cluster.compare_digests().await?;
    }
    Ok(())
}

/// Writes more than the log keeps and compacts it, so that the node `away` needs a snapshot.
/// Returns the number after the last record.
pub async fn require_snapshot(
    cluster: &mut ChaosCluster,
    away: NodeNumber,
    first: u64,
) -> Result<u64> {
    let next = dataset::write(cluster, first, AWAY_BYTES).await?;
    dataset::compact(cluster, (1..=INITIAL_NODES).filter(|number| *number != away).collect())
        .await?;
    Ok(next)
}

/// Several faults hit the cluster while a node joins, some at the same time.
pub async fn everything(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.has_time_left() {
        let number = cluster.join().await?;
        for _ in 0..cluster.random.between(2, 5) {
            cluster.sleep_between(500, 3_000).await?;
            let mut faults = vec![inject_fault(cluster, number)?];
            cluster.sleep_between(300, 2_000).await?;
            if cluster.random.chance(500) {
                faults.push(inject_fault(cluster, number)?);
            }
            cluster.sleep_between(1_000, 8_000).await?;
            cluster.repair()?;
            faults.iter().for_each(|fault| cluster.end_fault(*fault));
            cluster.recover(faults[0]).await?;
        }
        cluster.wait_until_joined(number).await?;
        cluster.compare_digests().await?;
        cluster.remove(number).await?;
    }
    Ok(())
}

/// Any kind of fault. It hits `preferred` more often than other nodes.
pub fn inject_fault(cluster: &mut ChaosCluster, preferred: NodeNumber) -> Result<FaultId> {
    let running = cluster.running();
    let victim = match cluster.random.below(3) {
        0 => preferred,
        _ => *cluster.random.pick(&running),
    };
    let can_be_hit = running.contains(&victim);
    let detail = format!("node {victim}");
    Ok(match cluster.random.below(5) {
        0 if can_be_hit => {
            let fault = cluster.begin_fault(kind::KILL_ONE.with_another_fault(), &[victim], detail);
            cluster.kill(victim)?;
            fault
        }
        1 if can_be_hit => {
            let fault =
                cluster.begin_fault(kind::PAUSE_ONE.with_another_fault(), &[victim], detail);
            cluster.pause(victim)?;
            fault
        }
        2 => {
            let fault =
                cluster.begin_fault(kind::PARTITION_ONE.with_another_fault(), &[victim], detail);
            cluster.net.change_node(victim, &Channel::BOTH, |link| link.cut = true);
            fault
        }
        3 => {
            let mut order = cluster.net.numbers();
            network::shuffle(&mut order, &mut cluster.random);
            let from = order[0];
            let to = order[1];
            let detail = format!("from node {from} to {to}");
            let fault =
                cluster.begin_fault(kind::ONE_WAY.with_another_fault(), &[from, to], detail);
            cluster.net.change_one_way(from, to, |link| link.cut = true);
            fault
        }
        _ => {
            let fault = cluster.begin_fault(kind::LOSSY.with_another_fault(), &[victim], detail);
            cluster.net.change_node(victim, &Channel::BOTH, |link| {
                link.loss = 0.1;
                link.delay = Duration::from_millis(20);
                link.jitter = Duration::from_millis(20);
            });
            fault
        }
    })
}
