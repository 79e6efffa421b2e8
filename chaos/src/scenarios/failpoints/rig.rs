//! A cluster of three voters that remembers every acknowledged write, crashes and restarts its
//! nodes, and checks all data.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use ratoon_client::Client;
use ratoon_harness::{
    Cluster, ClusterOptions, Exit, Launcher, Node, NodeNumber, POLL_INTERVAL, Role,
};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Action, CollectionName, Condition, Name, ScanOptions, Write, WriteBatch,
};

pub use ratoon_harness::TIMEOUT;

const VOTERS: usize = 3;
/// Environment variable that tells `ratoon-faulty` where to crash: `POINT:NTH`.
pub const FAULT_VARIABLE: &str = "RATOON_FAULT";
/// The delay at a slow failpoint. It is longer than the pauses of the frequent background jobs.
const DELAY: Duration = Duration::from_secs(3);
/// How long a node is watched after that delay.
const AFTERMATH: Duration = Duration::from_secs(2);
/// The settings of the nodes: little memory and a short log, so that a follower soon needs a
/// snapshot. A follower pulls files, however large the state has grown.
const SETTINGS: [&str; 5] = [
    "snapshot.method=files",
    "files.grace_ms=500",
    "storage.memtable_bytes=4194304",
    "storage.block_cache_bytes=4194304",
    "raft.log_bytes_kept=65536",
];
/// Records written once at the start. Their files are never compacted again.
const BASE_ROUNDS: u32 = 5;
const BASE_RECORDS: u32 = 16;
const BASE_RECORD_BYTES: usize = 32 * 1024;
const ROUND_RECORDS: u32 = 16;
const ROUND_RECORD_BYTES: usize = 8 * 1024;

/// A running test cluster. Dropping it kills its processes.
pub struct Rig {
    pub cluster: Cluster,
    /// The collection for the records that are written once.
    base: CollectionName,
    /// The collection for the records that every scenario writes.
    busy: CollectionName,
    /// Every acknowledged write, by collection and key.
    written: BTreeMap<(String, Bytes), Bytes>,
    rounds: u32,
}

impl Rig {
    /// Starts a cluster of `program` in `directory`, and writes the first records.
    pub async fn start(program: &Path, directory: &Path) -> Result<Rig> {
        let launcher = Launcher::new(program.to_owned(), directory);
        let options = ClusterOptions::with_settings(&SETTINGS);
        let mut rig = Rig {
            cluster: Cluster::start(launcher, options, 1).await?,
            base: CollectionName::parse("faults", "base")?,
            busy: CollectionName::parse("faults", "busy")?,
            written: BTreeMap::new(),
            rounds: 0,
        };

        let client = rig.cluster.client().clone();
        client.create_namespace(&Name::parse("namespace", "faults")?).await?;
        client.create_collection(&rig.base).await?;
        client.create_collection(&rig.busy).await?;
        for _ in 0..BASE_ROUNDS {
            rig.write(&rig.base.clone(), BASE_RECORDS, BASE_RECORD_BYTES).await?;
            // This also flushes the state. RocksDB compacts the first four flushed files into one.
            // Later writes go to another collection, so this file does not change any more.
            rig.cluster.client().compact_log().await?;
        }

        for _ in 1..VOTERS {
            rig.cluster.add().await?;
        }
        rig.cluster.start_voters().await?;
        rig.check().await?;
        Ok(rig)
    }

    /// Parent directory for additional files.
    pub fn directory(&self) -> &Path {
        &self.cluster.launcher.directory
    }

    pub fn node(&mut self, number: NodeNumber) -> &mut Node {
        self.cluster.node_mut(number)
    }

    /// Kills a voter that is not the leader, and returns its number.
    pub async fn kill_follower(&mut self) -> Result<NodeNumber> {
        let number = self.cluster.leader().await? % VOTERS + 1;
        self.node(number).kill()?;
        Ok(number)
    }

    /// Adds a learner with a join token, without starting it.
    pub async fn invite_learner(&mut self) -> Result<NodeNumber> {
        let number = self.cluster.add().await?;
        self.cluster.invite(number, Role::Learner).await?;
        Ok(number)
    }

    /// Starts a voter and waits until it crashes at `failpoint`.
    pub async fn crash_at(&mut self, number: NodeNumber, failpoint: &str) -> Result<()> {
        let node = self.node(number);
        start_with_failpoint(node, failpoint)?;
        wait_for_crash(node, failpoint).await
    }

    pub async fn write_batch(&mut self) -> Result<()> {
        self.write(&self.busy.clone(), ROUND_RECORDS, ROUND_RECORD_BYTES).await
    }

    pub async fn write_record(&mut self) -> Result<()> {
        self.write(&self.busy.clone(), 1, 100).await
    }

    async fn write(&mut self, to: &CollectionName, records: u32, bytes: usize) -> Result<()> {
        self.rounds += 1;
        let mut writes = Vec::new();
        let mut written = Vec::new();
        for number in 0..records {
            let key = Bytes::from(format!("{:08}-{number:04}", self.rounds));
            let value = ratoon_runner::random_bytes(
                u64::from(self.rounds) << 32 | u64::from(number),
                bytes,
            );
            written.push(((to.to_string(), key.clone()), value.clone()));
            let action = Action::put(value, "");
            writes.push(Write {
                collection: to.clone(),
                key,
                condition: Condition::Always,
                action,
            });
        }
        self.cluster.client().write(WriteBatch { writes }).await?;
        self.written.extend(written);
        Ok(())
    }

