"""Runs the commands of the manifests through the life of a cluster."""

import re
import secrets
import signal
import time

import pytest

import manifests
from runtime import PROGRAM, Runtime, eventually, run

# A machine asks its peers twice per second, so it would have founded a cluster within this time.
PATIENCE_SECONDS = 5
PROFILE = "config/profiles/default.toml"

with_compose = pytest.mark.parametrize("cluster", [manifests.pods, manifests.services], indirect=True)


class Cluster(Runtime):
    def form(self) -> None:
        self.start(*range(len(self.containers)))
        self.fill()

    def fill(self) -> None:
        self.wait_until_ready()
        self.id = self.json(self.administrator(), "status")["cluster_id"]
        self.records, self.file = {}, secrets.token_hex(1 << 20)
        self.exec(0, "namespace", "create", "shop")
        self.exec(0, "collection", "create", "shop/things")
        self.exec(0, "put", "shop/things", "file", "--file", "-", stdin=self.file)
        self.check()

    def administrator(self) -> int:
        """A running container with a profile."""
        n = min(self.processes)
        if not (self.directory / self.containers[n].volume / PROFILE).exists():
            self.exec(n, "profile", "create")
        return n

    def nodes(self) -> dict[int, dict]:
        nodes = self.json(self.administrator(), "node", "list")["nodes"]
        by_ordinal = {int(re.match(r"ratoon-(\d+)", node["addresses"]["api"])[1]): node for node in nodes}
        assert len(by_ordinal) == len(nodes), "two nodes have one address"
        return by_ordinal

    def ids(self) -> dict[int, int]:
        return {n: node["id"] for n, node in self.nodes().items()}

    def leader(self) -> int:
        return next(n for n, node in self.nodes().items() if node["role"] == "NODE_ROLE_LEADER")

    def check(self) -> None:
        """All containers are voters of the first cluster, accept a write, and have all data."""
        self.wait_until_ready()
        caller = self.administrator()

        def is_healthy() -> bool:
            voting = ("NODE_ROLE_LEADER", "NODE_ROLE_FOLLOWER")
            voters = {n for n, node in self.nodes().items() if node["role"] in voting}
            return voters == self.processes.keys() and self.json(caller, "status")["health"] == "ok"

        eventually(is_healthy, "all containers are voters, and the cluster is healthy")
        assert self.json(caller, "status")["cluster_id"] == self.id
        assert self.nodes().keys() == self.processes.keys()
        endpoints = [["--endpoint", self.containers[n].env["RATOON_ADVERTISE_API"]] for n in self.processes]
        for endpoint in endpoints:
            key, value = f"key-{len(self.records)}", secrets.token_hex(8)
            self.exec(caller, *endpoint, "put", "shop/things", key, value)
            self.records[key] = value
            assert self.exec(caller, *endpoint, "get", "shop/things", "file") == self.file
        for key, value in self.records.items():
            assert self.exec(caller, "get", "shop/things", key).strip() == value
        digest = self.json(caller, "cluster", "digest")
        assert digest["equal"] and [node["error"] for node in digest["digests"]] == [""] * len(endpoints)
        for n in self.processes:
            assert not re.search("unknown environment variable|can read a secret", self.log(n))

    def assert_waiting(self, *ordinals: int, reason: str = "") -> None:
        for n in ordinals:
            eventually(lambda: re.search(f"waits for its peers.*{reason}", self.log(n)), f"{n} logs why it waits")
        time.sleep(PATIENCE_SECONDS)
        for n in ordinals:
            assert not self.is_ready(n)
            assert not (self.directory / self.containers[n].volume / "data/identity").exists()
            print(self.log(n).splitlines()[-1])


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path):
    cluster = Cluster(tmp_path, getattr(request, "param", manifests.pods)())
    yield cluster
    cluster.close()


@pytest.mark.parametrize("order", ["012", "021", "102", "120", "201", "210"])
def test_the_pods_form_a_cluster_in_any_order(cluster: Cluster, order: str):
    for n in map(int, order):
        cluster.start(n)
        time.sleep(1)
    cluster.fill()


@with_compose
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=lambda how: how.name)
def test_the_same_nodes_return_from_a_full_stop_at_new_addresses(cluster: Cluster, how: int):
    cluster.form()
    ids = cluster.ids()
    cluster.stop(0, 1, 2, how=how)
    cluster.start(2, 1, 0)
    cluster.check()
    assert cluster.ids() == ids


def test_the_nodes_return_at_the_addresses_of_each_other(cluster: Cluster):
    cluster.form()
    old, cluster.is_dns_stale = dict(cluster.addresses), True
    cluster.stop(0, 1, 2)
    run("ip", "neighbour", "flush", "dev", "pods")
    for n in range(3):
        cluster.start(n, address=old[(n + 1) % 3])
    time.sleep(PATIENCE_SECONDS)
    cluster.is_dns_stale = False
    cluster.publish_names()
    cluster.check()


def test_a_pod_moves_while_the_others_run_and_dns_lags(cluster: Cluster):
    cluster.form()
    ids, cluster.is_dns_stale = cluster.ids(), True
    cluster.stop(1, how=signal.SIGKILL)
    cluster.start(1)
    time.sleep(PATIENCE_SECONDS)
    cluster.is_dns_stale = False
    cluster.publish_names()
    cluster.check()
    assert cluster.ids() == ids


