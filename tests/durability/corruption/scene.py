"""A killed cluster whose directories are restored for each cell of the corruption matrix."""

import base64
import contextlib
import http.client
import json
import random
import shutil
import signal
import time
from pathlib import Path

import files
from nodes import COLLECTION, Lab, Node, call, wait_for

SETTINGS = {"raft.election_ticks": 10, "storage.disk_reserve_bytes": 1 << 20, "storage.memtable_bytes": 4 << 20}
SEGMENT_BYTES = 1 << 20
"""With these settings, the Raft log begins a new segment at this size."""
RECORDS_PER_STEP = 6
NOTICE_SECONDS = 3
"""A node checks its files more often."""
NO_ANSWER = (AssertionError, OSError, http.client.HTTPException)


def has_ended(node: Node) -> bool:
    return not node.pid


def hint_of(node: Node) -> str:
    """The remedy that a node printed when it exited."""
    log = node.log.read_text()
    assert node.wait_for_exit() > 0 and "panicked" not in log, log
    return log.rpartition("\nhint: ")[2].strip()


class Scene:
    """The *victim* is the node whose files are corrupted. With three nodes, one other has all
    writes, and one is behind."""

    def __init__(self, lab: Lab, nodes: int):
        self.cluster = lab.cluster(nodes, settings=SETTINGS)
        self.victim = self.cluster.nodes[0]
        self.intact = self.cluster.nodes[1:2]
        self.behind = self.cluster.nodes[2:]
        self.records: dict[str, bytes] = {}
        self.files: dict[str, bytes] = {}
        self.older_copies: list[Path] = []

        # This value gets a file of its own in the state, and fills the first segment of the Raft log.
        wait_for("a put", lambda: self.write_record(random.randbytes(SEGMENT_BYTES)) is None)
        self.write_file()
        self.write_records()
        self.keep_older_copy()
        # Stopping writes the files of the state.
        self.victim.stop()
        self.victim.start()
        self.write_records()
        self.keep_older_copy()
        wait_for("a snapshot", lambda: self.cluster.ok("cluster snapshot create --endpoint", self.victim.api))
        self.flushed = set(self.records)
        for node in self.behind:
            node.kill()
        self.write_file()
        self.write_records()
        self.kill()

        unknown = files.without_kind(self.victim.data)
        assert not unknown, f"these files need a kind: {unknown}"
        self.directories = [self.cluster.directory / "config", *(node.data for node in self.cluster.nodes)]
        for directory in self.directories:
            shutil.copytree(directory, directory.with_suffix(".saved"))
        self.saved_records = dict(self.records)
        self.saved_copies = list(self.older_copies)
        self.saved_token = self.cluster.token

    def reset(self) -> None:
        self.kill()
        for directory in self.directories:
            shutil.rmtree(directory)
            shutil.copytree(directory.with_suffix(".saved"), directory)
        for node in self.cluster.nodes:
            node.log.write_text("")
        self.records = dict(self.saved_records)
        self.older_copies = list(self.saved_copies)
        self.cluster.token = self.saved_token

    def kill(self) -> None:
        for node in self.cluster.running():
            node.kill()

    @contextlib.contextmanager
    def victim_paused(self):
        self.victim.signal(signal.SIGSTOP)
        yield
        self.victim.signal(signal.SIGCONT)

    def keep_older_copy(self) -> None:
        copy = self.cluster.directory / f"older-{len(self.older_copies)}"
        shutil.rmtree(copy, ignore_errors=True)
        with self.victim_paused():
            shutil.copytree(self.victim.data, copy)
        self.older_copies.insert(0, copy)

    def write_record(self, value: bytes = b"") -> None:
        key = f"record-{next(self.cluster.numbers):06}"
        value = value or random.randbytes(500).hex().encode()
        self.victim.call(f"PUT /v1/records/{COLLECTION}/{key}", value)
        self.records[key] = value

    def write_records(self) -> None:
        for _ in range(RECORDS_PER_STEP):
            wait_for("a put", lambda: self.write_record() is None)

    def write_file(self) -> None:
        """Each file is larger than the one before it, so the corruption hits the pack that a node lacks."""
        key = f"file-{len(self.files)}"
        self.files[key] = random.randbytes(50_000 * (1 + len(self.files))).hex().encode()
        wait_for("a file", lambda: self.victim.call(f"PUT /v1/files/{COLLECTION}/{key}", self.files[key]))

    def corrupt(self, corruptions: dict[str, str]) -> None:
        for kind, how in corruptions.items():
            files.corrupt(self.victim.data, kind, how, self.older_copies)

    def corrupt_while_running(self, corruptions: dict[str, str]) -> None:
        """The victim keeps running, and may acknowledge another write."""
        for node in [self.victim, *self.intact]:
            node.launch()
        self.victim.wait_until_ready()
        self.write_records()
        self.keep_older_copy()
        self.write_records()
        with self.victim_paused():
            self.corrupt(corruptions)
        with contextlib.suppress(*NO_ANSWER):
            self.write_record()
        time.sleep(NOTICE_SECONDS)

    def missing_records(self, node: Node) -> set[str]:
        """Acknowledged records that a linearizable read does not return."""
        page = json.loads(node.call(f"GET /v1/records/{COLLECTION}?prefix=record-&limit=1000"))
        found = {record["key"]: value_of(record) for record in page["records"]}
        return {key for key, value in self.records.items() if found.get(key) != value}

    def has_files(self, node: Node) -> bool:
        return all(node.call(f"GET /v1/files/{COLLECTION}/{key}").encode() == content for key, content in self.files.items())

    def is_ready_or_ended(self) -> bool:
        return has_ended(self.victim) or bool(call(self.victim.http, "GET /readyz"))


def value_of(record: dict) -> bytes:
    return record["value"].encode() if "value" in record else base64.b64decode(record["value_base64"])
