//! Rolling upgrade: a cluster is upgraded one node at a time, rolled back, upgraded again, and
//! finalized. Faults hit it while its releases are mixed, and nodes of the other release join.
//!
//! With `--upgrade-from`, the old release is that binary, and the new one is the binary under test.
//! Otherwise the old release is the binary under test, and the new one is the test build, which
//! supports one more feature level.
//!
//! An upgrade from the previous release converts the files of a node, so its rollback replaces the nodes.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::stream;
use ratoon_client::{Code, Failure, v1};

use ratoon_harness::NodeNumber;
use ratoon_runner::cluster::ChaosCluster;
use ratoon_runner::kind;
use ratoon_runner::scenario::{files, membership, network};

const FILES: &str = "default/files";
const FILE_LINES: u64 = 40_000;
/// The pauses of the upgrade are compared with the longest of this many losses of the leader.
const LEADER_KILLS: usize = 3;

struct Upgrade<'a> {
    cluster: &'a mut ChaosCluster,
    /// The file of each stage. Its key is its position.
    files: Vec<Bytes>,
}

pub async fn run(cluster: &mut ChaosCluster) -> Result<()> {
    let old = cluster.launcher.program.clone();
    let new = crate::successor_of(&old)?;
    cluster.monitor.expect_packs();
    cluster.client().create_collection(&FILES.parse()?).await?;
    let mut upgrade = Upgrade { cluster, files: Vec::new() };
    upgrade.kill_leaders().await?;
    upgrade.join_and_leave(&new).await?;
    loop {
        upgrade.roll(&new).await?;
        if old.ends_with(crate::PREVIOUS) {
            upgrade.replace_all(&old).await?;
        } else {
            upgrade.roll(&old).await?;
        }
        if !upgrade.cluster.has_time_left() {
            break;
        }
    }
    upgrade.roll(&new).await?;
    upgrade.join_and_leave(&old).await?;
    upgrade.finalize().await?;
    upgrade.join_and_leave(&new).await
}

