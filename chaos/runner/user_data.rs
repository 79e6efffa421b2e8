//! Imports the data of a user, and checks that all nodes still have it.

use std::ffi::OsStr;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use ratoon_harness::measure::shown;
use ratoon_model::types::{CloneCollection, Revision, SettingsChange};
use serde_json::Value;

use super::checks::{Finding, Observed, check};
use super::cluster::ChaosCluster;
use super::plan::UserData;

const COLLECTION: &str = "default/data";
/// A clone from before the faults. A workload may change the collection itself.
const ORIGINAL: &str = "ratoon-chaos/data";

pub async fn import(cluster: &ChaosCluster, data: &UserData) -> Result<()> {
    cluster.timeline.note(format!("importing {} into {COLLECTION}", data.path.display()));
    let imported = run_import(cluster, data, &[COLLECTION, "--create"]).await?;
    ensure!(imported["records"] != 0, "{} has nothing to import", data.path.display());
    let clone = CloneCollection {
        source: COLLECTION.parse()?,
        revision: Revision::Now,
        target: ORIGINAL.parse()?,
        settings: SettingsChange::default(),
    };
    cluster.client().clone_collection(&clone).await?;
    Ok(())
}

/// Compares the imported records with the input, as it is on the disk now.
pub async fn check_import(cluster: &ChaosCluster, data: &UserData) -> Finding {
    let compared = async {
        let counts = run_import(cluster, data, &[ORIGINAL, "--replace", "--dry-run"]).await?;
        let count =
            |name: &str| counts[name].as_u64().with_context(|| format!("no {name} in {counts}"));
        let missing = count("new_records")?;
        let changed = count("changed_records")?;
        let extra = count("removed_records")?;
        let equal = count("unchanged_records")?;
        let summary = format!(
            "{equal} records are equal, {missing} missing, {changed} changed, {extra} extra"
        );
        ensure!(
            missing + changed + extra == 0 && equal > 0,
            "{summary}; has {} changed during the run?",
            data.path.display()
        );
        Ok((equal, summary))
    };
    outcome("your data equals its source", compared.await)
}

/// Has every node read all its rows and files. Digests cover only the rows.
pub async fn check_copies(cluster: &mut ChaosCluster) -> Finding {
    let scrubbed = async {
        wait_for_packs(cluster).await?;
        let scrub = &run(cluster, &["cluster", "scrub", "--now"].map(OsStr::new)).await?["scrub"];
        let is_intact =
            scrub["corrupt_packs"] == 0 && scrub["corrupt_nodes"] == Value::Array(Vec::new());
        ensure!(is_intact, "a scrub has found and repaired corruption: {scrub}");
        let bytes = scrub["bytes"].as_u64().unwrap_or(0);
        Ok((bytes, format!("each node has read {}", shown(bytes))))
    };
    outcome("every node has all records and files intact", scrubbed.await)
}

/// `result` has the amount of data that was compared, and a summary.
fn outcome(name: &str, result: Result<(u64, String)>) -> Finding {
    match result {
        Ok((amount, summary)) => check(name, Observed(amount as usize, "data"), true, summary),
        Err(error) => check(name, Observed(0, "data"), false, format!("{error:#}")),
    }
}

/// Waits until all nodes have their packs. A node that was away fetches the packs that it has
/// missed, and the clients of the user may still add more.
async fn wait_for_packs(cluster: &mut ChaosCluster) -> Result<()> {
    let wanted = cluster.client().file_storage().await?.packs;
    cluster
        .wait_for("a copy of every file on every node", async |cluster| {
            let storage = cluster.client().file_storage().await.ok()?;
            let held = |id| storage.held_packs.get(&id).copied().unwrap_or(0);
            let mut ids = cluster.nodes.values().map(|node| node.id);
            ids.all(|id| held(id) >= wanted.min(storage.packs)).then_some(())
        })
        .await
}

async fn run_import(cluster: &ChaosCluster, data: &UserData, more: &[&str]) -> Result<Value> {
    let mut arguments = vec![OsStr::new("import"), data.path.as_os_str()];
    arguments.extend(more.iter().map(OsStr::new));
    arguments.extend(data.key.iter().flat_map(|key| ["--key", key].map(OsStr::new)));
    run(cluster, &arguments).await
}

/// Runs a command of `ratoon`, and returns its document.
async fn run(cluster: &ChaosCluster, arguments: &[&OsStr]) -> Result<Value> {
    let mut command = tokio::process::Command::from(cluster.launcher.command());
    command.args(arguments).arg("--json").stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.context("run ratoon")?;
    if !output.status.success() {
        let printed = String::from_utf8_lossy(&output.stderr);
        let error: Value = serde_json::from_str(&printed).unwrap_or_default();
        let message = error["message"].as_str().unwrap_or(&printed);
        let hint = error["hint"].as_str().unwrap_or_default();
        anyhow::bail!("`ratoon {}` has failed: {message}. {hint}", arguments[0].display());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}
