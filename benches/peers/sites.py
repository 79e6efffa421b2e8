"""Measures what an idle site costs: on its link, on its disk, and at its hub. NATS has a leaf node.

docs/benchmarks.md explains the method. Needs root, for loop devices, and nftables.
"""

import argparse
import json
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import nats
from isolation import isolate
from network import Machine, counter, ip
from support import Failure, retry, run, wait_until

DAY_SECONDS = 86_400
SETTLING_SECONDS = 400
"""Longer than a heartbeat of five minutes, after which nothing of the set-up is left to write."""
NAT_SECONDS = 30
SECTOR_BYTES = 512


class Disk:
    """An ext4 file system on a loop device, whose writes include the journal."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.directory = directory
        image = directory.with_suffix(".img")
        run("truncate", "--size=4G", image)
        run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
        directory.mkdir()
        run("mount", "-o", "loop,noatime", image, directory)
        cleanup.callback(run, "umount", "--lazy", directory)
        self.device = Path(run("findmnt", "--noheadings", "--output=SOURCE", directory).strip()).name

    def written_bytes(self) -> int:
        run("sync", "--file-system", self.directory)
        return SECTOR_BYTES * int(Path(f"/sys/block/{self.device}/stat").read_text().split()[6])


class Pair:
    """A hub and a site, which the benchmark's namespace routes between."""

    def __init__(self, number: int, program: Path, directory: Path, cleanup: ExitStack) -> None:
        self.program = program
        self.disks = [Disk(directory / f"{end}{number}-disk", cleanup) for end in ("hub", "site")]
        self.hub = Machine(f"hub{number}", f"10.78.{2 * number}.2", self.disks[0].directory)
        self.site = Machine(f"site{number}", f"10.78.{2 * number + 1}.2", self.disks[1].directory)
        for machine in (self.hub, self.site):
            router = machine.address.removesuffix("2") + "1"
            ip(f"netns add {machine.name}")
            cleanup.callback(machine.kill)
            ip(f"link add {machine.name} type veth peer wan netns {machine.name}")
            Path(f"/proc/sys/net/ipv6/conf/{machine.name}/disable_ipv6").write_text("1")
            machine.run("sysctl -qw net.ipv6.conf.all.disable_ipv6=1")
            ip(f"address add {router}/24 dev {machine.name}")
            ip(f"link set {machine.name} up")
            machine.run("ip link set lo up")
            machine.run(f"ip address add {machine.address}/24 dev wan")
            machine.run("ip link set wan up")
            machine.run(f"ip route add default via {router}")

    def totals(self) -> list[float]:
        """Bytes on the site's link, with Ethernet headers; bytes on both disks; the hub's CPU seconds."""
        link_bytes = sum(counter(self.site.name, name) for name in ("rx_bytes", "tx_bytes"))
        hub_disk, site_disk = self.disks
        return [link_bytes, site_disk.written_bytes(), hub_disk.written_bytes(), self.hub.cpu_seconds()]

    def forget_after(self, seconds: int) -> None:
        """Makes the site's firewall drop a connection that has been silent for this long, as a NAT does."""
        self.site.run("nft add table ip nat")
        self.site.run("nft add chain ip nat in { type filter hook input priority 0 ; }")
        self.site.run(f"nft add rule ip nat in ip saddr {self.hub.address} ct state != established drop")
        self.site.run(f"sysctl -qw net.netfilter.nf_conntrack_tcp_timeout_established={seconds}")
        self.site.run("sysctl -qw net.netfilter.nf_conntrack_tcp_loose=0")


class RatoonPair(Pair):
    def call(self, machine: Machine, arguments: str) -> str:
        return machine.run(f"{self.program} --config-dir {machine.data}-config {arguments}")

    def start(self, mirrors: int, heartbeat: str, sites: int = 1) -> None:
        """Half of the mirrors of each site are pulled, and half pushed. One process stands for all sites."""
        for machine in (self.hub, self.site):
            self.call(machine, f"init --data {machine.data} --listen {machine.address}:7400")
            machine.start(self.program, "start", "--data", machine.data)
            retry(lambda: self.call(machine, "namespace create own"))
            for number in range((mirrors + 1) // 2):
                self.call(machine, f"collection create own/c{number}")
                self.call(machine, f"put own/c{number} key 1")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda site: self.enrol(f"s{site}", mirrors, heartbeat), range(sites)))

    def enrol(self, site: str, mirrors: int, heartbeat: str) -> None:
        profile = self.hub.data.with_name(f"{site}.toml")
        self.call(self.hub, f"client create {site} --grant own=read --grant default=write --output {profile}")
        self.call(self.site, f"remote add {site} {profile} --heartbeat {heartbeat}")
        for number in range(mirrors):
            source, target = f"own/c{number // 2}", f"default/{site}-c{number // 2}"
            if number % 2 == 0:
                self.call(self.site, f"mirror create {site}:{source} {target}")
            else:
                self.call(self.hub, f"mirror create {source} {target} --keep-deleted --pushed-by {site}")
                self.call(self.site, f"mirror create {source} {site}:{target} --keep-deleted")

    def delay_seconds(self, source: Machine, receiver: Machine) -> float:
        self.call(source, "put own/c0 key 2")
        began = time.monotonic()
        while self.call(receiver, "get default/s0-c0 key").strip() != "2":
            if time.monotonic() > began + 2 * SETTLING_SECONDS:
                raise Failure("a change has not arrived")
            time.sleep(0.05)
        return time.monotonic() - began


