//! Machines without data form a cluster from `bootstrap.peers`, and an administrator gets a profile out of one.

use crate::support::Cluster;

/// Three machines that have not started yet.
pub fn machines() -> Cluster {
    let mut cluster = Cluster::empty(&[]);
    let secret = cluster.directory().join("secret");
    std::fs::write(&secret, "0123456789abcdef".repeat(2)).unwrap();
    let numbers = [cluster.add(), cluster.add(), cluster.add()];
    let peers = numbers.map(|number| cluster.node(number).addresses.api.to_string()).join(",");
    for node in cluster.nodes.values_mut() {
        node.settings.push(format!("bootstrap.peers={peers}"));
        node.settings.push(format!("bootstrap.secret_file={}", secret.display()));
    }
    cluster
}

/// Returns their ids.
pub fn wait_for_three_voters(cluster: &mut Cluster) -> Vec<u64> {
    cluster.wait_for("three voters", |cluster| {
        let status = cluster.status()?;
        let voters = status["nodes"].as_array()?.iter().filter(|node| {
            node["reachable"] == true
                && (node["role"] == "NODE_ROLE_LEADER" || node["role"] == "NODE_ROLE_FOLLOWER")
        });
        let ids: Vec<u64> = voters.filter_map(|node| node["id"].as_u64()).collect();
        (ids.len() == 3).then_some(ids)
    })
}

#[test]
fn the_founder_without_its_data_waits_for_silent_peers_and_then_joins_as_a_new_node() {
    let mut cluster = machines();
    [3, 2, 1].into_iter().for_each(|number| cluster.launch(number));
    assert_eq!(wait_for_three_voters(&mut cluster), [1, 2, 3]);
    cluster.ok(&["collection", "create", "c"]);
    cluster.put("c", "key", "value");
    [1, 2, 3].into_iter().for_each(|number| cluster.stop(number));
    std::fs::remove_dir_all(&cluster.node(1).data).unwrap();

    cluster.launch(1);
    cluster.wait_for("the founder to wait", |cluster| {
        cluster.node(1).log_since_start().contains("waits for its peers").then_some(())
    });
    [2, 3].into_iter().for_each(|number| cluster.launch(number));
    assert_eq!(wait_for_three_voters(&mut cluster), [2, 3, 4]);
    assert_eq!(cluster.script("ratoon get c key").stdout.trim(), "value");
}

#[test]
fn a_profile_refuses_the_cluster_that_its_machines_found_after_losing_all_data() {
    let mut cluster = machines();
    [3, 2, 1].into_iter().for_each(|number| cluster.launch(number));
    wait_for_three_voters(&mut cluster);
    cluster.ok(&["client", "create", "app", "--grant", "default=read"]);
    for number in [1, 2, 3] {
        cluster.stop(number);
        std::fs::remove_dir_all(&cluster.node(number).data).unwrap();
    }
    std::fs::remove_file(cluster.directory().join("profiles/profiles/test.toml")).unwrap();

    [3, 2, 1].into_iter().for_each(|number| cluster.launch(number));
    wait_for_three_voters(&mut cluster);
    let printed = cluster.script("ratoon --profile app collection list --json").stdout;
    assert!(printed.contains("wrong_cluster"), "{printed}");
}

#[test]
fn a_profile_can_be_printed_and_then_leaves_no_copy() {
    let cluster = Cluster::of_one(&[]);
    let outcome = cluster.script(
        "ratoon client create alice --grant admin --output - >printed
         ls profiles/profiles
         mv printed profiles/profiles/alice.toml && chmod 600 profiles/profiles/alice.toml
         ratoon --profile alice client list",
    );
    assert_eq!(outcome.code, Some(0), "{}", outcome.stdout);
    assert_eq!(outcome.stdout.matches("alice").count(), 1, "{}", outcome.stdout);
}

#[test]
fn a_machine_that_the_list_of_peers_lacks_does_not_join() {
    let mut cluster = machines();
    let unlisted = cluster.add();
    cluster.node_mut(unlisted).settings = cluster.node(1).settings.clone();
    cluster.launch(unlisted);
    let exit = cluster.wait_for_exit(unlisted);
    assert!(exit.log.contains("bootstrap.peers does not list this machine"), "{exit}");
}
