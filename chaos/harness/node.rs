//! A node: its files, its addresses, and its process, which can be started and stopped repeatedly.
//!
//! Only processes that were started here are killed, by process id. No node outlives this process: a node
//! is killed when it is dropped, and a watchdog kills it if this process itself is killed.

use std::any::Any;
use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{Launcher, Ports, SmallDisk};

/// Pause between two checks of a condition for which a test waits.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Length of the log excerpt in an error message.
const LOG_TAIL_BYTES: usize = 2_000;
/// Timeout of a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);

/// Nodes are numbered from 1 in the order in which they are added. Their ids may be different.
pub type NodeNumber = usize;

/// Addresses on which a node listens, and those that it advertises to other nodes.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    pub raft: SocketAddr,
    pub raft_advertised: SocketAddr,
    pub bulk: SocketAddr,
    pub bulk_advertised: SocketAddr,
    pub api: SocketAddr,
    pub http: SocketAddr,
}

impl Addresses {
    /// Picks free ports for a node without relays: it advertises the addresses on which it listens.
    pub fn draw(ports: &mut Ports) -> Addresses {
        let raft = ports.draw();
        let bulk = ports.draw();
        let api = ports.draw();
        let http = ports.draw();
        Addresses { raft, raft_advertised: raft, bulk, bulk_advertised: bulk, api, http }
    }

    /// Like `draw`, with two more ports for the relays in front of the node.
    pub fn draw_with_relays(ports: &mut Ports) -> Addresses {
        let addresses = Addresses::draw(ports);
        Addresses { raft_advertised: ports.draw(), bulk_advertised: ports.draw(), ..addresses }
    }
}

/// How a process exited.
#[derive(Debug)]
pub struct Exit {
    /// The exit code; `None` if a signal terminated the process.
    pub code: Option<i32>,
    pub signal: Option<i32>,
    /// Log output since the last start.
    pub log: String,
}

impl Exit {
    /// Whether the process was stopped or killed from outside. Otherwise it has failed or crashed.
    pub fn is_stop(&self) -> bool {
        let stops = [Signal::KILL, Signal::TERM, Signal::INT].map(Signal::as_raw);
        self.code == Some(0) || self.signal.is_some_and(|signal| stops.contains(&signal))
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = self.log.floor_char_boundary(self.log.len().saturating_sub(LOG_TAIL_BYTES));
        match (self.code, self.signal) {
            (Some(code), _) => write!(f, "exit code {code}")?,
            (None, signal) => write!(f, "signal {}", signal.unwrap_or(0))?,
        }
        write!(f, "; its log: {}", self.log[start..].trim())
    }
}

pub struct Node {
    /// The number of the node, which is part of its file names.
    pub number: NodeNumber,
    /// Node id; 0: not known yet.
    pub id: u64,
    pub addresses: Addresses,
    pub data: PathBuf,
    /// The log file. Each start appends to it.
    pub log: PathBuf,
    /// Settings for the next start, `key=value` each.
    pub settings: Vec<String>,
    /// Additional flags for the next start.
    pub start_flags: Vec<String>,
    /// Join token for the next start. A node that has already joined ignores it.
    pub token: Option<String>,
    /// Binary for the next start, if it is not the launcher's.
    pub program: Option<PathBuf>,
    /// Additional environment variables for the next start.
    pub environment: Vec<(String, String)>,
    /// The file system of `data`, if it has its own. It is dropped after the process has exited.
    pub disk: Option<Box<dyn Any + Send + Sync>>,
    /// An exit of the process is no error.
    pub may_exit: bool,
    launcher: Launcher,
    log_start: usize,
    running: Option<Running>,
}

struct Running {
    /// The process that kills the node if this process is killed. It is `None` if there is no
    /// shell, as in our container image; there, all processes die with PID 1.
    watchdog: Option<Child>,
    process: Child,
    is_paused: bool,
}

impl Node {
    pub(crate) fn new(
        launcher: Launcher,
        number: NodeNumber,
        addresses: Addresses,
        settings: &[String],
    ) -> Node {
        Node {
            number,
            id: 0,
            addresses,
            data: launcher.directory.join(format!("node-{number}")),
            log: launcher.directory.join(format!("node-{number}.log")),
            settings: settings.to_vec(),
            start_flags: Vec::new(),
            token: None,
            program: None,
            environment: Vec::new(),
            disk: None,
            may_exit: false,
            launcher,
            log_start: 0,
            running: None,
        }
    }

    /// Whether `init` or a join has completed its data directory.
    pub fn is_enrolled(&self) -> bool {
        self.data.join("identity").exists()
    }

    /// Whether the node knows that the cluster has removed it. It never starts again.
    pub fn is_removed(&self) -> bool {
        self.data.join("REMOVED").exists()
    }

