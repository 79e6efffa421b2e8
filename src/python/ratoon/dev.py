"""A temporary cluster for tests and scripts."""

from __future__ import annotations

import importlib.metadata
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from ._api_blocking import Client, connect
from ._errors import Error


@dataclass(frozen=True)
class DevCluster:
    """What ``ratoon dev --json`` prints.

    Attributes:
        url: The HTTP API of the first node.
        token: An access token of the administrator.
        config_dir: Has the administrator's profile ``default``.
        s3: ``url``, ``access_key_id`` and ``secret_access_key``.
        nodes: For each: ``url``, ``grpc``, ``pid`` and ``log``.
    """

    url: str
    token: str
    config_dir: str
    s3: dict[str, str]
    nodes: list[dict[str, Any]]

    def connect(self) -> Client:
        """A client with the rights of the administrator."""
        return connect("default", config_dir=self.config_dir)


@contextmanager
def cluster(nodes: int = 1, settings: Mapping[str, str] | None = None) -> Iterator[DevCluster]:
    """Runs ``ratoon dev`` until the context or this process ends, and then deletes its data.

    The program is ``$RATOON_PROGRAM``, or else the one that was installed with this package, or else ``ratoon`` on
    the PATH. `settings` are those of ratoon.toml.
    """
    program = shutil.which(os.environ.get("RATOON_PROGRAM") or _bundled_program() or "ratoon")
    if program is None:
        raise Error("local_fault", "the program `ratoon` was not found", "add it to PATH, or set RATOON_PROGRAM")
    flags = [f"--set={key}={value}" for key, value in (settings or {}).items()]
    # In its own configuration directory, it does not become the user's profile `dev`.
    private = os.path.join(tempfile.gettempdir(), f"ratoon-profiles-{os.urandom(8).hex()}")
    command = [program, "dev", "--json", "--until-eof", f"--nodes={nodes}", f"--config-dir={private}", *flags]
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
