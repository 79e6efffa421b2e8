//! The rules that all commands follow. Each test runs every command of the grammar, so a new command needs
//! an example here.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use ratoon_harness::POLL_INTERVAL;
use ratoon_model::types::JoinToken;
use rustix::process::{Pid, Signal, kill_process};

use crate::data::merges::script;
use crate::support::{Cluster, DEADLINE};

/// Commands that destroy no records, files, history or backups. `undo.rs` lists the others.
///
/// `backup forget` leaves the backups in their store, and `remote drop` is refused while a mirror needs the
/// remote, so adding them again loses nothing. What `collection cancel` ends can be run again.
pub const HARMLESS: &str = "
    dev, dev add, dev kill, dev pause, dev restart, dev cut, dev link, dev heal, dev wait
    dev check, dev chaos, init, start, status, du, completions
    get, scan, increment, clone, diff, log, lock, lock list, lock break
    cluster console, cluster digest, cluster scrub, cluster ca rotate, cluster clock confirm
    cluster upgrade, cluster storage, cluster corrupt, cluster dismiss-copies
    cluster snapshot list, cluster snapshot create, cluster snapshot verify
    cluster transfer list, cluster transfer cancel, cluster transfer limit
    backup key, backup list, backup verify, backup forget, backup repair
    node add, node list, node set, node replace, node transfer-leader
    client create, client list, client set, client renew
    client s3-key, client token create, client token list, client token revoke
    namespace create, namespace list
    collection create, collection list, collection describe, collection rename
    collection cancel, collection materialize, tag create, tag list
    remote add, remote set, remote list, remote resume, remote drop, mirror list, mirror fence, mirror verify
    mirror pause, mirror resume
    profile create, profile list, profile renew";

/// Commands that call a cluster. Commas and line ends separate them.
pub const CALLING: &str = "
    start --data started --join-file token, init --data joined --join-file token
    status, du, profile renew, cluster console, cluster digest, cluster scrub
    cluster ca rotate, cluster clock confirm, cluster storage, cluster corrupt
    put a/b k v, patch a/b k {}, get a/b k, delete a/b k, scan a/b, watch a
    increment a/b k, cluster upgrade, cluster upgrade --finalize, cluster dismiss-copies
    clone a/b a/c, diff a/b, merge a/b, merge a/b --into a/c, revert a/b@7, log a/b
    restore a/b@7
    import lines a/b --key id, export a/b out
    fetch far:a a, push a far:a
    put a/b k --file lines --metadata m=1, get a/b k --output got, scan a/b --directories
    copy a/b k a/c k, move a/b k a/c k
    backup create /b, backup schedule /b, backup list, backup prune /b, backup forget /b
    restore a/ --from /b --key-file key, backup repair /b --key-file key
    node add, node remove 0011223344556677
    node list, node set 2 --voter, node remove 2, node transfer-leader 2
    node replace 2 --data replaced
    client create c --grant a=read, client list, client set c --grant a=read
    client renew d, client s3-key c, client drop c
    client token create c, client token list c, client token revoke c 0011223344556677
    namespace create a, namespace list, namespace set a --quota 1GiB, namespace drop a
    collection create a/b, collection set a/b --history 1h, collection list, collection describe a/b
    collection rename a/b a/c
    collection materialize a/b, collection cancel a/b, collection drop a/b
    tag create a/b t, tag list a/b, tag drop a/b t
    lock a/b k -- true, lock list a/b, lock break a/b k
    remote add far profiles/profiles/test.toml, remote list, remote resume far, remote drop far
    remote set far --heartbeat 1m
    mirror create far:a a, mirror list, mirror promote a, mirror fence a, mirror verify a
    mirror pause a, mirror resume a
    mirror drop a
    cluster snapshot list, cluster snapshot create, cluster snapshot verify aabb
    cluster transfer list, cluster transfer cancel 2, cluster transfer limit none";

/// The commands whose job keeps running in the cluster without them, unless they can reach the
/// cluster to cancel it.
const DETACHING: &str = "
    fetch far:a a, clone a/b a/c, merge a/b, revert a/b@7, cluster scrub
    mirror create far:a a, mirror create a far:a, mirror promote a, mirror verify a
    restore a/b@7, collection materialize a/b
    backup create /b, backup schedule /b, backup prune /b";

