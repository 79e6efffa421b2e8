//! Crashes of a follower that needs a snapshot, because the leader has compacted the entries that
//! it lacks.

use std::time::Duration;

use anyhow::{Context, Result};
use ratoon_client::v1;
use ratoon_harness::files::{flip_bit, state_files};

use super::rig::{Rig, start_with_failpoint, wait_for_crash};

/// A rate limit in bytes per second that is slow enough to interrupt a pull in the middle of a
/// part.
const SLOW: u64 = 256 * 1024;
/// Bytes that are pulled before the source loses its snapshots.
const BEGUN_BYTES: u64 = 600 * 1024;

/// A follower crashes at `failpoint` while it pulls, prepares or installs a snapshot.
pub async fn pull(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    rig.require_snapshot(number).await?;
    rig.crash_at(number, failpoint).await?;
    rig.restart_and_check(number).await?;
    Ok("restarted; all nodes are equal".to_owned())
}

/// Like `pull`, for a pull of key ranges. The leftovers of the crash must be gone once the pull
/// completes.
pub async fn pull_ranges(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    rig.require_snapshot(number).await?;
    rig.node(number).settings.push("snapshot.method=ranges".to_owned());
    rig.crash_at(number, failpoint).await?;
    rig.restart_and_check(number).await?;
    let staged = rig.node(number).data.join("incoming/ranges");
    rig.cluster
        .wait_for("the removal of the staged state", async |_| (!staged.exists()).then_some(()))
        .await?;
    // The other scenarios pull files.
    rig.node(number).settings.pop();
    rig.node(number).stop()?;
    rig.restart_and_check(number).await?;
    Ok("restarted; all nodes are equal; nothing is staged".to_owned())
}

/// A follower crashes after it has written its install plan, and again at `failpoint` while it
/// executes the plan at its next start.
pub async fn redo(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    rig.require_snapshot(number).await?;
    rig.crash_at(number, "install.plan.written").await?;
    rig.crash_at(number, failpoint).await?;
    rig.restart_and_check(number).await?;
    Ok("restarted after two crashes; all nodes are equal".to_owned())
}

/// A completely pulled snapshot is corrupted while its node is down; the node pulls the corrupt
/// part again.
pub async fn reopen(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    rig.require_snapshot(number).await?;
    rig.crash_at(number, "staging.published").await?;
    let parts = state_files(&rig.node(number).data.join("incoming"));
    flip_bit(parts.first().context("no part was staged")?, 1000)?;
    rig.crash_at(number, failpoint).await?;
    rig.restart_and_check(number).await?;
    Ok("restarted; all nodes are equal".to_owned())
}

/// A follower with its own snapshots copies the parts that the new snapshot shares with them.
pub async fn reuse(rig: &mut Rig, failpoint: &str) -> Result<String> {
    // After this first install, the follower has the same files as the leader.
    let number = rig.kill_follower().await?;
    rig.require_snapshot(number).await?;
    rig.restart_and_check(number).await?;
    rig.cluster.client_of(number).create_snapshot().await?;
    rig.node(number).kill()?;
    rig.require_snapshot(number).await?;
    rig.crash_at(number, failpoint).await?;
    rig.restart_and_check(number).await?;
    Ok("restarted; all nodes are equal".to_owned())
}

/// A new node pulls slowly from a source that loses its snapshots. The next snapshot contains the
/// same oldest file, so the node continues the part that it has begun.
pub async fn adopt(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let leader = rig.cluster.leader().await?;
    let number = rig.invite_learner().await?;
    // The limit is set at the source: the limit of a receiver does not stop data that is already
    // sent.
    rig.cluster
        .client_of(leader)
        .call(v1::LimitTransfersRequest { bytes_per_second: Some(SLOW) })
        .await?;
    start_with_failpoint(rig.node(number), failpoint)?;
    let client = rig.cluster.client_of(number).with_timeout(Duration::from_secs(2));
    let begun = rig.cluster.wait_for("a partially pulled part", async |_| {
        let pulls = client.list_transfers().await.ok()?;
        pulls.iter().any(|pull| pull.done_bytes > BEGUN_BYTES).then_some(())
    });
    begun.await?;
    let source = rig.node(leader);
    source.kill()?;
    std::fs::remove_dir_all(source.data.join("snapshots"))?;
    source.start()?;
    wait_for_crash(rig.node(number), failpoint).await?;
    rig.restart_and_check(number).await?;
    rig.cluster.remove(number).await?;
    Ok("restarted; all nodes are equal".to_owned())
}
