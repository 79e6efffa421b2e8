"""Commands, HTTP requests and retries."""

import http.client
import json
import subprocess
import time
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

REQUEST_SECONDS_MAX = 10
RETRY_SECONDS_MAX = 90


class Failure(Exception):
    """A step has failed. Unless a retry succeeds, the cell has no result."""


def run(*command: object, check: bool = True) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    if check and done.returncode != 0:
        raise Failure(f"`{' '.join(done.args)}`: {done.stderr.strip()}")
    return done.stdout


class Http:
    """A client of one port on any machine. Unlike urllib, it ignores the variables for proxies."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.token = ""

    def request(self, address: str, method: str, path: str, body: bytes | None = None) -> bytes:
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        connection = http.client.HTTPConnection(address, self.port, timeout=REQUEST_SECONDS_MAX)
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{method} {address}{path}: {error}") from error
        finally:
            connection.close()
        if response.status >= 300:
            raise Failure(f"{method} {address}{path}: {response.status} {answer[:200]!r}")
        return answer

    def get(self, address: str, path: str) -> Any:
        return json.loads(self.request(address, "GET", path))

    def post(self, address: str, path: str, **fields: object) -> Any:
        return json.loads(self.request(address, "POST", path, json.dumps(fields).encode()) or "{}")


def retry(step: Callable[[], T]) -> T:
    """Servers refuse requests while they start and elect, and on a busy machine at any time."""
    deadline = time.monotonic() + RETRY_SECONDS_MAX
    while True:
        try:
            return step()
        except Failure:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.2)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    def check() -> None:
        if not condition():
            raise Failure(f"timed out waiting until {what}")

    retry(check)
