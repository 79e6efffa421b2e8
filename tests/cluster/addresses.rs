//! Nodes that find their own addresses, move or are copied, and the clients that follow them.

use std::path::Path;
use std::process::Command;

use ratoon_client::{Client, Code, Profile};
use ratoon_harness::Addresses;
use ratoon_model::types::ClusterId;

use crate::security::bad_input::callers::{profile, runtime};
use crate::support::{Cluster, link_program};

/// Stops all nodes, and gives them new addresses.
fn stop_and_move_all(cluster: &mut Cluster) {
    for number in 1..=cluster.nodes.len() {
        cluster.kill(number);
        cluster.change_raft_address(number);
    }
}

/// Starts a node that also looks for the others where the nodes `known` are now.
fn launch_with_peers(cluster: &mut Cluster, number: usize, known: &[usize]) {
    let flag = |known: &usize| format!("--peer={}", cluster.node(*known).addresses.raft);
    cluster.node_mut(number).start_flags = known.iter().map(flag).collect();
    cluster.launch(number);
}

/// Restarts all nodes at new addresses, each with the address of `known`.
fn move_all(cluster: &mut Cluster, known: usize) {
    stop_and_move_all(cluster);
    for number in 1..=cluster.nodes.len() {
        launch_with_peers(cluster, number, &[known]);
    }
}

/// Waits until the replicated list contains the present addresses of these nodes.
fn wait_until_listed(cluster: &mut Cluster, numbers: &[usize]) {
    let expected: Vec<String> =
        numbers.iter().map(|number| cluster.node(*number).addresses.raft.to_string()).collect();
    cluster.wait_for("the cluster to list the new addresses", |cluster| {
        let listed = cluster.try_ok(&["node", "list"])?;
        let nodes = listed["nodes"].as_array()?;
        let is_listed =
            |raft: &String| nodes.iter().any(|node| node["addresses"]["raft"] == raft.as_str());
        expected.iter().all(is_listed).then_some(())
    });
}

#[test]
fn nodes_that_all_moved_at_once_find_each_other() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    cluster.put("default/t", "key", "value");
    // Twice: the second time, the nodes have to replace addresses that are themselves new.
    for known in [1, 3] {
        move_all(&mut cluster, known);
        wait_until_listed(&mut cluster, &[1, 2, 3]);
    }
    cluster.wait_until_equal();
    let read = cluster.ok(&["get", "default/t", "key"]);
    assert!(read.to_string().contains("value"), "{read}");
}

#[test]
fn nodes_with_a_leader_keep_looking_for_a_node_that_they_cannot_reach() {
    let mut cluster = Cluster::of_three(&[]);
    stop_and_move_all(&mut cluster);
    for number in [1, 2] {
        launch_with_peers(&mut cluster, number, &[1, 3]);
    }
    // Each publishes its address only while it knows a leader.
    wait_until_listed(&mut cluster, &[1, 2]);

    // It knows only the old addresses of the others, so they have to find it.
    cluster.launch(3);
    wait_until_listed(&mut cluster, &[3]);
    cluster.wait_until_equal();
}

#[test]
fn a_node_has_the_name_of_its_setting_or_its_machine_and_keeps_it_when_it_is_dead() {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let mut cluster = Cluster::of_three(&[]);
    cluster.stop(3);
    cluster.node_mut(3).settings.push("advertise.name=rack-7".to_owned());
    cluster.start(3);
    let names = |cluster: &Cluster, command: &[&str]| {
        let nodes = cluster.try_ok(command)?["nodes"].as_array()?.clone();
        let mut names = Vec::from_iter(nodes.iter().map(|node| node["addresses"]["name"].clone()));
        names.retain(|name| name != host.trim());
        (nodes.len() == 3 && names == ["rack-7"]).then_some(())
    };
    cluster.wait_for("the new name", |cluster| names(cluster, &["node", "list"]));
    cluster.wait_until_equal();

    // After a restart, the others know only what is in their state.
    (1..=3).for_each(|number| cluster.kill(number));
    (1..=2).for_each(|number| cluster.launch(number));
    for command in [&["status"][..], &["node", "list"]] {
        cluster.wait_for("the name of the dead node", |cluster| names(cluster, command));
        let shown = cluster.script(&format!("ratoon {}", command.join(" "))).stdout;
        let is_its_row = |line: &str| line.contains("rack-7") && line.contains("no answer");
        assert!(shown.lines().any(is_its_row), "{shown}");
    }
}

#[test]
fn voters_learn_of_each_other_from_a_node_that_cannot_lead() {
    let mut cluster = Cluster::of_one(&[]);
    let second = cluster.join(&[]);
    cluster.wait_for("the second voter", |cluster| {
        (cluster.status_of(second)["role"] == "NODE_ROLE_FOLLOWER").then_some(())
    });
    let learner = cluster.add();
    let token = cluster.ok(&["node", "add", "--learner"]);
    cluster.node_mut(learner).token = token["token"].as_str().map(str::to_owned);
    cluster.start(learner);
    cluster.look_up_id(learner);
    cluster.wait_until_installed(learner);
    cluster.wait_until_equal();
    move_all(&mut cluster, learner);
    wait_until_listed(&mut cluster, &[1, 2, 3]);
    cluster.wait_until_equal();
}

