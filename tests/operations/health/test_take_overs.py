"""A takeover is safe despite the lost writes, old nodes that return, and other takeovers."""

import os
import shutil
import signal
import subprocess

import pytest
from nodes import COLLECTION, wait_for


def test_every_report_shows_what_the_lost_time_may_have_changed(lab):
    cluster = lab.cluster()
    [node] = cluster.nodes
    cluster.ok("client create thief --grant admin")
    cluster.ok("client s3-key thief")
    cluster.ok(f"put {COLLECTION} session 1 --ttl 1h")
    cluster.ok(f"clone {COLLECTION} prod/trial --ttl 1h")
    cluster.ok("namespace set prod --quota 1GiB")
    store = cluster.schedule_backups()
    node.stop()
    text = cluster.ok("cluster recover --dry-run --data", node.data)
    lab.measurements.append(text)
    assert "thief (admin)" in text
    kinds = {"clients", "access_tokens", "s3_keys", "quotas", "expiring_records", "expiring_clones", "history", "backups"}
    for command in (
        f"cluster recover --dry-run --data {node.data}",
        f"cluster recover --take-over --data {node.data}",
        f"init --take-over --data new --from {store} --key-file backup.key",
    ):
        lost_time = cluster.json(command)["lost_time"]
        assert set(lost_time) == kinds
        assert lost_time["quotas"]["objects"] == ["prod"]


def test_a_node_that_does_not_answer_in_time_does_not_count_as_stopped(lab):
    cluster = lab.cluster(2)
    survivor, frozen = cluster.nodes
    survivor.stop()
    frozen.signal(signal.SIGSTOP)
    refused = cluster.run("cluster recover --take-over --data", survivor.data)
    forced = cluster.run("cluster recover --take-over --force --data", survivor.data)
    frozen.kill()
    assert refused.returncode != 0
    assert "does not answer" in refused.stderr
    assert f"{frozen.api} (accepts connections" in forced.stdout


def test_an_old_node_is_stopped_at_the_address_of_a_new_member(lab):
    cluster = lab.cluster(2)
    survivor, reused = cluster.nodes
    reused.stop()
    survivor.stop()
    old_data = reused.data.rename(cluster.directory / "old")
    cluster.ok("cluster recover --take-over --data", survivor.data)
    survivor.start()
    flags = reused.address_flags
    cluster.ok("init --join", cluster.json("node add --learner")["token"], f"--data={reused.data}", *flags)
    shutil.rmtree(reused.data)
    old_data.rename(reused.data)
    reused.launch()
    wait_for("the old node to stop", lambda: cluster.running() == [survivor])
    assert (reused.data / "REPLACED").exists()


def take_overs_in(store):
    return [marker for marker in store.glob("epochs/*/*") if marker.name.isdigit()]


def test_a_take_over_is_corrected_from_its_backup(lab):
    cluster = lab.cluster()
    [node] = cluster.nodes
    store = cluster.schedule_backups()
    before = cluster.json(f"put {COLLECTION} k 1")["version"]
    node.stop()
    cluster.ok("cluster recover --take-over --data", node.data)
    node.start()
    cluster.ok("backup create", store)
    wait_for("the marker", lambda: take_overs_in(store))
    node.stop()
    shutil.rmtree(node.data)
    flags = node.address_flags
    second_operator = cluster.run("init --take-over --key-file backup.key --data other --from", store, *flags)
    assert "has taken over already" in second_operator.stderr
    cluster.ok(f"init --take-over --force --at {before} --key-file backup.key --from", store, "--data", node.data, *flags)
    node.start()
    wait_for("the second marker", lambda: len(take_overs_in(store)) == 2)
    cluster.ok(f"put {COLLECTION} k 2")


def test_the_marker_of_an_unknown_take_over_needs_force(lab):
    cluster = lab.cluster()
    [node] = cluster.nodes
    store = cluster.schedule_backups()
    markers = store / "epochs" / cluster.json("status")["cluster_id"]
    node.stop()
    (markers / "77").touch()
    assert "in epoch 77" in cluster.run("cluster recover --take-over --data", node.data).stderr
    assert "epoch 77" in cluster.ok("cluster recover --take-over --force --data", node.data)
    node.start()
    wait_for("the second marker", lambda: len(take_overs_in(store)) == 2)
    cluster.ok(f"put {COLLECTION} k 1")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_leaves_no_file_of_its_own_in_the_directory_of_another_user(lab):
    cluster = lab.cluster()
    [node] = cluster.nodes
    store = cluster.schedule_backups()
    token = cluster.json("node add")["token"]
    node.stop()
    empty = cluster.directory / "empty"
    empty.mkdir()
    subprocess.run(["chown", "-R", "4711", node.data, empty], check=True)
    commands = {
        node.data: ["start", "cluster recover --dry-run", "cluster recover --take-over", "cluster recover --undo", "node replace"],
        empty: ["init --profile new", f"init --take-over --from {store} --key-file backup.key", f"init --join {token}", "dev"],
    }
    cluster.ok("profile create --profile rescue --data", node.data)
    for data, refused in commands.items():
        for command in refused:
            assert "belongs to the user 4711" in cluster.run(f"{command} --data", data).stderr, command
        assert [path for path in data.rglob("*") if path.stat().st_uid == 0] == []
