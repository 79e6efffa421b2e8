//! Crashes of a node that creates a cluster, joins it, or finds that its disk has lost acknowledged
//! entries.

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ratoon_client::Client;
use ratoon_core::types::{CollectionName, Name};
use ratoon_harness::{Addresses, Launcher, Outcome, Ports, own_program};

use super::FailpointOptions;
use super::test_cluster::{FAULT_VARIABLE, TestCluster, has_reached, restart};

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
pub async fn init(options: &FailpointOptions, failpoint: &str) -> Result<String> {
    let directory = tempfile::tempdir_in(&options.directory)?;
    let program = own_program(&options.program, directory.path())?;
    let launcher = Launcher::new(program, directory.path());
    let mut node = launcher.node(1, Addresses::draw(&mut Ports::default()), &[]);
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
    restart(&mut node).await?;
    let client = Client::connect(&launcher.profile()?)?;
    let collection = CollectionName::parse("faults", "first")?;
    client.create_namespace(&Name::parse("namespace", "faults")?).await?;
    client.create_collection(&collection).await?;
    client.put(&collection, Bytes::from("key"), Bytes::from("value")).await?;
    let read = client.get(&collection, Bytes::from("key")).await?;
    ensure!(read.is_some_and(|record| record.value == "value"), "a write is lost");
    Ok(outcome.to_owned())
}

/// `join` crashes at `failpoint` and is run again with the same join token.
pub async fn join(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let mut node = test.cluster.joiner(true).await?;
    let launcher = test.cluster.launcher.clone();
    let token = node.token.take().context("a joiner has a token")?;
    let arguments = |token: String| [vec!["join".to_owned()], node.flags(), vec![token]].concat();
    crash_at(&launcher, &arguments(token.clone()), failpoint)?;
    let second = launcher.run(&arguments(token), &[])?;
    ensure!(second.code == Some(0), "the second join: {second:?}");
    restart(&mut node).await?;
    test.check(Some(&mut node)).await?;
    test.cluster.remove(node).await?;
    Ok("the same command joined the cluster".to_owned())
}

/// The disk of a node is restored from an old copy. The node crashes at `failpoint` while it
/// records that entries are lost, and is refilled at a later start.
pub async fn rollback(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let number = test.kill_follower().await?;
    let data = test.node(number).data.clone();
    let copy = test.directory().join("copy");
    let copied = Command::new("cp").arg("-a").args([&data, &copy]).status().context("run cp")?;
    ensure!(copied.success(), "cp failed: {copied}");
    test.restart_and_check(number).await?;
    test.write_batch().await?;
    test.check(None).await?;
    test.node(number).kill()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&copy, &data)?;
    test.crash_at(number, failpoint).await?;
    if !data.join("LOST").exists() {
        // It must find the loss again.
        test.crash_at(number, "lost.noted").await?;
    }
    test.restart_and_check(number).await?;
    Ok("the others have refilled its log; all nodes are equal".to_owned())
}
