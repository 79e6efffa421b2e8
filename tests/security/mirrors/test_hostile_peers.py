"""Fuzzes each end of a mirror as a hostile peer. FUZZ_SECONDS is the time, and FUZZ_SEED selects the mutations.

A forged message often stops a mirror for good, so each round has new mirrors in both directions.
"""

import itertools
import os
import re
import time

import pytest
import ratoon
from forger import Forger
from nodes import Cluster, repeating, wait_for

SECONDS = float(os.environ.get("FUZZ_SECONDS", 900))
SEED = os.environ.get("FUZZ_SEED", "1")
CHANGES_PER_ROUND = 100
DELIVERED = {"first": b"tea", "receipt": bytes(range(256)) * 1000}
SHOWING = ["mirror list", "status", "status --events", "collection list", "namespace list", "du", "log", "remote list"]


def client_of(cluster: Cluster) -> ratoon.Client:
    return ratoon.connect(config_dir=cluster.directory / "config")


def change(collection: ratoon.Collection, number: int) -> None:
    key = f"key-{number % 7}"
    if number % 25 == 24:
        with collection.open(key, "wb") as file:
            file.write(os.urandom(100_000))
    elif number % 5 == 0:
        collection.delete(key)
    else:
        collection.put(key, b"%d" % number, ttl=1 if number % 3 == 0 else None)


def pull(site: Cluster, namespace: str) -> None:
    """Starts a mirror, or starts it over if it has diverged."""
    command = f"mirror create hub:{namespace} {namespace} --no-wait --timeout 1s"
    if overwrite := re.search(r"--overwrite \d+", site.run(command).stderr):
        site.run(f"{command} {overwrite[0]}")


def show(cluster: Cluster, collection: str) -> None:
    """A command may report a fault of a mirror, but it must not fail itself, nor pass on a terminal's escapes."""
    for command in [*SHOWING, f"collection describe {collection}", f"log {collection}"]:
        for flags in ("", "--json"):
            done = cluster.run(f"{command} {flags}")
            is_gone = f"there is no collection {collection}" in done.stderr
            assert done.returncode == 0 or (done.returncode == 1 and is_gone), done
            assert "\x1b" not in done.stdout + done.stderr, done

    node = cluster.nodes[0]
    node.call("GET /metrics")
    assert "panic" not in node.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("hostile", ["site", "hub"])
def test_a_hostile_peer_harms_nothing_outside_its_mirror(lab, hostile):
    hub, site = lab.cluster(name="hub"), lab.cluster(name="site")
    profile = hub.directory / "lyon.toml"
    hub.ok("client create lyon --grant catalog-*=read --grant lyon=write --output", profile)
    forger = Forger(profile, lab.new_address(), SEED)
    lab.cleanup.callback(forger.server.stop, None)
    site.ok("remote add hub --heartbeat 1s", profile)
    at_hub, at_site = client_of(hub), client_of(site)
    at_site["prod/items"]["own"] = 1

    delivered_at = {}
    end = time.monotonic() + SECONDS
    for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
        catalog, sales, archive = f"catalog-{number}", f"prod/sales-{number}", f"lyon/sales-{number}"
        hub.ok(f"namespace create {catalog}")
        prices = at_hub.collection(f"{catalog}/prices", ratoon.BYTES).create()
        till = at_site.collection(sales, ratoon.BYTES).create()
        for key, value in DELIVERED.items():
            with till.open(key, "wb") as file:
                file.write(value)
        hub.ok(f"mirror create {sales} {archive} --keep-deleted --pushed-by lyon")
        push = f"mirror create {sales} hub:{archive} --keep-deleted"
        forger.seen.clear()
        site.ok(push)
        wait_for("the first sales", lambda: hub.run(f"get {archive} receipt --json").returncode == 0)
        delivered_at[archive] = hub.json("status")["nodes"][0]["applied_index"]

        def restart() -> None:
            """A new start ends the pause after a failure."""
            pull(site, catalog)
            site.run(f"{push} --no-wait --timeout 1s")

        forger.hostile = hostile
        with repeating(restart, 0), repeating(forger.replay if hostile == "site" else restart, 0):
            for step in range(CHANGES_PER_ROUND):
                change(prices, step)
                change(till, step)
                time.sleep(1.2 if step % 50 == 49 else 0.02)
        forger.hostile = ""

        show(*((hub, archive) if hostile == "site" else (site, f"{catalog}/prices")))
        assert all(till.get(key) == value for key, value in DELIVERED.items())
        site.ok(f"mirror drop hub:{archive} --force")
        site.run(f"mirror drop {catalog} --force")

    for archive, index in delivered_at.items():
        now = at_hub.collection(archive, ratoon.BYTES)
        assert all(key in now and now.at(index).get(key) == value for key, value in DELIVERED.items()), archive
    for cluster, own in (hub, {"default", "prod", "lyon"}), (site, {"default", "prod"}):
        show(cluster, "prod/items")
        names = {namespace["name"] for namespace in cluster.json("namespace list")["namespaces"]}
        assert all(name.startswith("catalog-") for name in names - own), names
        cluster.ok("cluster scrub --now")
    assert dict(at_site["prod/items"].items()) == {"own": 1} and not at_hub["prod/items"].count()

    lab.measurements.append(f"{len(delivered_at)} rounds; forged: {dict(forger.forged)}")
    assert forger.forged.total() > 0
