//! Crashes of a running node: as the leader, and while it compacts its log.

use std::time::Instant;

use anyhow::{Result, bail};
use ratoon_harness::POLL_INTERVAL;
use ratoon_model::types::NodeId;

use super::rig::{Rig, TIMEOUT, has_reached, start_with_failpoint, wait_for_crash};

/// The leader crashes at `failpoint` while a client writes. The client retries a write that got no
/// response, and the write is applied once.
pub async fn lead(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    let node = rig.node(number);
    start_with_failpoint(node, failpoint)?;
    node.wait_until_ready(TIMEOUT).await?;
    let id = NodeId(node.id);
    let leads = rig.cluster.wait_for("the leadership of the node", async |cluster| {
        // A node that has already crashed never becomes the leader.
        if cluster.node_mut(number).check().is_err() {
            return Some(());
        }
        (cluster.client().transfer_leader(id).await.ok()? == id).then_some(())
    });
    leads.await?;
    let until = Instant::now() + TIMEOUT;
    while rig.node(number).check().is_ok()
        && !has_reached(&rig.node(number).log_since_start(), failpoint)
    {
        rig.write_record().await?;
        if Instant::now() > until {
            bail!("the leader accepts writes and does not reach {failpoint}");
        }
    }
    wait_for_crash(rig.node(number), failpoint).await?;
    // The other two nodes continue.
    rig.write_batch().await?;
    rig.restart_and_check(number).await?;
    Ok("restarted; all nodes are equal; no write lost".to_owned())
}

/// A node crashes at `failpoint` while it flushes its state and compacts its log.
pub async fn compact(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    let node = rig.node(number);
    start_with_failpoint(node, failpoint)?;
    let mut request = None;
    // A node that crashed during its start is handled below.
    if node.wait_until_ready(TIMEOUT).await.is_ok() {
        rig.write_batch().await?;
        let client = rig.cluster.client_of(number);
        // Repeated until the node crashes: it may not have applied the writes yet.
        request = Some(tokio::spawn(async move {
            while client.compact_log().await.is_ok() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }));
    }
    wait_for_crash(rig.node(number), failpoint).await?;
    request.inspect(tokio::task::JoinHandle::abort);
    rig.restart_and_check(number).await?;
    rig.cluster.client_of(number).compact_log().await?;
    Ok("restarted; all nodes are equal; the log can be compacted".to_owned())
}
