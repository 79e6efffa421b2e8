//! Crashes of a node that creates a cluster, joins it, or finds that its disk has lost acknowledged
//! entries.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ratoon_client::Client;
use ratoon_harness::{Cluster, ClusterOptions, Launcher, Outcome};
use ratoon_model::types::{CollectionName, Name};

use super::rig::{FAULT_VARIABLE, Rig, has_reached, restart};

/// Runs a command that must crash at `failpoint`.
pub fn crash_at(launcher: &Launcher, arguments: &[String], failpoint: &str) -> Result<()> {
    let Outcome { code, stdout, stderr } =
        launcher.run(arguments, &[(FAULT_VARIABLE, failpoint)])?;
    let is_reported = has_reached(&stderr, failpoint) || has_reached(&stdout, failpoint);
    ensure!(code.is_none() && is_reported, "it did not crash at {failpoint}: {stdout}{stderr}");
    Ok(())
}

/// `init` crashes at `failpoint` and is run again, in an empty directory if its message requires
/// that. Then the node must start and accept a write.
pub async fn init(program: &Path, directory: &Path, failpoint: &str) -> Result<String> {
    let launcher = Launcher::new(program.to_owned(), directory);
    let mut cluster = Cluster::new(launcher.clone(), ClusterOptions::default());
    let number = cluster.add().await?;
    let node = cluster.node_mut(number);

    let arguments = [vec!["init".to_owned()], node.flags()].concat();
    crash_at(&launcher, &arguments, failpoint)?;
    let second = launcher.run(&arguments, &[])?;
    let outcome = match second.code {
        Some(0) => "the same command completed it",
        Some(1) if second.stderr.contains("empty it and try again") => {
            std::fs::remove_dir_all(&node.data)?;
            let third = launcher.run(&arguments, &[])?;
            ensure!(third.code == Some(0), "in an empty directory: {}", third.stderr);
            "created in an empty directory, as the message says"
        }
        _ => bail!("the second init: {second:?}"),
    };

    restart(node).await?;
    let client = Client::connect(&launcher.profile()?)?;
    let collection = CollectionName::parse("faults", "first")?;
    client.create_namespace(&Name::parse("namespace", "faults")?).await?;
    client.create_collection(&collection).await?;
    client.put(&collection, Bytes::from("key"), Bytes::from("value")).await?;
    let read = client.get(&collection, Bytes::from("key")).await?;
    ensure!(read.is_some_and(|record| record.value == "value"), "a write is lost");
    Ok(outcome.to_owned())
}

/// `init --join` crashes at `failpoint` and is run again with the same join token.
pub async fn join(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.invite_learner().await?;
    let launcher = rig.cluster.launcher.clone();
    let node = rig.node(number);
    let token = node.token.take().context("a joiner has a token")?;
    let arguments =
        |token: String| [vec!["init".into(), "--join".into(), token], node.flags()].concat();
    crash_at(&launcher, &arguments(token.clone()), failpoint)?;
    let second = launcher.run(&arguments(token), &[])?;
    ensure!(second.code == Some(0), "the second join: {second:?}");

    rig.restart_and_check(number).await?;
    rig.cluster.remove(number).await?;
    Ok("the same command joined the cluster".to_owned())
}

/// The disk of a node is restored from an old copy. The node crashes at `failpoint` while it
/// records that entries are lost, and is refilled at a later start.
pub async fn rollback(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = rig.kill_follower().await?;
    let data = rig.node(number).data.clone();
    let copy = rig.directory().join("copy");
    let copied = Command::new("cp").arg("-a").args([&data, &copy]).status().context("run cp")?;
    ensure!(copied.success(), "cp failed: {copied}");
    rig.restart_and_check(number).await?;
    rig.write_batch().await?;
    rig.check().await?;
    rig.node(number).kill()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&copy, &data)?;
    rig.crash_at(number, failpoint).await?;
    if !data.join("LOST").exists() {
        // It must find the loss again.
        rig.crash_at(number, "lost.noted").await?;
    }
    rig.restart_and_check(number).await?;
    Ok("the others have refilled its log; all nodes are equal".to_owned())
}
