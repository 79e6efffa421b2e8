"""NATS JetStream, with a key-value bucket whose fourth replica is the receiver.

A bucket is a stream that keeps the last message of each subject. Its Raft snapshot has no
messages: a replica learns from it which ones it lacks, and asks the leader for these.
"""

import json
import socket
import uuid
from pathlib import Path
from typing import Any

from network import Machine, Network
from support import REQUEST_SECONDS_MAX, Failure, Http, retry, wait_until
from system import System

STREAM = "KV_bench"
SUBJECT = "$KV.bench"


class Nats(System):
    name = "nats"
    binary = "nats-server"
    how_to_get = "install 2.11 or later from https://github.com/nats-io/nats-server/releases"
    settings = "defaults; a rolling restart compacts the log; no TLS"
    snapshot_message = "Catchup for stream"

    def __init__(self, program: Path, network: Network) -> None:
        super().__init__(program, network)
        self.monitor = Http(8222)
        self.last_sequence = 0
        self.is_replica = False

    def start_members(self) -> None:
        for member in self.members:
            self._start(member)
        retry(lambda: self._configure("CREATE", replicas=3))

    def put(self, key: str, value: bytes) -> None:
        acknowledgement = call(self.members[0], f"{SUBJECT}.{key}", value)
        self.last_sequence = acknowledgement["seq"]

    def compact_log(self) -> None:
        """No setting or request does this, but a server takes a snapshot when it shuts down."""
        for member in self.members:
            member.stop()
            member.restart()
            retry(lambda: self.monitor.get(member.address, "/healthz"))
        retry(lambda: call(self.members[0], f"$JS.API.STREAM.INFO.{STREAM}", b""))

    def admit_receiver(self) -> None:
        """A server joins by connecting."""

    def start_receiver(self) -> None:
        self._start(self.receiver)

    def tend_receiver(self) -> None:
        """The cluster refuses a fourth replica until it knows the fourth server."""
        if not self.is_replica:
            self._configure("UPDATE", replicas=4)
            self.is_replica = True

    def receiver_has(self, key: str, value: bytes) -> bool:
        """Asks for the state of the stream, because another replica would answer a get."""
        report = self.monitor.get(self.receiver.address, "/jsz?streams=true")
        return any(
            stream["state"]["last_seq"] >= self.last_sequence
            for account in report.get("account_details", [])
            for stream in account.get("stream_detail", [])
        )

    def prepare_reads(self) -> None:
        """A replica serves gets only after a periodic check has found it current."""
        subscriptions = f"/subsz?subs=true&test=$JS.API.DIRECT.GET.{STREAM}"
        wait_until(
            "the receiver serves gets",
            lambda: "subscriptions_list" in self.monitor.get(self.receiver.address, subscriptions),
        )

    def get_from_receiver(self, key: str) -> bytes:
        return request(self.receiver, f"$JS.API.DIRECT.GET.{STREAM}.{SUBJECT}.{key}", b"")

    def _start(self, machine: Machine) -> None:
        routes = [f"nats://{member.address}:6222" for member in self.members]
        machine.start(
            self.program,
            "--jetstream",
            f"--name={machine.name}",
            f"--store_dir={machine.data}",
            f"--addr={machine.address}",
            "--http_port=8222",
            "--cluster_name=bench",
            f"--cluster=nats://{machine.address}:6222",
            f"--routes={','.join(routes)}",
        )

    def _configure(self, verb: str, replicas: int) -> None:
        """The stream is that of `nats kv add`."""
        stream = {
            "name": STREAM,
            "subjects": [f"{SUBJECT}.>"],
            "num_replicas": replicas,
            "storage": "file",
            "max_msgs_per_subject": 1,
            "discard": "new",
            "allow_direct": True,
            "allow_rollup_hdrs": True,
            "deny_delete": True,
        }
        call(self.members[0], f"$JS.API.STREAM.{verb}.{STREAM}", json.dumps(stream).encode())


def call(machine: Machine, subject: str, payload: bytes) -> Any:
    answer = json.loads(request(machine, subject, payload))
    if "error" in answer:
        raise Failure(f"{subject}: {answer['error']}")
    return answer


def request(machine: Machine, subject: str, payload: bytes) -> bytes:
    """One request in the client protocol, which spares the benchmark its only dependency."""
    inbox = f"_INBOX.{uuid.uuid4().hex}"
    head = (
        'CONNECT {"verbose": false, "headers": true, "no_responders": true}\r\n'
        f"SUB {inbox} 1\r\n"
        f"PUB {subject} {inbox} {len(payload)}\r\n"
    )
    try:
        with socket.create_connection((machine.address, 4222), REQUEST_SECONDS_MAX) as connection:
            connection.sendall(head.encode() + payload + b"\r\n")
            with connection.makefile("rb") as answers:
                for line in answers:
                    match line.split():
                        case [b"MSG", *_, length]:
                            return answers.read(int(length))
                        case [b"HMSG", *_, headers_length, length]:
                            headers = answers.read(int(headers_length))
                            # A status after the version is an error.
                            if not headers.startswith(b"NATS/1.0\r\n"):
                                raise Failure(f"{subject}: {headers!r}")
                            return answers.read(int(length) - len(headers))
    except OSError as error:
        raise Failure(f"{subject}: {error}") from error
    raise Failure(f"{subject}: the server closed the connection")