#[test]
fn a_quorum_that_moved_is_found_through_the_node_that_stayed() {
    let mut cluster = Cluster::of_three(&[]);
    let stayed = cluster.leader();
    let moved: Vec<usize> = (1..=3).filter(|number| *number != stayed).collect();
    moved.iter().for_each(|number| cluster.kill(*number));
    for number in &moved {
        cluster.change_raft_address(*number);
        cluster.launch(*number);
    }
    wait_until_listed(&mut cluster, &[1, 2, 3]);
    cluster.wait_until_equal();
}

#[test]
fn an_advertised_address_that_leads_elsewhere_does_not_replace_a_working_one() {
    let mut cluster = Cluster::of_one(&[]);
    let second = cluster.join(&[]);
    cluster.wait_until_installed(second);
    let working = cluster.node(second).addresses;
    let first = cluster.node(1).addresses;

    for wrong in [
        Addresses { raft_advertised: first.raft, ..working },
        Addresses { bulk_advertised: first.bulk, ..working },
    ] {
        let refusals = |cluster: &Cluster| {
            cluster.node(1).log_since_start().matches("does not answer at its new address").count()
        };
        let before = refusals(&cluster);
        cluster.kill(second);
        cluster.node_mut(second).addresses = wrong;
        cluster.start(second);
        cluster.wait_for("a failed probe", |cluster| (refusals(cluster) > before).then_some(()));
        cluster.wait_for("a warning", |cluster| {
            cluster.status()?["conditions"].to_string().contains("at its new address").then_some(())
        });

        cluster.wait_until_equal();
        let listed = &cluster.ok(&["node", "list"])["nodes"][1]["addresses"];
        assert_eq!(listed["raft"], working.raft.to_string());
        assert_eq!(listed["bulk"], working.bulk.to_string());
    }
}

#[test]
fn a_copy_of_a_running_node_is_refused_and_takes_over_once_the_original_is_gone() {
    let mut cluster = Cluster::of_three(&[]);
    let leader = cluster.leader();
    let original = leader % 3 + 1;
    let copy = cluster.add();
    cluster.stop(original);
    let directories = [original, copy].map(|number| cluster.node(number).data.clone());
    assert!(Command::new("cp").arg("-a").args(&directories).status().unwrap().success());
    cluster.start(original);
    cluster.wait_until_equal();

    cluster.launch(copy);
    let exit = cluster.wait_for_exit(copy);
    let [kept, refused] = [original, copy].map(|number| cluster.node(number).addresses.raft);
    let id = cluster.node(original).id;
    let error = format!("another process already runs as node {id}, at UDP {kept}");
    assert!(exit.code == Some(3) && exit.log.contains(&error), "{exit}");
    let named = format!("kept: {kept}, refused: {refused}");
    cluster.wait_for("a peer to name both processes", |cluster| {
        cluster.nodes.values().any(|node| node.log_since_start().contains(&named)).then_some(())
    });
    cluster.ok(&["collection", "create", "default/t"]);
    cluster.wait_until_equal();
    assert_eq!(cluster.status_of(original)["addresses"]["raft"], kept.to_string());

    // After SIGKILL, the peers still have open connections with the original.
    cluster.kill(original);
    std::fs::remove_dir_all(&directories[1]).unwrap();
    std::fs::rename(&directories[0], &directories[1]).unwrap();
    cluster.start(copy);
    cluster.put("default/t", "key", "value");
    cluster.wait_until_equal();
}

fn api(cluster: &Cluster, number: usize) -> String {
    cluster.node(number).addresses.api.to_string()
}

/// Joins a node, and waits until it leads.
fn join_as_leader(cluster: &mut Cluster) -> usize {
    let number = cluster.join(&[]);
    let id = cluster.node(number).id.to_string();
    cluster.wait_for("the new node to lead", |cluster| {
        cluster.try_ok(&["node", "transfer-leader", &id])
    });
    number
}

#[test]
fn a_mirror_follows_its_source_to_new_nodes_and_remembers_them() {
    let mut far = Cluster::of_one(&[]);
    let mut near = Cluster::of_one(&[]);
    far.ok(&["collection", "create", "default/t"]);
    let file = far.directory().join("near.toml").display().to_string();
    far.ok(&["client", "create", "near", "--grant", "default=read", "--output", &file]);
    near.ok(&["remote", "add", "far", &file]);
    near.ok(&["mirror", "create", "far:default", "copy"]);

    let second = join_as_leader(&mut far);
    let address = api(&far, second);
    near.wait_for("the remote to have the new node", |near| {
        near.ok(&["remote", "list"]).to_string().contains(&address).then_some(())
    });
    near.kill(1);
    far.ok(&["node", "remove", "1"]);
    far.wait_for_exit(1);
    far.put("default/t", "later", "value");
    near.start(1);
    near.wait_for("the later record", |near| near.try_ok(&["get", "copy/t", "later"]));
}

