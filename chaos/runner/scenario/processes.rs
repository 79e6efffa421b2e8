//! SIGKILL and SIGSTOP of one node, the leader, a majority, or all nodes.

use anyhow::Result;

use crate::cluster::{ChaosCluster, INITIAL_NODES};
use crate::kind::{self, Kind};
use ratoon_harness::NodeNumber;

pub async fn kills(cluster: &mut ChaosCluster) -> Result<()> {
    let kinds = [kind::KILL_ONE, kind::KILL_LEADER, kind::KILL_QUORUM, kind::KILL_ALL];
    while cluster.next_round().await? {
        let (kind, targets) = draw(cluster, kinds).await?;
        let fault = cluster.begin_fault(kind, &targets, format!("nodes {targets:?}"));
        for number in targets {
            cluster.kill(number)?;
        }
        // Long faults show whether the other nodes continue.
        cluster.sleep_between(200, 12_000).await?;
        cluster.end_and_recover(fault).await?;
    }
    Ok(())
}

pub async fn pauses(cluster: &mut ChaosCluster) -> Result<()> {
    // Pausing all nodes would test nothing more than pausing a majority.
    let kinds = [kind::PAUSE_ONE, kind::PAUSE_LEADER, kind::PAUSE_QUORUM, kind::PAUSE_LEADER];
    while cluster.next_round().await? {
        let (kind, targets) = draw(cluster, kinds).await?;
        let fault = cluster.begin_fault(kind, &targets, format!("nodes {targets:?}"));
        for number in targets {
            cluster.pause(number)?;
        }
        // Shorter and longer than the timeouts of elections and connections.
        cluster.sleep_between(300, 12_000).await?;
        cluster.end_and_recover(fault).await?;
    }
    Ok(())
}

/// Draws one of `kinds`, the first kinds more often than the last, and the nodes that it hits.
async fn draw(cluster: &mut ChaosCluster, kinds: [Kind; 4]) -> Result<(Kind, Vec<NodeNumber>)> {
    let kind = kinds[[0, 0, 0, 0, 1, 1, 1, 2, 2, 3][cluster.random.below(10) as usize]];
    let mut all: Vec<NodeNumber> = (1..=INITIAL_NODES).collect();
    let targets = match kind {
        kind::KILL_ONE | kind::PAUSE_ONE => vec![cluster.pick_initial_node()],
        kind::KILL_LEADER | kind::PAUSE_LEADER => vec![cluster.leader().await?],
        kind::KILL_QUORUM | kind::PAUSE_QUORUM => {
            let spared = cluster.pick_initial_node();
            all.retain(|number| *number != spared);
            all
        }
        _ => all,
    };
    Ok((kind, targets))
}
