"""Vault with integrated storage, which stands for all users of HashiCorp's Raft library."""

import json
import shutil
import time
from base64 import b64encode
from pathlib import Path

from network import Machine, Network
from support import Http, retry, wait_until
from system import VALUE_BYTES, System

SNAPSHOT_THRESHOLD = 20
TRAILING_LOGS = 20
SNAPSHOT_INTERVAL_SECONDS = 1


class Vault(System):
    name = "vault"
    binary = "vault"
    how_to_get = "install it from https://developer.hashicorp.com/vault/install, or conda-forge"
    settings = (
        "performance_multiplier 1, as advised for production; to force a snapshot, "
        f"snapshot_threshold {SNAPSHOT_THRESHOLD}, trailing_logs {TRAILING_LOGS} and "
        f"snapshot_interval {SNAPSHOT_INTERVAL_SECONDS}s; autopilot keeps the receiver a non-voter"
    )
    snapshot_message = "Installed remote snapshot"

    def __init__(self, program: Path, network: Network) -> None:
        super().__init__(program, network)
        self.http = Http(8200)
        self.unseal_key = ""
        self.receiver_has_joined = False
        self.first = self.members[0]
        """The active node at the start. If that changes, it forwards requests."""
        self.last_index: int | None = None
        """Includes the last write. A write does not return its index, so it is looked up later."""

    def start_members(self) -> None:
        first, *others = self.members
        self._start(first)
        shares = {"secret_shares": 1, "secret_threshold": 1}
        secrets = retry(lambda: self.http.post(first.address, "/v1/sys/init", **shares))
        self.unseal_key = secrets["keys"][0]
        self.http.token = secrets["root_token"]
        wait_until("the first member is unsealed", lambda: self._unseal(first))
        self._promote_after("1s")
        for member in others:
            self._start(member)
        wait_until("all members are unsealed", lambda: all([self._unseal(m) for m in others]))
        wait_until("all members are voters", lambda: self._voters() == len(self.members))
        # Only Vault Enterprise has permanent non-voters.
        self._promote_after("24h")
        self.http.post(first.address, "/v1/sys/mounts/bench", type="kv")

    def new_value(self) -> bytes:
        """Vault takes only text. It stores that encrypted, so the text must not be longer."""
        return b64encode(super().new_value())[:VALUE_BYTES]

    def put(self, key: str, value: bytes) -> None:
        self.http.post(self.first.address, f"/v1/bench/{key}", value=value.decode())
        self.last_index = None

    def compact_log(self) -> None:
        self.write_filler(SNAPSHOT_THRESHOLD + TRAILING_LOGS)
        # A member checks the threshold after one to two intervals.
        time.sleep(3 * SNAPSHOT_INTERVAL_SECONDS)

    def admit_receiver(self) -> None:
        """The unseal key admits it."""

    def start_receiver(self) -> None:
        self._start(self.receiver)

    def restart_receiver(self) -> None:
        """After a kill during its join, a node fails permanently with "cluster already has state"."""
        if not self.receiver_has_joined:
            shutil.rmtree(self.receiver.data)
            self.receiver.data.mkdir()
        super().restart_receiver()

    def tend_receiver(self) -> None:
        self._unseal(self.receiver)

    def receiver_has(self, key: str, value: bytes) -> bool:
        """Asks for the applied index, because a standby forwards all reads."""
        if self.last_index is None:
            self.last_index = max(self._applied_index(member) for member in self.members)
        has_write = self._applied_index(self.receiver) >= self.last_index
        self.receiver_has_joined |= has_write
        return has_write

    def prepare_reads(self) -> None:
        """Makes the receiver a cluster of its own, by the documented recovery from quorum loss."""
        for machine in [*self.members, self.receiver]:
            machine.kill()
        peers = [{"id": self.receiver.name, "address": f"{self.receiver.address}:8201"}]
        (self.receiver.data / "raft/peers.json").write_text(json.dumps(peers))
        self.receiver.restart()
        wait_until("the receiver is unsealed", lambda: self._unseal(self.receiver))
        retry(lambda: self.http.get(self.receiver.address, "/v1/sys/health"))

    def get_from_receiver(self, key: str) -> bytes:
        value: str = self.http.get(self.receiver.address, f"/v1/bench/{key}")["data"]["value"]
        return value.encode()

    def _start(self, machine: Machine) -> None:
        others = [member for member in self.members if member is not machine]
        raft = {
            "path": str(machine.data),
            "node_id": machine.name,
            "retry_join": [{"leader_api_addr": f"http://{peer.address}:8200"} for peer in others],
            "performance_multiplier": 1,
            "snapshot_threshold": SNAPSHOT_THRESHOLD,
            "trailing_logs": TRAILING_LOGS,
            "snapshot_interval": f"{SNAPSHOT_INTERVAL_SECONDS}s",
            # These only shorten the wait for the first three voters.
            "autopilot_update_interval": "500ms",
            "autopilot_reconcile_interval": "1s",
        }
        configuration = {
            "api_addr": f"http://{machine.address}:8200",
            "cluster_addr": f"https://{machine.address}:8201",
            "disable_mlock": True,
            # Raft has its own port, which always uses TLS.
            "listener": {"tcp": {"address": f"{machine.address}:8200", "tls_disable": True}},
            "storage": {"raft": raft},
        }
        machine.data.mkdir()
        file = self.directory / f"{machine.name}.json"
        file.write_text(json.dumps(configuration))
        machine.start(self.program, "server", f"-config={file}")

    def _unseal(self, machine: Machine) -> bool:
        """Returns whether it is unsealed. A new node stays sealed until it has the data."""
        return not self.http.post(machine.address, "/v1/sys/unseal", key=self.unseal_key)["sealed"]

    def _promote_after(self, duration: str) -> None:
        path = "/v1/sys/storage/raft/autopilot/configuration"
        retry(lambda: self.http.post(self.first.address, path, server_stabilization_time=duration))

    def _voters(self) -> int:
        answer = self.http.get(self.first.address, "/v1/sys/storage/raft/configuration")
        return sum(server["voter"] for server in answer["data"]["config"]["servers"])

    def _applied_index(self, machine: Machine) -> int:
        return int(self.http.get(machine.address, "/v1/sys/leader").get("raft_applied_index", 0))
