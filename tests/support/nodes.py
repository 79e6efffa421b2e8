"""Real nodes and relays, which `ratoon dev --manual` runs on request."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import random
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = os.path.abspath(os.environ["RATOON_PROGRAM"])
DEADLINE_SECONDS = int(os.environ.get("DEADLINE_SECONDS", 180))
"""Timeout; only a failing test waits this long."""
MIB = 1 << 20
DAY_SECONDS = 24 * 3600

LONG = bool(os.environ.get("LONG"))
"""Whether the tests run in their long form."""

SETTINGS = {"raft.election_ticks": 60}
"""A busy machine must not cause elections."""

SHORT_TIMEOUTS = {"health.delay_ms_max": 2_000, "listen.idle_ms": 8_000}
"""For tests that wait until a condition is reported, or a connection is closed."""

IDLE_SECONDS = SHORT_TIMEOUTS["listen.idle_ms"] // 1_000

COLLECTION = "prod/items"


def wait_for(what: str, probe: Callable[[], T | None]) -> T:
    """Polls until the probe returns something true. A failed assertion or connection counts as not yet."""
    deadline, pause_seconds, failure = time.monotonic() + DEADLINE_SECONDS, 0.02, None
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


def host_and_port(address: str) -> tuple[str, int]:
    host, port = address.split(":")
    return host, int(port)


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
            if value:
                (self.directory / f"{name}.injected").touch()


def unfired_faults(directory: Path) -> list[Path]:
    """The faults below a directory that were injected, but have never taken effect."""
    injected = [*directory.glob("*/*.injected"), *directory.glob("*/*/*.injected")]
    return [path for path in injected if not path.with_suffix(".fired").exists()]


class Lab:
    """The directory and the processes of one test. They end with its `with` block."""

    def __init__(self, directory: Path, library: Path | None = None):
        self.directory, self.library = directory, library
        self.cleanup = contextlib.ExitStack()
        self.clusters: list[Cluster] = []
        self.environment = {"RATOON_YES": "1"}
        """For all nodes and commands."""
        self.settings = dict(SETTINGS)
        """For the nodes of all later clusters."""
        self.begun_codes: set[str] = set()
        self.proved_codes: set[str] = set()
        self.measurements: list[str] = []
        self._asking = threading.Lock()

    def __enter__(self) -> Lab:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        dev = subprocess.Popen([PROGRAM, "dev", "--manual"], env={"PATH": os.environ["PATH"]}, **pipes)
        self._dev = self.cleanup.enter_context(dev)
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()

    def ask(self, request: str, **fields: object) -> Any:
        """Sends a request of src/ratoon/commands/dev/manual.rs."""
        with self._asking:
            print(json.dumps({request: fields}, default=str), file=self._dev.stdin, flush=True)
            response = json.loads(self._dev.stdout.readline())
        assert "error" not in response, response["error"]
        return response["ok"]

    def new_address(self) -> str:
        """A `host:port` that no other test uses, not even one of another run."""
        return self.ask("address")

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
            cluster.new_node()
        cluster.start_voters()
        cluster.token = cluster.new_token("admin")
        cluster.ok("namespace create prod")
        cluster.ok(f"collection create {COLLECTION}")
        return cluster

    def centre_and_site(self) -> tuple[Cluster, Cluster, Relay]:
        """The site has the remote `centre`, and reaches it through the relay."""
        centre, site = self.cluster(name="centre"), self.cluster(name="site")
        return centre, site, site.connect_to(centre)


class Relay:
    """A TCP link in front of `target`. While it is cut, it closes all connections."""

    def __init__(self, lab: Lab, target: str, round_trip_ms: int = 0, bytes_per_second: int = 0):
        self.lab = lab
        opened = lab.ask("new_relay", target=target, round_trip_ms=round_trip_ms, bytes_per_second=bytes_per_second)
        self.address = opened["address"]
        self._state = {"number": opened["number"], "is_cut": False, "client_bytes_max": None}

    def set_cut(self, is_cut: bool) -> None:
        self._change(is_cut=is_cut)

    def client_bytes(self) -> int:
        """What its clients have sent, including what it has not delivered."""
        return self._change()

    def deliver_up_to(self, client_bytes: int | None) -> None:
        """Later bytes wait, and their connections stay open. None ends that."""
        self._change(client_bytes_max=client_bytes)

    def hang(self) -> None:
        self.deliver_up_to(self.client_bytes())

    def _change(self, **changes: object) -> int:
        self._state |= changes
        return self.lab.ask("relay", **self._state)


class Cluster:
    """With `disk_bytes`, each node has a disk of this size, which requires root."""

    def __init__(self, lab: Lab, name: str, settings: dict | None = None, disk_bytes: int = 0, has_s3: bool = False):
        self.lab, self.name, self.disk_bytes, self.has_s3 = lab, name, disk_bytes, has_s3
        self.settings = lab.settings | (settings or {})
        self.directory = lab.directory / name
        self.directory.mkdir()
        self.number = lab.ask("new_cluster", directory=self.directory)
        self.nodes: list[Node] = []
        self.token = ""
        self.numbers = itertools.count()

    def run(self, command: str, *arguments: object) -> subprocess.CompletedProcess:
        """Runs ratoon as the administrator. `command` is split at spaces."""
        line = self._line(command, arguments)
        return subprocess.run(line, env=self.lab.environment, cwd=self.directory, capture_output=True, text=True, timeout=DEADLINE_SECONDS)

    def begin(self, command: str, *arguments: object) -> subprocess.Popen:
        """Does not wait for the command to exit."""
        return self.lab.spawn(self._line(command, arguments), self.directory / "commands.log")

    def _line(self, command: str, arguments: tuple) -> list[str]:
        return [PROGRAM, f"--config-dir={self.directory}/config", *command.split(), *map(str, arguments)]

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
        self.nodes.append(Node(self))
        return self.nodes[-1]

    def add_voter(self) -> Node:
        node = self.new_node()
        self.start_voters()
        return node

    def start_voters(self) -> None:
        for node in self.nodes:
            node.configure()
        self.lab.ask("start_voters", cluster=self.number)

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.pid]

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
        self.ok(f"put {COLLECTION} {key} --timeout {DEADLINE_SECONDS}s --file", content)

    def writing(self, pause_seconds: float = 0.2) -> contextlib.AbstractContextManager:
        return repeating(lambda: self.try_put(f"key-{next(self.numbers)}"), pause_seconds)

    def schedule_backups(self) -> Path:
        """Returns the directory of the store."""
        store = self.directory / "store"
        store.mkdir()
        self.ok("backup key backup.key")
        self.ok("backup schedule --key-file backup.key", store)
        return store

    def connect_to(self, remote: Cluster) -> Relay:
        """Adds a remote under its name. There, this cluster is a client under its own name."""
        profile = remote.directory / f"{self.name}.toml"
        relay = Relay(self.lab, remote.nodes[0].api)
        remote.ok(f"client create {self.name} --grant admin --output", profile)
        self.ok(f"remote add {remote.name} --via {relay.address}", profile)
        return relay


class Node:
    def __init__(self, cluster: Cluster):
        self.cluster = cluster
        added = cluster.lab.ask("add_node", cluster=cluster.number)
        self.id = added["number"]
        self.data, self.log = Path(added["data"]), Path(added["log"])
        self.raft, self.api, self.http = added["raft"], added["api"], added["http"]
        self.flags: list[str] = added["flags"]
        """Its directory and its addresses."""
        self.address_flags = self.flags[2:]
        self.faults = Faults(self.data.with_suffix(".faults"), cluster.lab.library)

        self.program = PROGRAM
        self.settings = dict(cluster.settings)
        if cluster.has_s3:
            self.s3 = self.settings["s3.listen"] = cluster.lab.new_address()
        if cluster.disk_bytes:
            self._act("mount_small_disk", bytes=cluster.disk_bytes)

    def _act(self, action: str, **fields: object) -> dict:
        return self.cluster.lab.ask("node", cluster=self.cluster.number, number=self.id, action={action: fields})

    @property
    def pid(self) -> int | None:
        """None unless it runs."""
        return self._act("poll")["pid"]

    def enrol(self, *more_flags: object) -> None:
        command = "init" if self.id == 1 else f"init --join {self.cluster.json('node add')['token']}"
        self.cluster.ok(command, *self.flags, *more_flags)

    def configure(self, *flags: str) -> None:
        settings = [f"{name}={value}" for name, value in self.settings.items()]
        environment = self.cluster.lab.environment | self.faults.environment
        self._act("configure", settings=settings, flags=flags, environment=environment, log=self.log, program=self.program)

    def launch(self, *flags: str) -> None:
        self.configure(*flags)
        self._act("start")

    def set_link(self, channel: str, is_cut: bool = False, loss: float = 0, delay_ms: int = 0) -> None:
        """Sets the channel `raft` or `bulk` to all other nodes, in both directions."""
        self._act("link", channel=channel, is_cut=is_cut, loss=loss, delay_ms=delay_ms)

    def leave_free(self, free_bytes: int) -> None:
        """Resizes a foreign file on the small disk."""
        filler = self.data / "filler"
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

    def signal(self, number: int) -> None:
        """Does nothing if the node has exited."""
        with contextlib.suppress(ProcessLookupError):
            if pid := self.pid:
                os.kill(pid, number)

    def wait_for_exit(self) -> int:
        """Returns the exit code, or the negative number of a signal."""
        wait_for(f"node {self.id} to exit", lambda: not self.pid)
        return self._act("poll")["exit_code"]

    def stop(self) -> int:
        self.signal(signal.SIGTERM)
        return self.wait_for_exit()

    def restart_after(self, seconds: int) -> None:
        """The node sees this time pass while it is off."""
        self.stop()
        self.faults.set(clock_seconds=seconds)
        self.start()

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self.wait_for_exit()

    def call(self, request: str, body: bytes | None = None) -> str:
        return call(self.http, request, body, self.cluster.token)

    def metric(self, series: str) -> float:
        return float(re.search(rf"^{series} (\S+)$", call(self.http, "GET /metrics"), re.MULTILINE)[1])

    def conditions(self) -> dict[str, float]:
        """The value of `ratoon_conditions` for every code."""
        series = re.findall(r'^ratoon_conditions\{code="(\w+)".*\} (\S+)$', call(self.http, "GET /metrics"), re.MULTILINE)
        return {code: float(count) for code, count in series}
