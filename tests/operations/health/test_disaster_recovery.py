"""Runs the commands of docs/operating/disaster_recovery.md, at a hub with files, sites and a
running client."""

import random
import re
import shutil
import time
from pathlib import Path

from nodes import COLLECTION, MIB, ROOT, Cluster, Lab, Node, repeating, wait_for

import ratoon

PAGE = (ROOT / "docs/operating/disaster_recovery.md").read_text()
SITES = 5
FILE_BYTES = 3 * MIB


def follow_page(heading: str, centre: Cluster, node: Node, *flags: str) -> str:
    """Runs the commands below a heading on the machine of a node. Returns what they print."""
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    commands = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines()
    assert 0 < len(commands) <= 5
    printed = ""
    for command in commands:
        command = command.removeprefix("ratoon ").replace("/var/lib/ratoon", str(node.data))
        if command.startswith("start"):
            node.start()
        else:
            printed += centre.ok(command.replace("s3://company-backups/ratoon", str(centre.directory / "store")), *flags)
    return printed


def lose_disk(node: Node) -> list[str]:
    """Returns the flags that give a new node its addresses."""
    node.kill()
    shutil.rmtree(node.data)
    return node.address_flags


def exported(cluster: Cluster, collection: str) -> dict[str, bytes]:
    directory = cluster.directory / f"export-{next(cluster.numbers)}"
    cluster.ok(f"export {collection}", directory)
    return {file.name: file.read_bytes() for file in directory.iterdir()}


class Night:
    def __init__(self, lab: Lab):
        self.lab, self.centre = lab, lab.cluster(3, name="centre")
        centre = self.centre
        centre.put_file(FILE_BYTES)
        self.store = centre.schedule_backups()
        self.sites = [lab.cluster(name=f"site{number}") for number in range(SITES)]
        for site in self.sites:
            site.ok("remote add centre", self.profile(site.name, "read"))
            site.ok("mirror create centre:prod copy")
        self.items = ratoon.connect(str(self.profile("shop", "write")))[COLLECTION]
        self.items["orders"] = 1
        self.wait_until_equal()

    def profile(self, client: str, right: str) -> Path:
        path = self.centre.directory / f"{client}.toml"
        self.centre.ok(f"client create {client} --grant prod={right} --output", path)
        return path

    def wait_until_equal(self) -> None:
        expected = exported(self.centre, COLLECTION)
        for site in self.sites:
            wait_for(f"{site.name} to follow", lambda site=site: exported(site, "copy/items") == expected)

    def received_bytes(self) -> list[int]:
        return [site.json("mirror list")["replications"][0]["received"]["wire_bytes"] for site in self.sites]

    def everything_continues(self, received_before: list[int]) -> None:
        began = time.monotonic()
        assert self.items.increment("orders") == 2
        self.centre.put()
        self.wait_until_equal()
        deltas = [now - before for now, before in zip(self.received_bytes(), received_before)]
        assert max(deltas) < FILE_BYTES / 10, deltas
        self.lab.measurements.append(f"all sites are equal after {time.monotonic() - began:.0f} s; at most {max(deltas)} B crossed")
        self.centre.ok("backup create", self.store)
        self.centre.ok("backup verify --key-file backup.key", self.store)


