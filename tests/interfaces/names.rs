//! An address means the same in every command.

use std::any::TypeId;
use std::fs;

use ratoon_cli::address::{Address, Location, Scoped};

use crate::data::merges::script;
use crate::interfaces::command_line_rules::{CALLING, examples, is_example_of};
use crate::support::Cluster;

/// `near` has the remote `far`, but no profile of that cluster. Each has its name in `default/c`.
fn far_and_near() -> (Cluster, Cluster) {
    let far = Cluster::of_one(&[]);
    let near = Cluster::of_one(&[]);
    script(&far, "ratoon collection create c; ratoon put c k far");
    script(&near, "ratoon collection create c; ratoon put c k near");
    far.launcher.profile().unwrap().save_as(&near.directory().join("far.toml")).unwrap();
    near.ok(&["remote", "add", "far", "far.toml"]);
    (far, near)
}

#[track_caller]
fn assert_fails(cluster: &Cluster, command: &str, expected: &str) {
    let outcome = cluster.script(command);
    let has_failed = outcome.code != Some(0) && outcome.stdout.contains(expected);
    assert!(has_failed, "{command}: {outcome:?}");
}

fn is_address(argument: &clap::Arg) -> bool {
    let types = [TypeId::of::<Address>(), TypeId::of::<Location>(), TypeId::of::<Scoped>()];
    types.iter().any(|address| argument.get_value_parser().type_id() == *address)
}

/// An example of each command that takes an address, with `far:` in front of its addresses.
fn examples_at_far(parent: &clap::Command, path: &str) -> Vec<String> {
    let mut found = Vec::new();
    for command in parent.get_subcommands() {
        let name = format!("{path}{}", command.get_name());
        found.extend(examples_at_far(command, &format!("{name} ")));
        if !command.get_positionals().any(is_address) {
            continue;
        }
        let example = examples(CALLING).find(|example| is_example_of(example, &name)).unwrap();
        let mut words: Vec<_> =
            example[name.len()..].split_whitespace().map(String::from).collect();
        if !example.contains("far:") {
            for (argument, word) in command.get_positionals().zip(&mut words) {
                if is_address(argument) {
                    word.insert_str(0, "far:");
                }
            }
        }
        found.push(format!("ratoon {name} {}", words.join(" ")));
    }
    found
}

#[test]
fn every_command_takes_a_name_for_the_same_cluster_or_refuses_it_as_ambiguous() {
    let (mut far, near) = far_and_near();
    let commands = examples_at_far(&ratoon_cli::grammar(), "");
    assert!(commands.len() > 30, "{commands:?}");
    fs::write(near.directory().join("lines"), r#"{"id":1}"#).unwrap();
    script(&near, "ratoon backup key key; ratoon namespace create a");

    script(&near, "cp profiles/profiles/test.toml profiles/profiles/far.toml");
    for command in &commands {
        assert_fails(&near, command, "far: is ambiguous");
    }

    // With that cluster down, each command reveals which one it calls.
    script(&near, "rm profiles/profiles/far.toml; cp far.toml profiles/profiles/other.toml");
    let endpoint = far.node(1).addresses.api.to_string();
    far.kill(1);
    for command in &commands {
        // The node makes the calls of a replication, and reports a failure only after five seconds.
        let is_replication =
            ["fetch", "push", "mirror create"].iter().any(|verb| command.contains(verb));
        if !is_replication {
            assert_fails(&near, &command.replacen("ratoon", "ratoon --timeout 2s", 1), &endpoint);
        }
    }
}

#[test]
fn a_remote_is_called_with_the_only_profile_of_its_cluster() {
    let (_far, mut near) = far_and_near();
    assert_fails(&near, "ratoon get far:c k", "has no profile for it");
    script(&near, "ratoon fetch far:c default/copy; cp far.toml profiles/profiles/one.toml");
    assert_eq!(script(&near, "ratoon get far:c k").trim(), "far");
    assert_eq!(script(&near, "ratoon diff far:c copy"), "");
    script(&near, "cp far.toml profiles/profiles/two.toml");
    assert_fails(&near, "ratoon get far:c k", "several profiles here: one, two");

    near.kill(1);
    let printed = script(&near, "ratoon get one:c k");
    assert!(printed.starts_with("warning: ") && printed.trim().ends_with("far"), "{printed}");
}

#[test]
fn an_address_without_a_cluster_never_takes_that_of_another_address() {
    let (_far, near) = far_and_near();
    script(&near, "cp far.toml profiles/profiles/eu.toml");
    for command in [
        "clone eu:c d",
        "diff eu:c c",
        "merge eu:d --into c",
        "collection rename eu:c d",
        "copy eu:c k c j",
        "move eu:c k c j",
    ] {
        assert_fails(&near, &format!("ratoon {command}"), "eu and test are different clusters");
    }
    script(&near, "ratoon clone eu:c far:d; ratoon get eu:d k");
}

#[test]
fn a_collection_without_a_namespace_is_in_that_of_the_variable() {
    let (far, near) = far_and_near();
    script(
        &near,
        "ratoon clone default/ pr-17/
         export RATOON_NAMESPACE=pr-17 RATOON_PROFILE=$PWD/profiles/profiles/test.toml
         ratoon put c k branch; ratoon push c far:default/pushed",
    );
    assert_eq!(script(&far, "ratoon get pushed k").trim(), "branch");
    assert_eq!(script(&near, "RATOON_NAMESPACE= ratoon get c k").trim(), "near");
    assert_fails(&near, "RATOON_NAMESPACE=PR ratoon put c k v", "RATOON_NAMESPACE");
}
