"""Measures how a node joins and rejoins over bad network links, in ratoon, etcd, NATS and Vault.

docs/benchmarks.md explains the method. Needs root or user namespaces.
"""

import argparse
import os
import shutil
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import fields
from itertools import product
from pathlib import Path

from cell import LINKS, SCENARIOS, Cell, Result, Settings
from etcd import Etcd
from isolation import isolate
from nats import Nats
from network import Network
from ratoon import Ratoon
from report import Report, Row
from support import Failure, run
from system import System
from vault import Vault

SYSTEMS: dict[str, type[System]] = {system.name: system for system in (Ratoon, Etcd, Nats, Vault)}
PACKAGES_BY_TOOL = {
    "ip": "iproute2",
    "ss": "iproute2",
    "unshare": "util-linux",
    "setpriv": "util-linux",
    "curl": "curl",
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="peers", description=__doc__)

    def selection(flag: str, choices: list[str]) -> None:
        def parse(text: str) -> list[str]:
            names = text.split(",")
            if not set(names) <= set(choices):
                raise argparse.ArgumentTypeError(f"choose from {','.join(choices)}")
            return [name for name in choices if name in names]

        text = f"some of {', '.join(choices)} (default: all)"
        parser.add_argument(flag, type=parse, default=choices, metavar="A,B", help=text)

    def number(flag: str, default: float, text: str) -> None:
        text += f" (default: {default})"
        parser.add_argument(flag, type=float, default=default, metavar="N", help=text)

    selection("--systems", list(SYSTEMS))
    selection("--scenarios", SCENARIOS)
    selection("--links", list(LINKS))
    number("--megabytes", 40, "size of all values")
    number("--mbit-per-second", 20, "bandwidth of the link")
    number("--round-trip-ms", 50, "round-trip time of the link")
    number("--loss-percent", 5, "packet loss in each direction, on the links with loss")
    number("--down-seconds", 8, "length of a cut")
    number("--up-seconds", 8, "mean time between two cuts; it varies by half")
    # Vault notices a dead source only by TCP keepalive, which takes Go 150 s.
    number("--limit-seconds", 200, "a receiver that takes longer did not finish")
    for name, system in SYSTEMS.items():
        text = f"(default: {system.binary} on the PATH)"
        parser.add_argument(f"--{name}", default=system.binary, metavar="PATH", help=text)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results there")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the servers' logs there")
    options = parser.parse_args()
    # Faults are timed by the result on the clean link.
    if "clean" not in options.links and any(LINKS[link].fault for link in options.links):
        options.links.insert(0, "clean")
    return options


def find_programs(options: argparse.Namespace) -> dict[str, Path]:
    """Names everything that is missing at once, before anything is measured."""
    os.environ["PATH"] += ":/usr/sbin"
    problems = [
        f"error: `{tool}` is missing\nhint: install {package}"
        for tool, package in PACKAGES_BY_TOOL.items()
        if not shutil.which(tool)
    ]
    programs = {}
    for name in options.systems:
        program = getattr(options, name)
        if path := shutil.which(program):
            programs[name] = Path(path).absolute()
        else:
            problems.append(
                f"error: {name} is missing: there is no executable `{program}`\n"
                f"hint: {SYSTEMS[name].how_to_get}\n"
                f"hint: then pass --{name} PATH; or leave it out with --systems"
            )
    if problems:
        sys.exit("\n".join(problems))
    return programs


def measure(name: str, program: Path, row: Row, report: Report, logs: Path | None) -> Result:
    scenario, link = row
    conditions = LINKS[link]
    clean_bytes = 0
    if conditions.fault:
        clean = report.rows[scenario, "clean"][name]
        if isinstance(clean, Failure) or clean.seconds is None:
            raise Failure("the fault cannot be timed without a result on the clean link")
        clean_bytes = clean.bytes_to_receiver
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        if logs:
            cleanup.callback(copy_logs, directory, logs / f"{scenario}-{link}-{name}")
        network = Network(directory, conditions.congestion_control, cleanup)
        cell = Cell(SYSTEMS[name](program, network), network, report.settings)
        return cell.run(scenario, conditions, clean_bytes)


def copy_logs(source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for log in source.glob("*.log"):
        shutil.copy(log, target)


def main() -> int:
    options = parse_options()
    programs = find_programs(options)
    isolate()
    settings = Settings(**{field.name: getattr(options, field.name) for field in fields(Settings)})
    systems = {
        name: {
            "version": run(path, "--version").splitlines()[0],
            "settings": SYSTEMS[name].settings,
        }
        for name, path in programs.items()
    }
    report = Report(settings, systems)
    try:
        for row, name in product(product(options.scenarios, options.links), programs):
            outcome: Result | Failure
            try:
                outcome = measure(name, programs[name], row, report, options.logs)
                progress = report.describe(outcome)
            except Failure as failure:
                outcome = failure
                progress = f"FAILED: {failure}"
            report.add(row, name, outcome)
            print(f"{', '.join(row)}, {name}: {progress}", file=sys.stderr)
    except KeyboardInterrupt:
        return 130
    finally:
        # An interrupted run keeps the cells that it has finished.
        report.print()
        if options.json:
            report.write_json(options.json)
    return 1 if report.failures() else 0


if __name__ == "__main__":
    sys.exit(main())
