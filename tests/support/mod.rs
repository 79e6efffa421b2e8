//! The test cluster of `chaos/harness`, for tests that block, and that panic if a step fails.
//!
//! Tests poll for a condition, with a generous deadline. They sleep for a fixed time only where
//! time must pass, for example until a join token has expired. All nodes are killed when the
//! cluster is dropped or the test process exits. If a test fails, the logs of its nodes are printed
//! and kept.

mod commands;
mod pull;
pub mod tree;

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use ratoon_harness::{ClusterOptions, Exit, Launcher, NodeNumber, POLL_INTERVAL, Role, SmallDisk};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

pub use ratoon_harness::Outcome;

/// Timeout of every wait. It is generous because the machine may be busy and tests do not check
/// speed.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Number of lines that a failed test prints of each node's log.
const LOG_LINES_PRINTED: usize = 40;
/// Settings of every node: small caches, because many nodes share the memory of one machine.
const SETTINGS: &[&str] = &["storage.memtable_bytes=16777216", "storage.block_cache_bytes=8388608"];

pub struct Cluster {
    cluster: ratoon_harness::Cluster,
    /// The last field, so that the directory is removed after the processes have exited.
    directory: TempDir,
}

impl Deref for Cluster {
    type Target = ratoon_harness::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.cluster
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.cluster
    }
}

/// Waits for a step of the harness, also within a test's own runtime. Panics if it fails.
#[track_caller]
fn complete<T>(step: impl Future<Output = anyhow::Result<T>>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    let _entered = RUNTIME.enter();
    futures::executor::block_on(tokio::task::unconstrained(step)).unwrap()
}

impl Cluster {
    /// A cluster without nodes.
    pub fn empty(settings: &[&str]) -> Cluster {
        Cluster::new(settings, None)
    }

    pub fn of_one(settings: &[&str]) -> Cluster {
        Cluster::empty(settings).with_voters(1)
    }

    pub fn of_three(settings: &[&str]) -> Cluster {
        Cluster::empty(settings).with_voters(3)
    }

    /// A cluster without nodes, whose links `net` controls.
    pub fn with_relays(settings: &[&str]) -> Cluster {
        Cluster::new(settings, Some(1))
    }

    /// Starts a cluster of one node with its data on a small disk.
    pub fn on_small_disk(bytes: u64, settings: &[&str]) -> Cluster {
        let mut cluster = Cluster::empty(settings);
        let number = cluster.add();
        cluster.node_mut(number).mount_small_disk(bytes).unwrap();
        cluster.with_voters(1)
    }

    fn new(settings: &[&str], relay_seed: Option<u64>) -> Cluster {
        let directory = tempfile::tempdir().unwrap();
        let launcher = Launcher::new(link_program(directory.path()), directory.path());
        let options = ClusterOptions::with_settings(&[SETTINGS, settings].concat());
        let options = ClusterOptions { relay_seed, ..options };
        Cluster { cluster: ratoon_harness::Cluster::new(launcher, options), directory }
    }

    /// Adds nodes until there are `count`, starts all, and waits until they vote.
    pub fn with_voters(mut self, count: usize) -> Cluster {
        while self.nodes.len() < count {
            self.add();
        }
        complete(self.cluster.start_voters());
        self
    }

    /// The temporary directory of the cluster. A test may create files there.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The small disk of a node.
    pub fn disk(&self, number: NodeNumber) -> &SmallDisk {
        self.node(number).disk().unwrap()
    }

    /// The harness, with a new client: the test may have changed the profile, or the addresses.
    fn connected(&mut self) -> &mut ratoon_harness::Cluster {
        complete(async { self.cluster.connect() });
        &mut self.cluster
    }

    /// Adds a node without enrolling or starting it.
    pub fn add(&mut self) -> NodeNumber {
        complete(self.cluster.add())
    }

