//! Runs `ratoon` commands against a cluster.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use ratoon_client::Client;
use serde_json::Value;

use super::{Cluster, Outcome, complete};

impl Cluster {
    /// Runs a command with `--json` and waits for it to exit.
    pub fn run(&self, arguments: &[impl AsRef<OsStr>]) -> Outcome {
        let mut arguments: Vec<&OsStr> = arguments.iter().map(AsRef::as_ref).collect();
        arguments.push("--json".as_ref());
        self.launcher.run(&arguments, &[]).expect("the program starts")
    }

    /// Runs a bash script in the cluster's directory. `ratoon` is the binary under test. Stderr is
    /// redirected to stdout. Lines that say why a command waits are left out: they depend on the
    /// load of the machine.
    pub fn script(&self, script: &str) -> Outcome {
        let program = self.launcher.command();
        let mut bash = std::process::Command::new("bash");
        for (name, value) in program.get_envs() {
            match value {
                Some(value) => bash.env(name, value),
                None => bash.env_remove(name),
            };
        }
        let script = format!("exec 2>&1\nratoon() {{ \"$PROGRAM\" \"$@\"; }}\n{script}");
        let output = bash
            .args(["-c", &script])
            .env("PROGRAM", program.get_program())
            .current_dir(self.directory())
            .stdin(Stdio::null())
            .output()
            .expect("bash starts");
        let printed = String::from_utf8_lossy(&output.stdout);
        let lines = printed.split_inclusive('\n').filter(|line| !line.starts_with("waiting: "));
        Outcome { code: output.status.code(), stdout: lines.collect(), stderr: String::new() }
    }

    /// Runs a command that must succeed. Returns its JSON output.
    pub fn ok(&self, arguments: &[impl AsRef<OsStr>]) -> Value {
        let outcome = self.run(arguments);
        let command: Vec<_> = arguments.iter().map(|it| it.as_ref().to_string_lossy()).collect();
        let command = command.join(" ");
        assert_eq!(outcome.code, Some(0), "`ratoon {command}`: {outcome:?}");
        outcome.document().unwrap_or_else(|| panic!("`ratoon {command}` printed {outcome:?}"))
    }

    /// Runs a command. Returns its JSON output if it succeeds.
    pub fn try_ok(&self, arguments: &[impl AsRef<OsStr>]) -> Option<Value> {
        let outcome = self.run(arguments);
        (outcome.code == Some(0)).then(|| outcome.document()).flatten()
    }

    /// Imports a directory as values, which fill the log and snapshots. Creates the collection if needed.
    pub fn import(&self, tree: &Path, collection: &str) {
        let tree = tree.to_str().expect("the test's own paths are UTF-8");
        self.ok(&["import", tree, collection, "--create", "--values"]);
    }

    pub fn put(&self, collection: &str, key: &str, value: &str) {
        self.ok(&["put", collection, key, value]);
    }

    /// Exports a collection with stale reads from one node. Returns the directory of the export.
    pub fn export_stale(&self, number: usize, collection: &str) -> std::path::PathBuf {
        let tree =
            self.directory().join(format!("export-{number}-{}", collection.replace('/', "-")));
        let endpoint = self.node(number).addresses.api.to_string();
        let path = tree.to_str().expect("the test's own paths are UTF-8");
        self.ok(&["export", collection, path, "--stale", "--endpoint", &endpoint]);
        tree
    }

    /// Compacts the log of a node. This uses the API because there is no command for it.
    pub fn compact_log(&self, number: usize) {
        complete(async { Ok(self.client(number).compact_log().await?) });
    }

    /// Compacts the log of a node until a member that has missed its last entry needs a snapshot. A leader keeps
    /// entries for a follower for some time after it stopped responding. Returns the first index of the log.
    pub fn drop_log(&mut self, number: usize) -> u64 {
        let index = |it: &mut Cluster, name| it.status_of(number)[name].as_u64().expect("a number");
        let last = index(self, "last_index");
        self.wait_for("the compaction of the log", |cluster| {
            cluster.compact_log(number);
            Some(index(cluster, "first_index")).filter(|first| *first >= last)
        })
    }

    /// A client that sends requests to one node only. Must be called inside a tokio runtime.
    pub fn client(&self, number: usize) -> Client {
        let profile = self.launcher.profile();
        let client = Client::connect(&profile.expect("init wrote it")).expect("it is valid");
        let endpoint = self.node(number).addresses.api.to_string();
        client.pinned(&endpoint).expect("the address is valid")
    }

    /// Waits until `ratoon cluster digest` succeeds, which compares the content of all nodes.
    pub fn wait_until_equal(&mut self) {
        self.wait_for("equal digests of all nodes", |cluster| {
            let outcome = cluster.run(&["cluster", "digest"]);
            assert_ne!(outcome.code, Some(1), "nodes differ: {outcome:?}");
            (outcome.code == Some(0)).then_some(())
        });
    }
}