impl Upgrade<'_> {
    async fn kill_leaders(&mut self) -> Result<()> {
        let cluster = &mut *self.cluster;
        for _ in 0..LEADER_KILLS {
            let leader = cluster.leader().await?;
            let fault = cluster.begin_fault(kind::KILL_LEADER, &[leader], format!("node {leader}"));
            cluster.kill(leader)?;
            cluster.sleep_between(3_000, 4_000).await?;
            cluster.end_and_recover(fault).await?;
        }
        Ok(())
    }

    /// Restarts all nodes with this binary. A fault follows each restart.
    async fn roll(&mut self, program: &Path) -> Result<()> {
        let mut order = self.cluster.numbers();
        network::shuffle(&mut order, &mut self.cluster.random);
        for number in order {
            self.restart(number, program.to_owned()).await?;
            self.write_file().await?;
            self.survive_fault(number).await?;
        }
        self.read_files().await
    }

    /// Replaces each node with a new one that runs this binary. A fault follows each of the two steps.
    async fn replace_all(&mut self, program: &Path) -> Result<()> {
        for number in self.cluster.numbers() {
            let successor = self.join(program).await?;
            self.survive_fault(successor).await?;
            self.cluster.remove(number).await?;
            self.survive_fault(successor).await?;
        }
        Ok(())
    }

    async fn survive_fault(&mut self, number: NodeNumber) -> Result<()> {
        let cluster = &mut *self.cluster;
        let fault = membership::inject_fault(cluster, number)?;
        cluster.sleep_between(1_000, 4_000).await?;
        cluster.end_and_recover(fault).await?;
        cluster.compare_digests().await
    }

    /// Restarts a node with another binary. After a kill, the node applies again what the other
    /// release has applied before.
    async fn restart(&mut self, number: NodeNumber, program: PathBuf) -> Result<()> {
        let cluster = &mut *self.cluster;
        // Clients that the last fault has sent to other nodes are served again by then.
        cluster.sleep_between(1_000, 2_000).await?;
        let name = program.file_name().context("the program has no name")?.display().to_string();
        let is_killed = cluster.random.chance(300);
        let kind = if is_killed { kind::KILL_ONE } else { kind::NEW_RELEASE };
        let fault = cluster.begin_fault(kind, &[number], format!("node {number} gets {name}"));
        if is_killed { cluster.kill(number) } else { cluster.stop(number) }?;
        cluster.node_mut(number).program = Some(program);
        cluster.end_and_recover(fault).await
    }

    /// Adds a node with this binary. It gets its snapshot and its packs from the members, whatever
    /// release they run.
    async fn join(&mut self, program: &Path) -> Result<NodeNumber> {
        self.write_file().await?;
        let number = self.cluster.add().await?;
        self.cluster.node_mut(number).program = Some(program.to_owned());
        self.cluster.start_joining(number).await?;
        self.cluster.wait_until_joined(number).await?;
        self.cluster.compare_digests().await?;
        self.read_files().await?;
        Ok(number)
    }

    /// Adds a node with this binary, scrubs the cluster, and removes the node again.
    async fn join_and_leave(&mut self, program: &Path) -> Result<()> {
        let number = self.join(program).await?;
        self.require_no_repair().await?;
        if program == self.cluster.launcher.program {
            let refusal = self.cluster.client().call(v1::FinalizeUpgradeRequest {}).await.err();
            let refusal = refusal.context("the upgrade was finalized beside an old node")?;
            ensure!(refusal.code == Code::Incompatible, "finalize: {refusal}");
            self.cluster.timeline.note(format!("finalize is refused: {}", refusal.message));
        }
        self.cluster.remove(number).await
    }

    async fn finalize(&mut self) -> Result<()> {
        let cluster = &mut *self.cluster;
        let fault = cluster.begin_fault(kind::FINALIZE, &[], "all nodes run the new release");
        let levels = cluster.client().call(v1::FinalizeUpgradeRequest {}).await?;
        ensure!(levels.level > levels.previous_level, "the level was not raised: {levels:?}");
        cluster.end_and_recover(fault).await
    }

    /// Writes a file of text, so that its packs are compressed.
    async fn write_file(&mut self) -> Result<()> {
        let cluster = &mut *self.cluster;
        let key = self.files.len().to_string();
        let line = |number| format!("{key},{number},{}\n", cluster.random.below(100));
        let content = Bytes::from((0..FILE_LINES).map(line).collect::<String>());
        let pieces = stream::iter([Ok::<_, Failure>(content.clone())]);
        cluster.client().put_file(&FILES.parse()?, key, pieces).await?;
        self.files.push(content);
        Ok(())
    }

    async fn read_files(&self) -> Result<()> {
        for number in self.cluster.numbers() {
            let client = self.cluster.client_of(number);
            for (key, content) in self.files.iter().enumerate() {
                let found = files::read(&client, &FILES.parse()?, &key.to_string()).await?;
                ensure!(found == Some(blake3::hash(content)), "node {number}: file {key} is wrong");
            }
        }
        Ok(())
    }

    /// Checks that a full scrub finds nothing to repair. The scrub compares all rows, and reads all
    /// packs.
    async fn require_no_repair(&mut self) -> Result<()> {
        let request = v1::ScrubRequest { collection: String::new(), now: true };
        let began = self.cluster.client().call(request).await?.index;
        let status = self.cluster.wait_for("a scrub", async |cluster| {
            let status = cluster.client().status(false).await.ok().and_then(|status| status.scrub);
            status.filter(|status| status.finished.iter().any(|scrub| scrub.end_index > began))
        });
        let status = status.await?;
        let has_corruption = status.finished.iter().any(|scrub| !scrub.corrupt_nodes.is_empty());
        ensure!(
            !has_corruption && status.repairs.is_empty() && status.alarm.is_empty(),
            "{status:?}"
        );
        self.cluster.timeline.note("a full scrub finds no difference, and no node was repaired");
        Ok(())
    }
}