    /// The flags that `init` and `start` have in common.
    pub fn flags(&self) -> Vec<String> {
        let Addresses { raft, raft_advertised, bulk, bulk_advertised, api, http } = self.addresses;
        let mut flags = vec!["--data".to_owned(), self.data.display().to_string()];
        for (name, address) in [
            ("--listen-raft", raft),
            ("--listen-bulk", bulk),
            ("--listen-api", api),
            ("--listen-http", http),
            ("--advertise-raft", raft_advertised),
            ("--advertise-bulk", bulk_advertised),
            ("--advertise-api", api),
        ] {
            flags.extend([name.to_owned(), address.to_string()]);
        }
        flags.extend(self.settings.iter().flat_map(|set| ["--set".to_owned(), set.clone()]));
        flags
    }

    /// Runs `ratoon init`, and stores the id of the node.
    pub(crate) fn init(&mut self) -> Result<()> {
        let arguments = [vec!["init".to_owned(), "--json".to_owned()], self.flags()].concat();
        let outcome = self.launcher().run(&arguments, &[])?;
        ensure!(outcome.code == Some(0), "`ratoon init` failed: {}", outcome.stderr);
        let document = outcome.document().context("`ratoon init --json` printed no JSON")?;
        self.id = document["node"].as_u64().context("`ratoon init --json` printed no node id")?;
        Ok(())
    }

    fn launcher(&self) -> Launcher {
        let program = self.program.as_ref().unwrap_or(&self.launcher.program).clone();
        Launcher { program, ..self.launcher.clone() }
    }

