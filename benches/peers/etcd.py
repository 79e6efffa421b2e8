"""etcd, with a learner as the receiver, as its guide to runtime reconfiguration advises."""

import time
from base64 import b64decode, b64encode
from pathlib import Path

from network import Machine, Network
from support import Failure, Http, retry, wait_until
from system import System

SNAPSHOT_COUNT = 50
CATCH_UP_ENTRIES = 20


class Etcd(System):
    name = "etcd"
    binary = "etcd"
    how_to_get = (
        "install 3.5 from https://github.com/etcd-io/etcd/releases, or Debian's etcd-server"
    )
    settings = (
        f"to force a snapshot, snapshot-count {SNAPSHOT_COUNT} and "
        f"experimental-snapshot-catchup-entries {CATCH_UP_ENTRIES}; no TLS"
    )
    snapshot_message = "applied snapshot"
    tuning = [
        f"--snapshot-count={SNAPSHOT_COUNT}",
        f"--experimental-snapshot-catchup-entries={CATCH_UP_ENTRIES}",
    ]

    def __init__(self, program: Path, network: Network) -> None:
        super().__init__(program, network)
        self.http = Http(2379)

    def start_members(self) -> None:
        for member in self.members:
            self._start(member, self.members, "new")
        self.write_filler(1)

    def put(self, key: str, value: bytes) -> None:
        fields = {"key": encode(key.encode()), "value": encode(value)}
        self.http.post(self.members[0].address, "/v3/kv/put", **fields)

    def compact_log(self) -> None:
        """Repeats the filler, because a member keeps its log for 30 s after sending a snapshot."""

        def compact() -> bool:
            self.write_filler(CATCH_UP_ENTRIES + 1)
            before = {member: compactions(member) for member in self.members}
            self.write_filler(SNAPSHOT_COUNT + 1)
            time.sleep(3)
            return all(compactions(member) > before[member] for member in self.members)

        wait_until("the logs are compacted", compact)

    def admit_receiver(self) -> None:
        fields = {"peerURLs": [peer_url(self.receiver)], "isLearner": True}
        retry(lambda: self.http.post(self.members[0].address, "/v3/cluster/member/add", **fields))

    def start_receiver(self) -> None:
        self._start(self.receiver, [*self.members, self.receiver], "existing")

    def get_from_receiver(self, key: str) -> bytes:
        fields = {"key": encode(key.encode()), "serializable": True}
        answer = self.http.post(self.receiver.address, "/v3/kv/range", **fields)
        if "kvs" not in answer:
            raise Failure(f"the receiver lacks {key}")
        return b64decode(answer["kvs"][0]["value"])

    def _start(self, machine: Machine, cluster: list[Machine], state: str) -> None:
        machine.start(
            self.program,
            f"--name={machine.name}",
            f"--data-dir={machine.data}",
            f"--listen-peer-urls={peer_url(machine)}",
            f"--initial-advertise-peer-urls={peer_url(machine)}",
            f"--listen-client-urls=http://{machine.address}:2379",
            f"--advertise-client-urls=http://{machine.address}:2379",
            "--initial-cluster=" + ",".join(f"{peer.name}={peer_url(peer)}" for peer in cluster),
            f"--initial-cluster-state={state}",
            *self.tuning,
        )


def compactions(member: Machine) -> int:
    return member.log.read_text().count("compacted Raft logs")


def peer_url(machine: Machine) -> str:
    return f"http://{machine.address}:2380"


def encode(data: bytes) -> str:
    return b64encode(data).decode()