class NatsPair(Pair):
    def start(self, mirrors: int) -> None:
        key, certificate = self.hub.data.with_name("key.pem"), self.hub.data.with_name("certificate.pem")
        request = f"req -x509 -newkey ed25519 -nodes -subj /CN=hub -addext subjectAltName=IP:{self.hub.address}"
        run("openssl", *request.split(), "-keyout", key, "-out", certificate)
        remote = {"url": f"tls://{self.hub.address}:7422", "tls": {"ca_file": str(certificate)}}
        self.serve(self.hub, {"port": 7422, "tls": {"cert_file": str(certificate), "key_file": str(key)}})
        self.serve(self.site, {"remotes": [remote]})

        for number in range(mirrors):
            source, receiver = (self.hub, self.site) if number % 2 == 0 else (self.site, self.hub)
            self.create(source, {"name": f"s{number}", "subjects": [f"s{number}"]})
            nats.call(source, f"s{number}", b"1")
            origin = {"name": f"s{number}", "external": {"api": f"$JS.{source.name}.API"}}
            self.create(receiver, {"name": f"m{number}", "mirror": origin})
            info = f"$JS.API.STREAM.INFO.m{number}"
            wait_until("the mirror has its message", lambda: nats.call(receiver, info, b"")["state"]["messages"] > 0)

    def serve(self, machine: Machine, leaves: dict[str, object]) -> None:
        path = machine.data.with_suffix(".conf")
        jetstream = {"domain": machine.name, "store_dir": str(machine.data)}
        path.write_text(json.dumps({"jetstream": jetstream, "leafnodes": leaves}, indent=2))
        machine.start(self.program, "--config", path)

    def create(self, machine: Machine, stream: dict[str, object]) -> None:
        retry(lambda: nats.call(machine, f"$JS.API.STREAM.CREATE.{stream['name']}", json.dumps(stream).encode()))


def start_pairs(options: argparse.Namespace, directory: Path, cleanup: ExitStack) -> dict[str, Pair]:
    pairs: dict[str, Pair] = {}

    def new(name: str, kind: type[Pair], program: Path):
        pairs[name] = kind(len(pairs), program.absolute(), directory, cleanup)
        return pairs[name]

    for mirrors in options.mirrors:
        for heartbeat in ("5s", "5m"):
            new(f"ratoon, {mirrors} mirrors, {heartbeat}", RatoonPair, options.ratoon).start(mirrors, heartbeat)
        if options.nats:
            new(f"NATS, {mirrors} mirrors", NatsPair, options.nats).start(mirrors)
    behind_nat = new("ratoon, 2 mirrors, 5m, NAT", RatoonPair, options.ratoon)
    behind_nat.forget_after(NAT_SECONDS)
    behind_nat.start(2, "5m")
    if options.fleet:
        new(f"ratoon, {options.fleet} sites, 5m", RatoonPair, options.ratoon).start(2, "5m", options.fleet)
    return pairs


def print_row(*columns: object) -> None:
    print("|", " | ".join(map(str, columns)), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="sites", description=__doc__)
    parser.add_argument("--ratoon", type=Path, required=True, metavar="PATH")
    parser.add_argument("--nats", type=Path, metavar="PATH", help="measure this nats-server, too")
    parser.add_argument("--mirrors", type=int, nargs="*", default=[2, 20])
    parser.add_argument("--fleet", type=int, default=0, metavar="SITES", help="also measure a hub of this many sites")
    parser.add_argument("--minutes", type=float, default=20)
    options = parser.parse_args()
    os.environ["PATH"] += ":/usr/sbin"
    isolate()
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    with ExitStack() as cleanup:
        pairs = start_pairs(options, Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
        time.sleep(SETTLING_SECONDS)
        before = {name: pair.totals() for name, pair in pairs.items()}
        seconds = 60 * options.minutes
        time.sleep(seconds)

        print_row("idle", "link, MB a day", "site's disk, MB a day", "hub's disk, MB a day", "hub's CPU")
        for name, pair in pairs.items():
            *rates, cores = [(end - start) / seconds for start, end in zip(before[name], pair.totals())]
            print_row(name, *(f"{rate * DAY_SECONDS / 1e6:.2f}" for rate in rates), f"{cores:.1%}")

        print_row("a change after that", "reaches the site after", "reaches the hub after")
        for name, pair in pairs.items():
            if isinstance(pair, RatoonPair):
                to_site = pair.delay_seconds(pair.hub, pair.site)
                time.sleep(2 * NAT_SECONDS)
                print_row(name, f"{to_site:.1f} s", f"{pair.delay_seconds(pair.site, pair.hub):.1f} s")


if __name__ == "__main__":
    main()
