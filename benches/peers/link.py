"""Controls the emulated link between the devices `near` and `far`; see benches/link.rs."""

import json
import os
import subprocess
from dataclasses import asdict, dataclass


@dataclass(frozen=True)
class Shape:
    """The same in both directions, with a queue of one round trip. The default is a perfect link."""

    mbit_per_second: float = 0
    round_trip_ms: int = 0
    loss: float = 0


class Link:
    def __init__(self) -> None:
        program = os.environ["LINK_EMULATOR"]
        self._process = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._state = asdict(Shape()) | {"is_cut": False}
        # The devices exist once the program answers.
        self._change()

    def close(self) -> None:
        self._process.communicate()

    def set_shape(self, shape: Shape) -> None:
        self._change(**asdict(shape))

    def set_cut(self, is_cut: bool) -> None:
        self._change(is_cut=is_cut)

    def lost_packets(self) -> int:
        """Counts only random losses, not those of a full queue or a cut."""
        return self._change()

    def _change(self, **changes: object) -> int:
        self._state |= changes
        print(json.dumps(self._state), file=self._process.stdin, flush=True)
        return int(self._process.stdout.readline())
