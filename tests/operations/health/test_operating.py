"""What an operator sees of a healthy cluster, of a slow disk, of the sites, and of lists and counts."""

import contextlib
import fcntl
import os
import re
import time

from nodes import COLLECTION, Cluster, wait_for
from places import begins, console_data, is_open_in_log

MEASURED_SECONDS = 4
LONGEST_GRACE_SECONDS = 30


def assert_stays_healthy(cluster: Cluster) -> bool:
    log_lengths = [len(node.log.read_text()) for node in cluster.nodes]
    time.sleep(LONGEST_GRACE_SECONDS + 5)
    cluster.ok("status --check")
    assert cluster.json("status")["conditions"] == console_data(cluster)["conditions"] == []
    for node, length in zip(cluster.nodes, log_lengths):
        assert not any(node.conditions().values())
        assert "condition: " not in node.log.read_text()[length:]
    return True


def test_a_healthy_cluster_under_light_load_has_no_condition(lab):
    cluster = lab.cluster(3)
    wait_for("the end of the joins", lambda: not any(any(node.conditions().values()) for node in cluster.nodes))
    with cluster.writing():
        # While the other tests overload the machine, commits_slow can be true. A false alarm would come back.
        wait_for("a time without conditions", lambda: assert_stays_healthy(cluster))


def test_a_node_that_returns_to_an_idle_cluster_has_no_wrong_clock(lab):
    node = lab.cluster(3).followers()[0]
    node.stop()
    # The last entry becomes older than the tolerated clock skew.
    time.sleep(15)
    node.start()
    time.sleep(LONGEST_GRACE_SECONDS)
    assert "clock_wrong" not in node.log.read_text()


def test_an_entry_that_waits_long_for_its_commit_is_no_wrong_clock(lab):
    # The leader must not step down.
    cluster = lab.cluster(2, settings={"raft.election_ticks": 6_000})
    [follower] = cluster.followers()
    follower.faults.set(sync_ms=3_600_000)
    with contextlib.suppress(AssertionError):
        # The fault begins with a short delay.
        while True:
            cluster.try_put("key")
    begins(cluster, "commits_stalled")
    # The entry becomes older than the tolerated clock skew, and stays the last one.
    time.sleep(3)
    follower.faults.set(sync_ms=0)
    # The fault also ends with a delay, and a read does not wait for a write that is not committed.
    wait_for("the commit", lambda: cluster.ok(f"get {COLLECTION} key"))
    time.sleep(15)
    assert not any("clock_wrong" in node.log.read_text() for node in cluster.nodes)


def test_a_new_node_that_is_cut_off_is_not_told_to_recover_or_to_remove_a_node(lab):
    new = lab.cluster().new_node()
    new.enrol()
    new.set_link("raft", is_cut=True)
    new.set_link("bulk", is_cut=True)
    new.launch()
    wait_for("its conditions", lambda: all(is_open_in_log(new, code) for code in ("no_leader", "node_unreachable")))
    assert not re.search("ratoon (cluster recover|node replace)", new.log.read_text())


def test_the_lists_come_from_a_node_that_is_not_cut_off(lab):
    cluster = lab.cluster(3)
    first = cluster.nodes[0]
    cluster.ok("node list")
    first.set_link("raft", is_cut=True)
    wait_for("it to lose its leader", lambda: is_open_in_log(first, "no_leader"))
    cluster.leader()

    assert cluster.json("status")["leader"] in (2, 3)
    assert [node["reachable"] for node in cluster.json("node list")["nodes"]] == [False, True, True]


def test_a_node_ends_although_nobody_reads_its_log(lab):
    node = lab.cluster().nodes[0]
    node.stop()
    node.log = lab.directory / "pipe"
    os.mkfifo(node.log)
    with node.log.open("r+b", buffering=0) as pipe:
        pipe.write(bytes(fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)))
        node.start()
        assert node.stop() == 0
        node.launch("--set=raft.tick_ms=wrong")
        assert node.wait_for_exit() > 0