    /// Adds a node, and lets it join. `settings` are added to those of the cluster.
    pub fn join(&mut self, settings: &[&str]) -> NodeNumber {
        let number = self.add();
        self.node_mut(number).settings.extend(settings.iter().map(|&setting| setting.into()));
        self.join_node(number);
        number
    }

    /// Starts an added node with a new join token, and waits until it is a member.
    pub fn join_node(&mut self, number: NodeNumber) {
        complete(self.connected().join(number, Role::Voter));
        self.wait_until_alive(number);
    }

    /// Waits until the cluster lists a node, and stores its id.
    pub fn look_up_id(&mut self, number: NodeNumber) {
        complete(self.connected().wait_until_listed(number));
    }

    /// Waits until a running node leads.
    pub fn leader(&mut self) -> NodeNumber {
        complete(self.connected().leader())
    }

    /// Gives a stopped node a new Raft address for its next start.
    pub fn change_raft_address(&mut self, number: NodeNumber) {
        let raft = self.ports.draw();
        let addresses = &mut self.node_mut(number).addresses;
        addresses.raft = raft;
        addresses.raft_advertised = raft;
    }

    /// Starts a node and waits until it answers HTTP requests.
    pub fn start(&mut self, number: NodeNumber) {
        self.launch(number);
        self.wait_until_alive(number);
    }

    fn wait_until_alive(&mut self, number: NodeNumber) {
        self.wait_for(&format!("node {number} to answer"), |cluster| {
            cluster.node(number).is_alive().then_some(())
        });
    }

    /// Starts a node without waiting.
    pub fn launch(&mut self, number: NodeNumber) {
        self.node_mut(number).start().unwrap();
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self, number: NodeNumber) {
        self.node_mut(number).kill().unwrap();
    }

    /// Sends SIGTERM. Fails the test unless the process then exits with code 0.
    pub fn stop(&mut self, number: NodeNumber) {
        self.node_mut(number).stop().unwrap();
    }

    /// Waits until a node exits by itself.
    pub fn wait_for_exit(&mut self, number: NodeNumber) -> Exit {
        self.node_mut(number).may_exit = true;
        let exit = self.wait_for(&format!("node {number} to exit"), |cluster| {
            cluster.node_mut(number).take_exit().unwrap()
        });
        self.node_mut(number).may_exit = false;
        exit
    }

    /// Creates a join token.
    pub fn token(&self) -> String {
        let created = self.ok(&["node", "add"]);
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
            self.check().unwrap();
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

    /// Waits until the status shows a health condition, and returns its message.
    pub fn wait_for_condition(&mut self, code: &str) -> String {
        self.wait_for(code, |cluster| message_of(&cluster.status()?, code))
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
}

/// The message of a health condition in a status.
pub fn message_of(status: &Value, code: &str) -> Option<String> {
    let condition = status["conditions"].as_array()?.iter().find(|it| it["code"] == code)?;
    Some(condition["message"].as_str()?.to_owned())
}

impl Drop for Cluster {
    // The test runner shows the output of failed tests.
    #[allow(clippy::print_stderr)]
    fn drop(&mut self) {
        for node in self.nodes.values_mut() {
            node.end();
        }
        if !std::thread::panicking() {
            return;
        }
        for node in self.nodes.values() {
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

/// Builds `faults.c`. Returns the environment of a process that reads its faults from `directory`.
pub fn preload_faults(directory: &Path) -> Vec<(String, String)> {
    let library = directory.join("faults.so");
    let compiled = std::process::Command::new("cc")
        .args(["-shared", "-fPIC", "-pthread", "../../tests/support/faults.c", "-ldl", "-o"])
        .arg(&library)
        .status();
    assert!(compiled.expect("cc starts").success());
    vec![
        ("LD_PRELOAD".to_owned(), library.display().to_string()),
        ("FAULTS_DIRECTORY".to_owned(), directory.display().to_string()),
    ]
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