/// The commands that drive their job, which cannot continue without them.
const DRIVING: &str = "push a far:a, restore a/ --from /b --key-file key";

/// Commands that need no cluster.
pub const LOCAL: &str = "
    init --data new --profile new, profile create --data none --profile none, profile list
    backup key other-key, backup verify /b --key-file key, completions bash, dev
    cluster recover --data none, dev chaos, dev add, dev kill 1, dev pause 1, dev restart 1
    dev cut 1, dev link 1, dev heal, dev wait, dev check";

pub fn examples(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', '\n']).map(str::trim).filter(|example| !example.is_empty())
}

/// The files that the examples need, and an address at which they look for their cluster.
struct Setup {
    cluster: Cluster,
    endpoint: SocketAddr,
}

impl Setup {
    fn new(endpoint: SocketAddr) -> Setup {
        let mut cluster = Cluster::of_one(&[]);
        let token: JoinToken = cluster.token().parse().unwrap();
        let token = JoinToken { endpoints: vec![endpoint.to_string()], ..token };
        fs::write(cluster.directory().join("token"), token.to_string()).unwrap();
        fs::write(cluster.directory().join("lines"), r#"{"id":1}"#).unwrap();
        cluster.ok(&["backup", "key", "key"]);
        cluster.kill(1);
        Setup { cluster, endpoint }
    }

    fn command(&self, example: &str) -> Command {
        let mut command = self.cluster.launcher.command();
        command.args(example.split(' ')).env("RATOON_ENDPOINT", self.endpoint.to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    /// Starts a command, and returns once it has said on a pipe that it waits for the endpoint.
    fn start_waiting(&self, example: &str) -> Running {
        let mut command = self.command(example);
        command.stderr(Stdio::piped());
        let mut running = Running::of(command);
        let endpoint = self.endpoint.to_string();
        let mut others = Vec::new();
        for line in BufReader::new(running.0.stderr.as_mut().unwrap()).lines().map(Result::unwrap) {
            if line.starts_with("waiting: ") && line.contains(&endpoint) {
                return running;
            }
            others.push(line);
        }
        panic!("`{example}` never said that it waits: {others:?}");
    }
}

/// A process that is killed when this is dropped.
struct Running(Child);

impl Running {
    fn of(mut command: Command) -> Running {
        Running(command.spawn().unwrap())
    }

    /// Waits until the process has handlers for SIGINT and SIGTERM.
    fn wait_for_handlers(&self, example: &str) {
        let both = [Signal::INT, Signal::TERM].map(|signal| 1u64 << (signal.as_raw() - 1));
        poll(&format!("`{example}` to handle signals"), || {
            let status = fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
            let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
            let caught = u64::from_str_radix(caught.trim(), 16).unwrap();
            both.iter().all(|bit| caught & bit != 0).then_some(())
        });
    }

    fn end_by(mut self, signal: Signal, example: &str) -> ExitStatus {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
        poll(&format!("`{example}` to end"), || self.0.try_wait().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // An error means that it has already exited.
        let _killed = self.0.kill();
        let _ended = self.0.wait();
    }
}

fn poll<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(started.elapsed() < DEADLINE, "timed out waiting for {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Checks all examples at the same time, because each mostly waits.
fn for_each(examples: impl Iterator<Item = &'static str>, check: impl Fn(&str) + Sync) {
    std::thread::scope(|scope| {
        for example in examples {
            let check = &check;
            scope.spawn(move || check(example));
        }
    });
}

/// A port that accepts connections and never responds.
fn silent_port() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// The two ends of a stream that takes no more bytes.
fn full_stream() -> (UnixStream, OwnedFd) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    let full = std::iter::repeat_with(|| writer.write(&[0; 512])).find_map(Result::err).unwrap();
    assert_eq!(full.kind(), ErrorKind::WouldBlock);
    writer.set_nonblocking(false).unwrap();
    (reader, writer.into())
}

/// The names of all commands below `command`, like `tag create`.
pub fn names(command: &clap::Command) -> Vec<String> {
    let below = |verb: &clap::Command| match verb.has_subcommands() {
        true => names(verb).iter().map(|name| format!("{} {name}", verb.get_name())).collect(),
        false => vec![verb.get_name().to_owned()],
    };
    command.get_subcommands().flat_map(below).collect()
}

#[test]
fn every_command_has_an_example() {
    let all = examples(CALLING).chain(examples(LOCAL));
    let mut missing: BTreeSet<String> = names(&ratoon_cli::grammar()).into_iter().collect();
    assert!(missing.contains("tag create"), "{missing:?}");
    for example in all {
        missing.retain(|name| !is_example_of(example, name));
    }
    assert!(missing.is_empty(), "add examples for {missing:?} to CALLING or LOCAL");
}

pub fn is_example_of(example: &str, name: &str) -> bool {
    format!("{example} ").starts_with(&format!("{name} "))
}

#[test]
fn the_dry_run_of_a_recovery_leaves_the_node_as_it_was() {
    let mut cluster = Cluster::of_one(&[]);
    cluster.kill(1);
    let data = cluster.node(1).data.display().to_string();
    let listing = format!("find {data} -type f | sort | xargs cksum");
    let before = script(&cluster, &listing);
    let report =
        script(&cluster, &format!("ratoon cluster recover --data {data} --take-over --dry-run"));
    assert!(report.contains("all writes up to"), "{report}");
    assert_eq!(script(&cluster, &listing), before);
}

#[test]
fn a_key_and_a_value_that_are_too_large_exit_alike() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "c", "--value-bytes-max", "1"]);

    for (key, code) in [("k".repeat(4097), "key_too_large"), ("k".into(), "value_too_large")] {
        let outcome = cluster.script(&format!("ratoon put c {key} value --json"));
        assert_eq!(outcome.code, Some(3), "{code}");
        assert_eq!(outcome.document().unwrap()["code"], code);
    }
}

#[test]
fn every_command_says_in_a_pipe_that_it_waits_for_a_silent_cluster() {
    let silent = silent_port();
    let setup = Setup::new(silent.local_addr().unwrap());
    for_each(examples(CALLING), |example| drop(setup.start_waiting(example)));
}

#[test]
fn the_first_signal_ends_every_command_that_waits_for_a_cluster() {
    for signal in [Signal::INT, Signal::TERM] {
        let silent = silent_port();
        let setup = Setup::new(silent.local_addr().unwrap());
        for_each(examples(CALLING), |example| {
            let ended = setup.start_waiting(example).end_by(signal, example);
            // SIGTERM is the normal way to stop a service.
            match example.starts_with("start ") && signal == Signal::TERM {
                true => assert_eq!(ended.code(), Some(0), "{example}"),
                false => assert_eq!(ended.signal(), Some(signal.as_raw()), "{example}"),
            }
        });
    }
}

#[test]
fn every_interrupted_command_that_starts_a_job_says_whether_that_goes_on() {
    let silent = silent_port();
    let setup = Setup::new(silent.local_addr().unwrap());
    for (list, expected) in
        [(DETACHING, "it continues in the cluster"), (DRIVING, "stops with its command")]
    {
        for_each(examples(list), |example| {
            let mut running = setup.start_waiting(example);
            let stderr = running.0.stderr.take().unwrap();
            running.end_by(Signal::INT, example);
            let printed = std::io::read_to_string(stderr).unwrap();
            assert!(printed.contains(expected), "{example}: {printed}");
        });
    }
}

#[test]
fn the_first_signal_ends_every_command_that_is_blocked_by_its_input_or_output() {
    const READING: &str = "start --data read --join-file -, import - a/b --key id, put a/b k -";
    let silent = silent_port();
    let setup = Setup::new(silent.local_addr().unwrap());
    for signal in [Signal::INT, Signal::TERM] {
        // The graceful shutdown of a node has no timeout; a second signal aborts it.
        let calling = examples(CALLING).filter(|example| !example.starts_with("start "));
        for_each(calling.chain(examples(LOCAL)).chain(examples(READING)), |example| {
            let (_reader, full) = full_stream();
            let mut command = setup.command(example);
            command.stdin(Stdio::piped()).stdout(full.try_clone().unwrap()).stderr(full);
            let running = Running::of(command);
            running.wait_for_handlers(example);
            // By then, the command has tried to print its result, or that it waits.
            std::thread::sleep(Duration::from_secs(2));
            let ended = running.end_by(signal, example);
            // On a slow machine, `dev` is still starting, and then exits as a service does.
            let has_stopped = example == "dev" && signal == Signal::TERM && ended.success();
            assert!(has_stopped || ended.signal() == Some(signal.as_raw()), "{example}: {ended}");
        });
    }
}

#[test]
fn every_command_names_a_closed_port_and_gives_a_hint() {
    let setup = Setup::new("127.0.0.1:1".parse().unwrap());
    for_each(examples(CALLING), |example| {
        let output = setup.command(example).env("RATOON_TIMEOUT", "3s").output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let line = |start| stderr.lines().find(|line| line.starts_with(start)).unwrap_or_default();
        assert_eq!(output.status.code(), Some(4), "{example}: {stderr}");
        assert!(line("error: ").contains("127.0.0.1:1"), "{example}: {stderr}");
        assert!(!line("hint: ").is_empty(), "{example}: {stderr}");
    });
}

#[test]
fn only_large_inputs_need_temporary_files_and_their_errors_name_the_directory() {
    let cluster = Cluster::of_one(&[]);
    let made = cluster.script(
        r#"seq -f '{"id":%g}' 2 >small; seq -f '{"id":%g}' 200000 >large; ratoon backup key key"#,
    );
    assert_eq!(made.code, Some(0), "{made:?}");
    let run = |command: &str| cluster.script(&format!("TMPDIR=/nonexistent ratoon {command}"));
    let small = run("import - default/t --key id --create <small");
    assert_eq!(small.code, Some(0), "{small:?}");
    for command in [
        "import - default/t --key id <large",
        "import large default/t --key id",
        "import http://127.0.0.1:1/x default/t --key id",
        "backup verify /b --key-file key",
        "restore a/ --from /b --key-file key",
    ] {
        let outcome = run(command);
        assert_eq!(outcome.code, Some(3), "{command}: {outcome:?}");
        for expected in ["temporary file in /nonexistent", "hint: set TMPDIR"] {
            assert!(outcome.stdout.contains(expected), "{command}: {outcome:?}");
        }
    }
}

#[test]
fn a_tag_that_looks_like_a_revision_is_read_if_it_exists_and_otherwise_explained() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    cluster.put("default/t", "k", "v");
    for (tag, meant) in [("2026-12-26", "@2026-12-26T00:00:00Z"), ("10m", "@-10m")] {
        for command in ["get AT k", "scan AT", "clone AT default/u", "diff AT default/t"] {
            let command = command.replace("AT", &format!("default/t@{tag}"));
            let outcome = cluster.script(&format!("ratoon {command}"));
            assert!(outcome.stdout.contains(&format!("write {meant}")), "{command}: {outcome:?}");
        }
        cluster.ok(&["tag", "create", "default/t", tag]);
        cluster.ok(&["get", &format!("default/t@{tag}"), "k"]);
    }
}

#[test]
fn all_that_node_add_prints_works_as_a_join_file() {
    let mut cluster = Cluster::of_one(&[]);
    for form in ["", "--json"] {
        let node = cluster.add();
        let flags = cluster.node(node).flags().join(" ");
        let outcome =
            cluster.script(&format!("ratoon node add {form} | ratoon init --join-file - {flags}"));
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
    }
}

#[test]
fn a_clone_of_a_namespace_without_its_slash_suggests_the_slash() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["namespace", "create", "alpha"]);
    let outcome = cluster.script("ratoon clone alpha x");
    assert!(outcome.stdout.contains("write `alpha/` and `x/`"), "{outcome:?}");
    let outcome = cluster.script("ratoon clone beta x");
    assert!(!outcome.stdout.contains("is a namespace"), "{outcome:?}");
}
