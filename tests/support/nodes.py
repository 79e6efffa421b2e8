"""Runs real nodes. Each has a loopback address of its own, so that all can use the same ports."""

from __future__ import annotations

import contextlib
import copy
import http.client
import itertools
import json
import os
import random
import re
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from relay import Link, TcpRelay, UdpRelay

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = os.path.abspath(os.environ["RATOON_PROGRAM"])
DEADLINE_SECONDS = int(os.environ.get("DEADLINE_SECONDS", 180))
"""Timeout; only a failing test waits this long."""
MIB = 1 << 20
DAY_SECONDS = 24 * 3600

# All are below the ports that the system gives to outgoing connections.
PORTS = {"raft": 24400, "bulk": 24401, "api": 24402, "http": 24403}
RELAY_PORTS = {"raft": 24410, "bulk": 24411, "api": 24412}
CLAIM_PORT, S3_PORT, PROMETHEUS_PORT = 24420, 24421, 24422

SETTINGS = {"raft.election_ticks": 60}
"""A busy machine must not cause elections."""

COLLECTION = "prod/items"


def wait_for(what: str, probe: Callable[[], T | None]) -> T:
    """Polls until the probe returns something true. A failed assertion or connection counts as not yet."""
    deadline, pause_seconds, failure = time.monotonic() + DEADLINE_SECONDS, 0.1, None
    while time.monotonic() < deadline:
        try:
            if found := probe():
                return found
        except (AssertionError, OSError, http.client.HTTPException) as error:
            failure = error
        time.sleep(pause_seconds)
        pause_seconds = min(2 * pause_seconds, 1)
    raise AssertionError(f"timed out waiting for {what}") from failure


@contextlib.contextmanager
def repeating(action: Callable[[], object], pause_seconds: float) -> Iterator[None]:
    """Repeats an action in the background. It may fail, because the cluster has faults."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(pause_seconds):
            with contextlib.suppress(AssertionError, OSError, http.client.HTTPException):
                action()

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def call(address: str, request: str, body: bytes | None = None, token: str = "") -> str:
    """`request` is like ``GET /metrics``. It must succeed."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request(*request.split(" "), body, {"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        text = response.read().decode()
    assert response.status < 300, f"{request}: {response.status} {text}"
    return text


@contextlib.contextmanager
def unusable(directory: Path) -> Iterator[None]:
    """Puts a file in the place of a directory. Permissions would not stop root."""
    away = directory.rename(directory.with_suffix(".away"))
    directory.touch()
    yield
    directory.unlink()
    away.rename(directory)


def build_faults(directory: Path) -> Path:
    library, source = directory / "faults.so", Path(__file__).with_name("faults.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-pthread", "-o", library, source, "-ldl"], check=True)
    return library


class Faults:
    """Controls faults.c in the processes that have this environment."""

    def __init__(self, directory: Path, library: Path):
        directory.mkdir()
        self.directory = directory
        self.environment = {"LD_PRELOAD": str(library), "FAULTS_DIRECTORY": str(directory)}

    def set(self, **faults: int) -> None:
        for name, value in faults.items():
            (self.directory / "new").write_text(str(value))
            (self.directory / "new").replace(self.directory / name)


class Lab:
    """The directory, the addresses and the processes of one test."""

    def __init__(self, directory: Path, library: Path):
        self.directory, self.library = directory, library
        self.cleanup = contextlib.ExitStack()
        self.clusters: list[Cluster] = []
        self.environment: dict[str, str] = {}
        """For all nodes and commands."""
        self.begun_codes: set[str] = set()
        self.proved_codes: set[str] = set()
        self.measurements: list[str] = []

    def new_host(self) -> str:
        """A loopback address that no other test uses, not even one of another run."""
        claim = self.cleanup.enter_context(socket.socket())
        while True:
            host = "127.{}.{}.{}".format(*(random.randint(1, 254) for _ in range(3)))
            with contextlib.suppress(OSError):
                claim.bind((host, CLAIM_PORT))
                return host

    def spawn(self, line: list, log: Path, environment: dict[str, str] | None = None) -> subprocess.Popen:
        with log.open("a") as output:
            environment = {"PATH": os.environ["PATH"]} | self.environment | (environment or {})
            process = subprocess.Popen(line, env=environment, stdout=output, stderr=output)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def cluster(self, nodes: int = 1, name: str = "main", **options: Any) -> Cluster:
        """A running cluster with the empty COLLECTION. The options are those of Cluster."""
        cluster = Cluster(self, name, **options)
        self.clusters.append(cluster)
        for _ in range(nodes):
            cluster.add_voter()
        cluster.ok("namespace create prod")
        cluster.ok(f"collection create {COLLECTION}")
        return cluster

    def centre_and_site(self) -> tuple[Cluster, Cluster, TcpRelay]:
        """The site has the remote `centre`, and reaches it through the relay."""
        centre, site = self.cluster(name="centre"), self.cluster(name="site")
        return centre, site, site.connect_to(centre)


