"""Records with a TTL on real nodes: through every interface, after an outage, and with wrong clocks."""

import re
import time

import boto3
import pytest
from botocore.exceptions import ClientError
from nodes import COLLECTION, DAY_SECONDS, Cluster, Node, wait_for

NAMESPACE, NAME = COLLECTION.split("/")


def has(node: Node, key: str, query: str = "") -> bool:
    try:
        return node.call(f"GET /v1/records/{COLLECTION}/{key}{query}") == "1"
    except AssertionError as refusal:
        if ": 404 " not in str(refusal):
            raise
        return False


def s3_of(cluster: Cluster):
    key = dict(re.findall(r"AWS_(\w+)=(\S+)", cluster.ok("client s3-key admin")))
    return boto3.session.Session(key["ACCESS_KEY_ID"], key["SECRET_ACCESS_KEY"]).client("s3", "us-east-1", endpoint_url=f"http://{cluster.nodes[0].s3}")


def test_no_interface_returns_a_record_after_its_deadline(lab):
    cluster = lab.cluster(3, has_s3=True)
    s3 = s3_of(cluster)
    place = {"Bucket": NAMESPACE, "Key": f"{NAME}/code"}
    cluster.ok("collection create prod/empty")

    def s3_has(operation, **arguments) -> bool:
        try:
            return bool(operation(**arguments))
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 404
            return False

    reads = {
        "get": lambda: cluster.run(f"get {COLLECTION} code").returncode == 0,
        "scan": lambda: "code" in cluster.ok(f"scan {COLLECTION}"),
        "export": lambda: "code" in cluster.ok(f"export {COLLECTION} - --format jsonl"),
        "diff": lambda: "code" in cluster.run(f"diff {COLLECTION} prod/empty").stdout,
        "watch": lambda: "code" in cluster.ok(f"watch {COLLECTION} --content --no-follow"),
        "follower": lambda: has(cluster.followers()[0], "code"),
        "stale": lambda: any(has(node, "code", "?stale=true") for node in cluster.nodes),
        "S3 get": lambda: s3_has(s3.get_object, **place),
        "S3 head": lambda: s3_has(s3.head_object, **place),
        "S3 list": lambda: s3.list_objects_v2(Bucket=NAMESPACE, Prefix=place["Key"])["KeyCount"] > 0,
        "S3 copy": lambda: s3_has(s3.copy_object, Bucket=NAMESPACE, Key=f"{NAME}/copy", CopySource=place),
    }
    for name, read in reads.items():
        cluster.try_put("code?ttl=1h")
        assert read(), name
        # An idle cluster commits no time for seconds after a write.
        cluster.try_put("code?ttl=200ms")
        time.sleep(0.7)
        assert not read(), name


def test_the_first_read_after_a_night_finds_no_record_and_a_correction_returns_it(lab):
    cluster = lab.cluster()
    [node] = cluster.nodes
    cluster.try_put("session?ttl=1h")
    cluster.try_put("lock?ttl=1h")
    cluster.try_put("week?ttl=7d")

    node.restart_after(DAY_SECONDS // 2)
    assert not has(node, "session") and not has(node, "session", "?stale=true") and has(node, "week")
    cluster.ok(f"put {COLLECTION} lock 2 --if-absent")

    node.faults.set(clock_seconds=0)
    wait_for("the record to return", lambda: has(node, "session"))
    assert cluster.ok(f"get {COLLECTION} lock").strip() == "2"


@pytest.mark.parametrize("seconds", [DAY_SECONDS, -DAY_SECONDS])
def test_one_wrong_clock_neither_hides_nor_revives_a_record(lab, seconds):
    cluster = lab.cluster(3)
    cluster.try_put("alive?ttl=1h")

    def assert_right() -> None:
        cluster.put(query="?ttl=1h")
        cluster.try_put("over?ttl=200ms")
        time.sleep(0.7)
        for node in cluster.nodes:
            assert not has(node, "over") and not has(node, "over", "?stale=true")
            assert has(node, "alive") and has(node, "alive", "?stale=true")

    wrong = cluster.leader()
    wrong.faults.set(clock_seconds=seconds)
    wait_for("the wrong clock", lambda: abs(wrong.metric("ratoon_clock_difference_seconds")) > 3_600)
    assert_right()

    wrong.restart_after(seconds)
    assert has(wrong, "alive")
    assert_right()


def test_a_mirror_hides_a_record_while_its_source_is_unreachable(lab):
    centre, site, relay = lab.centre_and_site()
    centre.try_put("code?ttl=1h")
    centre.try_put("week?ttl=7d")
    site.ok(f"mirror create centre:{COLLECTION} prod/codes")
    wait_for("the copy", lambda: site.ok("get prod/codes code"))

    relay.set_cut(True)
    site.nodes[0].restart_after(DAY_SECONDS // 2)
    assert [line.split()[0] for line in site.ok("scan prod/codes").splitlines()] == ["week"]
    wait_for("the cut to show", lambda: "disconnected" in site.ok("mirror list"))
