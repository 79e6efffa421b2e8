//! Clusters of real nodes for integration tests. Each cluster runs on loopback, in a temporary
//! directory, and is controlled by commands of the binary that was just built.
//!
//! Tests poll for a condition, with a generous deadline. They sleep for a fixed time only where
//! time must pass, for example until a join token has expired. All nodes are killed when the
//! cluster is dropped or the test process exits. If a test fails, the logs of its nodes are printed
//! and kept.

mod commands;
mod pull;
pub mod relay;
pub mod tree;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ratoon_harness::{Addresses, Exit, Launcher, Node, POLL_INTERVAL, Ports, SmallDisk};
use serde_json::Value;
use tempfile::TempDir;

pub use ratoon_harness::Outcome;

/// Timeout of every wait. It is generous because the machine may be busy and tests do not check
/// speed.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Number of lines that a failed test prints of each node's log.
const LOG_LINES_PRINTED: usize = 40;
/// Settings of every node: small caches, because many nodes share the memory of one machine.
const SETTINGS: &[&str] = &["storage.memtable_bytes=16777216", "storage.block_cache_bytes=8388608"];

pub struct Cluster {
    pub launcher: Launcher,
    /// All nodes that were ever added. The node with number `n` is at index `n - 1`.
    pub nodes: Vec<Node>,
    settings: Vec<String>,
    ports: Ports,
    /// The last field, so that the directory is removed after the processes have exited.
    directory: TempDir,
}

impl Cluster {
    /// Starts a cluster of one node.
    pub fn of_one(settings: &[&str]) -> Cluster {
        let mut cluster = Cluster::empty(settings);
        let number = cluster.add();
        cluster.init(number);
        cluster
    }

    /// Starts a cluster of one node that advertises a bulk address on which it does not listen. The test can
    /// run a relay there.
    pub fn of_one_behind_relay(settings: &[&str]) -> Cluster {
        let mut cluster = Cluster::empty(settings);
        let number = cluster.add_behind_relay();
        cluster.init(number);
        cluster
    }

    /// Starts a cluster of one node with its data on a small disk. Drop the disk after the node has exited.
    pub fn of_one_on_small_disk(bytes: u64, settings: &[&str]) -> (SmallDisk, Cluster) {
        let mut cluster = Cluster::empty(settings);
        let number = cluster.add();
        let disk = SmallDisk::mount(cluster.node(number).data.clone(), bytes);
        cluster.init(number);
        (disk.expect("a tmpfs is mounted"), cluster)
    }

    pub fn empty(settings: &[&str]) -> Cluster {
        let directory = tempfile::tempdir().expect("a temporary directory is created");
        Cluster {
            launcher: Launcher::new(link_program(directory.path()), directory.path()),
            nodes: Vec::new(),
            settings: SETTINGS.iter().chain(settings).map(|&setting| setting.into()).collect(),
            ports: Ports::default(),
            directory,
        }
    }

    /// Creates the cluster with this node as its first member, and starts the node.
    pub fn init(&mut self, number: usize) {
        self.launcher.init(&mut self.nodes[number - 1]).expect("the cluster is created");
        self.start(number);
    }

    /// Starts a cluster of three voters.
    pub fn of_three(settings: &[&str]) -> Cluster {
        let mut cluster = Cluster::of_one(settings);
        for _ in 0..2 {
            cluster.join(&[]);
        }
        cluster.wait_for("three voters", |cluster| {
            let roles = cluster.roles()?;
            let voters = roles.iter().filter(|role| *role == "leader" || *role == "follower");
            (voters.count() == 3).then_some(())
        });
        cluster
    }