class Cluster:
    """With `relayed`, nodes reach each other through relays. With `disk_bytes`, each has a disk of
    this size. `program` runs the commands, and is the first binary of each new node."""

    def __init__(
        self,
        lab: Lab,
        name: str,
        settings: dict | None = None,
        relayed: bool = False,
        disk_bytes: int = 0,
        program: str = PROGRAM,
        has_s3: bool = False,
    ):
        self.has_s3 = has_s3
        self.lab, self.name, self.relayed, self.disk_bytes = lab, name, relayed, disk_bytes
        self.settings = SETTINGS | (settings or {})
        self.directory = lab.directory / name
        self.directory.mkdir()
        self.nodes: list[Node] = []
        self.links: dict[str, dict[str, Link]] = {"raft": {}, "bulk": {}}
        self.token = ""
        self.numbers = itertools.count()
        self.program = program
        self.environment: dict[str, str] = {}
        self.clock_seconds = 0

    def shift_clock(self, seconds: int) -> None:
        """Applies to all later commands and new nodes."""
        faults = Faults(self.directory / "commands.faults", self.lab.library)
        faults.set(clock_seconds=seconds)
        self.environment, self.clock_seconds = faults.environment, seconds

    def using(self, program: str) -> Cluster:
        """The same cluster, for commands of another binary."""
        other = copy.copy(self)
        other.program = program
        return other

    def run(self, command: str, *arguments: object) -> subprocess.CompletedProcess:
        """Runs ratoon as the administrator. `command` is split at spaces."""
        line = self._line(command, arguments)
        environment = self.lab.environment | self.environment
        return subprocess.run(line, env=environment, cwd=self.directory, capture_output=True, text=True, timeout=DEADLINE_SECONDS)

    def begin(self, command: str, *arguments: object) -> subprocess.Popen:
        """Does not wait for the command to exit."""
        return self.lab.spawn(self._line(command, arguments), self.directory / "commands.log", self.environment)

    def _line(self, command: str, arguments: tuple) -> list[str]:
        return [self.program, f"--config-dir={self.directory}/config", *command.split(), *map(str, arguments)]

    def ok(self, command: str, *arguments: object) -> str:
        done = self.run(command, *arguments)
        assert done.returncode == 0, done
        return done.stdout

    def json(self, command: str, *arguments: object) -> Any:
        return json.loads(self.ok(f"--json {command}", *arguments))

    def new_token(self, client: str) -> str:
        return self.json(f"client token create {client} --ttl 300d")["token"]

    def new_node(self) -> Node:
        """A node that has not joined yet."""
        self.nodes.append(Node(self, len(self.nodes) + 1))
        return self.nodes[-1]

    def add_voter(self) -> Node:
        node = self.new_node()
        node.enrol()
        node.start()
        self.token = self.token or self.new_token("admin")
        node.wait_until_voter()
        return node

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.process and node.process.poll() is None]

    def leader(self) -> Node:
        def find() -> Node | None:
            return next((node for node in self.running() if node.metric("ratoon_raft_is_leader")), None)

        return wait_for("a leader", find)

    def followers(self) -> list[Node]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def try_put(self, key: str, value: bytes = b"1") -> str:
        running = self.running()
        assert running, "no node runs"
        return running[0].call(f"PUT /v1/records/{COLLECTION}/{key}", value)

    def put(self, value: bytes = b"1", query: str = "") -> None:
        """Writes a new record, and retries after a failure."""
        key = f"key-{next(self.numbers)}"
        wait_for("a put", lambda: self.try_put(key + query, value))

    def put_file(self, size: int, key: str = "file") -> None:
        content = self.directory / "content"
        content.write_bytes(random.randbytes(size))
        self.ok(f"file put {COLLECTION} {key} --timeout {DEADLINE_SECONDS}s", content)

    def writing(self, pause_seconds: float = 0.2) -> contextlib.AbstractContextManager:
        return repeating(lambda: self.try_put(f"key-{next(self.numbers)}"), pause_seconds)

    def schedule_backups(self) -> Path:
        """Returns the directory of the store."""
        store = self.directory / "store"
        store.mkdir()
        self.ok("backup key backup.key")
        self.ok("backup schedule --key-file backup.key", store)
        return store

    def wait_for_report_of_mirror(self) -> None:
        wait_for("a mirror to report", lambda: "ratoon_remote_mirror_lag_seconds{" in self.nodes[0].call("GET /metrics"))

    def connect_to(self, remote: Cluster) -> TcpRelay:
        """Adds a remote under its name. There, this cluster is a client under its own name."""
        profile = remote.directory / f"{self.name}.toml"
        relay = TcpRelay((self.lab.new_host(), RELAY_PORTS["api"]), (remote.nodes[0].host, PORTS["api"]))
        remote.ok(f"client create {self.name} --grant admin --output", profile)
        self.ok(f"remote add {remote.name} --at {relay.address}", profile)
        return relay


