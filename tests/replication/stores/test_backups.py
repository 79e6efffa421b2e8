"""Backups, restores and joins from a backup."""

import pytest
from nodes import COLLECTION, MIB, Cluster, Lab, Node, wait_for
from servers import Bucket, assert_fails, assert_has_file, on_each_server, put_file

pytestmark = on_each_server


def join_from_backup(cluster: Cluster, bucket: Bucket) -> Node:
    node = cluster.new_node()
    node.enrol()
    node.launch("--from", *bucket.backups.split())
    return node


def has_backup_alarm(cluster: Cluster) -> bool:
    """A hung store causes `backup_late` before it causes `backup_failing`."""
    conditions = cluster.nodes[0].conditions()
    return conditions["backup_late"] + conditions["backup_failing"] > 0


def shorten_requests(lab: Lab) -> None:
    """By default, a request to a hung store takes two minutes."""
    lab.environment |= {"AWS_TIMEOUT": "10s", "AZURE_TIMEOUT": "10s"}


@pytest.mark.parametrize("round_trip_ms", [0, 100], ids=["fast", "slow"])
def test_a_backup_gives_a_collection_a_cluster_and_a_node(lab, server, round_trip_ms):
    bucket = Bucket(lab, server, round_trip_ms)
    cluster = lab.cluster()
    content = put_file(cluster, "file", MIB)
    cluster.ok(f"backup schedule {bucket.backups}")
    cluster.ok(f"backup verify {bucket.backups}")
    cluster.ok(f"restore {COLLECTION} --into prod/restored --from {bucket.backups}")
    assert_has_file(cluster, "file", content, "prod/restored")

    drill = Cluster(lab, "drill")
    founder = drill.new_node()
    founder.enrol("--from", *bucket.backups.split())
    founder.start()
    assert_has_file(drill, "file", content)

    node = join_from_backup(cluster, bucket)
    node.wait_until_voter()
    assert "took the state" in node.log.read_text()
    cluster.ok("cluster digest")


def test_a_prune_says_what_it_has_deleted(lab, server):
    bucket = Bucket(lab, server)
    cluster = lab.cluster()
    for _ in range(3):
        cluster.put()
        cluster.ok(f"backup create {bucket.backups}")
    before = set(bucket.keys("backups/data/"))
    said = cluster.ok(f"backup prune {bucket.backups} --keep 1h")
    _heading, *points = cluster.ok(f"backup list {bucket.backups}").splitlines()
    assert f"deleted 0 restore points and kept {len(points)};" in said
    pruned = cluster.json(f"backup prune {bucket.backups} --keep 0s")
    assert pruned["deleted_points"] >= len(points)
    assert pruned["points"] == 1
    assert before - set(bucket.keys("backups/data/"))
    assert "30d" in cluster.ok("backup list")
    cluster.ok(f"backup verify {bucket.backups}")


def test_a_backup_that_has_lost_objects_is_refused_and_healed(lab, server):
    bucket = Bucket(lab, server)
    cluster = lab.cluster()
    content = put_file(cluster, "file")
    cluster.ok(f"backup create {bucket.backups}")
    bucket.lose("backups/data/")
    restore = f"restore {COLLECTION} --into prod/restored --from {bucket.backups}"
    assert_fails(cluster, restore, "data/")
    cluster.ok(f"backup create {bucket.backups}")
    cluster.ok(f"backup verify {bucket.backups}")
    cluster.ok(restore)
    assert_has_file(cluster, "file", content, "prod/restored")


def test_a_second_cluster_cannot_write_to_the_same_url(lab, server):
    bucket = Bucket(lab, server)
    first = lab.cluster()
    first.ok(f"backup create {bucket.backups}")
    assert_fails(lab.cluster(name="second"), f"backup create {bucket.backups}", "cluster")
    first.ok(f"backup verify {bucket.backups}")


@pytest.mark.slow
@pytest.mark.parametrize("outage", ["down", "hung"])
def test_an_outage_delays_backups_but_not_writes_or_joins(lab, server, outage):
    bucket = Bucket(lab, server)
    shorten_requests(lab)
    cluster = lab.cluster()
    cluster.ok(f"backup schedule {bucket.backups} --every 1s")
    wait_for("a healthy backup", lambda: not has_backup_alarm(cluster))
    restore = f"restore {COLLECTION} --into prod/restored --from {bucket.backups}"
    with bucket.outage(outage):
        content = put_file(cluster, "file")
        node = join_from_backup(cluster, bucket)
        if outage == "hung":
            download = f"as backup: the node was started with --from {bucket.url}/backups"
            wait_for("the download in the status", lambda: download in cluster.ok("cluster transfer list --details"))
        assert_fails(cluster, restore, bucket.url)
        node.wait_until_voter()
        assert "instead of the backup" in node.log.read_text()
        wait_for("an alarm", lambda: has_backup_alarm(cluster))
    wait_for("the end of the alarm", lambda: not has_backup_alarm(cluster))
    wait_for("a backup", lambda: cluster.ok(f"backup create {bucket.backups}"))
    cluster.ok(restore)
    assert_has_file(cluster, "file", content, "prod/restored")