    /// Compacts the log beyond the last entry of a stopped node, so that the node needs a snapshot.
    pub async fn require_snapshot(&mut self, down: NodeNumber) -> Result<()> {
        let leader = self.cluster.leader().await?;
        ensure!(leader != down, "the stopped node is the leader");
        // After a leader has built a snapshot, it keeps its log for a while. A change of leadership
        // ends this retention.
        let third = (1..=VOTERS).find(|number| ![down, leader].contains(number));
        self.cluster.make_leader(third.context("there are three voters")?).await?;
        self.cluster.make_leader(leader).await?;
        self.write_batch().await?;
        let status = self.cluster.client_of(leader).status(true).await?;
        let last = status.nodes.first().context("a node has a status")?.last_index;
        self.write_batch().await?;
        self.cluster
            .wait_for("the compaction of the log", async |cluster| {
                let leader = cluster.leader().await.ok()?;
                let client = cluster.client_of(leader);
                (client.compact_log().await.ok()?.first_index > last).then_some(())
            })
            .await
    }

    /// Starts a node without faults and checks all data.
    pub async fn restart_and_check(&mut self, number: NodeNumber) -> Result<()> {
        restart(self.node(number)).await?;
        self.check().await
    }

    /// Checks that all nodes are equal at one index, and have every acknowledged write.
    pub async fn check(&mut self) -> Result<()> {
        let count = self.cluster.nodes.len();
        let digests = self.cluster.wait_for("digests of all nodes", async |cluster| {
            let mut digests = cluster.client().digest().await.ok()?.digests;
            digests.retain(|digest| digest.error.is_empty());
            (digests.len() >= count).then_some(digests)
        });
        let digests = digests.await?;
        let content = |node: &v1::NodeDigest| (node.digest.clone(), node.records);
        ensure!(
            digests.iter().all(|node| content(node) == content(&digests[0])),
            "nodes differ: {digests:?}"
        );
        self.cluster.nodes.values_mut().try_for_each(Node::check)?;
        // A pin that is not released would keep the log for ten minutes.
        let pins = self.cluster.wait_for("the release of all pins", async |cluster| {
            let status = cluster.client().status(true).await.ok()?;
            status.nodes.iter().all(|node| node.pins.is_empty()).then_some(())
        });
        pins.await?;
        self.check_written(self.cluster.client()).await
    }

    pub async fn check_written(&self, client: &Client) -> Result<()> {
        let mut missing = self.written.clone();
        for collection in [&self.base, &self.busy] {
            let records = client.scan(collection, ScanOptions::default());
            let mut records = std::pin::pin!(records);
            while let Some(record) = records.try_next().await? {
                let key = (collection.to_string(), record.key);
                if let Some(expected) = missing.remove(&key) {
                    ensure!(record.value == expected, "{key:?} has another value");
                }
            }
        }
        ensure!(missing.is_empty(), "{} acknowledged writes are lost", missing.len());
        Ok(())
    }
}

/// Starts a node that will crash at `failpoint`.
pub fn start_with_failpoint(node: &mut Node, failpoint: &str) -> Result<()> {
    node.environment = vec![(FAULT_VARIABLE.to_owned(), failpoint.to_owned())];
    node.may_exit = true;
    node.start()
}

/// Starts a node without faults, and waits until it is ready.
pub async fn restart(node: &mut Node) -> Result<()> {
    node.environment.clear();
    node.may_exit = false;
    node.start()?;
    node.wait_until_ready(TIMEOUT).await
}

/// The fault that delays a process at `failpoint` instead of killing it.
pub fn slow(failpoint: &str) -> String {
    format!("{failpoint}=sleep={}", DELAY.as_millis())
}

pub fn is_slow(failpoint: &str) -> bool {
    failpoint.ends_with(&slow(""))
}

/// The name in `POINT[:NTH][=ACTION]`.
pub fn name_of(failpoint: &str) -> &str {
    failpoint.split([':', '=']).next().unwrap_or(failpoint)
}

/// Waits until the node has crashed at `failpoint`. A node that is only slow there must survive the
/// delay, and is then killed, so that a scenario continues in the same way after both faults.
pub async fn wait_for_crash(node: &mut Node, failpoint: &str) -> Result<()> {
    let until = Instant::now() + TIMEOUT;
    loop {
        if let Some(exit) = node.take_exit()? {
            let is_expected = !is_slow(failpoint) && crashed_at(&exit, failpoint);
            ensure!(is_expected, "the node ended for another reason: {exit}");
            return Ok(());
        }
        if is_slow(failpoint) && has_reached(&node.log_since_start(), failpoint) {
            return kill_after_delay(node).await;
        }
        if Instant::now() > until {
            node.end();
            bail!("it did not reach {failpoint} in {TIMEOUT:?}");
        }
        tokio::time::sleep(POLL_INTERVAL / 5).await;
    }
}

async fn kill_after_delay(node: &mut Node) -> Result<()> {
    tokio::time::sleep(DELAY + AFTERMATH).await;
    node.kill()?;

    let log = node.log_since_start();
    match log.lines().find(|line| line.contains("was deleted or changed")) {
        Some(line) => bail!("the node took its own change for a lost file: {line}"),
        None => Ok(()),
    }
}

/// Whether `failpoint` killed the process.
pub fn crashed_at(exit: &Exit, failpoint: &str) -> bool {
    exit.signal == Some(9) && has_reached(&exit.log, failpoint)
}

/// Whether the log of a process reports a fault at `failpoint`.
pub fn has_reached(log: &str, failpoint: &str) -> bool {
    log.contains(&format!("fault: {}: ", name_of(failpoint)))
}
