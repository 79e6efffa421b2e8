"""Sites send their sales to a hub, as in docs/guides/edge_sites.md. OFFLINE_SECONDS=300 makes the
outage longer."""

import contextlib
import json
import os
import random
import time

import pytest
from nodes import COLLECTION, IDLE_SECONDS, MIB, Cluster, Lab, repeating, wait_for
from places import console_data

pytestmark = pytest.mark.short_timeouts

OFFLINE_SECONDS = int(os.environ.get("OFFLINE_SECONDS", 2 * IDLE_SECONDS))


class Site:
    """It keeps no history, and removes two of three sales at once, so only the hub has them all."""

    def __init__(self, lab: Lab, centre: Cluster, name: str, nodes: int = 1):
        self.centre = centre
        self.cluster = lab.cluster(nodes, name=name)
        self.relay = self.cluster.connect_to(centre)
        self.target = f"sales-{name}/sales"
        self.acknowledged: set[str] = set()
        centre.ok(f"namespace create sales-{name}")
        centre.ok(f"client set {name} --grant sales-{name}=own")
        self.cluster.ok(f"collection set {COLLECTION} --history 0s")
        self.cluster.ok(f"mirror create {COLLECTION} centre:{self.target} --keep-deleted")

    def sell(self) -> None:
        number = next(self.cluster.numbers)
        key = f"sale-{number}"
        expiry = "?ttl=1s" if number % 3 == 1 else ""
        self.cluster.try_put(key + expiry, key.encode())
        self.acknowledged.add(key)
        if number % 3 == 2:
            self.cluster.running()[0].call(f"DELETE /v1/records/{COLLECTION}/{key}")

    def flap(self) -> None:
        self.relay.set_cut(True)
        time.sleep(random.uniform(0.5, 4))
        self.relay.set_cut(False)

    def missing(self) -> set[str]:
        lines = self.centre.ok(f"--json scan {self.target}").splitlines()
        return self.acknowledged - {json.loads(line).get("key") for line in lines}

    def ends_that_warn(self) -> set[str]:
        ends = set()
        for end, cluster in (("site", self.cluster), ("centre", self.centre)):
            for condition in console_data(cluster)["conditions"]:
                if condition["subject"].endswith(self.target):
                    ends.add(end)
        return ends

    @contextlib.contextmanager
    def stalling(self, cause: str):
        """The block causes a stall, which both ends must then show."""
        wait_for("no warning", lambda: not self.ends_that_warn())
        yield
        began = time.monotonic()
        seconds = {}

        def is_shown_at_both_ends() -> bool:
            for end in self.ends_that_warn():
                seconds.setdefault(end, time.monotonic() - began)
            return len(seconds) == 2

        wait_for(cause, is_shown_at_both_ends)
        measured = f"{cause}: shown at the site after {seconds['site']:.0f} s, at the centre after {seconds['centre']:.0f} s"
        self.cluster.lab.measurements.append(measured)
        for cluster in (self.cluster, self.centre):
            assert cluster.run("status --check").returncode == 1
            assert cluster.running()[0].metric("ratoon_replications_failing") >= 1


@pytest.mark.slow
def test_three_sites_lose_no_sale_and_every_stall_shows_at_both_ends(lab):
    centre = lab.cluster(name="centre")
    lyon = Site(lab, centre, "lyon")
    oslo = Site(lab, centre, "oslo")
    rome = Site(lab, centre, "rome", nodes=3)
    sites = [lyon, oslo, rome]

    with contextlib.ExitStack() as background:
        for site in sites:
            background.enter_context(repeating(site.sell, 0.5))
        background.enter_context(repeating(rome.flap, 6))

        online_at = time.monotonic() + OFFLINE_SECONDS
        with lyon.stalling("offline"):
            lyon.relay.set_cut(True)
        lyon.cluster.put_file(2 * MIB)
        lyon.cluster.ok(f"delete {COLLECTION} file")

        for node in (lyon.cluster.nodes[0], rome.cluster.leader(), centre.nodes[0]):
            node.kill()
            node.start()
        assert "read_only" in centre.run(f"--json put {oslo.target} sale-0 booked").stderr

        with oslo.stalling("full quota"):
            centre.ok("namespace set sales-oslo --quota 1KiB")
        centre.ok("namespace set sales-oslo --quota 1GiB")

        time.sleep(max(0, online_at - time.monotonic()))
        assert lyon.ends_that_warn() == {"site", "centre"}
        lab.measurements.append(lyon.cluster.ok("mirror list") + centre.ok("mirror list"))
        lyon.relay.set_cut(False)

        with oslo.stalling("lost grant"):
            centre.ok("client set oslo --grant sales-oslo=read")
        centre.ok("client set oslo --grant sales-oslo=own")

    for site in sites:
        assert {int(key.removeprefix("sale-")) % 3 for key in site.acknowledged} == {0, 1, 2}
        wait_for("all sales", lambda: not site.missing())
        wait_for("no warning", lambda: not site.ends_that_warn())
        lab.measurements.append(f"{site.target} has all {len(site.acknowledged)} sales")
    centre.ok(f"get {lyon.target} file --output received")
    assert (centre.directory / "received").read_bytes() == (lyon.cluster.directory / "content").read_bytes()


def test_a_site_reaches_only_its_own_namespace_and_ends_its_mirror(lab):
    centre = lab.cluster(name="centre")
    lyon = Site(lab, centre, "lyon")
    site = lyon.cluster
    assert "permission_denied" in site.run(f"--json mirror create {COLLECTION} centre:prod/stolen").stderr
    assert [push["scope"] for push in site.json("mirror list")["pushes"]] == [lyon.target]

    assert "needs_force" in site.run(f"--json mirror drop centre:{lyon.target}").stderr
    site.ok(f"mirror drop centre:{lyon.target} --force")
    assert site.json("mirror list")["pushes"] == []


def test_a_refused_mirror_still_holds_what_the_site_deletes(lab):
    centre, site, _ = lab.centre_and_site()
    create = f"mirror create {COLLECTION} centre:{COLLECTION} --keep-deleted"
    assert "already_exists" in site.run(f"--json {create}").stderr
    site.ok(f"put {COLLECTION} pruned sale")
    site.ok(f"delete {COLLECTION} pruned")
    centre.ok(f"collection rename {COLLECTION} {COLLECTION}-old")
    site.ok(create)
    assert "sale" in centre.ok(f"get {COLLECTION} pruned")


def test_an_offline_push_names_the_centre(lab):
    _, site, relay = lab.centre_and_site()
    relay.set_cut(True)
    failed = site.run(f"push {COLLECTION} centre:prod/copy --timeout 10s")
    assert "error: remote centre" in failed.stderr, failed
