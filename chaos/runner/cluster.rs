//! The test cluster under faults. Each fault is recorded, so that the checks know what to expect.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ratoon_client::ClientOptions;
use ratoon_harness::{Cluster, ClusterOptions, Launcher, NodeNumber, POLL_INTERVAL, Role, TIMEOUT};
use ratoon_history::random::Random;
use ratoon_model::proto::v1;

use super::checks::NodeDigest;
use super::kind::{Kind, MustHit};
use super::monitor::Monitor;
use super::timeline::{FaultId, FaultTotals, Timeline};

/// Timeout for digests, snapshots and other requests that read the whole state.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(600);
/// The run ends when a process exits unexpectedly and `problems` reaches this length.
const PROBLEMS_MAX: usize = 3;
pub const INITIAL_NODES: NodeNumber = 3;
/// The maximum number of nodes, for clusters that a user grows.
pub const NODES_MAX: usize = 9;

/// Records whose values never change. They are read and compared at the end.
#[derive(Default)]
pub struct Dataset {
    /// Numbers of the acknowledged records.
    pub acknowledged: BTreeSet<u64>,
    /// Size of all written values. A record that was written twice counts twice.
    pub bytes: u64,
}

/// A [`Cluster`], and what has happened to it. Start, stop and remove nodes with the methods of this
/// type, which tell the monitor.
pub struct ChaosCluster {
    cluster: Cluster,
    pub timeline: Arc<Timeline>,
    pub random: Random,
    pub monitor: Monitor,
    /// Errors for which the checks fail.
    pub problems: Vec<String>,
    /// One list per comparison, with the digests of all nodes.
    pub digests: Vec<Vec<NodeDigest>>,
    /// The log files, including the logs of removed nodes. Each comes with the offset up to which
    /// earlier runs and checks have covered it.
    pub logs: BTreeMap<PathBuf, usize>,
    pub dataset: Dataset,
    /// The user may also stop, kill and remove nodes, so that does not count as a problem.
    pub is_shared_with_user: bool,
    /// Processes killed or paused so far.
    stopped: u64,
    /// When the last round may begin.
    until: Instant,
}

impl Deref for ChaosCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for ChaosCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

// Nodes.
impl ChaosCluster {
    /// Starts voters behind relays. The seed determines every random choice.
    pub async fn start(
        launcher: Launcher,
        options: ClusterOptions,
        voters: usize,
        seed: u64,
        timeline: Arc<Timeline>,
    ) -> Result<ChaosCluster> {
        let client = ClientOptions {
            timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(3),
            ..ClientOptions::default()
        };
        let options = ClusterOptions { relay_seed: Some(seed), client, ..options };
        let cluster = Cluster::new(launcher, options);
        let mut cluster = ChaosCluster {
            monitor: Monitor::of(cluster.net.clone()),
            cluster,
            timeline,
            random: Random::new(seed),
            problems: Vec::new(),
            digests: Vec::new(),
            logs: BTreeMap::new(),
            dataset: Dataset::default(),
            is_shared_with_user: false,
            stopped: 0,
            until: Instant::now(),
        };

        for _ in 0..voters {
            cluster.add().await?;
        }
        // For an existing cluster, this writes the profile again if it is missing.
        cluster.init(1)?;
        cluster.start_voters().await?;
        cluster.numbers().into_iter().for_each(|number| cluster.watch(number));
        cluster.save_profile()?;
        Ok(cluster)
    }

    /// Lets the commands of the user reach all nodes.
    pub fn save_profile(&self) -> Result<()> {
        self.profile()?.save_to(&self.launcher.config_directory, self.launcher.profile_name)?;
        Ok(())
    }

    /// The directory of all files of the run.
    pub fn directory(&self) -> &Path {
        &self.launcher.directory
    }

    /// A random initial node that was not removed.
    pub fn pick_initial_node(&mut self) -> NodeNumber {
        let mut initial = self.numbers();
        initial.retain(|number| *number <= INITIAL_NODES);
        *self.random.pick(&initial)
    }

    /// Adds a node that has not joined the cluster and does not run.
    pub async fn add(&mut self) -> Result<NodeNumber> {
        let number = self.cluster.add().await?;
        let log = self.node(number).log.clone();
        let old_bytes = log.metadata().map_or(0, |log| log.len() as usize);
        self.logs.insert(log, old_bytes);
        Ok(number)
    }

    /// Starts an added node with a new join token, and waits until it is a member of the cluster.
    pub async fn start_joining(&mut self, number: NodeNumber) -> Result<()> {
        self.cluster.join(number, Role::Voter).await?;
        self.watch(number);
        Ok(())
    }

    /// Adds a node and lets it join the cluster.
    pub async fn join(&mut self) -> Result<NodeNumber> {
        let number = self.add().await?;
        self.start_joining(number).await?;
        Ok(number)
    }

