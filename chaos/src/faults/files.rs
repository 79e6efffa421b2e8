//! Crashes while files are uploaded, fetched, deleted, backed up and restored. Afterwards every node must
//! serve the file, and no pack may remain once the file is deleted.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use futures::stream;
use ratoon_client::{Client, CollectionName, Failure};
use ratoon_core::limits::BULK_IDLE_TIMEOUT_MS;
use ratoon_harness::files::directory_bytes;
use ratoon_harness::{Addresses, Launcher, Ports};

use super::membership::crash_at;
use super::test_cluster::{
    TIMEOUT, TestCluster, has_reached, is_slow, restart, start_with_failpoint, wait_for_crash,
};

const COLLECTION: &str = "faults/files";
/// The size of the test file, which makes four packs.
const FILE_BYTES: usize = 20 << 20;

fn run(launcher: &Launcher, command: &str) -> Result<()> {
    let outcome = launcher.run(&command.split(' ').collect::<Vec<_>>(), &[])?;
    ensure!(outcome.code == Some(0), "{command}: {}", outcome.stderr);
    Ok(())
}

#[derive(Clone)]
struct TestFile {
    collection: CollectionName,
    content: Bytes,
}

impl TestFile {
    fn new(test: &TestCluster) -> Result<TestFile> {
        run(&test.cluster.launcher, &format!("collection create {COLLECTION} --history 0s"))?;
        Ok(TestFile {
            collection: COLLECTION.parse()?,
            content: crate::random_bytes(1, FILE_BYTES),
        })
    }

    async fn put(self, client: Client) -> Result<TestFile> {
        let content = stream::iter([Ok::<_, Failure>(self.content.clone())]);
        client.with_timeout(TIMEOUT).put_file(&self.collection, "file", content).await?;
        Ok(self)
    }

    async fn compare(&self, client: Client) -> Result<()> {
        let mut download =
            client.get_file(&self.collection, "file").await?.context("the file is lost")?;
        let mut rest = self.content.clone();
        while let Some(data) = download.next().await? {
            ensure!(rest.starts_with(&data), "the file has wrong bytes");
            rest.advance(data.len());
        }
        ensure!(rest.is_empty(), "the file is too short");
        Ok(())
    }

    async fn check_and_delete(&self, test: &mut TestCluster) -> Result<()> {
        self.delete(test).await?;
        wait_for_packs(test, |bytes| bytes == 0).await
    }

    /// Deletes the file, after reading it from every node.
    async fn delete(&self, test: &mut TestCluster) -> Result<()> {
        wait_for_packs(test, |bytes| bytes >= FILE_BYTES as u64).await?;
        for number in 0..test.cluster.nodes.len() {
            self.compare(test.client_of(number)?).await?;
        }
        run(&test.cluster.launcher, &format!("collection drop {COLLECTION}"))
    }
}

/// Waits for the size of the packs on every running node.
async fn wait_for_packs(test: &mut TestCluster, is_right: impl Fn(u64) -> bool) -> Result<()> {
    let waiting = test.cluster.wait_for("the packs to be fetched or deleted", async |cluster| {
        let mut running = cluster.nodes.iter().filter(|node| node.is_alive());
        running.all(|node| is_right(directory_bytes(&node.data.join("packs")))).then_some(())
    });
    waiting.await
}

/// Restarts a follower with a failpoint, and returns its number.
async fn arm(test: &mut TestCluster, failpoint: &str) -> Result<usize> {
    let number = test.kill_follower().await?;
    start_with_failpoint(test.node(number), failpoint)?;
    test.node(number).wait_until_ready(TIMEOUT).await.map(|()| number)
}

/// Restarts a node that crashes or is slow at its failpoint. A node that sleeps there only briefly is
/// suspended until all its connections have timed out, and then continues from that point.
async fn recover(test: &mut TestCluster, number: usize, failpoint: &str) -> Result<()> {
    if !failpoint.contains("=sleep") || is_slow(failpoint) {
        wait_for_crash(test.node(number), failpoint).await?;
        return test.restart_and_check(number).await;
    }
    let reached = test.cluster.wait_for("the failpoint", async |cluster| {
        has_reached(&cluster.nodes[number].log_since_start(), failpoint).then_some(())
    });
    reached.await?;
    test.node(number).pause()?;
    tokio::time::sleep(Duration::from_millis(2 * BULK_IDLE_TIMEOUT_MS)).await;
    test.node(number).resume()?;
    test.check(None).await
}