def test_two_of_three_nodes_are_lost(lab):
    night = Night(lab)
    centre, (survivor, *lost) = night.centre, night.centre.nodes
    survivor.stop()
    stale = wait_for("a write without the survivor", lambda: centre.json(f"put {COLLECTION} lost 1")["version"])
    night.wait_until_equal()
    refused = centre.run("cluster recover --take-over --data", survivor.data)
    assert "still has nodes that run" in refused.stderr, refused
    received = night.received_bytes()
    for node in lost:
        node.kill()

    lab.measurements.append(follow_page("Quorum loss", centre, survivor))
    night.everything_continues(received)
    assert all("lost" in exported(site, "copy.lost/items") for site in night.sites)
    assert "index_lost" in centre.run(f"--json get {COLLECTION}@{stale} orders").stderr
    assert centre.run(f"put {COLLECTION} lost 2 --if-version {stale}").returncode == 1

    # The old majority returns. A client that knows the new cluster writes only there.
    with repeating(lambda: night.items.increment("orders"), pause_seconds=0.05):
        for node in lost:
            node.launch()
        wait_for("the old nodes to stop", lambda: centre.running() == [survivor])
    for node in lost:
        assert "another cluster has taken over" in centre.run("start --data", node.data).stderr
    assert "has taken over already" in centre.run("cluster recover --take-over --data", lost[0].data).stderr
    (lost[0].data / "REPLACED").unlink()
    survivor.stop()
    assert "has run" in centre.run("cluster recover --undo --data", survivor.data).stderr
    # Its backup destination stops it again. Without that, it runs, but the client refuses it.
    assert "another cluster has taken over" in centre.run("start --data", lost[0].data).stderr
    (lost[0].data / "REPLACED").unlink()
    Path(night.store).rename(centre.directory / "unmounted")
    lost[0].launch()
    wait_for("the old node", lambda: lost[0].call("GET /metrics"))
    distrust = centre.run(f"get {COLLECTION} orders --stale --timeout 3s --endpoint {lost[0].api}")
    assert "another certificate authority" in distrust.stderr, distrust


def test_a_recovery_from_a_stale_node_names_the_backup_and_can_be_undone(lab):
    centre = lab.cluster(3, name="centre")
    store, stale = centre.schedule_backups(), centre.nodes[0]
    stale.stop()
    wait_for("a write without the stale node", lambda: centre.ok(f"put {COLLECTION} late 1"))
    centre.ok("backup create", store)
    for node in centre.running():
        node.kill()
    assert f"{store} has more" in centre.ok("cluster recover --dry-run --data", stale.data)
    centre.ok("cluster recover --take-over --data", stale.data)
    centre.ok("cluster recover --undo --data", stale.data)
    assert "no node from before a recovery" in centre.run("cluster recover --undo --data", stale.data).stderr
    for node in centre.nodes:
        node.launch()
    assert wait_for("the late write", lambda: centre.ok(f"get {COLLECTION} late --endpoint {stale.api}")).strip() == "1"


def test_all_nodes_are_lost(lab):
    night = Night(lab)
    night.centre.ok("cluster ca rotate")
    night.centre.ok("backup create", night.store)
    received = night.received_bytes()
    flags = [lose_disk(node) for node in night.centre.nodes][0]
    lab.measurements.append(follow_page("All nodes are lost", night.centre, night.centre.nodes[0], *flags))
    night.everything_continues(received)


def test_a_backup_has_lost_a_pack(lab):
    centre = lab.cluster(name="centre")
    centre.put()
    centre.put_file(FILE_BYTES)
    store, [node] = centre.schedule_backups(), centre.nodes
    follow_page("The backup store is full", centre, node)
    # After its response, the leader still reads the objects. It would repair one that is corrupted meanwhile.
    time.sleep(3)
    max((store / "data").iterdir(), key=lambda path: path.stat().st_size).write_bytes(random.randbytes(9))
    partial = centre.run("restore prod/ --into lab/ --allow-missing --key-file backup.key --from", store)
    assert partial.returncode == 6 and f"{COLLECTION} file" in partial.stderr, partial
    assert list(exported(centre, "lab/items")) == ["key-0"]
    flags = lose_disk(node)
    strict = centre.run("init --take-over --key-file backup.key --from", store, "--data", node.data, *flags)
    assert "--allow-missing" in strict.stderr, strict
    assert f"1 lack content:\n    {COLLECTION} file" in follow_page("A backup has lost objects", centre, node, *flags)
    node.start()
    assert centre.ok(f"get {COLLECTION} key-0").strip() == "1"
    wait_for("the condition", lambda: node.conditions()["packs_corrupt"])
