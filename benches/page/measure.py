"""Runs the benchmarks of docs/benchmarks.md on one machine and one commit, and writes results.json.

It takes two hours, and needs root. After an interruption, run it again: it keeps what it has measured.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date
from pathlib import Path

RESULTS = Path(__file__).with_name("results.json")
PEERS = {"etcd": "etcd", "NATS": "nats-server", "Vault": "vault", "MinIO": "minio", "rsync": "rsync"}
# Changes to these paths do not affect the results.
NOT_MEASURED = [":!docs", ":!*.md", ":!benches/page"]
SMALL = "--keys 10000 --value-bytes 256"


@dataclass(frozen=True)
class Benchmark:
    name: str
    target: str
    """Of `make`."""
    arguments: str
    """`{json}` is the file for its results. Without that, they are the rows of the tables that it prints."""


ALONE = [
    Benchmark("writes", "bench", "--only ratoon --only 'etcd {peers[etcd]}' --json {json}"),
    Benchmark("small", "bench", SMALL + " --history 3600 --seconds 5 --loads put:64,get:64,ycsb-e:64 --json {json}"),
    Benchmark("garbage", "bench", SMALL + " --garbage-turns 3 --only ratoon --json {json}"),
    Benchmark("s3", "bench BENCH=s3", "--minio {paths[minio]} --json {json}"),
    Benchmark("clones", "bench BENCH=clones", "--json {json}"),
    Benchmark("join", "bench BENCH=join", "--mib 2048 --nodes 1 --json {json}"),
    Benchmark("deltas", "bench-library", "--megabytes 200"),
    Benchmark(
        "bad_links",
        "bench BENCH=bad_links",
        "--links clean,loss-10,satellite,gigabit --transfers snapshot,bbr --json {json}",
    ),
]
# These mostly wait for slow links, or for nothing.
TOGETHER = [
    Benchmark("joins", "bench-peers", "--scenarios join --json {json}"),
    Benchmark("returns", "bench-peers", "--scenarios return --json {json}"),
    Benchmark("sites", "bench-peers BENCH=sites", "--nats {paths[nats-server]}"),
    Benchmark(
        "slow_quorum",
        "bench-peers BENCH=slow_quorum",
        "--etcd {paths[etcd]} --mbit-per-second 0.256 2 --loads 10 --workloads 1KiB 400KiB",
    ),
]


def output_of(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def find_peers() -> dict[str, str]:
    """The path of each program."""
    paths = {program: shutil.which(program) for program in PEERS.values()}
    if missing := [program for program, path in paths.items() if not path]:
        sys.exit(f"error: not on the PATH: {', '.join(missing)}\nhint: docs/benchmarks.md names their versions")
    return paths


def describe_setup() -> dict:
    """Results are only combined if all of this is equal."""
    if output_of("git", "status", "--porcelain", "--", ".", *NOT_MEASURED):
        sys.exit("error: commit your changes first, because the results belong to a commit")

    def version(program: str) -> str:
        return re.search(r"\d+[.-]\d+[.-]\d+", output_of(program, "--version"))[0]

    processor = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return {
        "commit": output_of("git", "log", "-1", "--format=%h", "--", ".", *NOT_MEASURED),
        "processor": processor[1] if processor else os.uname().machine,
        "cores": os.cpu_count(),
        "kernel": os.uname().release,
        "peers": {name: version(program) for name, program in PEERS.items()},
    }


def measure(benchmark: Benchmark, directory: Path, programs: dict[str, dict]) -> object:
    result, raw = (directory / f"{benchmark.name}.{suffix}" for suffix in ("json", "raw"))
    if result.exists():
        return json.loads(result.read_text())

    raw.unlink(missing_ok=True)
    arguments = benchmark.arguments.format(json=raw, **programs)
    print(f"=== make {benchmark.target} ARGS='{arguments}'", flush=True)
    printed = output_of("make", "--silent", *benchmark.target.split(), f"ARGS={arguments}")
    print(printed, flush=True)

    if raw.exists():
        (figures,) = json.loads(raw.read_text()).values()
    else:
        figures = [line[2:-2].split(" | ") for line in printed.splitlines() if line.startswith("| ")]
    result.write_text(json.dumps(figures))
    return figures


def main(target: Path) -> None:
    os.environ["PATH"] += ":/usr/sbin"
    paths = find_peers()
    setup = describe_setup()
    directory = target / "bench-page"
    noted = directory / "setup.json"
    if noted.exists() and json.loads(noted.read_text()) != setup:
        shutil.rmtree(directory)
    directory.mkdir(parents=True, exist_ok=True)
    noted.write_text(json.dumps(setup))

    def run(benchmark: Benchmark) -> tuple[str, object]:
        return benchmark.name, measure(benchmark, directory, {"paths": paths, "peers": setup["peers"]})

    results = {"setup": setup, "date": date.today().isoformat()}
    results |= map(run, ALONE)
    with ThreadPoolExecutor(len(TOGETHER)) as pool:
        results |= pool.map(run, TOGETHER)

    lines = (f"{json.dumps(name)}: {json.dumps(figures)}" for name, figures in results.items())
    RESULTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: measure.py TARGET_DIRECTORY")
    main(Path(sys.argv[1]))
