//! Crashes while files are uploaded, fetched, deleted, backed up and restored. Afterwards every node must
//! serve the file, and no pack may remain once the file is deleted.

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use futures::stream;
use ratoon_client::{Client, CollectionName, Failure};
use ratoon_harness::files::directory_bytes;
use ratoon_harness::{Cluster, ClusterOptions, Launcher};
use ratoon_model::limits::BULK_IDLE_TIMEOUT;

use super::membership::crash_at;
use super::rig::{
    Rig, TIMEOUT, has_reached, is_slow, restart, start_with_failpoint, wait_for_crash,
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
    fn new(rig: &Rig) -> Result<TestFile> {
        run(&rig.cluster.launcher, &format!("collection create {COLLECTION} --history 0s"))?;
        Ok(TestFile {
            collection: COLLECTION.parse()?,
            content: ratoon_runner::random_bytes(1, FILE_BYTES),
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

    async fn check_and_delete(&self, rig: &mut Rig) -> Result<()> {
        self.delete(rig).await?;
        wait_for_packs(rig, |bytes| bytes == 0).await
    }

    /// Deletes the file, after reading it from every node.
    async fn delete(&self, rig: &mut Rig) -> Result<()> {
        wait_for_packs(rig, |bytes| bytes >= FILE_BYTES as u64).await?;
        for number in rig.cluster.numbers() {
            self.compare(rig.cluster.client_of(number)).await?;
        }
        run(&rig.cluster.launcher, &format!("collection drop {COLLECTION}"))
    }
}

/// Waits for the size of the packs on every running node.
async fn wait_for_packs(rig: &mut Rig, is_right: impl Fn(u64) -> bool) -> Result<()> {
    let waiting = rig.cluster.wait_for("the packs to be fetched or deleted", async |cluster| {
        let mut running = cluster.nodes.values().filter(|node| node.is_alive());
        running.all(|node| is_right(directory_bytes(&node.data.join("packs")))).then_some(())
    });
    waiting.await
}

/// Restarts a follower with a failpoint, and returns its number.
async fn arm(rig: &mut Rig, failpoint: &str) -> Result<usize> {
    let number = rig.kill_follower().await?;
    start_with_failpoint(rig.node(number), failpoint)?;
    rig.node(number).wait_until_ready(TIMEOUT).await.map(|()| number)
}

/// Restarts a node that crashes or is slow at its failpoint. A node that sleeps there only briefly is
/// suspended until all its connections have timed out, and then continues from that point.
async fn recover(rig: &mut Rig, number: usize, failpoint: &str) -> Result<()> {
    if !failpoint.contains("=sleep") || is_slow(failpoint) {
        wait_for_crash(rig.node(number), failpoint).await?;
        return rig.restart_and_check(number).await;
    }
    let reached = rig.cluster.wait_for("the failpoint", async |cluster| {
        has_reached(&cluster.node_mut(number).log_since_start(), failpoint).then_some(())
    });
    reached.await?;
    rig.node(number).pause()?;
    tokio::time::sleep(2 * BULK_IDLE_TIMEOUT).await;
    rig.node(number).resume()?;
    rig.check().await
}

pub async fn upload(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = arm(rig, failpoint).await?;
    let upload = tokio::spawn(TestFile::new(rig)?.put(rig.cluster.client_of(number)));
    recover(rig, number, failpoint).await?;
    upload.await??.check_and_delete(rig).await?;
    Ok("the upload continued; no pack is missing or remains".to_owned())
}

pub async fn fetch_pack(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let file = TestFile::new(rig)?;
    let number = rig.kill_follower().await?;
    let file = file.put(rig.cluster.client().clone()).await?;
    start_with_failpoint(rig.node(number), failpoint)?;
    recover(rig, number, failpoint).await?;
    file.check_and_delete(rig).await?;
    Ok("no pack is missing or remains".to_owned())
}

pub async fn delete_pack(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let number = arm(rig, failpoint).await?;
    TestFile::new(rig)?.put(rig.cluster.client().clone()).await?.delete(rig).await?;
    recover(rig, number, failpoint).await?;
    wait_for_packs(rig, |bytes| bytes == 0).await?;
    Ok("no pack remains".to_owned())
}

/// A new destination with a first backup, as arguments of commands.
fn destination(rig: &Rig, failpoint: &str) -> Result<String> {
    let url = rig.directory().join(failpoint.replace(':', "-")).display().to_string();
    let destination = format!("{url} --key-file {url}.key");
    run(&rig.cluster.launcher, &format!("backup key {url}.key"))?;
    run(&rig.cluster.launcher, &format!("backup create {destination}")).map(|()| destination)
}

/// Restores a cluster, after a first attempt that crashes, and reads the file from it.
async fn check_backup(
    rig: &mut Rig,
    from: &str,
    file: TestFile,
    failpoint: Option<&str>,
) -> Result<String> {
    let directory = tempfile::tempdir_in(rig.directory())?;
    let launcher = Launcher::new(rig.cluster.launcher.program.clone(), directory.path());
    let mut restored = Cluster::new(launcher.clone(), ClusterOptions::default());
    let number = restored.add().await?;
    let node = restored.node_mut(number);

    let init = format!("init --from {from} {}", node.flags().join(" "));
    if let Some(failpoint) = failpoint {
        crash_at(&launcher, &init.split(' ').map(str::to_owned).collect::<Vec<_>>(), failpoint)?;
    }
    run(&launcher, &init)?;
    restart(node).await?;
    let client = Client::connect(&launcher.profile()?)?;
    rig.check_written(&client).await?;
    file.compare(client).await?;
    run(&rig.cluster.launcher, &format!("backup verify {from}"))?;
    run(
        &rig.cluster.launcher,
        &format!("backup forget {}", from.split(' ').next().unwrap_or(from)),
    )?;
    file.check_and_delete(rig).await?;
    Ok("the restored cluster has all records and the file".to_owned())
}

pub async fn backup(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let to = destination(rig, failpoint)?;
    let file = TestFile::new(rig)?.put(rig.cluster.client().clone()).await?;
    let number = arm(rig, failpoint).await?;
    rig.cluster.make_leader(number).await?;
    rig.write_batch().await?;
    // The next leader completes it.
    let endpoints = rig.cluster.profile()?.endpoints.join(" --endpoint ");
    let launcher = rig.cluster.launcher.clone();
    let prune = format!("backup prune {to} --keep 0s --endpoint {endpoints}");
    let pruning = tokio::task::spawn_blocking(move || run(&launcher, &prune));
    recover(rig, number, failpoint).await?;
    pruning.await??;
    check_backup(rig, &to, file, None).await
}

pub async fn restore(rig: &mut Rig, failpoint: &str) -> Result<String> {
    let to = destination(rig, failpoint)?;
    let file = TestFile::new(rig)?.put(rig.cluster.client().clone()).await?;
    rig.write_record().await?;
    run(&rig.cluster.launcher, &format!("backup create {to}"))?;
    check_backup(rig, &to, file, Some(failpoint)).await
}