#[test]
fn a_profile_follows_the_cluster_unless_its_client_must_stay_at_its_endpoint() {
    let mut cluster = Cluster::of_one(&[]);
    let second = cluster.join(&[]);
    let first = api(&cluster, 1);
    let second = api(&cluster, second);
    let tunnel = format!("localhost:{}", cluster.node(1).addresses.api.port());
    for (name, endpoint, flags, expected) in [
        ("direct", &first, vec![], vec![&first, &second]),
        ("tunnel", &tunnel, vec![], vec![&tunnel]),
        ("flag", &first, vec!["--endpoint", first.as_str()], vec![&first]),
    ] {
        let saved = Profile { endpoints: vec![endpoint.clone()], ..profile(&cluster) };
        let path = saved.save_to(&cluster.directory().join("profiles"), name).unwrap();
        cluster.ok(&[vec!["node", "list", "--profile", name], flags].concat());
        assert_eq!(Vec::from_iter(&Profile::read(&path).unwrap().endpoints), expected, "{name}");
    }
    runtime().block_on(async {
        let pinned = cluster.client(1);
        pinned.list_nodes().await.unwrap();
        assert_eq!(pinned.endpoints(), [first]);
    });
}

#[test]
fn the_removal_of_the_called_node_succeeds_and_leaves_the_profile() {
    let mut cluster = Cluster::of_three(&[]);
    join_as_leader(&mut cluster);
    // The profile leads to node 1 first. With --endpoint, the command knows no other node.
    for (number, is_only_endpoint) in [(1, false), (2, true), (3, true)] {
        let id = cluster.node(number).id.to_string();
        let address = api(&cluster, number);
        let flags = if is_only_endpoint { vec!["--endpoint", &address] } else { vec![] };
        cluster.ok(&[vec!["node", "remove", &id], flags].concat());
        let endpoints = profile(&cluster).endpoints;
        assert!(!endpoints.contains(&address), "{address} is in {endpoints:?}");
        cluster.wait_for_exit(number);
    }
    cluster.ok(&["collection", "create", "default/t"]);
}

#[test]
fn a_client_that_ends_its_own_access_gets_the_answer() {
    let cluster = Cluster::of_three(&[]);
    for (name, command) in [
        ("a", "client set a --disabled true"),
        ("b", "client drop b"),
        ("c", "client renew c"),
        ("d", "client set d --grant default=read"),
        ("e", "cluster ca rotate"),
    ] {
        cluster.ok(&["client", "create", name, "--grant", "admin"]);
        cluster.ok(&command.split(' ').chain(["--profile", name]).collect::<Vec<_>>());
    }
}

/// Runs a script of `tests/cluster/lan`, which needs root or user namespaces.
fn run_on_lan(script: &str, argument: &str) {
    let directory = tempfile::tempdir().expect("a temporary directory is created");
    let script = Path::new("../../tests/cluster/lan").join(script);
    let output = Command::new(script)
        .args([link_program(directory.path()).as_path(), directory.path(), argument.as_ref()])
        .output()
        .expect("bash starts");
    let text =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(output.status.success(), "{}", text.concat());
}

#[test]
fn nodes_find_their_addresses_on_a_network_without_a_default_route() {
    run_on_lan("run", "4");
}

#[test]
fn nodes_find_their_addresses_on_an_ipv6_network() {
    run_on_lan("run", "6");
}

#[test]
fn the_commands_of_the_guide_start_a_production_cluster() {
    run_on_lan("production", "4");
}

#[test]
fn nodes_that_start_before_their_network_publish_no_other_address() {
    run_on_lan("late-network", "4");
}

#[test]
fn bulk_data_fits_a_loopback_device_with_a_small_mtu() {
    run_on_lan("loopback", "1500");
}

#[test]
fn a_port_in_use_is_reported_with_its_flag() {
    let mut cluster = Cluster::of_one(&[]);
    cluster.stop(1);
    let raft = std::net::UdpSocket::bind(cluster.node(1).addresses.raft).unwrap();
    let _api = std::net::TcpListener::bind(cluster.node(1).addresses.api).unwrap();
    let mut assert_refused = |flag: &str| {
        cluster.launch(1);
        let exit = cluster.wait_for_exit(1);
        assert!(exit.code == Some(3) && exit.log.contains(flag), "{exit}");
    };
    assert_refused("--listen-raft");
    drop(raft);
    assert_refused("--listen-api");
}

#[test]
fn a_client_reaches_a_node_under_a_name_that_the_node_does_not_know() {
    let cluster = Cluster::of_one(&[]);
    let api = cluster.node(1).addresses.api;
    let mut profile = profile(&cluster);
    assert_eq!(profile.endpoints, [api.to_string()]);
    profile.endpoints = vec![format!("localhost:{}", api.port())];
    runtime().block_on(async {
        let status = Client::connect(&profile).unwrap().status(true).await;
        assert_eq!(status.unwrap().nodes.len(), 1);

        // The name of another cluster is refused.
        profile.server_name = ClusterId([1; 16]).server_name();
        let failure = Client::connect(&profile).unwrap().status(true).await.unwrap_err();
        assert_eq!(failure.code, Code::WrongCluster, "{failure}");
    });
}
