"""Triggers the health conditions that depend on what a real process measures, and clears them again.
src/core/tests/health.rs tests the rules of all conditions in memory."""

import contextlib
import os
import random
import re
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest
from nodes import COLLECTION, DAY_SECONDS, MIB, Cluster, Faults, Lab, Node, host_and_port, repeating, unusable, wait_for
from places import begins, ends, proves

pytestmark = pytest.mark.short_timeouts

FOR_EVER_MS = 3_600_000


# Nodes and the network


@pytest.mark.slow
@proves("too_few_voters", "node_unreachable", "quorum_at_risk", "no_leader", "data_old")
def test_a_cluster_grows_and_then_loses_its_nodes(lab):
    cluster = lab.cluster()
    begins(cluster, "too_few_voters")
    second, third = cluster.add_voter(), cluster.add_voter()
    ends(cluster, "too_few_voters")
    third.kill()
    begins(cluster, "node_unreachable", "quorum_at_risk")
    second.kill()
    begins(cluster, "no_leader", "data_old")
    second.start()
    ends(cluster, "no_leader", "data_old")
    third.start()
    ends(cluster, "node_unreachable", "quorum_at_risk")


@pytest.mark.slow
@proves("channel_blocked", "packs_missing", "job_failing")
def test_a_voter_behind_a_blocked_bulk_port_gets_no_files(lab):
    cluster = lab.cluster(3)
    cluster.nodes[2].set_link("bulk", is_cut=True)
    begins(cluster, "channel_blocked")
    cluster.put_file(MIB)
    begins(cluster, "packs_missing", "job_failing")
    cluster.nodes[2].set_link("bulk")
    ends(cluster, "channel_blocked", "packs_missing", "job_failing")


@proves("rival_take_over")
def test_two_survivors_take_over_and_the_operator_chooses_one(lab):
    cluster = lab.cluster(2)
    kept, rival = cluster.nodes
    wait_for("the collection", lambda: cluster.ok(f"scan {COLLECTION} --stale --endpoint {rival.api}") is not None)
    rival.stop()
    kept.stop()
    for node in (kept, rival):
        cluster.ok("cluster recover --take-over --data", node.data)
    kept.start()
    cluster.ok(f"put {COLLECTION} owner 1")
    rival.start()
    begins(cluster, "rival_take_over")
    wait_for("the condition at both", lambda: all(node.conditions()["rival_take_over"] for node in cluster.nodes))
    rival.stop()
    kept.kill()
    kept.start()
    assert "taken over twice" in cluster.run(f"put {COLLECTION} owner 2").stderr

    kept.stop()
    assert "other_take_overs" in cluster.json("cluster recover --take-over --data", kept.data)["lost_time"]
    kept.start()
    ends(cluster, "rival_take_over")
    rival.start()
    wait_for("the condition at the rival", lambda: rival.conditions()["rival_take_over"])
    assert cluster.ok(f"get {COLLECTION} owner").strip() == "1"
    cluster.ok(f"put {COLLECTION} owner 3")


@proves("cluster_is_copy", "copy_detected")
def test_an_old_copy_of_a_node_runs_while_the_original_is_off(lab):
    cluster = lab.cluster()
    [node] = cluster.nodes
    cluster.ok("namespace set prod --file-store", cluster.directory / "files")
    node.stop()
    old = shutil.copytree(node.data, cluster.directory / "old")
    node.start()
    cluster.put_file(MIB)
    node.stop()
    original = node.data.rename(cluster.directory / "original")
    old.rename(node.data)
    node.start()
    begins(cluster, "cluster_is_copy")

    node.stop()
    shutil.rmtree(node.data)
    original.rename(node.data)
    node.start()
    ends(cluster, "cluster_is_copy")
    begins(cluster, "copy_detected")
    cluster.ok(f"get {COLLECTION} file --output copy")
    cluster.ok("cluster dismiss-copies")
    ends(cluster, "copy_detected")


@proves("transfer_stalled")
def test_a_new_node_behind_a_blocked_bulk_port_gets_no_snapshot(lab):
    cluster = lab.cluster()
    new = cluster.new_node()
    new.set_link("bulk", is_cut=True)
    new.enrol()
    new.launch()
    begins(cluster, "transfer_stalled")
    new.set_link("bulk")
    ends(cluster, "transfer_stalled")


@pytest.mark.slow
@proves("channel_lossy", "commits_slow")
def test_a_long_link_loses_packets(lab):
    cluster = lab.cluster(2)
    with cluster.writing():
        cluster.nodes[1].set_link("raft", loss=0.1, delay_ms=150)
        begins(cluster, "commits_slow", "channel_lossy")
        cluster.nodes[1].set_link("raft")
        ends(cluster, "commits_slow", "channel_lossy")


