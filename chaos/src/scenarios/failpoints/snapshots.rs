//! Crashes of a node that builds or quarantines a snapshot of its own.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use ratoon_client::SnapshotId;
use ratoon_harness::files::{files_ending, flip_bit};

use super::rig::{Rig, TIMEOUT, start_with_failpoint, wait_for_crash};

/// A node crashes at `failpoint` while it builds a snapshot. After its restart, it must be able to
/// build the next snapshot.
pub async fn build(rig: &mut Rig, failpoint: &str) -> Result<String> {
    // Every node has older snapshots, so that the next snapshot replaces the oldest.
    for number in rig.cluster.numbers() {
        let client = rig.cluster.client_of(number);
        while client.list_snapshots().await?.len() < 2 {
            rig.write_record().await?;
            client.create_snapshot().await?;
        }
    }
    rig.write_batch().await?;
    let number = rig.kill_follower().await?;
    let node = rig.node(number);
    start_with_failpoint(node, failpoint)?;
    let mut request = None;
    // A node that crashed during its start is handled below.
    if node.wait_until_ready(TIMEOUT).await.is_ok() {
        let client = rig.cluster.client_of(number);
        // The node may crash before it responds, so nothing waits for the response.
        request = Some(tokio::spawn(async move { client.create_snapshot().await }));
    }
    wait_for_crash(rig.node(number), failpoint).await?;
    request.inspect(tokio::task::JoinHandle::abort);
    rig.restart_and_check(number).await?;
    let client = rig.cluster.client_of(number);
    let built = client.create_snapshot().await?;
    let id: SnapshotId = built.id.parse().map_err(anyhow::Error::msg)?;
    let verdict = client.verify_snapshot(id).await?;
    ensure!(verdict.ok, "the next snapshot is corrupt: {:?}", verdict.problems);
    let left = leftovers(rig, number)?;
    ensure!(left.is_empty(), "temporary directories are left: {left:?}");
    Ok("restarted; all nodes are equal; snapshots can be built".to_owned())
}

/// A stored snapshot is corrupted while its node is down, and the node crashes while it quarantines
/// the snapshot.
pub async fn quarantine(rig: &mut Rig, failpoint: &str) -> Result<String> {
    for number in rig.cluster.numbers() {
        rig.cluster.client_of(number).create_snapshot().await?;
    }
    let number = rig.kill_follower().await?;
    let (quarantined, served) = manifests(&rig.node(number).data);
    flip_bit(served.first().context("no snapshot is stored")?, 40)?;
    rig.crash_at(number, failpoint).await?;
    rig.restart_and_check(number).await?;
    let (now_quarantined, _) = manifests(&rig.node(number).data);
    ensure!(
        now_quarantined.len() == quarantined.len() + 1,
        "the snapshot was not quarantined: {now_quarantined:?}"
    );
    Ok("restarted; all nodes are equal; the snapshot is quarantined".to_owned())
}

/// The manifests of quarantined snapshots, and of the snapshots that are served.
fn manifests(data: &Path) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let all = files_ending(&data.join("snapshots"), "manifest");
    all.into_iter().partition(|path| path.to_string_lossy().contains("/corrupt-"))
}

/// Temporary directories of unfinished builds and removals.
fn leftovers(rig: &mut Rig, number: usize) -> Result<Vec<String>> {
    let directory = rig.node(number).data.join("snapshots");
    let names = std::fs::read_dir(directory)?
        .filter_map(Result::ok)
        .map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names
        .filter(|name| name.starts_with("building-") || name.starts_with("removing-"))
        .collect())
}