pub async fn upload(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let number = arm(test, failpoint).await?;
    let upload = tokio::spawn(TestFile::new(test)?.put(test.client_of(number)?));
    recover(test, number, failpoint).await?;
    upload.await??.check_and_delete(test).await?;
    Ok("the upload continued; no pack is missing or remains".to_owned())
}

pub async fn fetch_pack(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let file = TestFile::new(test)?;
    let number = test.kill_follower().await?;
    let file = file.put(test.cluster.client.clone()).await?;
    start_with_failpoint(test.node(number), failpoint)?;
    recover(test, number, failpoint).await?;
    file.check_and_delete(test).await?;
    Ok("no pack is missing or remains".to_owned())
}

pub async fn delete_pack(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let number = arm(test, failpoint).await?;
    TestFile::new(test)?.put(test.cluster.client.clone()).await?.delete(test).await?;
    recover(test, number, failpoint).await?;
    wait_for_packs(test, |bytes| bytes == 0).await?;
    Ok("no pack remains".to_owned())
}

/// A new destination with a first backup, as arguments of commands.
fn destination(test: &TestCluster, failpoint: &str) -> Result<String> {
    let url = test.directory().join(failpoint.replace(':', "-")).display().to_string();
    let destination = format!("{url} --key-file {url}.key");
    run(&test.cluster.launcher, &format!("backup key {url}.key"))?;
    run(&test.cluster.launcher, &format!("backup create {destination}")).map(|()| destination)
}

/// Restores a cluster, after a first attempt that crashes, and reads the file from it.
async fn check_backup(
    test: &mut TestCluster,
    from: &str,
    file: TestFile,
    failpoint: Option<&str>,
) -> Result<String> {
    let directory = tempfile::tempdir_in(test.directory())?;
    let launcher = Launcher::new(test.cluster.launcher.program.clone(), directory.path());
    let mut node = launcher.node(1, Addresses::draw(&mut Ports::default()), &[]);
    let init = format!("init --from {from} {}", node.flags().join(" "));
    if let Some(failpoint) = failpoint {
        crash_at(&launcher, &init.split(' ').map(str::to_owned).collect::<Vec<_>>(), failpoint)?;
    }
    run(&launcher, &init)?;
    restart(&mut node).await?;
    let client = Client::connect(&launcher.profile()?)?;
    test.check_written(&client).await?;
    file.compare(client).await?;
    run(&test.cluster.launcher, &format!("backup verify {from}"))?;
    run(
        &test.cluster.launcher,
        &format!("backup forget {}", from.split(' ').next().unwrap_or(from)),
    )?;
    file.check_and_delete(test).await?;
    Ok("the restored cluster has all records and the file".to_owned())
}

pub async fn backup(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let to = destination(test, failpoint)?;
    let file = TestFile::new(test)?.put(test.cluster.client.clone()).await?;
    let number = arm(test, failpoint).await?;
    test.cluster.make_leader(number).await?;
    test.write_batch().await?;
    // The next leader completes it.
    let endpoints = test.cluster.endpoints().join(" --endpoint ");
    let launcher = test.cluster.launcher.clone();
    let prune = format!("backup prune {to} --keep 0s --endpoint {endpoints}");
    let pruning = tokio::task::spawn_blocking(move || run(&launcher, &prune));
    recover(test, number, failpoint).await?;
    pruning.await??;
    check_backup(test, &to, file, None).await
}

pub async fn restore(test: &mut TestCluster, failpoint: &str) -> Result<String> {
    let to = destination(test, failpoint)?;
    let file = TestFile::new(test)?.put(test.cluster.client.clone()).await?;
    test.write_record().await?;
    run(&test.cluster.launcher, &format!("backup create {to}"))?;
    check_backup(test, &to, file, Some(failpoint)).await
}