def test_the_hint_of_a_full_quota_frees_what_replacing_imports_have_left(lab):
    cluster = lab.cluster()
    cluster.ok("namespace set prod --quota 1MiB")
    cluster.ok(f"collection set {COLLECTION} --history 0s")
    replace = f"import lines {COLLECTION} --key id --replace"
    for letter in "abc":
        (cluster.directory / "lines").write_text(f'{{"id": "k", "text": "{letter * 400_000}"}}')
        last = cluster.run(replace)
    flags = re.search(r"`ratoon collection set (.*?)`", last.stderr)
    assert flags, last
    cluster.ok(f"collection set {COLLECTION} {flags[1]}")
    wait_for("room for the import", lambda: cluster.ok(replace))


def puts_per_second(cluster: Cluster) -> float:
    """Of one client, which waits for each response."""
    began, puts = time.monotonic(), 0
    while (elapsed := time.monotonic() - began) < MEASURED_SECONDS:
        cluster.put()
        puts += 1
    return puts / elapsed


def test_a_leader_with_a_slow_disk_reports_it_and_hands_over(lab):
    cluster = lab.cluster(3, settings={"log.slow_request_ms": 400})
    slow = cluster.leader()
    slow.faults.set(sync_ms=500)

    def has_a_slow_request() -> bool:
        # On a busy machine, another node may have been elected meanwhile.
        if cluster.leader() is not slow:
            cluster.ok(f"node transfer-leader {slow.id}")
        cluster.try_put("key")
        return "a slow request" in slow.log.read_text()

    wait_for("the slow disk", has_a_slow_request)
    before = puts_per_second(cluster)
    with cluster.writing():
        wait_for("another leader", lambda: cluster.leader() is not slow)
        begins(cluster, "disk_slow")
    log = slow.log.read_text()
    assert "the disk is slow: handing the leadership over" in log
    assert re.search(r"a slow request, .*client: admin, .*stages_ms: .*sync=\d{3}", log)
    lab.measurements.append(f"puts/s: {before:.1f} before the handover, {puts_per_second(cluster):.1f} after it")


def test_an_operator_of_the_centre_sees_its_sites(lab):
    centre, site, _ = lab.centre_and_site()
    centre.ok("client create operator --grant operate")
    site.ok("mirror create centre:prod copy")
    table = r"MIRROR OF CLIENT +FOLLOWS +LAG +LAST PROGRESS +LAST REPORT +WATCH\nsite +prod +\d\w+ +\d\w+ ago +\d\w+ ago"
    wait_for("the site in the list", lambda: re.search(table, centre.ok("mirror list --profile operator")))


def test_a_list_that_is_empty_for_lack_of_grants_says_so(lab):
    cluster = lab.cluster()
    cluster.ok("client create operator --grant operate")
    cluster.ok("client create guest")
    lists = {
        ("operator", "operate"): ["namespace list", "collection list"],
        ("guest", "none"): ["mirror list", "du"],
    }
    for (client, grants), commands in lists.items():
        for command in commands:
            done = cluster.run(f"{command} --profile {client}")
            assert done.returncode == 0 and "prod" not in done.stdout, done
            assert f"only what the client {client} may see; its grants: {grants}" in done.stderr, done
    assert "its grants" not in cluster.run("mirror list").stderr, "an administrator sees everything"


def counts(cluster: Cluster) -> list[int]:
    [listed] = cluster.json("collection list")["collections"]
    scanned, described = cluster.json(f"scan {COLLECTION} --count"), cluster.json(f"collection describe {COLLECTION}")
    return [found["records"] for found in (scanned, listed, described["collection"])]


def test_all_counts_agree_after_records_have_expired(lab):
    cluster = lab.cluster()
    for key in ["key-lasting", "other-1", "other-2"]:
        cluster.ok(f"put {COLLECTION} {key} 1")
    for _ in range(50):
        cluster.put(query="?ttl=2s")
    wait_for("equal counts without the expired records", lambda: counts(cluster) == [3, 3, 3])
    cluster.ok(f"delete {COLLECTION} --prefix key-")
    assert counts(cluster) == [2, 2, 2]
