"""Measures what snapshots by key ranges save, with the byte counters of the network devices.

docs/benchmarks.md explains the method. Needs root or user namespaces.
"""

import argparse
import base64
import json
import os
import random
import re
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise, product
from pathlib import Path

from isolation import isolate
from link import Shape
from network import Network
from ratoon import Ratoon
from support import Failure, run, wait_until

COLLECTION = "default/bench"
CLONE = "default/clone"
SMALL_BYTES = 200
LARGE_BYTES = 50_000
CHANGED_SHARE = 0.01
GARBAGE_SHARE = 0.15
"""A pass of the garbage collector needs an eighth."""
DELETIONS_PER_BATCH = 5_000
JOINS = 5
SOURCE_DIES_AT = 0.8
SOURCE_RATE = "2500kB"
POLL_SECONDS = 0.1
LIMIT_SECONDS = 1_800

Figures = Iterator[tuple[str, str]]


class Cluster(Ratoon):
    """Holds records of one size, whose values are random and cannot be compressed."""

    def __init__(self, program: Path, network: Network, megabytes: float, value_bytes: int) -> None:
        super().__init__(program, network)
        self.network = network
        self.value_bytes = value_bytes
        self.records = range(round(megabytes * 1e6 / value_bytes))
        self.state_bytes = len(self.records) * value_bytes

    def start_with(self, members: int) -> None:
        self.members = self.network.members[:members]
        self.start_members()
        self.overwrite(self.records)

    def overwrite(self, records: Iterable[int], collection: str = COLLECTION) -> None:
        path = self.directory / "records.jsonl"
        with path.open("w") as lines:
            for number in records:
                value = base64.b64encode(os.urandom(self.value_bytes)).decode()
                lines.write(f'{{"key":"{key_of(number)}","value_base64":"{value}"}}\n')
        self.call(f"import {path} {collection} --format jsonl --non-atomic --timeout 1h")
        path.unlink()

    def delete(self, records: list[int]) -> None:
        for start in range(0, len(records), DELETIONS_PER_BATCH):
            keys = map(key_of, records[start : start + DELETIONS_PER_BATCH])
            writes = [{"op": "delete", "collection": COLLECTION, "key": key} for key in keys]
            self.http.post(self.members[0].address, "/v1/batch", writes=writes)

    def scattered(self, share: float) -> list[int]:
        return sorted(random.sample(self.records, round(len(self.records) * share)))

    def collect_garbage(self) -> None:
        """Expires the history, and returns once the members have deleted the replaced versions."""
        before = self.collected_rows()
        run(*self.command, "collection", "set", COLLECTION, "--history", "0s", "--yes")
        wait_until("garbage is collected", lambda: self.collected_rows() > before)
        # This outlasts the pause between two passes.
        while (rows := self.collected_rows()) > before:
            before = rows
            time.sleep(25)
        run(*self.command, "collection", "set", COLLECTION, "--history", "1h")

    def collected_rows(self) -> float:
        metrics = self.http.request(self.members[0].address, "GET", "/metrics").decode()
        return sum(map(float, re.findall(r"^ratoon_collected_rows_total\S* (\S+)", metrics, re.M)))

    def catch_up(self, start: Callable[[], None], watch: Callable[[], None] = lambda: None) -> float:
        """Compacts the log, and starts the receiver. Returns the seconds until it is up to date."""
        mark = os.urandom(8).hex().encode()
        self.put("mark", mark)
        self.compact_log()
        self.receiver.log.write_text("")
        began = time.monotonic()
        start()
        while not self.has_mark(mark):
            if self.receiver.has_exited() or time.monotonic() > began + LIMIT_SECONDS:
                raise Failure(f"the receiver did not finish: {self.receiver.log.read_text()}")
            watch()
            time.sleep(POLL_SECONDS)
        if self.snapshot_message not in self.receiver.log.read_text():
            raise Failure("the receiver needed no snapshot, so the log was not compacted")
        return time.monotonic() - began

    def has_mark(self, mark: bytes) -> bool:
        try:
            return self.receiver_has("mark", mark)
        except Failure:
            return False

    def join(self, watch: Callable[[], None] = lambda: None) -> float:
        self.admit_receiver()
        return self.catch_up(self.start_receiver, watch)

    def remove_receiver(self) -> None:
        """It must be stopped. Its machine can then join again."""
        newest = max(node["id"] for node in self.call("status")["nodes"])
        self.call(f"node remove {newest}")
        shutil.rmtree(self.receiver.data)

    def verify(self, nodes: int) -> None:
        """So many nodes, with the receiver among them, must have the same content."""
        command = [*self.command, "--json", "cluster", "digest"]
        answers = json.loads(run(*command, check=False))["digests"]
        digests = [answer["digest"] for answer in answers if not answer["error"]]
        if len(digests) != nodes or len(set(digests)) != 1:
            raise Failure(f"the nodes differ: {digests}")


