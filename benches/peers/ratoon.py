"""ratoon, with a learner as the receiver."""

import json
import time
import tomllib
from pathlib import Path
from typing import Any

from network import Machine, Network
from support import Http, run, wait_until
from system import System

RECORDS = "/v1/records/default/bench"


class Ratoon(System):
    name = "ratoon"
    binary = "ratoon"
    how_to_get = "run `make build`"
    settings = "defaults; the log is compacted on request"
    snapshot_message = "installing a snapshot"

    def __init__(self, program: Path, network: Network) -> None:
        super().__init__(program, network)
        self.http = Http(7403)
        self.command = [program, "--config-dir", self.directory]
        self.join_token = ""

    def start_members(self) -> None:
        first, *others = self.members
        run(*self.command, "init", *self._flags(first))
        first.start(self.program, "start", *self._flags(first))
        for member in others:
            token = self.call("node add")["token"]
            member.start(self.program, "start", *self._flags(member), "--join", token)
        wait_until("all members are voters", lambda: self._voters() == len(self.members))
        self.call("collection create default/bench")
        self.call("client create bench --grant default=write --grant operate")
        self.http.token = self.call("client token create bench")["token"]

    def put(self, key: str, value: bytes) -> None:
        self.http.request(self.members[0].address, "PUT", f"{RECORDS}/{key}", value)

    def compact_log(self) -> None:
        """Retries the request, because a leader keeps entries for a while after a snapshot."""
        last_index = max(node["applied_index"] for node in self._status_of_members())

        def compact() -> bool:
            time.sleep(2)
            for member in self.members:
                self._request_compaction(member)
            return all(node["first_index"] > last_index for node in self._status_of_members())

        wait_until("the logs are compacted", compact)

    def admit_receiver(self) -> None:
        self.join_token = self.call("node add --learner")["token"]

    def start_receiver(self) -> None:
        flags = self._flags(self.receiver)
        self.receiver.start(self.program, "start", *flags, "--join", self.join_token)

    def get_from_receiver(self, key: str) -> bytes:
        return self.http.request(self.receiver.address, "GET", f"{RECORDS}/{key}?stale=true")

    def _flags(self, machine: Machine) -> list[str]:
        return [
            f"--data={machine.data}",
            f"--listen-raft={machine.address}:7400",
            f"--listen-bulk={machine.address}:7401",
            f"--listen-api={machine.address}:7402",
            f"--listen-http={machine.address}:7403",
            # Lets the benchmark send its access token over plain HTTP.
            "--set=http.behind_tls_proxy=true",
        ]

    def call(self, arguments: str) -> Any:
        return json.loads(run(*self.command, "--json", *arguments.split()))

    def _status_of_members(self) -> list[Any]:
        """Members enrol before the receiver, so they have the lowest ids."""
        return [node for node in self.call("status")["nodes"] if node["id"] <= len(self.members)]

    def _voters(self) -> int:
        return sum(node["role"] in ("NODE_ROLE_LEADER", "NODE_ROLE_FOLLOWER") for node in self.call("status")["nodes"])

    def _request_compaction(self, member: Machine) -> None:
        """No command does this, so curl makes the gRPC call."""
        profile = tomllib.loads((self.directory / "profiles/default.toml").read_text())
        ca = self.directory / "ca.pem"
        ca.write_text(profile["ca_pem"])
        identity = self.directory / "identity.pem"
        identity.write_text(profile["certificate_pem"] + profile["key_pem"])
        empty_message = self.directory / "empty-message"
        empty_message.write_bytes(bytes(5))
        run(
            "curl",
            *["--silent", "--show-error", "--http2", "--output", "/dev/null"],
            *["--cacert", ca, "--cert", identity, "--connect-to", f"::{member.address}:7402"],
            *["--header", "content-type: application/grpc", "--data-binary", f"@{empty_message}"],
            f"https://{profile['server_name']}/ratoon.v1.Snapshots/CompactLog",
        )
