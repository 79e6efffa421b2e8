"""Request heads and trailers that never end, in each version of HTTP and at each port."""

import itertools
import re
import socket
import string

import pytest
from nodes import COLLECTION, IDLE_SECONDS, ROOT, wait_for
from target import Target
from wire import S3, Grpc, GrpcCall, Http, Identity, begin_http2, connect

pytestmark = pytest.mark.heavy

UNFINISHED_MAX = 64
# Types and flags of HTTP/2 frames.
HEADERS, PUSH_PROMISE, CONTINUATION = 1, 5, 9
END_STREAM = 1
PATH = f"/v1/records/{COLLECTION}/key"


def unfinished_block(kind: int, stream: int, fields: int) -> bytes:
    """Many fields, which cost the node far more than their bytes, in frames of which none ends the block."""
    names = itertools.islice(itertools.product(string.ascii_lowercase.encode(), repeat=3), fields)
    block = b"".join(b"\0\3" + bytes(name) + b"\0" for name in names)
    first = (2).to_bytes(4) + block if kind == PUSH_PROMISE else block
    frames = [(kind, END_STREAM if kind == HEADERS else 0, first), (CONTINUATION, 0, b"")]
    return b"".join(len(data).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + data for kind, flags, data in frames)


def upload_head(identity: Identity) -> list:
    head = [(":method", "PUT"), (":scheme", "http"), (":authority", "localhost"), (":path", PATH)]
    return [*head, ("authorization", f"Bearer {identity.token}")]


def begin_upload(port: str, identity: Identity) -> socket.socket:
    """An HTTP/2 connection of the client, whose stream 1 waits for its body."""
    if port == "grpc":
        request = Grpc("", "/ratoon.v1.Records/Put", [])
        opened, head = request.connect(identity), request.head()
    else:
        opened, head = connect(identity.addresses[port]), upload_head(identity)
    opened.sendall(begin_http2(head).data_to_send())
    return opened


def still_open(sockets: list[socket.socket]) -> list[socket.socket]:
    def is_open(opened: socket.socket) -> bool:
        established = 1
        return opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == established

    return list(filter(is_open, sockets))


def wait_until_closed(held: dict[str, list[socket.socket]]) -> None:
    for name, sockets in held.items():
        wait_for(f"the end of the connections with {name}", lambda: not still_open(sockets))


@pytest.mark.parametrize("port", ["grpc", "http"])
def test_only_a_few_http2_heads_or_trailers_can_be_unfinished_and_not_for_long(lab, port):
    target = Target(lab)
    held = {}
    for name, kind, stream in [("heads", HEADERS, 3), ("trailers", HEADERS, 1), ("promises", PUSH_PROMISE, 1)]:
        sockets = [lab.cleanup.enter_context(begin_upload(port, target.honest)) for _ in range(UNFINISHED_MAX + 20)]
        for opened in sockets:
            opened.sendall(unfinished_block(kind, stream, fields=400))
        held[name] = sockets
        wait_for(f"the eviction of {name}", lambda: len(still_open(sum(held.values(), []))) <= UNFINISHED_MAX)
        assert still_open(sockets), "they were evicted, and have not timed out"

    # The attack keeps out no head that needs several frames.
    with connect(target.addresses["http"]) as opened:
        head = [*upload_head(target.honest), ("long", "#" * 40_000)]
        assert GrpcCall(opened, head, b"1").read().headers[":status"].startswith("2")
    wait_until_closed(held)


@pytest.mark.parametrize("size", [1000, 140_000])
def test_unfinished_http1_heads_and_trailers_have_a_size_limit_and_a_deadline(lab, size):
    # Only the size limit can close a large one of a client. A stranger also has the deadline for anonymous requests.
    lab.settings["listen.idle_ms"] = 3_600_000 if size > 1000 else 1000 * IDLE_SECONDS
    target = Target(lab)
    chunked = {"transfer-encoding": "chunked"}
    with_length = chunked | {"x-amz-decoded-content-length": "1"}
    held = {}
    for port, first, upload in [
        ("http", Http("", "GET", PATH), Http("", "PUT", PATH, headers=chunked)),
        ("s3", S3("", "GET", "/"), S3("", "PUT", f"/{COLLECTION}/key", headers=with_length)),
    ]:
        for name, start in [
            ("head of a stranger", b"GET / HTTP/1.1\r\n"),
            ("head", first.serialized(target.honest) + b"GET / HTTP/1.1\r\n"),
            ("trailers", upload.serialized(target.honest) + b"1\r\nx\r\n0\r\n"),
        ]:
            opened = lab.cleanup.enter_context(connect(target.addresses[port]))
            opened.sendall(start + b"a: " + b"x" * size)
            held[f"{name} at {port}"] = [opened]
    assert size > 1000 or all(map(still_open, held.values()))
    wait_until_closed(held)


def test_nothing_listens_beside_the_pipeline():
    listening = re.compile(r"(Tcp|Unix)Listener::(bind|from_std)|axum::serve|Server::builder|hyper::server|h2::server")
    found = set()
    for path in (ROOT / "src").rglob("*.rs"):
        # The snapshot library listens for the programs that use it, and a node does not.
        is_exempt = path.is_relative_to(ROOT / "src/snapshot") or path.name in ["tests.rs", "fake_node.rs"]
        if not is_exempt and listening.search(path.read_text().split("\nmod tests {")[0]):
            found.add(str(path.relative_to(ROOT / "src")))
    # A machine that is no node yet speaks no HTTP: it reads 48 bytes from each of at most 64 callers.
    assert found == {"frontend/pipeline/listener.rs", "frontend/pipeline/http2.rs", "ratoon/service/bootstrap.rs"}
