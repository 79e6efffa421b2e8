"""Measures writes while the quorum needs a voter behind a slow link, in ratoon and etcd.

docs/benchmarks.md explains the method. Needs root or user namespaces.
"""

import argparse
import asyncio
import itertools
import json
import os
import re
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from etcd import Etcd, encode
from isolation import isolate
from link import Shape
from network import Network
from ratoon import RECORDS, Ratoon
from support import Failure, retry, run, wait_until

COLLECTION = "default/bench"
ROUND_TRIP_MS = 50
VALUE_BYTES = {"1KiB": 1024, "400KiB": 400 * 1024, "import": 1024}
LARGE_PUT_BYTES = 4_000_000

LOAD_SECONDS_MIN = 30
VALUES_MIN = 6
"""A load lasts until the link can have carried this many values."""
PUT_SECONDS, ATTEMPT_SECONDS = 30, 10
"""The default timeouts of ratoon's client library."""
PUTS_IN_FLIGHT_MAX = 1000
IMPORTS_IN_FLIGHT_MAX = 4
"""What is due beyond these limits is never sent."""
IMPORT_SECONDS = 5
"""The time that the link needs for the values of one import."""
NORMAL_SECONDS = 1
"""The cluster is back to normal once three small puts in a row take at most this long."""
RECOVERY_SECONDS_MAX = 180


@dataclass(frozen=True)
class Cell:
    mbit_per_second: float
    load: float
    workload: str

    @property
    def link_bytes_per_second(self) -> float:
        return self.mbit_per_second * 1e6 / 8

    @property
    def value_bytes(self) -> int:
        return VALUE_BYTES[self.workload]

    @property
    def seconds(self) -> float:
        return max(LOAD_SECONDS_MIN, VALUES_MIN * self.value_bytes / self.link_bytes_per_second)

    @property
    def pause_seconds(self) -> float:
        """The time between two values."""
        return self.value_bytes / (self.load * self.link_bytes_per_second)


class RatoonPair(Ratoon):
    """Two voters. The leader is on the side of the clients."""

    port = 7403

    def start_voters(self) -> None:
        self.members = self.members[:1]
        self.start_members()
        self.join_token = self.call("node add")["token"]
        self.start_receiver()
        wait_until("both nodes are voters", lambda: self._voters() == 2)
        self.call("client create other --grant default=write")
        self.other_token = self.call("client token create other")["token"]

    def _flags(self, machine) -> list[str]:
        # Without compactions, the size of the log shows what was appended.
        return [*super()._flags(machine), "--set=raft.log_bytes_kept=2GiB"]

    def put_request(self, key: str, value: bytes, is_other: bool) -> tuple[str, bytes]:
        token = self.other_token if is_other else self.http.token
        head = f"PUT {RECORDS}/{key} HTTP/1.1\r\nAuthorization: Bearer {token}\r\nIdempotency-Key: {key}"
        return head, value

    def term(self) -> int:
        return self._metric("ratoon_raft_term")

    def log_bytes(self, _: int) -> int:
        return self._metric("ratoon_raft_log_bytes")

    def count(self) -> int:
        return self.call(f"scan {COLLECTION} --prefix load- --count")["records"]

    def _metric(self, name: str) -> int:
        page = self.http.request(self.members[0].address, "GET", "/metrics").decode()
        return int(float(re.search(rf"^{name} (\S+)$", page, re.MULTILINE)[1]))


class EtcdPair(Etcd):
    """Two voters with default settings. The leader is on the side of the clients."""

    port = 2379
    tuning = []

    def start_voters(self) -> None:
        self.members = self.members[:1]
        for machine in (self.members[0], self.receiver):
            self._start(machine, [self.members[0], self.receiver], "new")
        self.write_filler(1)

        own = self._status()["header"]["member_id"]
        if self._status()["leader"] != own:
            path = "/v3/maintenance/transfer-leadership"
            retry(lambda: self.http.post(self.receiver.address, path, targetID=own))

    def put_request(self, key: str, value: bytes, is_other: bool) -> tuple[str, bytes]:
        body = json.dumps({"key": encode(key.encode()), "value": encode(value)})
        return "POST /v3/kv/put HTTP/1.1", body.encode()

    def term(self) -> int:
        return int(self._status()["raftTerm"])

    def log_bytes(self, value_bytes: int) -> int:
        """etcd preallocates its log, so this counts one value for each entry."""
        return int(self._status()["raftIndex"]) * value_bytes

    def count(self) -> int:
        keys = {"key": encode(b"load-"), "range_end": encode(b"load."), "count_only": True}
        answer = self.http.post(self.members[0].address, "/v3/kv/range", serializable=True, **keys)
        return int(answer.get("count", 0))

    def _status(self):
        return self.http.post(self.members[0].address, "/v3/maintenance/status")


