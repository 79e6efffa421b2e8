"""Accidents that users of other systems have reported about lost majorities. test_worst_night.py has more:
nodes that still run (etcd #9177), nodes that return (TiKV #8685, CockroachDB #74134), and a backup that looked
good (Consul #6991)."""

import shutil

from nodes import COLLECTION, PORTS, Cluster, Node, wait_for


def add_learner(cluster: Cluster) -> Node:
    node = cluster.new_node()
    flags = [f"--listen-{name}={node.host}:{port}" for name, port in PORTS.items()]
    cluster.ok("join", cluster.json("token create --learner")["token"], f"--data={node.data}", *flags)
    node.start()
    return node


def take_over(cluster: Cluster, survivor: Node) -> None:
    for node in cluster.running():
        node.kill()
    cluster.ok("recover --take-over --data", survivor.data)
    survivor.start()


def test_a_learner_takes_over_and_no_old_member_remains(lab):
    """etcd #13213, #12285 and #20893; CockroachDB #73679."""
    cluster = lab.cluster()
    survivor, _ = add_learner(cluster), add_learner(cluster)
    cluster.put(b"kept")
    cluster.ok("snapshot create")
    wait_for("the record", lambda: cluster.ok(f"get {COLLECTION} key-0 --stale --endpoint {survivor.api}"))
    take_over(cluster, survivor)
    assert cluster.ok(f"get {COLLECTION} key-0").strip() == "kept"
    assert [node["id"] for node in cluster.json("status")["nodes"]] == [101]
    assert "take over" in cluster.ok("audit")


def test_nodes_that_join_after_a_take_over_have_the_same_data(lab):
    """etcd #14009."""
    cluster = lab.cluster(2)
    cluster.put_file(100_000)
    with cluster.writing(pause_seconds=0.01):
        take_over(cluster, cluster.nodes[0])
        for _ in range(2):
            node = cluster.new_node()
            node.enrol()
            node.start()
    wait_for("three voters", lambda: cluster.nodes[0].metric("ratoon_raft_voters") == 3)
    cluster.ok("digest")
    cluster.ok("scrub --now")


def test_a_node_that_cannot_be_a_survivor_is_refused_and_stays_as_it_is(lab):
    """One that runs (bank-vaults #1298), and one that has never had a state (Consul #2782)."""
    cluster = lab.cluster()
    assert "in use" in cluster.run("recover --take-over --data", cluster.nodes[0].data).stderr
    joiner = cluster.new_node()
    joiner.enrol()
    assert "has no state yet" in cluster.run("recover --take-over --data", joiner.data).stderr
    joiner.start()


def test_a_removed_node_can_take_over_if_it_never_learned_of_that(lab):
    """etcd #13848."""
    cluster = lab.cluster(3)
    cluster.put(b"kept")
    removed = cluster.followers()[0]
    wait_for("the record", lambda: cluster.ok(f"get {COLLECTION} key-0 --stale --endpoint {removed.api}"))
    removed.stop()
    cluster.ok(f"node remove {removed.id}")
    take_over(cluster, removed)
    assert cluster.ok(f"get {COLLECTION} key-0 --endpoint {removed.api}").strip() == "kept"


def test_a_survivor_without_its_log_gives_its_state(lab):
    """Consul #3768."""
    cluster = lab.cluster()
    cluster.put(b"kept")
    [node] = cluster.nodes
    node.stop()
    shutil.rmtree(node.data / "raft")
    assert cluster.json("recover --dry-run --data", node.data)["survivor"]["log_damage"]
    take_over(cluster, node)
    assert cluster.ok(f"get {COLLECTION} key-0").strip() == "kept"