    /// Looks up the id of a node in `listed`. Returns false if the node is not listed yet.
    pub fn learn_id(&mut self, number: NodeNumber, listed: &[v1::Node]) -> bool {
        let is_listed = self.node(number).is_enrolled() && self.cluster.learn_id(number, listed);
        if is_listed {
            self.watch(number);
        }
        is_listed
    }

    fn watch(&self, number: NodeNumber) {
        let node = self.node(number);
        self.monitor.add(number, node.id, self.client_of(number), &node.data);
        self.monitor.set_pid(number, node.pid());
        self.timeline.note(format!("node {number} has joined with id {}", node.id));
    }

    pub fn start_process(&mut self, number: NodeNumber) -> Result<()> {
        self.node_mut(number).start()?;
        self.monitor.set_pid(number, self.node(number).pid());
        Ok(())
    }

    /// Waits for the transfers to a node, then removes it from the cluster with its files and
    /// relays.
    pub async fn remove(&mut self, number: NodeNumber) -> Result<()> {
        let what = format!("the end of the transfers to node {number}");
        self.wait_for(&what, async |cluster| {
            cluster.monitor.poll(&cluster.timeline).await;
            cluster.monitor.is_idle(number).then_some(())
        })
        .await?;
        self.remove_member(number).await
    }

    /// Removes a node whose disk the scenario has destroyed, without waiting for its transfers.
    pub async fn abandon(&mut self, number: NodeNumber) -> Result<()> {
        self.monitor.abandon(number);
        self.remove_member(number).await
    }

    async fn remove_member(&mut self, number: NodeNumber) -> Result<()> {
        self.monitor.remove(number);
        self.cluster.remove(number).await?;
        self.timeline.note(format!("node {number} is removed"));
        Ok(())
    }
}

// Faults.
impl ChaosCluster {
    /// Sends SIGKILL if the process of the node runs.
    pub fn kill(&mut self, number: NodeNumber) -> Result<()> {
        self.check_processes()?;
        self.note_down(number);
        self.stopped += u64::from(self.node(number).pid().is_some());
        self.node_mut(number).end();
        Ok(())
    }

    /// Sends SIGTERM, and waits for the process to exit.
    pub fn stop(&mut self, number: NodeNumber) -> Result<()> {
        self.check_processes()?;
        self.note_down(number);
        self.stopped += 1;
        tokio::task::block_in_place(|| self.node_mut(number).stop())
    }

    /// Sends SIGSTOP.
    pub fn pause(&mut self, number: NodeNumber) -> Result<()> {
        self.monitor.record_fault(&[number]);
        self.stopped += 1;
        self.node_mut(number).pause()
    }

    fn note_down(&self, number: NodeNumber) {
        self.monitor.record_fault(&[number]);
        self.monitor.set_pid(number, None);
    }

    /// Begins a fault that affects the nodes `hit`. If the fault kills or pauses them, the monitor
    /// learns of it from `kill` and `pause` instead.
    pub fn begin_fault(
        &mut self,
        kind: Kind,
        hit: &[NodeNumber],
        detail: impl Into<String>,
    ) -> FaultId {
        let totals = self.fault_totals();
        self.begin_fault_since(totals, kind, hit, detail)
    }

    /// Begins a fault whose effects started earlier, after `before` was taken.
    pub fn begin_fault_since(
        &mut self,
        before: FaultTotals,
        kind: Kind,
        hit: &[NodeNumber],
        detail: impl Into<String>,
    ) -> FaultId {
        if kind.must_hit != MustHit::Processes {
            self.monitor.record_fault(hit);
        }
        self.timeline.begin(kind, detail, before)
    }

    /// Ends a fault that is repaired.
    pub fn end_fault(&mut self, fault: FaultId) {
        self.timeline.end(fault, self.fault_totals());
    }

    /// Repairs everything, ends the fault, and waits until all nodes are healthy.
    pub async fn end_and_recover(&mut self, fault: FaultId) -> Result<()> {
        self.repair()?;
        self.end_fault(fault);
        self.recover(fault).await
    }

    /// Waits until all nodes are healthy, and records how long that took since the end of the
    /// fault.
    pub async fn recover(&mut self, fault: FaultId) -> Result<()> {
        self.wait_until_healthy().await?;
        self.timeline.recovered(fault);
        Ok(())
    }

    /// The effects of all faults so far.
    pub fn fault_totals(&self) -> FaultTotals {
        FaultTotals { net: self.net.totals(), stopped: self.stopped }
    }