class Node:
    def __init__(self, cluster: Cluster, number: int):
        self.cluster, self.id, self.host = cluster, number, cluster.lab.new_host()
        self.api, self.http = (f"{self.host}:{PORTS[port]}" for port in ("api", "http"))
        self.data = cluster.directory / f"node{number}"
        self.log = self.data.with_suffix(".log")
        self.faults = Faults(self.data.with_suffix(".faults"), cluster.lab.library)
        self.faults.set(clock_seconds=cluster.clock_seconds)
        self.program, self.settings = cluster.program, dict(cluster.settings)
        if cluster.has_s3:
            self.settings["s3.listen"] = f"{self.host}:{S3_PORT}"
        self.start_flags: list[str] = []
        self.process: subprocess.Popen | None = None
        self.raft_link = cluster.links["raft"][self.host] = Link()
        self.bulk_link = cluster.links["bulk"][self.host] = Link()

    def flags(self) -> list[str]:
        """Its directory and its addresses."""
        return [f"--data={self.data}", *(f"--listen-{name}={self.host}:{port}" for name, port in PORTS.items())]

    def enrol(self, *more_flags: object) -> None:
        flags = [*self.flags(), *more_flags]
        if self.cluster.relayed:
            for channel, links in self.cluster.links.items():
                UdpRelay((self.host, RELAY_PORTS[channel]), (self.host, PORTS[channel]), links)
                flags.append(f"--advertise-{channel}={self.host}:{RELAY_PORTS[channel]}")
        if self.id == 1:
            flags += [f"--set={name}={value}" for name, value in self.settings.items() if name.startswith("bootstrap.")]
            self.cluster.using(self.program).ok("init", *flags)
        else:
            self.cluster.using(self.program).ok("join", self.cluster.json("token create")["token"], *flags)

    def launch(self, *flags: str) -> None:
        settings = [f"--set={name}={value}" for name, value in self.settings.items()]
        line = [self.program, "start", *(self.start_flags or [f"--data={self.data}"]), *settings, *flags]
        if self.cluster.disk_bytes:
            line = [*self._on_small_disk(), *line]
        self.process = self.cluster.lab.spawn(line, self.log, self.faults.environment)

    def _on_small_disk(self) -> list:
        """Covers the data directory with a copy on a tmpfs, which only the node sees and which goes
        away when it exits."""
        script = f'cd "$0" && mount -t tmpfs -o size={self.cluster.disk_bytes},mode=700 disk "$0" && cp -a . "$0" && exec "$@"'
        # unshare refuses to run with the thread of the library.
        preload = f"LD_PRELOAD={self.cluster.lab.library}"
        return ["env", "-u", "LD_PRELOAD", "unshare", "--map-root-user", "--mount", "sh", "-c", script, self.data, "env", preload]

    def leave_free(self, free_bytes: int) -> None:
        """Resizes a foreign file on the small disk."""
        filler = Path(f"/proc/{self.process.pid}/root{self.data}/filler")
        with filler.open("w") as file:
            disk = os.fstatvfs(file.fileno())
            if (excess := disk.f_bavail * disk.f_frsize - free_bytes) > 0:
                os.posix_fallocate(file.fileno(), 0, excess)

    def start(self) -> None:
        self.launch()
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        wait_for(f"node {self.id} to be ready", lambda: self.metric("ratoon_ready"))

    def wait_until_voter(self) -> None:
        wait_for(f"node {self.id} to vote", lambda: self.metric("ratoon_raft_voters") >= self.id)

    def wait_for_role(self, *roles: str) -> None:
        def has_role() -> bool:
            return any(node["id"] == self.id and node["role"] in roles for node in self.cluster.json("node list")["nodes"])

        wait_for(f"node {self.id} to be one of {roles}", has_role)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(DEADLINE_SECONDS)

    def restart_after(self, seconds: int) -> None:
        """The node sees this time pass while it is off."""
        self.stop()
        self.faults.set(clock_seconds=seconds)
        self.start()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def call(self, request: str, body: bytes | None = None) -> str:
        return call(self.http, request, body, self.cluster.token)

    def metric(self, series: str) -> float:
        return float(re.search(rf"^{series} (\S+)$", call(self.http, "GET /metrics"), re.MULTILINE)[1])

    def conditions(self) -> dict[str, float]:
        """The value of `ratoon_conditions` for every code."""
        series = re.findall(r'^ratoon_conditions\{code="(\w+)".*\} (\S+)$', call(self.http, "GET /metrics"), re.MULTILINE)
        return {code: float(count) for code, count in series}
