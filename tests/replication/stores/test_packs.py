"""Files whose only copy is in an object store."""

import time

import pytest
from nodes import COLLECTION, DEADLINE_SECONDS, MIB, Cluster, Lab, wait_for
from places import begins, ends, proves
from servers import Bucket, assert_fails, assert_has_file, assert_same, on_each_server, put_file

pytestmark = on_each_server

PACKS = "files/packs/"


def cluster_with_store(lab: Lab, bucket: Bucket, settings: dict | None = None) -> Cluster:
    """It has no cache, so every read reaches the store."""
    cluster = lab.cluster(settings={"files.cache_bytes": 0} | (settings or {}))
    cluster.ok(f"namespace set prod --file-store {bucket.url}/files")
    return cluster


def packs_in(bucket):
    return [key for key in bucket.keys(PACKS) if "/epochs/" not in key]


def test_packs_are_written_read_and_deleted(lab, server):
    bucket = Bucket(lab, server)
    cluster = cluster_with_store(lab, bucket, {"files.grace_ms": 5000})
    content = put_file(cluster, "file", 9 * MIB)
    assert len(packs_in(bucket)) >= 2
    assert_has_file(cluster, "file", content[5 * MIB :][:100], flags="--offset 5MiB --length 100")
    node = cluster.add_voter()
    assert_has_file(cluster, "file", content, flags=f"--endpoint {node.api}")
    cluster.ok(f"collection drop {COLLECTION} --purge")
    wait_for("the deletion of the packs", lambda: not packs_in(bucket))


def test_a_deletion_is_repeated_after_a_reset_of_its_connection(lab, server):
    """`namespace set --file-store` tries the store with an object, and deletes that."""
    bucket = Bucket(lab, server)
    cluster = lab.cluster()
    relay = bucket.relay
    relay.hang()
    delivered = resets = 0
    command = cluster.begin(f"namespace set prod --file-store {bucket.url}/files --timeout {DEADLINE_SECONDS}s")
    is_reset = False
    while command.poll() is None:
        time.sleep(0.3)
        if relay.client_bytes() == delivered:
            continue
        # While the object exists, the first attempt of each request is reset.
        is_reset = bool(bucket.keys()) and not is_reset
        relay.set_cut(is_reset)
        resets += is_reset
        delivered = relay.client_bytes()
        relay.set_cut(False)
        relay.deliver_up_to(delivered)
    assert command.returncode == 0 and resets > 0 and not bucket.keys()


def test_a_slow_store_works_and_raises_no_alarm(lab, server):
    bucket = Bucket(lab, server, round_trip_ms=1000)
    cluster = cluster_with_store(lab, bucket)
    content = put_file(cluster, "file")
    cluster.ok(f"get {COLLECTION} file --output {bucket.url}/copy")
    assert_same(bucket.read("copy"), content)
    cluster.ok(f"put {COLLECTION} back --file {bucket.url}/copy")
    assert_has_file(cluster, "back", content)
    cluster.ok("cluster scrub --now")
    assert "store_unreachable" not in cluster.nodes[0].log.read_text()


@pytest.mark.slow
@proves("store_unreachable")
@pytest.mark.parametrize("outage", ["down", "hung"])
def test_an_outage_is_reported_and_is_not_taken_for_a_loss(lab, server, outage):
    bucket = Bucket(lab, server)
    cluster = cluster_with_store(lab, bucket)
    content = put_file(cluster, "file")
    (cluster.directory / "new").write_bytes(content[::-1])
    with bucket.outage(outage):
        begins(cluster, "store_unreachable")
        assert_fails(cluster, f"put {COLLECTION} new --file new --timeout 10s", bucket.url)
        assert_fails(cluster, f"get {COLLECTION} file --output download --timeout 10s", bucket.url)
        cluster.put()
    ends(cluster, "store_unreachable")
    assert_has_file(cluster, "file", content)
    cluster.ok(f"put {COLLECTION} new --file new")
    assert "packs_corrupt" not in cluster.nodes[0].log.read_text()


@proves("packs_corrupt")
def test_lost_packs_are_found_and_a_backup_repairs_them(lab, server):
    bucket = Bucket(lab, server)
    cluster = cluster_with_store(lab, bucket)
    contents = {key: put_file(cluster, key) for key in ["a", "b", "c"]}
    cluster.ok(f"backup create {bucket.backups}")
    bucket.lose(PACKS)

    cluster.ok(f"put {COLLECTION} again --file a")
    assert_has_file(cluster, "again", contents["a"])
    assert cluster.run("cluster scrub --now").returncode > 0
    begins(cluster, "packs_corrupt")
    assert [file["key"] for file in cluster.json("cluster corrupt")["files"]] == ["b", "c"]

    cluster.ok(f"backup repair {bucket.backups}")
    ends(cluster, "packs_corrupt")
    for key, content in contents.items():
        assert_has_file(cluster, key, content)


@pytest.mark.parametrize("left_bytes", [0, 1000])
def test_a_truncated_pack_is_corruption_and_not_an_outage(lab, server, left_bytes):
    """Each store has its own response to a range beyond the end."""
    bucket = Bucket(lab, server)
    cluster = cluster_with_store(lab, bucket)
    content = put_file(cluster, "file", 3 * MIB)
    for key in bucket.keys(PACKS):
        server.write(bucket.name, key, bucket.read(key)[:left_bytes])
    done = cluster.run(f"--json get {COLLECTION} file --output download --offset 2MiB --timeout 60s")
    assert '"corrupt"' in done.stderr, done
    cluster.ok(f"put {COLLECTION} again --file file")
    assert_has_file(cluster, "file", content)
