"""The machines of one cell, each a network namespace.

    n1 --+
    n2 --+-- switch -- benchmark == emulated link == receiver
    n3 --+                 +------- control link -------+

The namespace of the benchmark is the router. Its own requests take the control link, so they are
not counted, and arrive during a cut.
"""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

from link import Link
from support import Failure, run, wait_until

NEAR_SUBNET = "10.77.1.0/24"
ROUTER = "10.77.1.254"


class Machine:
    """Runs one server."""

    def __init__(self, name: str, address: str, directory: Path) -> None:
        self.name = name
        self.address = address
        self.data = directory / name
        self.log = directory / f"{name}.log"
        self._command: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None

    def run(self, command: str) -> str:
        return run("ip", "netns", "exec", self.name, *command.split())

    def start(self, *command: object) -> None:
        self._command = ["ip", "netns", "exec", self.name, *map(str, command)]
        self.restart()

    def restart(self) -> None:
        with self.log.open("ab") as log:
            # In its own session, the server does not get our Ctrl-C.
            self._process = subprocess.Popen(
                self._command, stdout=log, stderr=log, start_new_session=True
            )

    def has_exited(self) -> bool:
        return self._process is not None and self._process.poll() is not None

    def peak_memory_bytes(self) -> int:
        assert self._process, "the server runs"
        status = Path(f"/proc/{self._process.pid}/status").read_text().split()
        return 1024 * int(status[status.index("VmHWM:") + 1])

    def cpu_seconds(self) -> float:
        assert self._process, "the server runs"
        fields = Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def stop(self) -> None:
        if self._process:
            self._process.terminate()
            wait_until(f"{self.name} has stopped", self.has_exited)

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()


class Network:
    """`cleanup` kills the servers and deletes the machines."""

    def __init__(self, directory: Path, congestion_control: str, cleanup: ExitStack) -> None:
        self.directory = directory
        self.members = [Machine(f"n{n}", f"10.77.1.{n}", directory) for n in (1, 2, 3)]
        self.receiver = Machine("receiver", "10.77.2.1", directory)
        for machine in [*self.members, self.receiver]:
            ip(f"netns add {machine.name}")
            cleanup.callback(ip, f"netns delete {machine.name}")
            cleanup.callback(machine.kill)
            machine.run("ip link set lo up")
        self.link = Link()
        cleanup.callback(self.link.close)
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self._connect_members(congestion_control, cleanup)
        self._connect_receiver(congestion_control, cleanup)

    def _connect_members(self, congestion_control: str, cleanup: ExitStack) -> None:
        ip("link add switch up type bridge")
        cleanup.callback(ip, "link delete switch")
        ip(f"address add {ROUTER}/24 dev switch")
        for member in self.members:
            ip(f"link add {member.name} up master switch type veth peer lan netns {member.name}")
            cleanup.callback(ip, f"link delete {member.name}")
            member.run(f"ip address add {member.address}/24 dev lan")
            member.run("ip link set lan up")
            member.run(f"ip route add default via {ROUTER} congctl {congestion_control}")

    def _connect_receiver(self, congestion_control: str, cleanup: ExitStack) -> None:
        receiver = self.receiver
        ip(f"link set far netns {receiver.name}")
        # The devices must hold all packets that arrive between two steps of the emulator.
        ip("link set near up txqueuelen 10000")
        receiver.run("ip link set far up txqueuelen 10000")
        receiver.run(f"ip address add {receiver.address} dev far")
        receiver.run(f"ip route add {NEAR_SUBNET} dev far congctl {congestion_control}")
        ip(f"route add {receiver.address} dev near")

        ip(f"link add control up type veth peer control netns {receiver.name}")
        cleanup.callback(ip, "link delete control")
        receiver.run("ip link set control up")
        receiver.run(f"ip route add {ROUTER} dev control")
        # `iif lo` selects the packets that the router itself sends.
        ip(f"route add {receiver.address} dev control src {ROUTER} table 1")
        ip("rule add iif lo table 1")
        cleanup.callback(ip, "rule delete iif lo table 1")

    def bytes_to_receiver(self) -> int:
        """IP bytes that have entered the link, including those that it then dropped."""
        return counter("near", "tx_bytes")

    def bytes_from_receiver(self) -> int:
        return counter("near", "rx_bytes")

    def bytes_from(self, member: Machine) -> int:
        return counter(member.name, "rx_bytes")

    def bytes_to(self, member: Machine) -> int:
        return counter(member.name, "tx_bytes")

    def power_off(self, member: Machine) -> None:
        """After a mere kill, the kernel would still send what the sockets hold: up to megabytes."""
        ip(f"link set {member.name} down")
        member.kill()

    def reset_tcp(self) -> None:
        """Aborts the TCP connections across the link, at both ends. Call it during a cut."""
        ends = [(member, self.receiver) for member in self.members]
        for here, there in ends + [(there, here) for here, there in ends]:
            sockets = f"--tcp --no-header state established dst {there.address}"
            here.run(f"ss --kill {sockets}")
            if here.run(f"ss {sockets}"):
                raise Failure("`ss --kill` has no effect: it needs CONFIG_INET_DIAG_DESTROY")


def ip(arguments: str) -> None:
    run("ip", *arguments.split())


def counter(device: str, name: str) -> int:
    return int(Path(f"/sys/class/net/{device}/statistics/{name}").read_text())
