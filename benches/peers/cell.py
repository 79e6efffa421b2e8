"""One measurement: a new cluster of one system, one scenario, one link."""

import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from link import Shape
from network import Network
from support import Failure, retry, wait_until
from system import VALUE_BYTES, System

SCENARIOS = ["join", "return"]
CHANGED_SHARE = 0.01
WRITERS = 8
POLL_SECONDS = 0.1
RESTART_SECONDS = 1
"""From the exit of the receiver's process until its next start, as under a service manager."""


@dataclass(frozen=True)
class Settings:
    megabytes: float
    mbit_per_second: float
    round_trip_ms: float
    loss_percent: float
    up_seconds: float
    down_seconds: float
    limit_seconds: float


@dataclass(frozen=True)
class Conditions:
    """What the link and the machines do during the transfer."""

    congestion_control: str = "bbr"
    has_loss: bool = False
    fault: Callable[["Cell"], None] | None = None


@dataclass(frozen=True)
class Result:
    seconds: float | None
    """None: it did not finish within the limit."""
    bytes_to_receiver: int
    bytes_from_receiver: int
    receiver_restarts: int


class Cell:
    def __init__(self, system: System, network: Network, settings: Settings) -> None:
        self.system = system
        self.network = network
        self.settings = settings
        self.records: dict[str, bytes] = {}
        self.last_key = ""
        self.ended = threading.Event()
        self.restarts = 0
        self.bytes_before = 0
        self.bytes_before_by_member = dict.fromkeys(network.members, 0)

    def run(self, scenario: str, conditions: Conditions, clean_bytes: int) -> Result:
        """`clean_bytes` is what this system sent on the clean link. It times the fault."""
        start_receiver = self.prepare_join() if scenario == "join" else self.prepare_return()
        self.network.receiver.log.write_text("")
        result = self.measure(start_receiver, conditions, clean_bytes)
        if conditions.has_loss and self.network.link.lost_packets() == 0:
            raise Failure("the link lost no packet")
        if result.seconds is not None:
            self.verify()
        return result

    def prepare_join(self) -> Callable[[], None]:
        self.system.start_members()
        self.fill()
        self.system.compact_log()
        self.system.admit_receiver()
        return self.system.start_receiver

    def prepare_return(self) -> Callable[[], None]:
        """The receiver is there from the beginning, like the members of an ordinary cluster."""
        self.system.start_members()
        self.write([key_of(0)])
        self.system.admit_receiver()
        self.system.start_receiver()
        with self.tending():
            wait_until("the receiver has joined", self.receiver_has_data)
        self.fill()
        wait_until("the receiver has all records", self.receiver_has_data)
        self.network.receiver.stop()
        changes = max(1, round(len(self.records) * CHANGED_SHARE))
        self.write(random.sample(list(self.records), changes))
        self.system.compact_log()
        return self.system.restart_receiver

    def fill(self) -> None:
        records = max(1, round(self.settings.megabytes * 1e6 / VALUE_BYTES))
        self.write([key_of(number) for number in range(records)])

    def write(self, keys: list[str]) -> None:
        """Writes the last key alone, so that a node that has it has all the others."""

        def put(key: str) -> None:
            self.records[key] = self.system.new_value()
            retry(lambda: self.system.put(key, self.records[key]))

        *others, self.last_key = keys
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(put, others))
        put(self.last_key)

    def measure(
        self, start_receiver: Callable[[], None], conditions: Conditions, clean_bytes: int
    ) -> Result:
        network = self.network
        settings = self.settings
        loss = settings.loss_percent / 100 if conditions.has_loss else 0
        network.link.set_shape(Shape(settings.mbit_per_second, round(settings.round_trip_ms), loss))
        self.bytes_before = network.bytes_to_receiver()
        self.bytes_before_by_member = {m: network.bytes_from(m) for m in network.members}
        bytes_back_before = network.bytes_from_receiver()
        with ThreadPoolExecutor(1) as pool:
            injection = pool.submit(self.inject, conditions.fault, clean_bytes // 2)
            try:
                began = time.monotonic()
                start_receiver()
                with self.tending():
                    seconds = self.wait_for_data(began)
                    bytes_back = network.bytes_from_receiver() - bytes_back_before
                    result = Result(seconds, self.sent_bytes(), bytes_back, self.restarts)
            finally:
                self.ended.set()
        if conditions.fault:
            check_hit(injection.result(), clean_bytes, result)
        return result

    def wait_for_data(self, began: float) -> float | None:
        """Returns the seconds since `began`, or None at the limit."""
        while time.monotonic() - began < self.settings.limit_seconds:
            if self.receiver_has_data():
                return time.monotonic() - began
            time.sleep(POLL_SECONDS)
        return None

    def receiver_has_data(self) -> bool:
        try:
            return self.system.receiver_has(self.last_key, self.records[self.last_key])
        except Failure:
            # A node that is starting or catching up may refuse to respond.
            return False

    @contextmanager
    def tending(self) -> Iterator[None]:
        """Plays the receiver's operator. It has a thread because its requests wait for the link."""
        done = threading.Event()
        self.restarts = 0

        def tend() -> None:
            while not done.wait(POLL_SECONDS):
                if self.network.receiver.has_exited() and not done.wait(RESTART_SECONDS):
                    self.system.restart_receiver()
                    self.restarts += 1
                with suppress(Failure):
                    self.system.tend_receiver()

        thread = threading.Thread(target=tend, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def verify(self) -> None:
        """Reads every record from the receiver, with the link cut so that nobody can help it."""
        self.system.prepare_reads()
        self.network.link.set_cut(True)
        self.network.reset_tcp()
        for key, value in self.records.items():
            if retry(partial(self.system.get_from_receiver, key)) != value:
                raise Failure(f"the receiver has a wrong value for {key}")
        if self.system.snapshot_message not in self.network.receiver.log.read_text():
            raise Failure("the receiver needed no snapshot, so the log was not compacted")

    def sent_bytes(self) -> int:
        return self.network.bytes_to_receiver() - self.bytes_before

    def inject(self, fault: Callable[["Cell"], None] | None, after_bytes: int) -> int | None:
        """Returns the bytes that had been sent when the fault began, or None if it never did."""
        while fault and not self.ended.wait(0.005):
            sent_bytes = self.sent_bytes()
            if sent_bytes >= after_bytes:
                fault(self)
                return sent_bytes
        return None

    def cut_repeatedly(self, resets_tcp: bool) -> None:
        """The pauses vary, because a retry timer can lock onto a fixed period and hit every cut."""
        same_for_all_systems = random.Random(0)
        while not self.ended.is_set():
            self.network.link.set_cut(True)
            cut_ends = time.monotonic() + self.settings.down_seconds
            if resets_tcp:
                self.network.reset_tcp()
            self.ended.wait(cut_ends - time.monotonic())
            self.network.link.set_cut(False)
            self.ended.wait(self.settings.up_seconds * same_for_all_systems.uniform(0.5, 1.5))

    def kill_receiver(self) -> None:
        """`tending` starts it again."""
        self.network.receiver.kill()

    def kill_source(self) -> None:
        before = self.bytes_before_by_member
        source = max(before, key=lambda member: self.network.bytes_from(member) - before[member])
        self.network.power_off(source)


def key_of(number: int) -> str:
    return f"key{number:08}"


def check_hit(bytes_at_fault: int | None, clean_bytes: int, result: Result) -> None:
    """A fault that comes when the transfer is all but over would look like perfect recovery."""
    total_bytes = min(clean_bytes, result.bytes_to_receiver) if result.seconds else clean_bytes
    if bytes_at_fault is None or bytes_at_fault > 0.75 * total_bytes:
        raise Failure(f"the fault missed the transfer of {result.bytes_to_receiver / 1e6:.2f} MB")


LINKS = {
    "clean": Conditions(),
    "loss-cubic": Conditions(congestion_control="cubic", has_loss=True),
    "loss-bbr": Conditions(has_loss=True),
    "cuts-silent": Conditions(fault=lambda cell: cell.cut_repeatedly(resets_tcp=False)),
    "cuts-reset": Conditions(fault=lambda cell: cell.cut_repeatedly(resets_tcp=True)),
    "kill-receiver": Conditions(fault=Cell.kill_receiver),
    "kill-source": Conditions(fault=Cell.kill_source),
}