def key_of(number: int) -> str:
    return f"key{number:010}"


def differences(cluster: Cluster) -> Figures:
    """The receiver is on the switch, because the emulated link would need minutes for a gigabyte."""
    network = cluster.network
    receiver = cluster.receiver = network.members[2]

    def measure(catch_up: Callable[[], float]) -> tuple[int, str]:
        before = network.bytes_to(receiver), network.bytes_from(receiver)
        seconds = catch_up()
        received = network.bytes_to(receiver) - before[0]
        sent = network.bytes_from(receiver) - before[1]
        peak = receiver.peak_memory_bytes()
        cluster.verify(nodes=3)
        receiver.stop()
        return received, (
            f"{received / 1e6:.1f} MB received, {sent / 1e6:.1f} MB sent, {seconds:.0f} s, "
            f"at most {peak / 2**20:.0f} MiB of memory"
        )

    cluster.start_with(members=2)
    cluster.overwrite(cluster.scattered(GARBAGE_SHARE))
    measure(cluster.join)

    changed = cluster.scattered(CHANGED_SHARE)
    cluster.delete(changed[::10])
    cluster.overwrite(number for position, number in enumerate(changed) if position % 10 > 1)
    cluster.collect_garbage()
    cluster.call(f"clone {COLLECTION} {CLONE}")
    cluster.overwrite(changed[1::10], CLONE)
    received, details = measure(lambda: cluster.catch_up(receiver.restart))
    yield f"1 % changed: {received / cluster.state_bytes:.1%} of the state", details

    cluster.call(f"collection drop {CLONE} --purge --yes")
    cluster.overwrite(cluster.records)
    cluster.collect_garbage()
    all_changed, details = measure(lambda: cluster.catch_up(receiver.restart))
    cluster.remove_receiver()
    full, details_of_full = measure(cluster.join)
    # The files of a snapshot may still contain garbage.
    yield f"all changed: {all_changed / min(full, cluster.state_bytes):.2f} times the state", details
    yield "a full snapshot, to an empty node", details_of_full


def empty_node(cluster: Cluster) -> tuple[float, int]:
    """Returns the median time of joins on the switch, and the receiver's highest use of memory."""
    receiver = cluster.receiver = cluster.network.members[2]
    cluster.start_with(members=2)
    seconds, peaks = [], []
    for _ in range(JOINS):
        seconds.append(cluster.join())
        peaks.append(receiver.peak_memory_bytes())
        receiver.stop()
        cluster.remove_receiver()
    return statistics.median(seconds), max(peaks)