@with_compose
@pytest.mark.parametrize(("lost", "leader"), [(1, 0), (0, 1), (2, 2)], ids=["follower", "founder", "leader"])
def test_a_container_without_its_volume_replaces_its_node(cluster: Cluster, lost: int, leader: int):
    cluster.form()
    ids = cluster.ids()
    if cluster.leader() != leader:
        cluster.exec(0, "node", "transfer-leader", ids[leader])
    assert cluster.leader() == leader
    cluster.lose_volumes(lost)
    began = time.monotonic()
    cluster.start(lost)
    cluster.wait_until_ready()
    print(f"ready after {time.monotonic() - began:.1f} s")
    cluster.check()
    assert cluster.ids() == ids | {lost: 4}
    print(cluster.exec(0, "node", "list"))


def test_kills_while_the_pods_found_and_join_leave_one_cluster(cluster: Cluster):
    def kill_repeatedly(n: int) -> None:
        for delay_ms in (10, 20, 40, 60, 80, 120, 160, 240, 320):
            cluster.start(n)
            time.sleep(delay_ms / 1000)
            cluster.stop(n, how=signal.SIGKILL)
        cluster.start(n)

    cluster.start(1, 2)
    kill_repeatedly(0)
    cluster.fill()
    ids = cluster.ids()
    if cluster.leader() != 0:
        cluster.exec(0, "node", "transfer-leader", ids[0])
    cluster.lose_volumes(1)
    # Otherwise all kills would hit the wait for this removal, and none the join.
    cluster.exec(0, "node", "remove", ids[1])
    kill_repeatedly(1)
    cluster.check()


def test_an_empty_first_pod_waits_for_the_others_to_return(cluster: Cluster):
    cluster.form()
    cluster.stop(0, 1, 2)
    cluster.lose_volumes(0)
    cluster.start(0)
    cluster.assert_waiting(0)
    cluster.start(1, 2)
    cluster.check()


def test_two_empty_pods_wait_until_the_survivor_has_taken_over(cluster: Cluster):
    cluster.form()
    cluster.lose_volumes(0, 1)
    cluster.start(0, 1)
    cluster.assert_waiting(0, 1, reason="no leader")
    assert not cluster.is_ready(2)
    cluster.stop(0, 1, 2)
    cluster.start(0, 1)
    cluster.assert_waiting(0, 1, reason=r"ratoon-2\S+ failed to lookup")
    cluster.stop(0, 1)
    cluster.containers.append(manifests.take_over_pod())
    cluster.start(3)
    assert cluster.wait(3) == 0
    print(cluster.log(3))
    cluster.start(0, 1, 2)
    cluster.check()


def test_a_wrong_secret_neither_forms_nor_joins_nor_removes(cluster: Cluster):
    wrong = secrets.token_hex(32)
    cluster.start(0, 1)
    cluster.start(2, secret=wrong)
    cluster.assert_waiting(0, 1, 2, reason="another secret")
    cluster.stop(2)
    cluster.start(2)
    cluster.fill()
    ids = cluster.ids()
    cluster.lose_volumes(2)
    cluster.start(2, secret=wrong)
    cluster.assert_waiting(2, reason="secret")
    assert cluster.ids() == ids
    # A new secret counts once the nodes have restarted.
    cluster.secret = wrong
    cluster.stop(0, 1)
    cluster.start(0, 1)
    cluster.check()


def test_the_cluster_grows_to_five_loses_two_volumes_and_shrinks(cluster: Cluster):
    def roll() -> None:
        for n in (2, 1, 0):
            cluster.wait_until_ready()
            cluster.stop(n)
            cluster.start(n)
        cluster.check()

    cluster.form()
    cluster.containers = manifests.pods(manifests.scaled(5))
    cluster.start(3, 4)
    roll()
    cluster.lose_volumes(0, 3)
    cluster.start(0, 3)
    cluster.check()
    ids = cluster.ids()
    if cluster.leader() > 2:
        cluster.exec(0, "node", "transfer-leader", ids[0])
    for n in (4, 3):
        print(cluster.exec(0, "node", "remove", ids[n]))
        cluster.wait(n)
        # Kubernetes restarts the container, which must not join again.
        cluster.start(n)
        assert cluster.wait(n) != 0
    cluster.containers = manifests.pods()
    roll()


def test_a_profile_leaves_a_container_that_has_no_shell(cluster: Cluster, tmp_path):
    cluster.form()
    print(cluster.exec(0, "node", "list"), cluster.exec(1, "profile", "create"))
    profile = tmp_path / "laptop/profiles/default.toml"
    text = cluster.exec(1, "client", "create", "alice", "--grant", "admin", "--output", "-")
    run("install", "-D", "-m600", "/dev/stdin", profile, input=text)
    # Like a forwarded port: the laptop cannot resolve the names of the pods.
    laptop = [PROGRAM, "--config-dir", tmp_path / "laptop", "--endpoint", f"{cluster.addresses[1]}:7402"]
    run(*laptop, "put", "shop/things", "from", "laptop")
    run(*laptop, "status", "--check")
