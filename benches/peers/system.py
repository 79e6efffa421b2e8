"""What a cell needs from each system."""

import os
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

from network import Network
from support import retry

VALUE_BYTES = 10_000


class System(ABC):
    """A cluster of three members, and a fourth node behind the link: the receiver.

    Any method may raise `Failure`.
    """

    name: ClassVar[str]
    binary: ClassVar[str]
    how_to_get: ClassVar[str]
    settings: ClassVar[str]
    """What differs from the defaults. It is printed with the results."""
    snapshot_message: ClassVar[str]
    """The receiver logs this if the log did not suffice to catch up."""

    def __init__(self, program: Path, network: Network) -> None:
        self.program = program
        self.directory = network.directory
        self.members = network.members
        self.receiver = network.receiver

    @abstractmethod
    def start_members(self) -> None:
        """Returns when all three are voters."""

    @abstractmethod
    def put(self, key: str, value: bytes) -> None:
        """Is called from several threads."""

    @abstractmethod
    def compact_log(self) -> None:
        """Makes all members drop the entries that have been written so far."""

    @abstractmethod
    def admit_receiver(self) -> None:
        """Prepares the join as far as possible without its server. The clock starts afterwards."""

    @abstractmethod
    def start_receiver(self) -> None:
        """Starts the server for the first time, and does not wait for it."""

    def restart_receiver(self) -> None:
        """Starts the server again, after it was stopped or killed."""
        self.receiver.restart()

    def tend_receiver(self) -> None:
        """Does what an operator must do after a start. Is called until the data has arrived."""

    def receiver_has(self, key: str, value: bytes) -> bool:
        """Whether the receiver has applied this write, the last one. Must not use the link."""
        return self.get_from_receiver(key) == value

    def prepare_reads(self) -> None:
        """Is called after the clock has stopped, before all records are read."""

    @abstractmethod
    def get_from_receiver(self, key: str) -> bytes:
        """Reads the receiver's own copy."""

    def new_value(self) -> bytes:
        """Random, so that no system gains by compression."""
        return os.urandom(VALUE_BYTES)

    def write_filler(self, entries: int) -> None:
        """Lengthens the log, for systems that compact it after a number of entries."""
        for _ in range(entries):
            retry(lambda: self.put("filler", b"x"))