    pub fn start(&mut self) -> Result<()> {
        ensure!(self.running.is_none(), "node {} is already running", self.number);
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let log = log.with_context(|| format!("open {}", self.log.display()))?;
        self.log_start = usize::try_from(log.metadata()?.len())?;

        let mut command = self.launcher().command();
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.arg("start").args(self.flags()).args(&self.start_flags);
        if let Some(token) = &self.token {
            command.env("RATOON_JOIN", token);
        }
        let errors = log.try_clone()?;
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
        let mut process = command.spawn().with_context(|| format!("start node {}", self.number))?;

        let watchdog = match watchdog(process.id()) {
            Ok(watchdog) => Some(watchdog),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                end(&mut process);
                return Err(error).context("start a watchdog");
            }
        };
        self.running = Some(Running { watchdog, process, is_paused: false });
        Ok(())
    }

    /// The process id; None if the node is stopped.
    pub fn pid(&self) -> Option<u32> {
        self.running.as_ref().map(|running| running.process.id())
    }

    /// Fails if the process has exited unexpectedly.
    pub fn check(&mut self) -> Result<()> {
        match self.exit()? {
            None => Ok(()),
            Some(exit) => bail!("node {} exited unexpectedly: {exit}", self.number),
        }
    }

    /// Returns how the process exited, if it has. The node can then be started again.
    pub fn take_exit(&mut self) -> Result<Option<Exit>> {
        let exit = self.exit()?;
        if exit.is_some() {
            self.end();
        }
        Ok(exit)
    }

    fn exit(&mut self) -> Result<Option<Exit>> {
        use std::os::unix::process::ExitStatusExt as _;
        let Some(running) = &mut self.running else { return Ok(None) };
        let Some(status) = running.process.try_wait()? else { return Ok(None) };
        let log = self.log_since_start();
        Ok(Some(Exit { code: status.code(), signal: status.signal(), log }))
    }

    /// Sends SIGKILL. Fails if the process had already exited.
    pub fn kill(&mut self) -> Result<()> {
        self.check()?;
        self.end();
        Ok(())
    }

    /// Kills the process if it runs.
    pub fn end(&mut self) {
        let Some(Running { mut watchdog, mut process, .. }) = self.running.take() else { return };
        // Kill the watchdog first: later it could kill a new process with the same id.
        watchdog.iter_mut().for_each(end);
        end(&mut process);
    }

    /// Sends SIGTERM and waits. Fails unless the process exits with code 0.
    pub fn stop(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            if let Some(exit) = self.take_exit()? {
                ensure!(exit.code == Some(0), "node {} stopped with {exit}", self.number);
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "node {} does not stop", self.number);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends SIGSTOP: the process keeps its connections but does not run until it is resumed.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        self.running.iter_mut().for_each(|running| running.is_paused = true);
        Ok(())
    }

    /// Sends SIGCONT, if the process is paused.
    pub fn resume(&mut self) -> Result<()> {
        let Some(running) = self.running.as_mut().filter(|it| it.is_paused) else { return Ok(()) };
        running.is_paused = false;
        self.signal(Signal::CONT)
    }

    pub fn is_paused(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.is_paused)
    }

    /// The file system of the node. Fails unless it is a `D`.
    pub fn disk<D: Any>(&self) -> Result<&D> {
        let disk = self.disk.as_ref().and_then(|disk| disk.downcast_ref());
        disk.with_context(|| format!("node {} has no such disk", self.number))
    }

    /// Puts the data directory on a tmpfs of this size, which requires root.
    pub fn mount_small_disk(&mut self, bytes: u64) -> Result<()> {
        self.disk = Some(Box::new(SmallDisk::mount(self.data.clone(), bytes)?));
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let pid = pid.with_context(|| format!("node {} is not running", self.number))?;
        Ok(kill_process(pid, signal)?)
    }

    /// Log output since the last start.
    pub fn log_since_start(&self) -> String {
        // It may be a pipe, which has no end.
        let text =
            self.log.is_file().then(|| fs::read(&self.log).ok()).flatten().unwrap_or_default();
        String::from_utf8_lossy(&text[self.log_start.min(text.len())..]).into_owned()
    }

    /// Whether the process answers HTTP requests, with any status.
    pub fn is_alive(&self) -> bool {
        self.http_status("/healthz").is_some()
    }

    /// Whether `/readyz` returns 200.
    pub fn is_ready(&self) -> bool {
        self.http_status("/readyz") == Some(200)
    }

    pub async fn wait_until_ready(&mut self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while !self.is_ready() {
            self.check()?;
            ensure!(Instant::now() < deadline, "node {} is not ready in {timeout:?}", self.number);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn http_status(&self, path: &str) -> Option<u16> {
        let mut stream = TcpStream::connect_timeout(&self.addresses.http, HTTP_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(HTTP_TIMEOUT)).ok()?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
        let mut head = String::new();
        stream.take(64).read_to_string(&mut head).ok()?;
        head.strip_prefix("HTTP/1.")?.split_whitespace().nth(1)?.parse().ok()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.end();
    }
}

/// Kills a child process and waits for it to exit.
fn end(child: &mut Child) {
    // An error means that it has already exited.
    let _killed = child.kill();
    let _ended = child.wait();
}

/// Starts a shell that kills the process `pid` as soon as this process has exited for any reason.
/// Kill the watchdog before you wait for the process: later, another process may have the id.
pub fn watchdog(pid: u32) -> std::io::Result<Child> {
    run_at_end(&format!("kill -s KILL {pid}"), "")
}

/// Like `watchdog`, for the whole process group that `pid` leads, and for each process that has left the
/// group but has inherited `marker`, a variable like `NAME=VALUE`.
pub fn group_watchdog(pid: u32, marker: &str) -> std::io::Result<Child> {
    let marked = r#"grep -lzxFs -- "$0" /proc/[0-9]*/environ | cut -d / -f 3"#;
    run_at_end(&format!("kill -s KILL -- -{pid} $({marked})"), marker)
}

fn run_at_end(script: &str, argument: &str) -> std::io::Result<Child> {
    use std::os::unix::process::CommandExt as _;
    Command::new("/bin/sh")
        // Its standard input is closed when this process exits.
        .args(["-c", &format!("read -r line; {script}"), argument])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// A node whose program prints a line and then runs `script`.
    fn node(directory: &std::path::Path, script: &str) -> Node {
        let program = directory.join("program");
        fs::write(&program, format!("#!/bin/sh\necho started\n{script}\n")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
        let addresses = Addresses::draw(&mut Ports::default());
        Node::new(Launcher::new(program, directory), 1, addresses, &[])
    }

    fn process_exists(pid: u32) -> bool {
        std::path::Path::new(&format!("/proc/{pid}")).exists()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_watchdog_of_a_group_kills_a_process_that_has_left_it() {
        let mut leader = Command::new("sleep").arg("600").spawn().unwrap();
        let value = leader.id().to_string();
        let mut stray =
            Command::new("setsid").args(["sleep", "600"]).env("OF", &value).spawn().unwrap();
        group_watchdog(leader.id(), &format!("OF={value}")).unwrap().wait().unwrap();
        assert!(!stray.wait().unwrap().success());
        leader.kill().and_then(|()| leader.wait()).unwrap();
    }

    #[test]
    fn the_watchdog_kills_a_node_when_this_process_ends() {
        let mut victim = Command::new("sleep").arg("600").spawn().unwrap();
        let mut watchdog = watchdog(victim.id()).unwrap();
        assert!(victim.try_wait().unwrap().is_none());
        // When this process exits, the pipe closes in the same way.
        drop(watchdog.stdin.take());
        assert!(!victim.wait().unwrap().success());
        watchdog.wait().unwrap();
    }

    #[test]
    fn dropping_a_node_kills_its_process() {
        let directory = tempfile::tempdir().unwrap();
        let mut node = node(directory.path(), "exec sleep 600");
        node.start().unwrap();
        node.check().unwrap();
        let pid = node.pid().unwrap();
        assert!(process_exists(pid));
        drop(node);
        assert!(!process_exists(pid));
    }

    #[test]
    fn an_unexpected_exit_is_reported_and_the_node_can_be_started_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut node = node(directory.path(), "exit 3");
        for _ in 0..2 {
            node.start().unwrap();
            let exit = loop {
                if let Some(exit) = node.take_exit().unwrap() {
                    break exit;
                }
            };
            assert_eq!((exit.code, exit.signal, exit.log.as_str()), (Some(3), None, "started\n"));
            assert!(exit.to_string().ends_with("started"), "{exit}");
        }
    }
}
