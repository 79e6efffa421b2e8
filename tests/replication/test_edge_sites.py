"""A site on the usual box: with any clock, offline, behind a proxy, and stolen."""

import select
import socket
import socketserver
import threading
import time

import pytest
from nodes import COLLECTION, IDLE_SECONDS, Relay, host_and_port, wait_for


def test_a_site_that_boots_in_1970_serves_its_clients(lab):
    site = lab.cluster()
    site.nodes[0].restart_after(100 - int(time.time()))
    site.ok(f"put {COLLECTION} sale tea")

    site.nodes[0].faults.set(clock_seconds=0)
    # The clock jumps with a short delay.
    time.sleep(1)
    assert site.ok(f"get {COLLECTION} sale").strip() == "tea"


def test_after_a_start_no_read_is_fresh_until_the_source_answers(lab):
    centre, site, relay = lab.centre_and_site()
    centre.ok(f"put {COLLECTION} tea 3.50")
    site.ok(f"mirror create centre:{COLLECTION} prod/prices")
    fresh_read = "get prod/prices@within=1h tea"
    site.ok(fresh_read)

    # Its clock shows no gap, as on a box that saves the time when it stops.
    relay.set_cut(True)
    site.nodes[0].restart_after(0)
    refused = site.run(f"{fresh_read} --timeout 2s")
    assert refused.returncode != 0 and "has not answered since" in refused.stderr
    site.ok("get prod/prices tea")

    relay.set_cut(False)
    wait_for("a fresh read", lambda: site.run(fresh_read).returncode == 0)


def test_the_key_of_a_site_feeds_its_archive_and_cannot_harm_it(lab):
    centre, site, _ = lab.centre_and_site()
    centre.ok("client set site --grant prod=write")
    push = f"mirror create {COLLECTION} centre:prod/sales --keep-deleted"
    assert "--pushed-by site" in site.run(push).stderr

    centre.ok(f"mirror create {COLLECTION} prod/sales --keep-deleted --pushed-by site")
    site.ok(push)
    site.put_file(100_000)
    site.ok(f"delete {COLLECTION} file")
    wait_for("the file", lambda: centre.run("get prod/sales file --json").returncode == 0)
    assert "pushed by site" in centre.ok("mirror list")

    stolen = centre.directory / "site.toml"
    for command in (
        "mirror drop prod/sales --force",
        "mirror fence prod/sales",
        "collection drop prod/sales --purge",
        "collection set prod/sales --history 0s",
        "delete prod/sales file",
        "delete prod/sales --all",
        "namespace drop prod",
    ):
        refused = centre.run(f"{command} --profile", stolen)
        assert "lacks the grant" in refused.stderr or "is a mirror" in refused.stderr, refused
    centre.ok("get prod/sales file --json")


def test_one_token_enrolls_one_site(lab):
    centre, site, clone = (lab.cluster(name=name) for name in ("centre", "site", "clone"))
    token = centre.directory / "lyon.token"
    token.write_text(centre.ok("client create lyon --grant prod=read --grant lyon=write --token 1h"))
    centre.ok("mirror create till/sales lyon/sales --keep-deleted --pushed-by lyon")
    assert "not enrolled" in centre.ok("client list")

    # This fails after the token is used. The next attempt must present the same key.
    assert "heartbeat" in site.run("remote add centre --push --heartbeat 1h", token).stderr
    assert "not enrolled" not in centre.ok("client list")
    assert "till/sales is pushed to centre:lyon/sales" in site.ok("remote add centre --push", token)
    site.ok("mirror create centre:prod copy")
    assert not list(site.directory.rglob("*.enrolling"))

    assert "there is a remote" in site.run("remote add centre --push", token).stderr
    assert "ratoon-enroll" not in site.run("remote add other", token.read_text().strip()).stderr
    assert "is used up" in clone.run("remote add centre --push", token).stderr
    assert "centre" not in clone.ok("remote list") and not list(clone.directory.rglob("*.enrolling"))
    site.ok("put till/sales 1001 tea")
    wait_for("the sale", lambda: centre.run("get lyon/sales 1001").returncode == 0)

    token.write_text(centre.ok("client renew lyon --token 1h --json"))
    site.ok("mirror pause centre:lyon/sales")
    # One push cannot start. The other keeps its pause, and the command can be repeated.
    centre.ok("mirror create copy/new lyon/new --keep-deleted --pushed-by lyon")
    assert "copy/new is NOT pushed" in site.run("remote add centre --replace --push", token).stderr
    site.ok("remote add centre --replace", token)
    assert "paused" in site.ok("mirror list")
    site.ok("mirror resume centre:lyon/sales")
    relay = Relay(lab, centre.nodes[0].api)
    site.ok("remote set centre --via", relay.address)
    site.ok("put till/sales 1002 tea")
    wait_for("the next sale", lambda: centre.run("get lyon/sales 1002").returncode == 0)
    wait_for("the new address to be used", relay.client_bytes)


