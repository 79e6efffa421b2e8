//! What `set` and `node add` change, the lists show.

use serde_json::json;

use crate::data::files::run;
use crate::support::Cluster;

#[test]
fn every_setting_of_a_namespace_or_collection_can_be_read_back() {
    let cluster = Cluster::of_one(&[]);
    run(
        &cluster,
        "ratoon collection create c; ratoon clone default/ pr/
         ratoon namespace set pr --quota 1GiB --ttl 1h --file-store $PWD/store
         ratoon namespace set default --protected true; ratoon namespace set 'lab-*' --quota 1MiB
         ratoon collection set pr/c --ttl 2h --history 3h",
    );

    let listed = cluster.ok(&["namespace", "list"]);
    let [default, pr] = &listed["namespaces"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert_eq!(default["is_protected"], true);
    assert_eq!(pr["quota"]["bytes_max"], 1 << 30);
    assert!(pr["expires_unix_ms"].is_u64() && pr["file_store"].is_string(), "{pr}");
    let shown = run(&cluster, "ratoon namespace list");
    assert!(shown.ends_with("\nlab-* has a quota of 1.00 MiB\n"), "{shown}");

    let collection = cluster.ok(&["collection", "describe", "pr/c"])["collection"].take();
    assert!(collection["expires_unix_ms"].is_u64(), "{collection}");
    assert_eq!(collection["settings"]["history_ms"], 3 * 3_600_000);
}

#[test]
fn an_owner_sets_the_ttl_of_its_namespace_and_nothing_else() {
    let cluster = Cluster::of_one(&[]);
    run(
        &cluster,
        "ratoon clone default/ pr/; ratoon client create owner --grant pr=own
         export RATOON_PROFILE=owner; ratoon namespace set pr --ttl 1h
         fails permission_denied namespace set pr --ttl 1h --quota none
         fails permission_denied namespace set pr --protected false
         fails permission_denied namespace set pr --file-store $PWD/store; test ! -e store",
    );
}

#[test]
fn a_join_token_is_listed_for_administrators_until_it_is_removed() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["client", "create", "operator", "--grant", "operate"]);
    let added = cluster.ok(&["node", "add", "--learner"]);

    assert_eq!(cluster.ok(&["node", "list"])["tokens"][0]["id"], added["id"]);
    assert_eq!(cluster.ok(&["node", "list", "--profile", "operator"])["tokens"], json!([]));

    cluster.ok(&["node", "remove", added["id"].as_str().unwrap()]);
    assert_eq!(cluster.ok(&["node", "list"])["tokens"], json!([]));
}

#[test]
fn a_learner_is_promoted_only_if_its_other_settings_are_valid() {
    let mut cluster = Cluster::of_one(&[]);
    let second = cluster.add();
    cluster.node_mut(second).token =
        cluster.ok(&["node", "add", "--learner"])["token"].as_str().map(String::from);
    cluster.start(second);
    let node = |cluster: &Cluster| cluster.ok(&["node", "list"])["nodes"][1].take();
    cluster.wait_for("the learner", |it| (node(it)["role"] == "NODE_ROLE_LEARNER").then_some(()));

    run(&cluster, "fails invalid_argument node set 2 --voter --priority 101");
    assert_eq!(node(&cluster)["role"], "NODE_ROLE_LEARNER");

    let set = ["node", "set", "2", "--voter", "--priority", "-5"];
    cluster.wait_for("the promotion", |it| it.try_ok(&set));
    let node = node(&cluster);
    assert_eq!((&node["role"], &node["priority"]), (&json!("NODE_ROLE_FOLLOWER"), &json!(-5)));
}

#[test]
fn the_rate_limit_of_transfers_can_be_read_back() {
    let cluster = Cluster::of_one(&[]);
    let limit = || run(&cluster, "ratoon cluster transfer limit");
    assert_eq!(limit(), "node 1  no limit\n");

    cluster.ok(&["cluster", "transfer", "limit", "2MiB"]);
    assert_eq!(limit(), "node 1  2.00 MiB/s\n");
}
