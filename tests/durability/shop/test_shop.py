"""The chaos scenario "shop": a site on a small box with a slow link, whose power fails again and again.

It needs FUSE. Only the long form limits memory and the time of a boot, so run it with PROFILE=release: the code
of an unoptimised build alone takes 90 MiB.
"""

import contextlib
import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import ratoon
from nodes import LONG, MIB, PROGRAM, Cluster, Lab, Relay, repeating, wait_for

MEMORY_BYTES = 128 * MIB
LINK_BYTES_PER_SECOND = 64_000 // 8
INTERFACES = {"cli", "http", "python", "s3"}
BOOTS = [(is_1970, is_offline) for is_1970 in (True, False) for is_offline in (True, False)] * (4 if LONG else 1)


class Box:
    """A node on a disk that loses unsynced data, and the tills, which share its clock and its power."""

    def __init__(self, lab: Lab):
        self.lab = lab
        settings = {"memory.bytes_max": MEMORY_BYTES, "raft.election_ticks": 20}
        self.cluster = Cluster(lab, "site", settings, has_s3=True)
        self.node = self.cluster.new_node()
        self.node.faults.set(real_sync=1)

        self.node.data.mkdir(exist_ok=True)
        line = [Path(PROGRAM).with_name("ratoon-chaos"), "--power-disk", self.node.data]
        self.disk = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        lab.cleanup.enter_context(self.disk)
        assert self.disk.stdout.readline() == "mounted\n"

        self.cluster.start_voters()
        self.cluster.token = self.cluster.new_token("admin")
        self.cluster.ok("namespace create prod")
        self.cluster.ok("collection create prod/items")
        self.s3_key = dict(re.findall(r"(AWS_\w+)=(\S+)", self.cluster.ok("client s3-key admin")))
        self.tills: subprocess.Popen | None = None
        lab.cleanup.callback(self.kill_tills)
        self.acknowledged = self.cluster.directory / "acknowledged"

    def boot(self, number: int, is_1970: bool) -> float:
        """Returns the seconds until every interface has read a price and recorded a sale."""
        began = time.monotonic()
        self.node.faults.set(clock_seconds=100 - int(time.time()) if is_1970 else 0)
        self.node.launch()

        settings = {"program": PROGRAM, "config": f"{self.cluster.directory}/config", "boot": number}
        settings |= {"http": self.node.http, "s3": self.node.s3, "token": self.cluster.token}
        line = [sys.executable, Path(__file__).with_name("tills.py"), json.dumps(settings)]
        environment = os.environ | self.node.faults.environment | self.s3_key
        with self.acknowledged.open("a") as output, (self.cluster.directory / "tills.log").open("a") as log:
            self.tills = subprocess.Popen(line, env=environment, stdout=output, stderr=log, start_new_session=True)

        wait_for(f"all interfaces in boot {number}", lambda: all(f"{name}-{number}-" in self.acknowledged.read_text() for name in INTERFACES))
        return time.monotonic() - began

    def peak_bytes(self) -> int:
        status = Path(f"/proc/{self.node.pid}/status").read_text()
        return 1024 * int(re.search(r"VmHWM:\s+(\d+)", status)[1])

    def lose_power(self, seed: int) -> int:
        """Returns the number of lost blocks."""
        self.node.kill()
        self.kill_tills()
        print(seed, file=self.disk.stdin, flush=True)
        return int(self.disk.stdout.readline())

    def kill_tills(self) -> None:
        if self.tills:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.tills.pid, signal.SIGKILL)
            self.tills.wait()
            self.tills = None

    def done_by(self, jobs: set[str]) -> set[str]:
        return {key for key in self.acknowledged.read_text().split() if key.split("-")[0] in jobs}


def enrol(site: Cluster, hub: Cluster, link: Relay) -> None:
    token = site.directory / "lyon.token"
    token.write_text(hub.ok("client create lyon --grant catalog=read --grant lyon=write --token 1h"))
    hub.ok("mirror create till/sales lyon/sales --keep-deleted --pushed-by lyon")
    site.ok(f"remote add hub --push --via {link.address}", token)
    site.ok("mirror create hub:catalog catalog")


def test_shop(lab):
    hub = lab.cluster(name="hub")
    hub.ok("namespace create catalog")
    hub.ok("collection create catalog/prices")
    hub.ok("put catalog/prices tea 0")
    link = Relay(lab, hub.nodes[0].api, round_trip_ms=300, bytes_per_second=LINK_BYTES_PER_SECOND)
    box = Box(lab)
    enrol(box.cluster, hub, link)

    prices = itertools.count(1)
    boot_seconds, peaks, lost_blocks = [], [], 0
    with repeating(lambda: hub.ok("put catalog/prices tea", next(prices)), 1):
        for number, (is_1970, is_offline) in enumerate(BOOTS):
            lost_blocks += box.lose_power(seed=number)
            link.set_cut(is_offline)
            boot_seconds.append(box.boot(number, is_1970))
            time.sleep(random.Random(number).uniform(*((10, 30) if LONG else (2, 5))))
            peaks.append(box.peak_bytes())

    # The last boot is in 1970, and must still deliver everything.
    lost_blocks += box.lose_power(seed=len(BOOTS))
    box.node.faults.set(clock_seconds=100 - int(time.time()))
    box.node.start()
    link.set_cut(False)
    sales = box.done_by(INTERFACES)
    archive = ratoon.connect(config_dir=hub.directory / "config").collection("lyon/sales", ratoon.BYTES)
    wait_for("all sales at the hub", lambda: sales <= set(archive.keys()))
    assert all(archive[key] == key.encode() for key in sales)
    wait_for("the last price", lambda: box.cluster.ok("get catalog/prices tea") == hub.ok("get catalog/prices tea"))

    videos, batches = (len(box.done_by(jobs)) for jobs in ({"video"}, {f"records{number}" for number in range(4)}))
    lab.measurements += [
        f"{len(BOOTS)} boots of at most {max(boot_seconds):.1f} s; {lost_blocks} blocks lost; {len(sales)} sales delivered",
        f"at most {max(peaks) / MIB:.0f} MiB resident, beside {videos} videos and {batches} batches of records",
    ]
    assert lost_blocks > 0 and batches > 0, "the scenario has proved nothing"
    if LONG:
        assert videos > 0 and max(peaks) <= MEMORY_BYTES, lab.measurements