def dead_source(cluster: Cluster) -> Figures:
    network = cluster.network
    cluster.start_with(members=3)
    network.link.set_shape(Shape(mbit_per_second=50, round_trip_ms=50))
    before = {member: network.bytes_from(member) for member in cluster.members}
    samples: list[tuple[float, int]] = []
    """Samples of the time and the bytes that had entered the link, from the death of the source on."""

    def watch() -> None:
        crossed = network.bytes_to_receiver()
        if not samples and crossed >= SOURCE_DIES_AT * cluster.state_bytes:
            network.power_off(max(before, key=lambda it: network.bytes_from(it) - before[it]))
        elif not samples:
            return
        samples.append((time.monotonic(), crossed))

    seconds = cluster.join(watch)
    crossed = network.bytes_to_receiver()
    if not samples:
        raise Failure("the fault missed the transfer")
    cluster.verify(nodes=3)
    yield (
        f"{crossed / cluster.state_bytes:.2f} times the state has crossed",
        f"{seconds:.0f} s; after the death, a megabyte took at most {longest_pause(samples):.1f} s",
    )


def longest_pause(samples: list[tuple[float, int]]) -> float:
    """The longest time for one megabyte. Heartbeats and probes are far less."""
    steps = samples[:1]
    for moment, crossed in samples:
        if crossed >= steps[-1][1] + 1e6:
            steps.append((moment, crossed))
    return max(later - earlier for (earlier, _), (later, _) in pairwise(steps))


def limited_join(cluster: Cluster, members: int) -> float:
    cluster.start_with(members)
    for node in range(1, members + 1):
        cluster.call(f"cluster transfer limit {SOURCE_RATE} --node {node}")
    cluster.network.link.set_shape(Shape(mbit_per_second=200, round_trip_ms=10))
    seconds = cluster.join()
    cluster.verify(nodes=members + 1)
    return seconds


@contextmanager
def new_cluster(program: Path, megabytes: float, value_bytes: int) -> Iterator[Cluster]:
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        yield Cluster(program, Network(directory, "cubic", cleanup), megabytes, value_bytes)


def run_case(case: str, options: argparse.Namespace) -> Figures:
    program = options.ratoon.absolute()
    if case in ("small", "large"):
        value_bytes = SMALL_BYTES if case == "small" else LARGE_BYTES
        with new_cluster(program, options.megabytes, value_bytes) as cluster:
            yield from differences(cluster)
    elif case == "empty":
        programs = [program, *(path.absolute() for path in options.baseline)]
        for megabytes, each in product([options.megabytes / 4, options.megabytes], programs):
            with new_cluster(each, megabytes, LARGE_BYTES) as cluster:
                seconds, peak = empty_node(cluster)
            details = f"{seconds:.1f} s, at most {peak / 2**20:.0f} MiB of memory"
            yield f"{each.name}, {megabytes:.0f} MB: {megabytes / seconds:.0f} MB/s", details
    elif case == "dead-source":
        with new_cluster(program, options.link_megabytes, LARGE_BYTES) as cluster:
            yield from dead_source(cluster)
    else:
        seconds = {}
        for members in (1, 3):
            with new_cluster(program, options.link_megabytes, LARGE_BYTES) as cluster:
                seconds[members] = limited_join(cluster, members)
        details = f"{seconds[3]:.0f} s instead of {seconds[1]:.0f} s"
        yield f"three are {seconds[1] / seconds[3]:.2f} times as fast as one", details


def main() -> None:
    cases = ["small", "large", "empty", "dead-source", "sources"]
    parser = argparse.ArgumentParser(prog="ranges", description=__doc__)
    parser.add_argument("--ratoon", type=Path, required=True, metavar="PATH")
    parser.add_argument(
        "--baseline", type=Path, nargs="*", default=[], metavar="PATH", help="other builds, for empty"
    )
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases)
    parser.add_argument("--megabytes", type=float, default=1000, help="of small, large and empty")
    parser.add_argument("--link-megabytes", type=float, default=200, help="of the other cases")
    options = parser.parse_args()
    os.environ["PATH"] += ":/usr/sbin"
    isolate()
    for case in options.cases:
        try:
            for result, details in run_case(case, options):
                print(f"{case}: {result} ({details})", flush=True)
        except Failure as failure:
            sys.exit(f"{case}: FAILED: {failure}")


if __name__ == "__main__":
    main()
