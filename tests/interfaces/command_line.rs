//! The command line as shells, scripts and containers use it.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Stdio};
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{Cluster, DEADLINE, Outcome};
use ratoon_harness::POLL_INTERVAL;

/// Waits for a started command to exit; returns its signal.
fn signal_of(child: &mut Child) -> Option<i32> {
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait().expect("it can be waited for") {
            return status.signal();
        }
        assert!(started.elapsed() < DEADLINE, "the command did not end");
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn send(signal: Signal, child: &Child) {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    kill_process(pid.expect("it has an id"), signal).expect("it runs");
}

/// Runs a command that must give up because of an outage; returns its output.
fn gives_up(cluster: &Cluster, arguments: &[&str]) -> Outcome {
    let outcome = cluster.run(arguments);
    assert_eq!(outcome.code, Some(4), "{outcome:?}");
    outcome
}

#[test]
fn an_interrupted_command_tidies_up_and_ends_by_its_signal() {
    let cluster = Cluster::of_one(&[]);
    // An export into a pipe that nobody reads is never complete.
    let input = cluster.directory().join("input");
    fs::create_dir(&input).unwrap();
    for key in ["a", "b", "c"] {
        fs::write(input.join(key), "x".repeat(1 << 20)).unwrap();
    }
    cluster.import(&input, "default/t");
    for signal in [Signal::INT, Signal::TERM] {
        let mut export = cluster.launcher.command();
        let export = export.args(["export", "default/t", "-", "--format", "jsonl"]);
        let mut export = export.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(export.stdout.take().unwrap());
        // The first byte proves that the command is at work.
        assert!(!output.fill_buf().unwrap().is_empty());
        send(signal, &export);
        assert_eq!(signal_of(&mut export), Some(signal.as_raw()));
    }
    // A reader that goes away terminates the command, too.
    let mut get = cluster.launcher.command();
    let mut get = get.args(["get", "default/t", "a", "b"]).stdout(Stdio::piped()).spawn().unwrap();
    get.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    assert_eq!(signal_of(&mut get), Some(Signal::PIPE.as_raw()));
}

#[test]
fn a_full_stdout_fails_only_commands_whose_output_is_their_purpose() {
    let cluster = Cluster::of_one(&[]);
    for (command, code) in [
        ("collection create default/t", 0),
        ("put default/t k v", 0),
        ("tag create default/t first --json", 0),
        ("export default/t exported", 0),
        ("import exported default/t", 0),
        ("import exported default/t --dry-run", 3),
        ("export default/t - --format jsonl", 3),
        ("get default/t k", 3),
        ("tag list default/t", 3),
        ("node add", 3),
        ("delete default/t k", 0),
    ] {
        let outcome = cluster.script(&format!("ratoon {command} >/dev/full"));
        assert_eq!(outcome.code, Some(code), "{command}: {outcome:?}");
        assert!(outcome.stdout.contains("could not write to stdout"), "{command}: {outcome:?}");
    }
}

#[test]
fn ctrl_c_ends_a_node_by_its_signal_after_an_orderly_shutdown() {
    let mut cluster = Cluster::of_one(&[]);
    cluster.stop(1);
    let mut start = cluster.launcher.command();
    let start = start.args(["start", "--data"]).arg(&cluster.node(1).data);
    let mut start = start.stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(start.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(log.any(|line| line.contains("serving")));
    send(Signal::INT, &start);
    assert!(log.any(|line| line.contains("shutting down")));
    assert_eq!(signal_of(&mut start), Some(Signal::INT.as_raw()));
}

#[test]
fn variables_without_a_value_count_as_not_set() {
    let cluster = Cluster::of_one(&[]);
    let empty = ["RATOON_ENDPOINT", "RATOON_TIMEOUT", "RATOON_JSON"].map(|name| (name, ""));
    let outcome = cluster.launcher.run(&["namespace", "list"], &empty).unwrap();
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert!(outcome.stdout.starts_with("NAMESPACE"), "{}", outcome.stdout);
    let empty = ["RATOON_JOIN", "RATOON_RAFT_TICK_MS", "RATOON_LISTEN_API"].map(|name| (name, ""));
    let outcome = cluster.launcher.run(&["start", "--data", "missing"], &empty).unwrap();
    assert!(outcome.stderr.contains("contains no node"), "{outcome:?}");
}

#[test]
fn a_list_of_endpoints_may_have_empty_items_and_spaces() {
    let cluster = Cluster::of_one(&[]);
    let api = cluster.node(1).addresses.api.to_string();
    for list in [format!("{api},"), format!(",127.0.0.1:1, {api}"), ",".to_owned()] {
        let outcome = cluster.script(&format!("RATOON_ENDPOINT='{list}' ratoon namespace list"));
        assert_eq!(outcome.code, Some(0), "{list}: {outcome:?}");
    }
    assert_eq!(cluster.run(&["namespace", "list", "--endpoint", ""]).code, Some(2));
}

#[test]
fn steps_that_are_done_already_succeed() {
    let mut cluster = Cluster::of_one(&[]);
    let data = cluster.node(1).data.to_str().unwrap().to_owned();
    let again = cluster.ok(&["init", "--data", &data]);
    assert_eq!((&again["node"], &again["created"]), (&1.into(), &false.into()));

    for what in ["namespace", "collection"] {
        let name = if what == "namespace" { "lab" } else { "lab/c" };
        cluster.ok(&[what, "create", name, "--if-not-exists"]);
        cluster.ok(&[what, "create", name, "--if-not-exists"]);
        assert_eq!(cluster.run(&[what, "create", name]).code, Some(1));
    }
    let index = cluster.ok(&["put", "lab/c", "k", "v"])["version"].to_string();
    let at = format!("lab/c@{index}");
    let create_tag = || cluster.ok(&["tag", "create", &at, "t"])["tag"].take();
    assert_eq!(create_tag(), create_tag());
    assert_eq!(cluster.run(&["tag", "create", "lab/c", "t"]).code, Some(1), "another revision");

    let removed = cluster.join(&["membership.promote=false"]);
    let id = cluster.node(removed).id.to_string();
    let first = cluster.ok(&["node", "remove", &id]);
    assert_eq!(cluster.ok(&["node", "remove", &id]), first);
    assert_eq!(cluster.run(&["node", "remove", "99"]).code, Some(1));
    cluster.wait_for_exit(removed);
}

#[test]
fn who_holds_the_data_of_a_node_can_replace_a_lost_profile() {
    let mut cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    cluster.put("default/t", "k", "v");
    let data = cluster.node(1).data.to_str().unwrap().to_owned();
    let path = cluster.launcher.directory.join("profiles/profiles/test.toml");
    let create = ["profile", "create", "--data", &data];
    assert_eq!(cluster.run(&create).code, Some(1), "an existing profile is never replaced");
    // While the node runs.
    fs::remove_file(&path).unwrap();
    let lost = cluster.run(&["get", "default/t", "k"]);
    assert!(lost.stderr.contains("ratoon profile create --data"), "{}", lost.stderr);
    cluster.ok(&create);
    cluster.ok(&["put", "default/t", "k", "w"]);
    // While it is stopped.
    fs::remove_file(&path).unwrap();
    cluster.stop(1);
    cluster.ok(&create);
    cluster.start(1);
    cluster.ok(&["put", "default/t", "k", "x"]);
}

#[test]
fn a_command_says_soon_why_the_cluster_does_not_answer() {
    let mut cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    let second = cluster.join(&[]);
    cluster.wait_for("two voters", |cluster| {
        let status = cluster.status()?;
        let is_voter = |node: &&Value| {
            node["role"] == "NODE_ROLE_LEADER" || node["role"] == "NODE_ROLE_FOLLOWER"
        };
        (status["nodes"].as_array()?.iter().filter(is_voter).count() == 2).then_some(())
    });
    cluster.ok(&["node", "add"]);
    cluster.put("default/t", "k", "v");
    cluster.kill(second);
    let outcome = gives_up(&cluster, &["put", "default/t", "k", "w"]);
    assert!(outcome.stderr.contains("no leader: 1 of 2 voters is reachable"), "{outcome:?}");
    assert!(outcome.stderr.contains("--stale"), "{outcome:?}");
    // This command would otherwise wait longer than a test may run.
    let outcome = gives_up(&cluster, &["cluster", "digest"]);
    assert!(outcome.stderr.contains("no leader: 1 of 2 voters is reachable"), "{outcome:?}");
    cluster.ok(&["get", "default/t", "k", "--stale"]);
    cluster.kill(1);
    let outcome = gives_up(&cluster, &["get", "default/t", "k"]);
    assert!(outcome.stderr.contains("nothing listens at"), "{outcome:?}");
}