def test_a_pushed_mirror_is_paused_at_its_source(lab):
    centre, site, _ = lab.centre_and_site()
    site.ok(f"mirror create {COLLECTION} centre:prod/sales")
    site.ok("mirror pause centre:prod/sales")
    assert "paused" in site.ok("mirror list")

    site.ok(f"put {COLLECTION} sale tea")
    site.ok("mirror resume centre:prod/sales")
    wait_for("the sale", lambda: centre.run("get prod/sales sale").returncode == 0)


def test_mirrors_use_the_proxy_of_their_node(lab):
    centre = lab.cluster(name="centre")
    heads = []

    class Tunnel(socketserver.BaseRequestHandler):
        def handle(self):
            heads.append(self.request.recv(4096).decode())
            with socket.create_connection(host_and_port(centre.nodes[0].api)) as far:
                self.request.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                other = {self.request: far, far: self.request}
                while data := (ready := select.select(list(other), [], [])[0][0]).recv(65536):
                    other[ready].sendall(data)

    proxy = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel)
    proxy.daemon_threads = True
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    lab.cleanup.callback(proxy.shutdown)

    lab.environment |= {"HTTPS_PROXY": f"http://shop:secret@127.0.0.1:{proxy.server_address[1]}"}
    site = lab.cluster(name="site")
    token = centre.directory / "site.token"
    token.write_text(centre.ok("client create site --grant prod=read --token 1h"))
    # Only the proxy knows this name.
    site.ok("remote add centre --via centre.invalid:443", token)

    centre.ok(f"put {COLLECTION} tea 3.50")
    site.ok(f"mirror create centre:{COLLECTION} prod/prices")
    site.ok("get prod/prices tea")
    assert heads[0].startswith("CONNECT centre.invalid:443 ") and "Basic c2hvcDpzZWNyZXQ=" in heads[0]


@pytest.mark.slow
@pytest.mark.short_timeouts
def test_an_idle_site_is_silent_between_its_heartbeats_and_a_change_does_not_wait_for_one(lab):
    centre, site, relay = lab.centre_and_site()
    site.ok("remote set centre --heartbeat 10m")
    site.ok(f"mirror create centre:{COLLECTION} prod/prices")
    site.ok(f"mirror create {COLLECTION} centre:prod/sales --keep-deleted")

    def is_silent() -> bool:
        """For longer than a node lets any other connection be silent."""
        sent = relay.client_bytes()
        return not any(time.sleep(1) or relay.client_bytes() != sent for _ in range(2 * IDLE_SECONDS))

    wait_for("silence", is_silent)
    for cluster in (centre, site):
        assert not [code for code, count in cluster.nodes[0].conditions().items() if count and "mirror" in code]

    sent = relay.client_bytes()
    centre.ok(f"put {COLLECTION} tea 3.50")
    wait_for("the price", lambda: site.run("get prod/prices tea").returncode == 0)
    assert relay.client_bytes() - sent < 1_500, "the site has connected again"
    site.ok(f"put {COLLECTION} 1001 tea")
    wait_for("the sale", lambda: centre.run("get prod/sales 1001").returncode == 0)