    /// The temporary directory of the cluster. A test may create files there.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The node with this number, from 1.
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number - 1]
    }

    /// The node with this number, from 1.
    pub fn node_mut(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number - 1]
    }

    /// Adds a node without enrolling or starting it. Returns its number.
    pub fn add(&mut self) -> usize {
        let number = self.nodes.len() + 1;
        let addresses = Addresses::draw(&mut self.ports);
        let node = self.launcher.node(number, addresses, &self.settings);
        self.nodes.push(node);
        number
    }

    /// Like `add`, for a node that advertises a bulk address on which it does not listen.
    pub fn add_behind_relay(&mut self) -> usize {
        let number = self.add();
        self.node_mut(number).addresses.bulk_advertised = self.ports.draw();
        number
    }

    /// Gives a stopped node a new Raft address for its next start.
    pub fn change_raft_address(&mut self, number: usize) {
        let raft = self.ports.draw();
        let addresses = &mut self.node_mut(number).addresses;
        addresses.raft = raft;
        addresses.raft_advertised = raft;
    }

    /// Starts a node and waits until it answers HTTP requests.
    pub fn start(&mut self, number: usize) {
        self.launch(number);
        self.wait_for(&format!("node {number} to answer"), |cluster| {
            cluster.node(number).is_alive().then_some(())
        });
    }

    /// Starts a node without waiting.
    pub fn launch(&mut self, number: usize) {
        self.node_mut(number).start().expect("the program starts");
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self, number: usize) {
        self.node_mut(number).kill().expect("the node runs");
    }

    /// Sends SIGTERM. Fails the test unless the process then exits with code 0.
    pub fn stop(&mut self, number: usize) {
        self.node_mut(number).stop().expect("the node shuts down gracefully");
    }

    /// Waits until a node exits by itself.
    pub fn wait_for_exit(&mut self, number: usize) -> Exit {
        let started = Instant::now();
        loop {
            if let Some(exit) = self.node_mut(number).take_exit().expect("it can be waited for") {
                return exit;
            }
            assert!(started.elapsed() < DEADLINE, "node {number} did not exit");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Adds a node, joins it with a new join token, and looks up its id. `settings` are added to
    /// those of the cluster.
    pub fn join(&mut self, settings: &[&str]) -> usize {
        let number = self.add();
        self.node_mut(number).settings.extend(settings.iter().map(|&setting| setting.into()));
        self.join_node(number);
        number
    }

    /// Joins an added node with a new join token.
    pub fn join_node(&mut self, number: usize) {
        let token = self.token();
        self.node_mut(number).token = Some(token);
        self.start(number);
        self.look_up_id(number);
    }

    /// Waits until the cluster lists a node, which is identified by its address, and stores its id.
    pub fn look_up_id(&mut self, number: usize) {
        let api = self.node(number).addresses.api.to_string();
        let id = self.wait_for(&format!("the enrolment of node {number}"), |cluster| {
            let listed = cluster.try_ok(&["node", "list"])?;
            let is_it = |node: &&Value| node["addresses"]["api"] == api.as_str();
            // A removed node may have had the same address; the newest id is the current one.
            listed["nodes"].as_array()?.iter().filter(is_it).filter_map(|n| n["id"].as_u64()).max()
        });
        self.node_mut(number).id = id;
    }

    /// Creates a join token.
    pub fn token(&self) -> String {
        let created = self.ok(&["token", "create"]);
        created["token"].as_str().expect("a token is text").to_owned()
    }

    /// Polls `probe` until it returns a value. Fails the test after `DEADLINE`.
    pub fn wait_for<T>(
        &mut self,
        what: &str,
        mut probe: impl FnMut(&mut Cluster) -> Option<T>,
    ) -> T {
        let started = Instant::now();
        loop {
            for node in &mut self.nodes {
                node.check().expect("no node exits unexpectedly");
            }
            if let Some(found) = probe(self) {
                return found;
            }
            if started.elapsed() > DEADLINE {
                let status = self.run(&["status"]);
                panic!("timed out waiting for {what}; status:\n{}{}", status.stdout, status.stderr);
            }
            // Most probes start a process, which takes CPU time from the nodes.
            std::thread::sleep((started.elapsed() / 8).clamp(POLL_INTERVAL, 5 * POLL_INTERVAL));
        }
    }

    /// The output of `ratoon status`, if it succeeds.
    pub fn status(&self) -> Option<Value> {
        self.try_ok(&["status"])
    }

    /// The status of one node.
    pub fn status_of(&mut self, number: usize) -> Value {
        let id = self.node(number).id;
        self.wait_for(&format!("the status of node {number}"), |cluster| {
            let status = cluster.status()?;
            let mut nodes = status["nodes"].as_array()?.iter();
            nodes.find(|node| node["id"] == id && node["reachable"] == true).cloned()
        })
    }

    /// Roles of all nodes that are members.
    fn roles(&self) -> Option<Vec<String>> {
        let status = self.status()?;
        let nodes = status["nodes"].as_array()?.iter();
        nodes.map(|node| node["role"].as_str().map(str::to_owned)).collect()
    }

    /// Waits until there is a leader. Returns its number.
    pub fn leader(&mut self) -> usize {
        self.wait_for("a leader", |cluster| {
            let id = cluster.status()?["leader"].as_u64().filter(|id| *id != 0)?;
            cluster
                .nodes
                .iter()
                .position(|node| node.id == id && node.pid().is_some())
                .map(|at| at + 1)
        })
    }
}

impl Drop for Cluster {
    // The test runner shows the output of failed tests.
    #[allow(clippy::print_stderr)]
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.end();
        }
        if !std::thread::panicking() {
            return;
        }
        for node in &self.nodes {
            eprintln!("--- last lines of {}", node.log.display());
            let log = std::fs::read(&node.log).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let lines: Vec<&str> = log.lines().rev().take(LOG_LINES_PRINTED).collect();
            lines.iter().rev().for_each(|line| eprintln!("{line}"));
            // Only the logs are kept.
            if let Err(error) = std::fs::remove_dir_all(&node.data) {
                eprintln!("cannot remove {}: {error}", node.data.display());
            }
        }
        self.directory.disable_cleanup(true);
    }
}

/// The binary under test, as a hard link in the cluster's directory, so that a build that runs
/// concurrently does not replace it. The variable `RATOON_TEST_BINARY` selects another binary, for
/// example a release build.
pub fn link_program(directory: &Path) -> PathBuf {
    let built = std::env::var_os("RATOON_TEST_BINARY")
        .map_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_ratoon")), PathBuf::from);
    let link = directory.join("ratoon");
    match std::fs::hard_link(&built, &link) {
        Ok(()) => link,
        // Hard links do not work across file systems.
        Err(_) => built,
    }
}
