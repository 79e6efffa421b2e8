"""A temporary cluster for tests and scripts."""

from __future__ import annotations

import importlib.metadata
import json
import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal

from ._api_blocking import Client, connect
from ._errors import Error

Node = int | Literal["leader", "source", "all"]


@dataclass(frozen=True)
class DevCluster:
    """A running ``ratoon dev``. Its methods are the subcommands that docs/guides/chaos_tests.md describes.

    Attributes:
        url: The HTTP API of the first node.
        token: An access token of the administrator.
        config_dir: Has the administrator's profile ``default``.
        s3: ``url``, ``access_key_id`` and ``secret_access_key``.
        nodes: For each: ``id``, ``url``, ``grpc``, ``s3_url``, ``pid`` and ``log``, as at the start.
    """

    url: str
    token: str
    config_dir: str
    s3: dict[str, str]
    nodes: list[dict[str, Any]]

    def connect(self) -> Client:
        """A client with the administrator's permissions."""
        return connect("default", config_dir=self.config_dir)

    def add(self, *, rate: str | None = None, delay: float | None = None, loss: float | None = None) -> int:
        """Starts another node, and returns its id. It then pulls a snapshot. The arguments are those of `link`."""
        return int(self._run("add", bandwidth=rate, delay=_seconds(delay), loss=_percent(loss))["node"])

    def kill(self, node: Node, *, at: float | None = None, seconds: float | None = None) -> int:
        """Sends SIGKILL to a node, and returns its id.

        Args:
            node: An id, ``"leader"``, or ``"source"`` for the node that has sent most of a transfer.
            at: First waits until a transfer has this progress, in percent.
            seconds: Heals the fault after this time, and returns only then. Otherwise it lasts until `heal`.

        Raises:
            Error: With the code ``fault_missed`` if no transfer reaches `at`, and ``step_refused`` if there is no
                such node, or it already has this fault.
        """
        return self._fault("kill", node, at, seconds)

    def pause(self, node: Node, *, at: float | None = None, seconds: float | None = None) -> int:
        """Sends SIGSTOP to a node. See `kill`."""
        return self._fault("pause", node, at, seconds)

    def cut(self, node: Node, other: Node | None = None, *, at: float | None = None, seconds: float | None = None) -> int:
        """Drops all packets between a node and `other`, or all others. Clients still reach it. See `kill`."""
        return self._fault("cut", node, at, seconds, **{"link-to": other})

    def restart(self, node: Node, *, at: float | None = None) -> int:
        """Restarts a node gracefully. See `kill`."""
        return self._fault("restart", node, at, None)

    def link(
        self,
        node: Node,
        *,
        rate: str | None = None,
        delay: float | None = None,
        loss: float | None = None,
        at: float | None = None,
    ) -> int:
        """Sets the bandwidth, delay and loss of the links between a node and all others, and returns its id.

        Args:
            rate: For example ``"10Mbit"``.
            delay: One way, in seconds.
            loss: In percent.
        """
        return self._fault("link", node, at, None, bandwidth=rate, delay=_seconds(delay), loss=_percent(loss))

    def heal(self, node: Node | None = None) -> None:
        """Removes the faults of one node or all nodes, and the limits on their links."""
        self._run("heal", *([] if node is None else [node]))

    def wait(self) -> None:
        """Waits until the transfers to all connected nodes have finished."""
        self._run("wait")

    def check(self, report: str | os.PathLike[str] | None = None) -> dict[str, Any]:
        """Heals everything, and checks what the test clients have seen since the first step.

        Returns the document of ``ratoon dev check --json``, and writes it as HTML to `report`.

        Raises:
            AssertionError: A check has failed, or a fault has hit nothing. The message has the evidence.
        """
        document = self._run("check", report=report and os.fspath(report))
        failed = [f"{check['name']}: {check['detail']}" for check in document["checks"] if not check["ok"]]
        if failed:
            raise AssertionError("\n".join(failed))
        return document

    def _fault(self, verb: str, node: Node, at: float | None, seconds: float | None, **flags: object) -> int:
        return int(self._run(verb, node, **{"at-progress": _percent(at), "for": _seconds(seconds)}, **flags)["node"] or 0)

    def _run(self, *words: object, **flags: object) -> dict[str, Any]:
        line = [_program(), "dev", *map(str, words), "--json", f"--config-dir={self.config_dir}", "--profile=default"]
        line += [f"--{name}={value}" for name, value in flags.items() if value is not None]
        done = subprocess.run(line, capture_output=True, text=True, check=False)
        if done.stdout:
            return dict(json.loads(done.stdout))
        error = json.loads(done.stderr)
        raise Error(error["code"], error["message"], error["hint"])


def _seconds(seconds: float | None) -> str | None:
    return None if seconds is None else f"{round(seconds * 1000)}ms"


def _percent(percent: float | None) -> str | None:
    return None if percent is None else f"{percent}%"


@contextmanager
def cluster(nodes: int = 1, settings: Mapping[str, str] | None = None) -> Iterator[DevCluster]:
    """Runs ``ratoon dev`` until the context or this process ends, and then deletes its data.

    The binary is ``$RATOON_PROGRAM``, or else the one that was installed with this package, or else ``ratoon`` on
    the PATH. `settings` are those of ratoon.toml.
    """
    flags = [f"--set={key}={value}" for key, value in (settings or {}).items()]
    # Without a configuration directory, it does not become the user's profile `dev`.
    command = [_program(), "dev", "--json", "--until-eof", f"--nodes={nodes}", f"--config-dir={os.devnull}", *flags]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, start_new_session=True) as process:
        assert process.stdout and process.stderr
        try:
            line = process.stdout.readline()
            if not line:
                raise Error("local_fault", f"`ratoon dev` has failed: {process.stderr.read().strip()}", "run it by hand")
            printed = json.loads(line)
            yield DevCluster(*(printed[name] for name in ("url", "token", "config_dir", "s3", "nodes")))
        finally:
            # A child of `fork` may keep stdin open.
            process.terminate()


def _program() -> str:
    program = shutil.which(os.environ.get("RATOON_PROGRAM") or _bundled_program() or "ratoon")
    if program is None:
        raise Error("local_fault", "the program `ratoon` was not found", "add it to PATH, or set RATOON_PROGRAM")
    return program


def _bundled_program() -> str | None:
    """Reads the list of installed files, because a virtual environment is on the PATH only if it is activated."""
    try:
        files = importlib.metadata.files("ratoon") or []
    except importlib.metadata.PackageNotFoundError:
        return None
    for file in files:
        if file.name == "ratoon":
            return shutil.which(str(file.locate()))
    return None
