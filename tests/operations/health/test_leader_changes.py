"""Clients that never retry do not notice a rolling restart, or the death of another node."""

import collections
import contextlib
import functools
import http.client
import json
import re
import threading
import time
import tomllib
from collections.abc import Callable, Iterator

import boto3
import botocore.config
import grpc
import pytest
from nodes import COLLECTION, DEADLINE_SECONDS, LONG, Cluster, wait_for
from proxies import Listeners, start_haproxy
from schema import METHODS, message_type, path_of

NAMESPACE, NAME = COLLECTION.split("/")
RESTARTS = 10 if LONG else 4
KILLS = 5 if LONG else 2
CLIENTS_PER_INTERFACE = 2


def http_client(cluster: Cluster, at: Listeners) -> Callable[[], None]:
    connection = http.client.HTTPConnection(at.http, timeout=DEADLINE_SECONDS)

    def send(method: str, path: str) -> None:
        connection.request(method, path, headers={"Authorization": f"Bearer {cluster.token}"})
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, body

    def step() -> None:
        send("POST", f"/v1/increment/{COLLECTION}/http?by=1")
        send("GET", f"/v1/records/{COLLECTION}/http")

    return step


def grpc_client(cluster: Cluster, at: Listeners) -> Callable[[], None]:
    profile = tomllib.loads((cluster.directory / "config/profiles/default.toml").read_text())
    keys = grpc.ssl_channel_credentials(*(profile[name].encode() for name in ("ca_pem", "key_pem", "certificate_pem")))
    options = [("grpc.ssl_target_name_override", profile["server_name"]), ("grpc.use_local_subchannel_pool", 1)]
    channel = grpc.secure_channel(at.api, keys, options)
    record = {"collection": {"namespace": NAMESPACE, "name": NAME}, "key": b"grpc"}

    def call(name: str, **fields) -> None:
        method = METHODS[name]
        request = message_type(method.input_type.full_name)(**fields)
        channel.unary_unary(path_of(method))(request.SerializeToString(), timeout=DEADLINE_SECONDS)

    def step() -> None:
        call("Batch", writes=[record | {"increment": {"by": 1}}])
        call("Get", **record)

    return step


@functools.cache
def s3_key(cluster: Cluster) -> dict[str, str]:
    """A second key would replace the first."""
    return dict(re.findall(r"(AWS_\w+)=(\S+)", cluster.ok("client s3-key admin")))


def s3_client(cluster: Cluster, at: Listeners) -> Callable[[], None]:
    key = s3_key(cluster)
    config = botocore.config.Config(retries={"total_max_attempts": 1}, read_timeout=DEADLINE_SECONDS)
    session = boto3.Session(key["AWS_ACCESS_KEY_ID"], key["AWS_SECRET_ACCESS_KEY"], region_name="us-east-1")
    s3 = session.client("s3", endpoint_url=f"http://{at.s3}", config=config)

    def step() -> None:
        # The larger object is stored as a file.
        for size in (100, 100_000):
            s3.put_object(Bucket=NAMESPACE, Key=f"{NAME}/s3-{size}", Body=bytes(size))
            assert len(s3.get_object(Bucket=NAMESPACE, Key=f"{NAME}/s3-{size}")["Body"].read()) == size

    return step


CLIENTS = {"http": http_client, "grpc": grpc_client, "s3": s3_client}


@contextlib.contextmanager
def flawless_load(cluster: Cluster, at: Listeners) -> Iterator[None]:
    """Calls these listeners through every interface. No request may fail, and each increment must count once."""
    done = threading.Event()
    steps: list[str] = []
    failures: list[str] = []

    def repeat(interface: str, step: Callable[[], None]) -> None:
        while not done.wait(0.02):
            try:
                step()
                steps.append(interface)
            except Exception as error:
                failures.append(f"{time.strftime('%X')} {interface}: {error!r}")

    clients = [(name, connect(cluster, at)) for name, connect in CLIENTS.items() for _ in range(CLIENTS_PER_INTERFACE)]
    threads = [threading.Thread(target=repeat, args=client, daemon=True) for client in clients]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        done.set()
        for thread in threads:
            thread.join()

    counts = collections.Counter(steps)
    assert not failures and counts.keys() == CLIENTS.keys(), "\n".join(failures)
    for interface in ("http", "grpc"):
        assert json.loads(cluster.ok(f"get {COLLECTION} {interface}")) == counts[interface]
    cluster.lab.measurements.append(f"steps without a failure: {dict(counts)}")


@pytest.mark.slow
def test_rolling_restarts_behind_haproxy_fail_no_request(lab):
    cluster = lab.cluster(3, has_s3=True)
    with flawless_load(cluster, start_haproxy(lab, cluster.nodes)):
        for restart in range(RESTARTS):
            # HAProxy needs two checks to use the last node again.
            time.sleep(5)
            node = cluster.leader() if restart % 2 else cluster.followers()[0]
            node.stop()
            node.start()


@pytest.mark.slow
def test_a_surviving_node_fails_no_request_when_the_leader_is_killed(lab):
    cluster = lab.cluster(3, has_s3=True)
    survivor = cluster.nodes[2]
    cluster.ok(f"node set {survivor.id} --priority -1")

    with flawless_load(cluster, Listeners(survivor.api, survivor.http, survivor.s3)):
        for _ in range(KILLS):
            leader = wait_for("another node to lead", lambda: (found := cluster.leader()) is not survivor and found)
            time.sleep(2)
            leader.kill()
            cluster.leader()
            leader.start()
