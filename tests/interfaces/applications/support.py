"""Calls a cluster by HTTP and by the command line."""

from __future__ import annotations

import base64
import http.client
import json
import os
import secrets
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

from ratoon.dev import DevCluster

T = TypeVar("T")

ROOT = Path(__file__).parents[3]
PROGRAM = os.environ["RATOON_PROGRAM"]
DEADLINE_SECONDS = 60
"""Timeout; only a failing test waits this long."""


@dataclass
class Answer:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def problem(self) -> tuple[int, str]:
        """The status and the code of a failure. Checks its form."""
        assert self.headers["Content-Type"] == "application/problem+json", self
        assert self.json["status"] == self.status and self.json["detail"] and self.json["hint"], self
        return self.status, self.json["code"]

    @property
    def failure(self) -> tuple[int, str]:
        """The same for an error of Connect."""
        assert self.headers["Content-Type"] == "application/json", self
        [detail] = self.json["details"]
        assert self.json["message"] and detail["type"] == "ratoon.v1.Failure" and detail["debug"]["hint"], self
        return self.status, detail["debug"]["code"]


@dataclass
class Http:
    """Opens a connection for each request. Keyword arguments are headers: `If_Match` is If-Match."""

    url: str
    token: str | None
    tls: ssl.SSLContext | None = None

    def connect(self) -> http.client.HTTPConnection:
        address = urlsplit(self.url).netloc
        if self.tls:
            return http.client.HTTPSConnection(address, timeout=DEADLINE_SECONDS, context=self.tls)
        return http.client.HTTPConnection(address, timeout=DEADLINE_SECONDS)

    def open(self, request: str, body: Any = None, **headers: str) -> http.client.HTTPResponse:
        """`request` is like ``GET /readyz``. A dictionary is sent as JSON, with bytes in base64."""
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        if isinstance(body, dict):
            body = json.dumps(body, default=lambda data: base64.b64encode(data).decode())
            headers.setdefault("Content_Type", "application/json")
        method, path = request.split(" ")
        connection = self.connect()
        # A node may refuse a large body before all of it is sent.
        with suppress(BrokenPipeError, ConnectionResetError):
            connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
        return connection.getresponse()

    def __call__(self, request: str, body: Any = None, **headers: str) -> Answer:
        with self.open(request, body, **headers) as response:
            is_endless = response.headers["Content-Type"] == "text/event-stream"
            return Answer(response.status, response.headers, b"" if is_endless else response.read())

    def ok(self, request: str, body: Any = None, **headers: str) -> Any:
        answer = self(request, body, **headers)
        assert answer.status == 200, answer
        return answer.json

    def post(self, method: str, request: Any = None, **headers: str) -> Answer:
        """Calls a method like ``Cluster/Status`` with Connect."""
        return self(f"POST /ratoon.v1.{method}", request, **headers)

    def rpc(self, method: str, /, **fields: Any) -> Any:
        """Like `post`, but it must succeed. In the response, 64-bit integers are strings."""
        return self.ok(f"POST /ratoon.v1.{method}", fields)


class User:
    """Has an empty home directory, and has set no variable of ratoon."""

    def __init__(self, home: Path):
        self.home = home
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home)}

    def run(self, *line, timeout=DEADLINE_SECONDS, **variables):
        environment = self.environment | variables
        return subprocess.run(line, env=environment, cwd=self.home, capture_output=True, text=True, timeout=timeout)

    @contextmanager
    def dev(self, *arguments):
        line = [PROGRAM, "dev", "--json", *arguments]
        with subprocess.Popen(line, env=self.environment, stdout=subprocess.PIPE) as process:
            try:
                yield process, json.loads(process.stdout.readline())
            finally:
                process.terminate()


def events(response: http.client.HTTPResponse) -> Iterator[tuple[str, Any]]:
    """The id and the data of each server-sent event."""
    last_id = ""
    for line in response:
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if name == "id":
            last_id = value
        elif name == "data":
            yield last_id, json.loads(value)


def command(cluster: DevCluster, *arguments: str) -> Any:
    """Runs a command as the administrator, and returns its JSON output."""
    line = [PROGRAM, "--json", f"--config-dir={cluster.config_dir}", *arguments]
    done = subprocess.run(line, capture_output=True, text=True, timeout=DEADLINE_SECONDS)
    assert done.returncode == 0, done
    return json.loads(done.stdout)


def collection_name(name: str) -> dict[str, str]:
    """``NAMESPACE/NAME`` as a message."""
    return dict(zip(["namespace", "name"], name.split("/")))


def unique(prefix: str) -> str:
    return f"{prefix}-{secrets.token_hex(4)}"


def new_client(cluster: DevCluster, *grants: str) -> tuple[str, Http]:
    """The name of a new client, and a caller with an access token for it."""
    name = unique("client")
    profile = f"{cluster.config_dir}/{name}.toml"
    command(cluster, "client", "create", name, f"--output={profile}", *(f"--grant={grant}" for grant in grants))
    return name, Http(cluster.url, command(cluster, "client", "token", "create", name)["token"])


def wait_for(probe: Callable[[], T | None]) -> T:
    """Polls until the probe returns something true."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not (found := probe()):
        assert time.monotonic() < deadline, "the condition has not become true"
        time.sleep(0.05)
    return found
