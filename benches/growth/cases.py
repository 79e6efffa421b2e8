"""What applications leave in a collection, and the operations that are timed on it."""

import collections
import itertools
import json
import random
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from interfaces import S3, CommandLine, Grpc, Http, Interface, Python

VALUE = b"v" * 100
LIVE = [f"m/{number}" for number in range(10)]
"""Every pattern has these records, and all others sort before or after them."""
BATCH_WRITES = 1_000


@dataclass(frozen=True)
class Case:
    data: str
    operation: str
    interface: Interface
    run: Callable[[], object]
    result_grows: bool = False
    """Whether the result is ten times as large at 10 N."""

    def __str__(self) -> str:
        return f"{self.data}; {self.operation}; {self.interface.name}"


class Node:
    """Fills a node to the size N, and lists the cases."""

    def __init__(self, cluster: Any, size: int) -> None:
        self.size = size
        self.python = Python(cluster)
        self.http = Http(cluster)
        self.command_line = CommandLine(cluster)
        self.interfaces = [Grpc(cluster), self.http, self.python, self.command_line, S3(cluster)]
        self.numbers = itertools.count()

    def patterns(self) -> dict[str, Callable[[str], None]]:
        return {
            "plain": lambda name: self.put_all(name, self.keys()),
            "queue": self.pass_through,
            "expired": self.expire,
            "hot-key": self.overwrite,
            "deleted-prefixes": self.delete_prefixes,
            "deleted-range": self.delete_range,
            "trimmed-log": self.trim,
            "large-values": self.add_large_values,
        }

    def fill(self) -> None:
        """Each pattern gets a clone, after which its source has the same done to it again."""
        for name, pattern in self.patterns().items():
            source = self.python.collection(name).create()
            self.put_all(name, LIVE)
            pattern(name)
            source.clone(f"{name}-clone")
            pattern(name)

    def keys(self, count: int = 0) -> list[str]:
        """New keys, half of them on either side of the live ones."""
        return [f"{'az'[number % 2]}/{number:08}" for number in itertools.islice(self.numbers, count or self.size)]

    def write_all(self, name: str, keys: Iterable[str], **write: object) -> None:
        rest = iter(keys)
        while part := list(itertools.islice(rest, BATCH_WRITES)):
            writes = [{"collection": f"default/{name}", "key": key, **write} for key in part]
            self.http.call("POST", "/v1/batch", json.dumps({"writes": writes}).encode())

    def put_all(self, name: str, keys: Iterable[str], **options: object) -> None:
        self.write_all(name, keys, op="put", value=VALUE.decode(), **options)

    def pass_through(self, name: str) -> None:
        keys = self.keys()
        self.put_all(name, keys)
        self.write_all(name, keys, op="delete")

    def expire(self, name: str) -> None:
        self.put_all(name, self.keys(), ttl="1s")
        time.sleep(1)

    def overwrite(self, name: str) -> None:
        for _ in range(self.size // 10):
            self.http.put(name, LIVE[0], VALUE)

    def delete_prefixes(self, name: str) -> None:
        prefixes = self.keys(self.size // 10)
        self.put_all(name, (f"{prefix}/key" for prefix in prefixes))
        for prefix in prefixes:
            self.http.delete_range(name, f"{prefix}/", f"{prefix}0")

    def delete_range(self, name: str) -> None:
        self.put_all(name, self.keys())
        self.http.delete_range(name, "a", "b")
        self.http.delete_range(name, "z", "{")

    def trim(self, name: str) -> None:
        """Deletes all up to a rising key, again and again."""
        keys = [key.replace("z", "a") for key in self.keys(self.size // 10)]
        self.put_all(name, keys)
        for key in keys:
            self.http.delete_range(name, "a", f"{key}.")

    def add_large_values(self, name: str) -> None:
        for key in LIVE:
            self.http.put(name, f"{key}/body", random.randbytes(20 * self.size))

    def cases(self) -> Iterator[Case]:
        for pattern, suffix, interface in itertools.product(self.patterns(), ["", "-clone"], self.interfaces):
            name = pattern + suffix
            yield Case(name, "first 10 keys", interface, partial(expect_keys, interface, name, reverse=False))
            yield Case(name, "last 10 keys", interface, partial(expect_keys, interface, name, reverse=True))
            yield Case(name, "get", interface, partial(interface.get, name, LIVE[0]))
            yield Case(name, "put, first key, delete", interface, partial(self.cycle, interface, name))

        for interface in self.interfaces:
            put_file = partial(self.put_new_file, interface)
            yield Case("file of 100 N bytes", "put", interface, put_file, result_grows=True)
            get_file = partial(interface.get_file, "plain", "m/file")
            yield Case("file of 100 N bytes", "get", interface, get_file, result_grows=True)
        yield from self.cases_of_collections()

    def cases_of_collections(self) -> Iterator[Case]:
        run = self.command_line.run
        rows = "".join(json.dumps({"id": key}) + "\n" for key in self.keys()).encode()

        def load() -> None:
            run("import", "-", f"import-{next(self.numbers)}", "--create", "--key=id", "--format=lines", stdin=rows)

        yield Case("plain", "count", self.command_line, partial(run, "scan", "plain", "--count"), result_grows=True)
        export = partial(run, "export", "plain", "-", "--format=jsonl")
        yield Case("plain", "export", self.command_line, export, result_grows=True)
        yield Case("plain", "import", self.command_line, load, result_grows=True)

        for name in self.patterns():
            yield Case(name, "10 versions of a key", self.python, partial(self.read_versions, name))
            yield Case(name, "clone, put, diff, merge, drop", self.python, partial(self.branch, name))
            yield Case(name, "put, delete a prefix", self.http, partial(self.put_and_delete_prefix, name))

    def cycle(self, interface: Interface, name: str) -> None:
        key = f"b/{next(self.numbers):08}"
        interface.put(name, key, VALUE)
        interface.keys(name, 1)
        interface.delete(name, key)

    def put_new_file(self, interface: Interface) -> None:
        interface.put_file("plain", "m/file", random.randbytes(100 * self.size))

    def read_versions(self, name: str) -> None:
        collections.deque(itertools.islice(self.python.collection(name).log(LIVE[0]), 10), maxlen=0)

    def branch(self, name: str) -> None:
        clone = self.python.collection(name).clone()
        clone.put(LIVE[1], random.randbytes(100))
        collections.deque(clone.diff(), maxlen=0)
        clone.merge()
        clone.drop()

    def put_and_delete_prefix(self, name: str) -> None:
        prefix = f"c/{next(self.numbers):08}"
        self.http.put(name, f"{prefix}/key", VALUE)
        self.http.delete_range(name, f"{prefix}/", f"{prefix}0")


def expect_keys(interface: Interface, name: str, reverse: bool) -> None:
    keys = interface.keys(name, 10, reverse)
    if len(keys) != 10:
        raise RuntimeError(f"{interface.name} lists {keys} in {name}")