Pair = RatoonPair | EtcdPair


class Client:
    """Puts values over HTTP/1.1. It repeats a put that fails, or that takes too long."""

    def __init__(self, pair: Pair, is_other: bool) -> None:
        self.pair = pair
        self.is_other = is_other
        self.idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        self.acknowledged = 0

    async def put(self, key: str, value: bytes, seconds: float) -> None:
        head, body = self.pair.put_request(key, value, self.is_other)
        request = f"{head}\r\nHost: bench\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for failures in itertools.count():
                    if await self._attempt(request):
                        self.acknowledged += 1
                        return
                    await asyncio.sleep(min(0.05 * 2**failures, 2))

    async def _attempt(self, request: bytes) -> bool:
        with suppress(OSError, EOFError), ExitStack() as unless_reusable:
            async with asyncio.timeout(ATTEMPT_SECONDS):
                address = self.pair.members[0].address, self.pair.port
                reader, writer = self.idle.pop() if self.idle else await asyncio.open_connection(*address)
                unless_reusable.callback(writer.transport.abort)
                writer.write(request)
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                if length := re.search(rb"content-length: (\d+)", head):
                    await reader.readexactly(int(length[1]))
                    unless_reusable.pop_all()
                    self.idle.append((reader, writer))
                return head.startswith(b"http/1.1 200")
        return False


async def offer_puts(pair: Pair, cell: Cell) -> None:
    """An open loop: puts are due at a fixed rate, whether or not earlier ones have completed."""
    client = Client(pair, is_other=False)
    in_flight: set[asyncio.Task] = set()
    began = time.monotonic()
    for number in range(round(cell.seconds / cell.pause_seconds)):
        if (wait := began + number * cell.pause_seconds - time.monotonic()) > 0:
            await asyncio.sleep(max(wait, 0.005))
        if len(in_flight) < PUTS_IN_FLIGHT_MAX:
            put = client.put(f"load-{number}", os.urandom(cell.value_bytes), PUT_SECONDS)
            in_flight.add(task := asyncio.create_task(put))
            task.add_done_callback(in_flight.discard)

    await asyncio.sleep(began + cell.seconds - time.monotonic())
    for task in list(in_flight):
        task.cancel()


def offer_imports(pair: RatoonPair, cell: Cell) -> int:
    """Starts imports at a fixed rate, and waits for them. Returns the number of their records."""
    records = round(IMPORT_SECONDS * cell.link_bytes_per_second / cell.value_bytes)
    path = pair.directory / "records.jsonl"
    with path.open("w") as lines:
        for number in range(records):
            value = encode(os.urandom(cell.value_bytes))
            lines.write(f'{{"key":"{number:09}","value_base64":"{value}"}}\n')

    imports: list[Future] = []
    began = time.monotonic()
    with ThreadPoolExecutor(IMPORTS_IN_FLIGHT_MAX) as pool:
        for number in range(round(cell.seconds * cell.load / IMPORT_SECONDS)):
            time.sleep(max(0, began + number * IMPORT_SECONDS / cell.load - time.monotonic()))
            if sum(not running.done() for running in imports) < IMPORTS_IN_FLIGHT_MAX:
                imports.append(pool.submit(pair.call, f"import {path} default/c{number} --create --format jsonl"))
        time.sleep(max(0, began + cell.seconds - time.monotonic()))

    for ended in imports:
        ended.result()
    return records * len(imports)


class OtherClient:
    """Puts a small value twice a second."""

    def __init__(self, pair: Pair) -> None:
        self.client = Client(pair, is_other=True)
        self.puts: list[tuple[float, float]] = []
        """When each put began, and how long it took."""

    async def run(self) -> None:
        for number in itertools.count():
            began = time.monotonic()
            await self.client.put(f"other-{number}", b"small", RECOVERY_SECONDS_MAX)
            self.puts.append((began, time.monotonic() - began))
            await asyncio.sleep(0.5)

    async def normal_after(self, end: float) -> float:
        """Waits until the cluster is back to normal, and returns since when it is."""
        while time.monotonic() < end + RECOVERY_SECONDS_MAX:
            last = [(began, took) for began, took in self.puts[-3:] if began >= end and took <= NORMAL_SECONDS]
            if len(last) == 3:
                return last[0][0]
            await asyncio.sleep(0.1)
        raise Failure(f"not back to normal {RECOVERY_SECONDS_MAX} s after the load")