# Disks, memory and load


@proves("disk_filling", "disk_full")
def test_another_program_fills_the_disk(lab):
    reserve, disk = 16 * MIB, 256 * MIB
    cluster = lab.cluster(disk_bytes=disk, settings={"storage.disk_reserve_bytes": reserve})
    node = cluster.nodes[0]
    node.leave_free(2 * reserve)
    begins(cluster, "disk_filling")
    node.leave_free(reserve // 4)
    begins(cluster, "disk_full")
    node.leave_free(disk)
    ends(cluster, "disk_full", "disk_filling")


@proves("disk_slow", "commits_stalled")
def test_the_disk_of_the_only_follower_is_slow_and_then_hangs(lab):
    # Otherwise the leader would step down, and the condition would be no_leader.
    cluster = lab.cluster(2, settings={"raft.election_ticks": 6_000})
    [follower] = cluster.followers()
    with cluster.writing():
        follower.faults.set(sync_ms=200)
        begins(cluster, "disk_slow")
        follower.faults.set(sync_ms=FOR_EVER_MS)
        begins(cluster, "commits_stalled")
        follower.faults.set(sync_ms=0)
        ends(cluster, "commits_stalled", "disk_slow")


@proves("memory_high")
def test_a_node_uses_more_memory_than_it_may(lab):
    cluster = lab.cluster(settings={"memory.bytes_max": 512 * MIB})
    cluster.nodes[0].faults.set(ballast_bytes=512 * MIB)
    begins(cluster, "memory_high")
    cluster.nodes[0].faults.set(ballast_bytes=0)
    ends(cluster, "memory_high")


@proves("request_panicked")
def test_a_panic_while_a_request_is_read_ends_only_its_connection(lab):
    cluster = lab.cluster()
    node = cluster.nodes[0]
    # The HTTP port first reads three bytes alone, to learn the version.
    for address, data in [(node.http, b"GETPANIC"), (node.api, b"PANIC")]:
        with socket.create_connection(host_and_port(address), timeout=10) as connection:
            connection.sendall(data)
            assert connection.recv(1) == b""
    begins(cluster, "request_panicked")
    cluster.put()
    node.stop()
    node.start()
    ends(cluster, "request_panicked")


def send_unfinished_puts(node: Node, token: str) -> None:
    """Together, they exceed the bytes of requests that a small node permits one client."""
    head = f"PUT /v1/records/{COLLECTION}/large HTTP/1.1\r\nHost: {node.http}\r\n"
    head += f"Authorization: Bearer {token}\r\nContent-Length: {4 * MIB}\r\n\r\n"
    with contextlib.ExitStack() as connections:
        for _ in range(16):
            connection = connections.enter_context(socket.create_connection(host_and_port(node.http), timeout=10))
            connection.sendall(head.encode() + bytes(4 * MIB - 1))


@proves("client_overloading")
def test_a_client_sends_too_much_at_once(lab):
    cluster = lab.cluster(settings={"memory.bytes_max": 512 * MIB})
    cluster.ok("client create greedy --grant prod=write")
    token = cluster.new_token("greedy")
    with repeating(lambda: send_unfinished_puts(cluster.nodes[0], token), pause_seconds=2):
        begins(cluster, "client_overloading")
    ends(cluster, "client_overloading")


@proves("upgrade_unfinalized")
def test_a_cluster_runs_below_the_level_of_its_release(lab):
    cluster = lab.cluster(settings={"bootstrap.feature_level": 4})
    begins(cluster, "upgrade_unfinalized")
    cluster.ok("cluster upgrade --finalize")
    ends(cluster, "upgrade_unfinalized")


# Clocks and certificates


@proves("clock_wrong")
def test_the_clock_of_one_machine_is_ahead(lab):
    cluster = lab.cluster(3)
    cluster.nodes[2].faults.set(clock_seconds=120)
    begins(cluster, "clock_wrong")
    cluster.nodes[2].faults.set(clock_seconds=0)
    ends(cluster, "clock_wrong")


@proves("clock_unconfirmed")
def test_a_site_was_off_for_a_night(lab):
    cluster = lab.cluster()
    cluster.nodes[0].restart_after(DAY_SECONDS // 2)
    begins(cluster, "clock_unconfirmed")
    wait_for("a check that passes", lambda: cluster.ok("status --check"))
    cluster.ok("cluster clock confirm")
    ends(cluster, "clock_unconfirmed")


@pytest.mark.slow
@proves("clock_jumped", "scrub_overdue")
def test_a_site_was_off_for_weeks_and_scrubs_slowly(lab):
    cluster = lab.cluster(settings={"scrub.bytes_per_second_max": MIB})
    # The scrub that is due then takes much longer than the delay of the health condition.
    cluster.put_file(30 * MIB)
    cluster.nodes[0].restart_after(20 * DAY_SECONDS)
    begins(cluster, "clock_jumped")
    cluster.ok("cluster clock confirm")
    begins(cluster, "scrub_overdue")
    cluster.ok("cluster scrub --now")
    ends(cluster, "clock_jumped", "scrub_overdue")


def issue_certificate(lab: Lab, age_days: int) -> None:
    """Writes a certificate that is valid for 30 days. The key stays, so that the two files always match."""
    key, new = lab.directory / "key.pem", lab.directory / "new.pem"
    if not key.exists():
        subprocess.run(["openssl", "genpkey", "-algorithm", "ed25519", "-out", key], check=True)
    past = Faults(lab.directory / f"{age_days}-days-ago", lab.library)
    past.set(clock_seconds=-age_days * DAY_SECONDS)
    request = ["req", "-x509", "-days", "30", "-subj", "/CN=localhost", "-key", key, "-out", new]
    subprocess.run([shutil.which("openssl"), *request], env=past.environment, check=True)
    new.replace(lab.directory / "certificate.pem")


@proves("certificate_expiring", "certificate_expired")
def test_a_certificate_expires_and_is_renewed(lab):
    issue_certificate(lab, age_days=28)
    files = {"s3.certificate_file": lab.directory / "certificate.pem", "s3.key_file": lab.directory / "key.pem"}
    cluster = lab.cluster(has_s3=True, settings=files)
    begins(cluster, "certificate_expiring")
    issue_certificate(lab, age_days=31)
    begins(cluster, "certificate_expired")
    issue_certificate(lab, age_days=0)
    ends(cluster, "certificate_expiring", "certificate_expired")


# Corruption


def largest(directory: Path, pattern: str) -> Path:
    return max((path for path in directory.rglob(pattern) if path.is_file()), key=lambda path: path.stat().st_size)


def invert_middle(path: Path) -> None:
    """Inverts the middle fifth of a file in place. A second call restores it."""
    fifth = path.stat().st_size // 5
    with path.open("r+b") as file:
        file.seek(2 * fifth)
        inverted = bytes(byte ^ 0xFF for byte in file.read(fifth))
        file.seek(2 * fifth)
        file.write(inverted)


def fill(cluster: Cluster) -> None:
    """Writes enough that the middle of the largest table file has only these records."""
    for _ in range(50):
        cluster.put(random.randbytes(20_000))
    cluster.ok("cluster digest")


@proves("log_corrupt")
def test_a_segment_of_the_raft_log_is_corrupt(lab):
    cluster = lab.cluster()
    node = cluster.nodes[0]
    fill(cluster)
    invert_middle(largest(node.data / "raft", "*.log"))
    cluster.run("cluster scrub --now")
    begins(cluster, "log_corrupt")
    # The stop writes a new log.
    node.stop()
    node.start()
    cluster.ok("cluster scrub --now")
    ends(cluster, "log_corrupt")


@proves("log_tail_dropped")
def test_a_single_node_drops_a_torn_write(lab):
    cluster = lab.cluster()
    node = cluster.nodes[0]
    node.kill()
    with max((node.data / "raft").glob("*.log")).open("ab") as wal:
        wal.write(b"\xaa" * 20)
    node.start()
    begins(cluster, "log_tail_dropped")
    (node.data / "raft/TORN").unlink()
    ends(cluster, "log_tail_dropped")


@pytest.mark.slow
@proves("node_copied", "log_refilled")
def test_a_copy_of_a_voter_runs_beside_it_and_then_in_its_place(lab):
    cluster = lab.cluster(3)
    node, copy = cluster.nodes[2], cluster.new_node()
    node.stop()
    shutil.copytree(node.data, copy.data, dirs_exist_ok=True)
    node.start()
    cluster.put()
    cluster.ok("cluster digest")
    copy.launch()
    copy.wait_for_exit()
    begins(cluster, "node_copied")

    node.stop()
    shutil.rmtree(node.data)
    copy.data.rename(node.data)
    node.start()
    begins(cluster, "log_refilled")
    for voter in cluster.nodes[:3]:
        voter.stop()
        voter.start()
    ends(cluster, "node_copied", "log_refilled")


@pytest.mark.slow
@proves("store_unreachable")
def test_the_volume_with_the_packs_is_unmounted(lab):
    cluster = lab.cluster()
    volume = cluster.directory / "volume"
    cluster.ok("namespace set prod --file-store", volume)
    cluster.put_file(MIB)
    unmounted = volume.rename(cluster.directory / "unmounted")
    begins(cluster, "store_unreachable")
    assert str(volume) in cluster.run(f"get {COLLECTION} file --output copy --timeout 3s").stderr
    assert cluster.run("cluster scrub --now").returncode == 4
    assert cluster.json("cluster storage")["corrupt_packs"] == 0
    unmounted.rename(volume)
    ends(cluster, "store_unreachable")
    cluster.ok(f"get {COLLECTION} file --output copy")


@proves("packs_corrupt")
def test_the_only_copy_of_a_pack_is_corrupt(lab):
    cluster = lab.cluster()
    cluster.put_file(MIB)
    pack = largest(cluster.nodes[0].data / "packs", "*")
    invert_middle(pack)
    cluster.run("cluster scrub --now")
    begins(cluster, "packs_corrupt")
    invert_middle(pack)
    cluster.run("cluster scrub --now")
    ends(cluster, "packs_corrupt")


@proves("state_corrupt")
def test_a_node_has_lost_its_state_and_waits_for_the_rows_of_the_others(lab):
    cluster = lab.cluster(3)
    node = cluster.nodes[2]
    node.stop()
    largest(node.data / "state", "MANIFEST-*").unlink()
    node.set_link("bulk", is_cut=True)
    node.launch()
    begins(cluster, "state_corrupt")
    node.set_link("bulk")
    ends(cluster, "state_corrupt")
    node.wait_until_ready()


@proves("repair_failing")
def test_two_of_three_nodes_cannot_read_the_same_rows(lab):
    cluster = lab.cluster(3)
    fill(cluster)
    for node in cluster.nodes[1:]:
        # A node that stops writes its state to table files.
        node.stop()
        node.start()
    for node in cluster.nodes[1:]:
        invert_middle(largest(node.data / "state", "*.sst"))
    cluster.run("cluster scrub --now")
    begins(cluster, "repair_failing")
    cluster.ok("cluster scrub --trust 1")
    ends(cluster, "repair_failing")


def used_heap(process: Path) -> list[range]:
    """The addresses of the anonymous mappings that are writable, and at least partly resident."""
    mapping = r"^(\w+)-(\w+) rw-p 0+ 00:00 0 .*\n(?:.*\n)*?Rss: +(\d+)"
    mappings = re.findall(mapping, (process / "smaps").read_text(), re.MULTILINE)
    return [range(int(start, 16), int(end, 16)) for start, end, resident in mappings if int(resident)]


def replace_in_memory(node: Node, old: bytes, new: bytes) -> None:
    """Changes rows that are still in a memtable, where no checksum protects them."""
    process = Path(f"/proc/{node.pid}")
    # A running node could reuse a freed copy of the row between the read and the write.
    node.signal(signal.SIGSTOP)
    with (process / "mem").open("r+b", buffering=0) as memory:
        for offset in (offset for addresses in used_heap(process) for offset in addresses[::MIB]):
            # Not every mapping can be read.
            with contextlib.suppress(OSError):
                for found in re.finditer(old, os.pread(memory.fileno(), MIB + len(old), offset)):
                    os.pwrite(memory.fileno(), new, offset + found.start())
    node.signal(signal.SIGCONT)


@proves("replicas_disputed")
def test_a_bit_flips_in_the_memory_of_one_of_two_nodes(lab):
    cluster = lab.cluster(2)
    second = cluster.nodes[1]
    cluster.put(b"the balance is 100")
    wait_for("the record on node 2", lambda: cluster.ok(f"get {COLLECTION} key-0 --stale --endpoint {second.api}"))
    replace_in_memory(second, b"the balance is 100", b"the balance is 900")
    cluster.run("cluster scrub --now")
    begins(cluster, "replicas_disputed")
    # The bit has also flipped in the Raft log of node 2. The node restarts to repair that, possibly before the scrub
    # has compared it.
    trusted = cluster.run("cluster scrub --trust 1")
    assert trusted.returncode == 0 or "not every node could be compared" in trusted.stderr, trusted
    ends(cluster, "replicas_disputed")
    read = f"get {COLLECTION} key-0 --stale --endpoint {second.api}"
    wait_for("the repaired record on node 2", lambda: "the balance is 100" in cluster.run(read).stdout)


# Backups


@proves("backup_failing")
def test_the_store_of_the_backups_disappears(lab):
    cluster = lab.cluster()
    store = cluster.schedule_backups()
    with cluster.writing(pause_seconds=1):
        with unusable(store):
            begins(cluster, "backup_failing")
        ends(cluster, "backup_failing")


# Mirrors


@proves("mirror_disconnected")
def test_a_site_is_cut_off(lab):
    _, site, relay = lab.centre_and_site()
    site.ok("mirror create centre:prod copy")
    relay.set_cut(True)
    begins(site, "mirror_disconnected")
    relay.set_cut(False)
    ends(site, "mirror_disconnected")
