//! A playbook runs its commands again. That must do no harm, and no flag may be dropped silently.

use std::fs;

use serde_json::Value;

use super::command_line_rules::{is_example_of, names};
use crate::data::merges::script;
use crate::support::Cluster;

/// The last words of the commands that create something.
const VERBS: [&str; 6] = ["init", "create", "add", "key", "clone", "schedule"];

/// Commands whose purpose is a new object at each run, and one that is not for playbooks.
const EXEMPT: [&str; 5] =
    ["node add", "client token create", "cluster snapshot create", "backup create", "dev add"];

/// What a command does when it runs again.
enum Again {
    Succeeds,
    /// It fails with `already_exists`.
    IsRefused,
    /// It succeeds, and the output of the first command then contains the second text.
    Shows(&'static str, &'static str),
}

/// A command, what an equal second run does, another flag, and what a run with that flag does.
type Step = (&'static str, Again, &'static str, Again);

/// `$FIRST` and `$SECOND` are the flags of two running nodes.
#[rustfmt::skip]
const PLAYBOOK: &[Step] = {
    use Again::*;
    &[
        ("init $FIRST", Succeeds, "--set raft.tick_ms=77", IsRefused),
        ("init $FIRST --config-dir moved", Succeeds, "--bulk-rate 20MiB", IsRefused),
        ("init $SECOND --join-file token", Succeeds, "--set advertise.api=other:1", IsRefused),
        ("profile create --data node-1 --profile spare", IsRefused, "", IsRefused),
        ("namespace create a --if-not-exists", Succeeds, "", Succeeds),
        ("collection create a/b --if-not-exists", Succeeds, "--history 7d", IsRefused),
        ("tag create a/b@$INDEX t", Succeeds, "--message other", IsRefused),
        ("tag create a/@$INDEX n --author Ada", Succeeds, "--message other", IsRefused),
        ("clone a/b a/c", IsRefused, "--ttl 1h", IsRefused),
        ("client create c --grant a=read --if-not-exists", Succeeds, "--grant admin", IsRefused),
        ("client create d --output d.toml", IsRefused, "--grant admin", IsRefused),
        ("remote add far profiles/profiles/c.toml", Succeeds, "", Succeeds),
        ("mirror create far:a/b a/m", Succeeds, "--rate 7777777", Shows("mirror list", "7777777")),
        ("backup key key --if-not-exists", Succeeds, "", Succeeds),
        ("backup schedule $PWD/backups --key-file key --every 1h", Succeeds, "--rate 7777777", Shows("backup list", "7777777")),
    ]
};

/// What a repeated command must not change: the clients, and every file with a key or settings.
fn keys_and_settings(cluster: &Cluster) -> (Value, String) {
    // A certificate that waits in `clients/` would add an administrator, or replace the key of one.
    let pending = cluster.node(1).data.join("clients");
    while fs::read_dir(&pending).is_ok_and(|mut files| files.next().is_some()) {
        std::thread::sleep(ratoon_harness::POLL_INTERVAL);
    }
    let files = "find . -name '*.toml' -o -name key -o -path '*/identity/*' | sort | xargs cksum";
    (cluster.ok(&["client", "list"])["clients"].take(), script(cluster, files))
}

#[test]
fn every_command_that_creates_something_is_in_the_playbook() {
    for name in names(&ratoon_cli::grammar()) {
        let creates = name.rsplit(' ').next().is_some_and(|verb| VERBS.contains(&verb));
        let is_covered = EXEMPT.contains(&name.as_str())
            || PLAYBOOK.iter().any(|(command, ..)| is_example_of(command, &name));
        assert!(is_covered || !creates, "add `{name}` to PLAYBOOK");
    }
}

#[test]
fn a_repeated_command_changes_nothing_and_drops_no_flag() {
    let mut cluster = Cluster::of_one(&[]);
    let second = cluster.join(&[]);
    cluster.wait_until_installed(second);
    fs::write(cluster.directory().join("token"), cluster.token()).unwrap();
    // Lets the profile learn of the second node.
    cluster.ok(&["node", "list"]);

    let [first, second] = [1, second].map(|number| cluster.node(number).flags().join(" "));
    let mut index = 0;
    for (command, again, flag, with_flag) in PLAYBOOK {
        let run = |flag: &str| {
            let variables = format!("FIRST='{first}' SECOND='{second}' INDEX={index}");
            cluster.script(&format!("{variables}; ratoon {command} {flag} --json"))
        };
        // The cluster's own start was the first run of `init`.
        if !command.starts_with("init") {
            let outcome = run("");
            assert_eq!(outcome.code, Some(0), "{command}: {outcome:?}");
        }
        let before = keys_and_settings(&cluster);

        for (flag, expected) in [("", again), (*flag, with_flag)] {
            let outcome = run(flag);
            let is_as_expected = match expected {
                Again::Succeeds => outcome.code == Some(0),
                Again::IsRefused => outcome.stdout.contains("already_exists"),
                Again::Shows(list, text) => {
                    script(&cluster, &format!("ratoon {list} --json")).contains(text)
                }
            };
            assert!(is_as_expected, "{command} {flag}: {outcome:?}");
            assert_eq!(keys_and_settings(&cluster), before, "{command} {flag}");
        }

        if command.starts_with("collection create") {
            index = cluster.ok(&["put", "a/b", "k", "v"])["version"].as_u64().unwrap();
        }
    }
}