async def measure(pair: Pair, cell: Cell) -> list[str]:
    term, log_bytes = pair.term(), pair.log_bytes(cell.value_bytes)
    other = OtherClient(pair)
    probing = asyncio.create_task(other.run())

    began = time.monotonic()
    imported = 0
    if cell.workload == "import":
        imported = await asyncio.to_thread(offer_imports, pair, cell)
    else:
        await offer_puts(pair, cell)
    ended = time.monotonic()
    normal = await other.normal_after(ended)
    probing.cancel()

    payload = (imported + retry(pair.count)) * cell.value_bytes
    appended = pair.log_bytes(cell.value_bytes) - log_bytes
    if isinstance(pair, EtcdPair):
        appended -= other.client.acknowledged * cell.value_bytes
    return [
        f"{payload / (normal - began) / cell.link_bytes_per_second:.2f}",
        f"{appended / payload:.2f}" if payload else "no put",
        f"{max(took for _, took in other.puts):.1f} s",
        f"{normal - ended:.0f} s",
        str(pair.term() - term),
    ]


def put_large_value(pair: RatoonPair) -> str:
    # `put` would store this much as a file, whose content bypasses the Raft log.
    path = pair.directory / "values"
    path.mkdir(exist_ok=True)
    (path / "large").write_bytes(os.urandom(LARGE_PUT_BYTES))
    term, log_bytes, began = pair.term(), pair.log_bytes(0), time.monotonic()
    pair.call(f"import {path} {COLLECTION} --values --non-atomic --timeout 10m")

    took = time.monotonic() - began
    growth = (pair.log_bytes(0) - log_bytes) / LARGE_PUT_BYTES
    return f"took {took:.1f} s; log / payload {growth:.2f}; {pair.term() - term} elections"


def start(system: type[Pair], program: Path, mbit_per_second: float, cleanup: ExitStack) -> Pair:
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    network = Network(directory, "cubic", cleanup)
    pair = system(program, network)
    pair.start_voters()
    network.link.set_shape(Shape(mbit_per_second, ROUND_TRIP_MS))
    return pair


def print_row(*columns: object) -> None:
    print("|", " | ".join(map(str, columns)), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="slow_quorum", description=__doc__)
    parser.add_argument("--ratoon", type=Path, required=True, metavar="PATH")
    parser.add_argument("--etcd", type=Path, metavar="PATH", help="measure etcd, too")
    parser.add_argument("--mbit-per-second", type=float, nargs="+", default=[0.256, 2, 20])
    parser.add_argument("--loads", type=float, nargs="*", default=[0.5, 2, 10], help="multiples of the link's rate")
    parser.add_argument("--workloads", nargs="+", choices=VALUE_BYTES, default=list(VALUE_BYTES))
    options = parser.parse_args()
    os.environ["PATH"] += ":/usr/sbin"
    isolate()

    systems = {RatoonPair: options.ratoon} | ({EtcdPair: options.etcd} if options.etcd else {})
    print(*(run(program, "--version").splitlines()[0] for program in systems.values()), sep="; ")
    print_row("Mbit/s", "values", "load", "store", "goodput", "log / payload", "other put", "normal after", "elections")
    for mbit_per_second in options.mbit_per_second:
        for workload, load, system in itertools.product(options.workloads, options.loads, systems):
            if workload == "import" and system is EtcdPair:
                continue
            with ExitStack() as cleanup:
                pair = start(system, systems[system].absolute(), mbit_per_second, cleanup)
                try:
                    figures = asyncio.run(measure(pair, Cell(mbit_per_second, load, workload)))
                except Failure as failure:
                    figures = [f"FAILED: {failure}"]
            print_row(mbit_per_second, workload, load, system.name, *figures)

    for mbit_per_second in options.mbit_per_second if "400KiB" in options.workloads else []:
        with ExitStack() as cleanup:
            result = put_large_value(start(RatoonPair, options.ratoon.absolute(), mbit_per_second, cleanup))
        print(f"a put of 4 MB at {mbit_per_second} Mbit/s {result}", flush=True)


if __name__ == "__main__":
    main()