    /// Removes all faults from the links, resumes paused processes, and starts stopped processes.
    pub fn repair(&mut self) -> Result<()> {
        self.net.heal();
        for number in self.numbers() {
            let node = self.node_mut(number);
            node.resume()?;
            if node.pid().is_none() && node.id != 0 {
                self.start_process(number)?;
            }
        }
        Ok(())
    }

    /// Records unexpected exits of processes, and starts these processes again.
    pub fn check_processes(&mut self) -> Result<()> {
        for number in self.numbers() {
            let Some(exit) = self.node_mut(number).take_exit()? else { continue };
            if self.is_shared_with_user && self.node(number).is_removed() {
                self.monitor.abandon(number);
                self.monitor.remove(number);
                self.net.remove(number);
                self.nodes.remove(&number);
                self.timeline.note(format!("node {number} was removed from the cluster"));
            } else if self.is_shared_with_user && exit.is_stop() {
                self.note_down(number);
                self.timeline
                    .note(format!("node {number} was stopped from outside, and starts again"));
            } else {
                self.add_problem(format!("node {number} ended unexpectedly: {exit}"));
                ensure!(self.problems.len() < PROBLEMS_MAX, "node {number} keeps failing: {exit}");
                self.start_process(number)?;
            }
        }
        Ok(())
    }

    fn add_problem(&mut self, problem: String) {
        self.timeline.note(&problem);
        self.problems.push(problem);
    }

    /// Records an error as a problem for the checks; the run continues.
    pub fn note_error(&mut self, what: &str, ended: Result<()>) {
        if let Err(error) = ended {
            self.add_problem(format!("{what}: {error:#}"));
        }
    }
}

// Time.
impl ChaosCluster {
    /// Sets the deadline: no round of the scenario begins later than `duration` from now.
    pub fn start_clock(&mut self, duration: Duration) {
        self.until = Instant::now() + duration;
    }

    /// Whether another round of the scenario may begin.
    pub fn has_time_left(&self) -> bool {
        Instant::now() < self.until
    }

    /// Returns whether another round may begin. If so, first waits for a random time without
    /// faults.
    pub async fn next_round(&mut self) -> Result<bool> {
        let has_time_left = self.has_time_left();
        if has_time_left {
            self.sleep_between(1_000, 4_000).await?;
        }
        Ok(has_time_left)
    }

    /// Like [`Cluster::wait_for`], but a node that exits is recorded and started again.
    pub async fn wait_for<T>(
        &mut self,
        what: &str,
        mut probe: impl AsyncFnMut(&mut ChaosCluster) -> Option<T>,
    ) -> Result<T> {
        let until = Instant::now() + TIMEOUT;
        while Instant::now() < until {
            if let Some(found) = probe(self).await {
                return Ok(found);
            }
            self.sleep(POLL_INTERVAL).await?;
        }
        bail!("waited {TIMEOUT:?} for {what}; {}", self.describe().await)
    }

    /// Sleeps, and records unexpected exits of processes meanwhile.
    pub async fn sleep(&mut self, duration: Duration) -> Result<()> {
        let until = Instant::now() + duration;
        while Instant::now() < until {
            self.check_processes()?;
            let left = until.saturating_duration_since(Instant::now());
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
        Ok(())
    }

    pub async fn sleep_between(&mut self, from_ms: u64, to_ms: u64) -> Result<()> {
        let sleep_ms = self.random.between(from_ms, to_ms);
        self.sleep(Duration::from_millis(sleep_ms)).await
    }

    /// Waits until every node is reachable and has applied what is committed now, and there is a
    /// leader.
    pub async fn wait_until_healthy(&mut self) -> Result<()> {
        let mut target = 0;
        self.wait_for("healthy nodes", async |cluster| {
            let status = cluster.client().status(false).await.ok()?;
            if target == 0 {
                target = status.nodes.iter().map(|node| node.commit_index).max().unwrap_or(0);
            }
            let is_healthy = |id: u64| {
                let node = status.nodes.iter().find(|node| node.id == id);
                node.is_some_and(|node| node.reachable && node.applied_index >= target)
            };
            let mut ids = cluster.nodes.values().map(|node| node.id).filter(|id| *id != 0);
            (ids.all(is_healthy) && status.leader != 0 && target > 0).then_some(())
        })
        .await
    }

    /// Gets the content digests of all nodes at one index. The checks compare them.
    pub async fn compare_digests(&mut self) -> Result<()> {
        let answer = self.wait_for("digests of all nodes", async |cluster| {
            let answer = cluster.client().with_timeout(LONG_TIMEOUT).digest().await;
            answer.ok().filter(|it| it.digests.iter().all(|node| node.error.is_empty()))
        });
        let digests = answer.await?.digests.into_iter();
        let digests = digests.map(|node| NodeDigest { id: node.id, digest: node.digest.to_vec() });
        self.digests.push(digests.collect());
        Ok(())
    }
}
