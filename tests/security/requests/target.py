"""The node under attack."""

import re
import ssl
import tomllib
from pathlib import Path

from nodes import MIB, Lab, host_and_port
from wire import Answer, Connect, Http, Identity, ask

MEMORY_BYTES = 512 * MIB


class Target:
    """One node with 512 MiB, and with S3."""

    def __init__(self, lab: Lab):
        self.cluster = lab.cluster(settings={"memory.bytes_max": MEMORY_BYTES}, has_s3=True)
        self.node = self.cluster.nodes[0]
        addresses = {"grpc": self.node.api, "http": self.node.http, "s3": self.node.s3}
        self.addresses = {protocol: host_and_port(address) for protocol, address in addresses.items()}
        self.honest = self.client("honest", "admin")
        self.stranger = Identity("honest", self.addresses, tls_context(), "ratoon_honest_" + "0" * 40, "guessed")

    def client(self, name: str, *grants: str) -> Identity:
        path = self.cluster.directory / f"{name}.toml"
        self.cluster.ok(f"client create {name} --output {path}", *(f"--grant={grant}" for grant in grants))
        profile = tomllib.loads(path.read_text())
        path.write_text(profile["key_pem"] + profile["certificate_pem"])
        tls = tls_context()
        tls.load_cert_chain(path)
        secret = re.search(r"AWS_SECRET_ACCESS_KEY=(\S+)", self.cluster.ok(f"client s3-key {name}"))[1]
        return Identity(name, self.addresses, tls, self.cluster.new_token(name), secret)

    def ok(self, request: Connect | Http) -> Answer:
        answer = ask(request, self.honest)
        assert answer.status in (200, 204), (request.path, answer)
        return answer

    def take_peak_bytes(self) -> int:
        """The most resident memory since the last call."""
        process = Path(f"/proc/{self.node.pid}")
        peak_kib = int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1])
        (process / "clear_refs").write_text("5")
        return peak_kib * 1024

    def assert_no_panic(self) -> None:
        assert self.node.pid, "the node has exited"
        panics = [line for line in self.node.log.read_text().splitlines() if "panic" in line]
        assert self.cluster.json("status")["nodes"][0]["request_panics"] == 0, panics


def tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context
