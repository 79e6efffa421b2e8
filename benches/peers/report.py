"""The results, as a table and as JSON. Neither judges them."""

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

from cell import Result, Settings
from support import Failure

Row = tuple[str, str]
"""A scenario and a link."""


@dataclass
class Report:
    settings: Settings
    systems: dict[str, dict[str, str]]
    """The version and the settings of each."""
    rows: dict[Row, dict[str, Result | Failure]] = field(default_factory=dict)
    load_average_max: float = 0.0

    def add(self, row: Row, system: str, outcome: Result | Failure) -> None:
        self.rows.setdefault(row, {})[system] = outcome
        self.load_average_max = max(self.load_average_max, os.getloadavg()[0])

    def failures(self) -> list[str]:
        return [
            f"{scenario}, {link}, {system}: {outcome}"
            for (scenario, link), outcomes in self.rows.items()
            for system, outcome in outcomes.items()
            if isinstance(outcome, Failure)
        ]

    def describe(self, outcome: Result | Failure | None) -> str:
        if outcome is None:
            return ""
        if isinstance(outcome, Failure):
            return "FAILED"
        megabytes = f"{outcome.bytes_to_receiver / 1e6:.2f} MB"
        if outcome.seconds is None:
            return f"did not finish in {self.settings.limit_seconds:g} s, {megabytes}"
        return f"{outcome.seconds:.1f} s, {megabytes}"

    def print(self) -> None:
        for name, system in self.systems.items():
            print(f"{name}: {system['version']}\n  {system['settings']}")
        s = self.settings
        print(
            f"\n{s.megabytes:g} MB over {s.mbit_per_second:g} Mbit/s and {s.round_trip_ms:g} ms; "
            f"loss: {s.loss_percent:g}%; "
            f"cuts: {s.down_seconds:g} s down, about {s.up_seconds:g} s up"
        )
        print(f"load average: up to {self.load_average_max:.1f}")
        if self.load_average_max > (os.cpu_count() or 1) / 4:
            print("warning: the machine was busy; compare the bytes, but do not quote the seconds")
        print("\nTime until the receiver has the data, and bytes sent to it:\n")
        lines = [["scenario", "link", *self.systems]]
        for row, outcomes in self.rows.items():
            lines.append([*row, *(self.describe(outcomes.get(name)) for name in self.systems)])
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        lines.insert(1, ["-" * width for width in widths])
        for line in lines:
            print("|", " | ".join(map(str.ljust, line, widths)), "|")
        for failure in self.failures():
            print(f"\nFAILED: {failure}")

    def write_json(self, path: Path) -> None:
        cells = [
            {"scenario": scenario, "link": link, "system": system}
            | ({"failure": str(outcome)} if isinstance(outcome, Failure) else asdict(outcome))
            for (scenario, link), outcomes in self.rows.items()
            for system, outcome in outcomes.items()
        ]
        document = {
            "settings": asdict(self.settings),
            "systems": self.systems,
            "load_average_max": self.load_average_max,
            "cells": cells,
        }
        path.write_text(json.dumps({"peers": document}, indent=2) + "\n")
