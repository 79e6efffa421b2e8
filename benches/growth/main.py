"""Prints a node's CPU time for each operation at the sizes N and 10 N, and marks what grows faster than its result.

Two nodes run side by side, one for each size, and take turns. A figure is the median of several rounds of calls.
The first call is shown apart from them, because it may fill a cache or pass rows that later calls skip.
"""

import argparse
import contextlib
import json
import re
import statistics
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import ratoon.dev  # type: ignore[import-not-found]
from cases import Case, Node
from interfaces import Unsupported

ROUNDS = 5
GROWTH_MAX = {False: 2, True: 12}
"""By whether the result grows."""
DEFAULT_SETTINGS = {"storage.memtable_bytes": "0", "storage.block_cache_bytes": "0"}
"""`ratoon dev` would choose smaller caches than a real node has."""
IDLE_CORES_MAX = 0.1


@dataclass(frozen=True)
class Row:
    case: str
    small_ms: float
    large_ms: float
    first_large_ms: float
    grows_too_fast: bool

    def __str__(self) -> str:
        times = f"{self.small_ms:9.2f} {self.large_ms:9.2f} {self.large_ms / self.small_ms:6.1f}x"
        return f"{self.case:72} {times} {self.first_large_ms:9.2f}{'  TOO FAST' if self.grows_too_fast else ''}"


def cpu_seconds(pid: int) -> float:
    """Reads the clock that `clock_getcpuclockid` would name. The times in /proc have steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)


def wait_until_idle(pid: int) -> None:
    while True:
        before = cpu_seconds(pid)
        time.sleep(1)
        if cpu_seconds(pid) - before < IDLE_CORES_MAX:
            return


def milliseconds(case: Case, pid: int, calls: int) -> float:
    before = cpu_seconds(pid)
    for _ in range(calls):
        case.run()
    return (cpu_seconds(pid) - before) * 1000 / calls


def measure(small: Case, large: Case, pids: list[int]) -> Row:
    sides = list(zip([small, large], pids, strict=True))
    first = [milliseconds(case, pid, 1) for case, pid in sides]

    # Expensive calls need no repetition to stand out from the idle node.
    calls = 1 if small.result_grows or min(first) > 3 else small.interface.calls
    rounds = [[milliseconds(case, pid, calls) for case, pid in sides] for _ in range(ROUNDS)]
    small_ms, large_ms = (statistics.median(side) for side in zip(*rounds, strict=True))
    return Row(str(small), small_ms, large_ms, first[1], large_ms > small_ms * GROWTH_MAX[small.result_grows])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=10_000, metavar="N", help="at most 20,000")
    parser.add_argument("--only", default="", metavar="REGEX", help="the rows to measure")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the rows to this file")
    flags = parser.parse_args()

    with contextlib.ExitStack() as stack:
        # Fill the nodes.
        clusters = [stack.enter_context(ratoon.dev.cluster(settings=DEFAULT_SETTINGS)) for _ in range(2)]
        pids = [cluster.nodes[0]["pid"] for cluster in clusters]
        small, large = Node(clusters[0], flags.size), Node(clusters[1], 10 * flags.size)
        for node, pid in zip([small, large], pids, strict=True):
            node.fill()
            wait_until_idle(pid)

        # Measure each case on both.
        print(f"{'CPU time of the node, ms':72} {'N':>9} {'10 N':>9} {'growth':>7} {'1st, 10 N':>9}")
        rows = []
        for pair in zip(small.cases(), large.cases(), strict=True):
            if re.search(flags.only, str(pair[0])):
                with contextlib.suppress(Unsupported):
                    rows.append(measure(*pair, pids))
                    print(rows[-1], flush=True)

    marked = [row for row in rows if row.grows_too_fast]
    print(f"\n{len(marked)} of {len(rows)} rows grow faster than their results", *marked, sep="\n")
    if flags.json:
        flags.json.write_text(json.dumps([asdict(row) for row in rows], indent=1))


if __name__ == "__main__":
    main()
