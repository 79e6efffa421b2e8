"""Quorum loss incidents that users of other systems have reported. test_disaster_recovery.py has more:
nodes that still run (etcd #9177), nodes that return (TiKV #8685, CockroachDB #74134), and a backup
that looked good (Consul #6991)."""

import os
import shutil

import pytest
from nodes import COLLECTION, Cluster, Node, wait_for


def add_learner(cluster: Cluster) -> Node:
    node = cluster.new_node()
    flags = node.address_flags
    cluster.ok("init --join", cluster.json("node add --learner")["token"], f"--data={node.data}", *flags)
    node.start()
    return node


def take_over(cluster: Cluster, survivor: Node) -> None:
    for node in cluster.running():
        node.kill()
    cluster.ok("cluster recover --take-over --data", survivor.data)
    survivor.start()


def test_a_learner_takes_over_and_no_old_member_remains(lab):
    """etcd #13213, #12285 and #20893; CockroachDB #73679."""
    cluster = lab.cluster()
    survivor, _ = add_learner(cluster), add_learner(cluster)
    cluster.put(b"kept")
    cluster.ok("cluster snapshot create")
    wait_for("the record", lambda: cluster.ok(f"get {COLLECTION} key-0 --stale --endpoint {survivor.api}"))
    take_over(cluster, survivor)
    assert cluster.ok(f"get {COLLECTION} key-0").strip() == "kept"
    assert [node["id"] for node in cluster.json("status")["nodes"]] == [101]
    assert "take over" in cluster.ok("log --since 1d")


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
    cluster.ok("cluster digest")
    cluster.ok("cluster scrub --now")


def test_a_node_that_cannot_be_a_survivor_is_refused_and_stays_as_it_is(lab):
    """One that runs (bank-vaults #1298), and one that has never had a state (Consul #2782)."""
    cluster = lab.cluster()
    assert "in use" in cluster.run("cluster recover --take-over --data", cluster.nodes[0].data).stderr
    joiner = cluster.new_node()
    joiner.enrol()
    assert "has no state yet" in cluster.run("cluster recover --take-over --data", joiner.data).stderr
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
    assert cluster.json("cluster recover --dry-run --data", node.data)["survivor"]["log_corruption"]
    take_over(cluster, node)
    assert cluster.ok(f"get {COLLECTION} key-0").strip() == "kept"


def put_many(cluster: Cluster) -> None:
    for _ in range(30):
        cluster.put()


def count_records(cluster: Cluster) -> int:
    return wait_for("a scan", lambda: cluster.ok(f"scan {COLLECTION} --keys-only")).count("key-")


def cut_log(node: Node, lost_bytes: int) -> None:
    wal = max(node.data.glob("raft/*.log"))
    os.truncate(wal, wal.stat().st_size - lost_bytes)


def test_a_single_node_whose_log_lacks_its_last_bytes_recovers_the_rest(lab):
    """dqlite #309."""
    cluster = lab.cluster()
    put_many(cluster)
    [node] = cluster.nodes
    node.kill()
    cut_log(node, 20)
    assert "ratoon cluster recover" in cluster.run("start --data", node.data).stderr
    take_over(cluster, node)
    assert count_records(cluster) >= 29


def test_a_cleaner_deletes_all_files_that_end_in_log(lab):
    """etcd #13521."""
    cluster = lab.cluster()
    [node] = cluster.nodes
    for path in node.data.rglob("*.log"):
        path.unlink()
    put_many(cluster)
    wait_for("a new file", lambda: "is written again" in node.log.read_text())
    node.kill()
    node.start()
    assert count_records(cluster) == 30
    cluster.ok("cluster scrub --now")


def test_a_node_with_a_cut_log_and_no_witness_elects_no_node_that_is_behind(lab):
    """NATS #7549. The founder has never flushed its state, which therefore says that it is the only voter."""
    cluster = lab.cluster(3)
    founder, intact, behind = cluster.nodes
    behind.kill()
    put_many(cluster)
    wait_for("the seeds", lambda: behind.raft.encode() in (founder.data / "SEEDS").read_bytes())
    founder.kill()
    intact.kill()
    cut_log(founder, 2000)
    for witness in ("raft/WITNESS", "raft.witness"):
        os.truncate(founder.data / witness, 6)
    founder.launch()
    wait_for("the alarm", lambda: founder.conditions()["log_corrupt"])
    founder.kill()
    (founder.data / "LOST").unlink()
    founder.launch()
    behind.launch()
    wait_for("the alarm", lambda: founder.conditions()["log_corrupt"])
    assert cluster.run(f"put {COLLECTION} later 1 --timeout 15s").returncode != 0
    intact.start()
    founder.wait_until_ready()
    intact.kill()
    assert count_records(cluster) == 30


def test_a_node_that_waits_for_a_refill_in_vain_recovers_its_old_log(lab):
    cluster = lab.cluster(3)
    put_many(cluster)
    leader = cluster.leader()
    wait_for("the seeds", lambda: all(node.raft.encode() in (leader.data / "SEEDS").read_bytes() for node in cluster.followers()))
    for node in cluster.nodes:
        node.kill()
    cut_log(leader, 20)
    leader.launch()
    wait_for("the alarm", lambda: leader.conditions()["log_corrupt"])
    take_over(cluster, leader)
    assert count_records(cluster) >= 29


@pytest.mark.parametrize("is_stopped", [False, True], ids=["running", "stopped"])
@pytest.mark.parametrize("name", ["raft", "state", "identity"])
def test_a_single_node_saves_a_directory_that_is_taken_away(lab, name, is_stopped):
    cluster = lab.cluster()
    [node] = cluster.nodes
    put_many(cluster)
    (node.data / name).rename(lab.directory / name)
    # A node that needs a new file at this point exits, after it has saved the others.
    is_acknowledged = cluster.run(f"put {COLLECTION} key-last 1").returncode == 0
    if is_stopped:
        node.stop()
    else:
        sign = {"raft": "INFO serving", "state": "the state is repaired", "identity": "is written again"}[name]
        wait_for("the rescue", lambda: not cluster.running() or sign in node.log.read_text().partition("INFO serving")[2])
        node.kill()
    node.start()
    assert count_records(cluster) >= 30 + is_acknowledged


def test_a_file_that_cannot_be_written_again_does_not_keep_the_log_from_being_saved(lab):
    cluster = lab.cluster()
    [node] = cluster.nodes
    put_many(cluster)
    identity = node.data / "identity"
    moved = identity.rename(lab.directory / "identity")
    identity.touch()
    (node.data / "raft").rename(lab.directory / "raft")
    wait_for("a failed restart", lambda: not cluster.running())
    identity.unlink()
    moved.rename(identity)
    node.start()
    assert count_records(cluster) == 30
