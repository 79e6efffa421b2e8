"""Runs the configurations of docs/deploy. Only their addresses and certificates are replaced."""

from __future__ import annotations

import contextlib
import getpass
import http.client
import socket
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from nodes import DEADLINE_SECONDS, ROOT, Lab, Node, host_and_port, wait_for
from playwright.sync_api import Page, sync_playwright

NGINX_CONF = (ROOT / "docs/deploy/nginx.conf").read_text()
# Stands for /etc/nginx/nginx.conf. It compresses everything, as a site may.
NGINX_MAIN = """
daemon off;
master_process off;
user {user};
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    gzip on;
    gzip_types *;
    include ratoon.conf;
}}
"""


class Listeners(NamedTuple):
    api: str
    http: str
    s3: str


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes


class Front(NamedTuple):
    """The HTTP API behind a proxy. Paths are sent exactly as they are given."""

    url: str
    token: str = ""

    @contextlib.contextmanager
    def open(self, request: str, body: object = None, headers: dict | None = None) -> Iterator[http.client.HTTPResponse]:
        method, path = request.split(" ")
        url = urlsplit(self.url)
        if url.scheme == "https":
            connection = http.client.HTTPSConnection(url.netloc, timeout=DEADLINE_SECONDS, context=ssl._create_unverified_context())
        else:
            connection = http.client.HTTPConnection(url.netloc, timeout=DEADLINE_SECONDS)
        with contextlib.closing(connection):
            usual = {"Authorization": f"Bearer {self.token}", "Accept-Encoding": "gzip"}
            connection.request(method, url.path + path, body, usual | (headers or {}))
            yield connection.getresponse()

    def send(self, request: str, body: object = None, headers: dict | None = None) -> Response:
        with self.open(request, body, headers) as response:
            return Response(response.status, response.headers, response.read())

    def ok(self, request: str, body: object = None, headers: dict | None = None) -> bytes:
        response = self.send(request, body, headers)
        assert response.status == 200, (request[:200], response.status, response.body)
        return response.body


def replaced(text: str, replacements: dict[str, object]) -> str:
    for old, new in replacements.items():
        assert old in text, f"the configuration lacks {old}"
        text = text.replace(old, str(new))
    return text


def wait_for_listener(address: str) -> None:
    def connect() -> bool:
        with socket.create_connection(host_and_port(address)):
            return True

    wait_for(f"a proxy at {address}", connect)


def start_haproxy(lab: Lab, nodes: Sequence[Node | Listeners]) -> Listeners:
    """The nodes must serve S3."""
    front = Listeners(*(lab.new_address() for _ in Listeners._fields))
    replacements = {}
    for port, name in zip([7402, 7403, 7404], Listeners._fields):
        replacements[f"bind :{port}"] = f"bind {getattr(front, name)}"
        for number, node in enumerate(nodes, 1):
            replacements[f"10.0.0.{number}:{port}"] = f"{getattr(node, name)} port {host_and_port(node.http)[1]}"
    directory = lab.directory / "haproxy"
    directory.mkdir()
    (directory / "haproxy.cfg").write_text(replaced((ROOT / "docs/deploy/haproxy.cfg").read_text(), replacements))

    lab.spawn(["/usr/sbin/haproxy", "-db", "-f", directory / "haproxy.cfg"], directory / "haproxy.log")
    wait_for_listener(front.http)
    return front


def start_nginx(lab: Lab, nodes: Sequence[Node | Listeners], text: str = NGINX_CONF) -> str:
    """Returns the URL of its root."""
    address = lab.new_address()
    directory = lab.directory / "nginx"
    directory.mkdir()
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=nginx -out chain.pem -keyout key.pem"
    subprocess.run([*request.split(), "-addext", f"subjectAltName=IP:{host_and_port(address)[0]}"], cwd=directory, capture_output=True, check=True)
    replacements = {
        "listen 443": f"listen {address}",
        "/etc/ratoon/chain.pem": nginx_certificate(lab),
        "/etc/ratoon/key.pem": directory / "key.pem",
        **{f"10.0.0.{number}:7403": node.http for number, node in enumerate(nodes, 1)},
    }
    (directory / "ratoon.conf").write_text(replaced(text, replacements))
    (directory / "nginx.conf").write_text(NGINX_MAIN.format(user=getpass.getuser()))

    lab.spawn(["/usr/sbin/nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"], directory / "nginx.log")
    wait_for_listener(address)
    return f"https://{address}"


def nginx_certificate(lab: Lab) -> Path:
    return lab.directory / "nginx/chain.pem"


@contextlib.contextmanager
def chromium_page() -> Iterator[Page]:
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path="/usr/bin/chromium").new_page(ignore_https_errors=True)
        page.set_default_timeout(DEADLINE_SECONDS * 1000)
        yield page
