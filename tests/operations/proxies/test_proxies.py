"""The HTTP API behaves behind the proxies of docs/deploy as it does at a node."""

import base64
import contextlib
import http.client
import http.server
import itertools
import json
import random
import subprocess
import threading
import time
from urllib.parse import quote

import pytest
from nodes import COLLECTION, MIB, Lab, build_faults, host_and_port, wait_for
from proxies import NGINX_CONF, Front, Listeners, chromium_page, replaced, start_haproxy, start_nginx

PROXIES = ["nginx", "nginx-subpath", "haproxy"]
HOSTILE_KEYS = [
    *(b"../secrets/key", b"x/../y", b"..", b".", b"./a", b"../../../../readyz", b"..\\secrets\\key"),
    *(b"a//b", b"a/b", b"/a", b"//", b"a/", b"https://a.example/b?c=d#e", b"/ratoon/v1/watch/"),
    *(b"%", b"%25", b"%2e%2e", b"..%2Fsecrets%2Fkey", b"?", b"a?ttl=1s", b"#", b"a+b", b"a b", b" ", b"a;b", b"$uri"),
    *(b"a\r\nHost: b", "ключ".encode(), b"\xff\xfe", b"\xc0\xae\xc0\xae/", b"\xff" * 4096),
]
NAMESPACES = (f"proxied{number}" for number in itertools.count())


def start_proxy(lab: Lab, nodes: list, proxy: str) -> str:
    if proxy == "haproxy":
        return f"http://{start_haproxy(lab, nodes).http}"
    return start_nginx(lab, nodes) + ("/ratoon" if proxy == "nginx-subpath" else "")


def encoded(key: bytes) -> str:
    return quote(key, safe="")


def scan(front: Front, collection: str, query: str = "") -> dict[bytes, str | None]:
    """A file has no value."""

    def key_of(record: dict) -> bytes:
        return record["key"].encode() if "key" in record else base64.b64decode(record["key_base64"])

    records = json.loads(front.ok(f"GET /v1/records/{collection}?{query}"))["records"]
    return {key_of(record): record.get("value") for record in records}


# ---- Restarts and failures. Each test has its own nodes.


@pytest.mark.slow
def test_a_rolling_restart_behind_nginx_fails_no_request(lab):
    cluster = lab.cluster(3)
    front = Front(start_nginx(lab, cluster.nodes), cluster.token)
    done = threading.Event()
    outcomes = []

    def write() -> None:
        while not done.wait(0.02):
            try:
                outcomes.append(front.send(f"PUT /v1/records/{COLLECTION}/{len(outcomes)}", b"1", {"If-None-Match": "*"}).status)
            except (OSError, http.client.HTTPException) as error:
                outcomes.append(error)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_for("writes at all nodes", lambda: len(outcomes) > 20)
        for node in cluster.nodes:
            node.stop()
            node.start()
            # nginx skips a failed node for `fail_timeout`.
            time.sleep(3)
    finally:
        done.set()
        writer.join()
    assert set(outcomes) == {200}


@pytest.mark.slow
@pytest.mark.parametrize("proxy", PROXIES)
def test_an_event_source_survives_a_restart_of_all_nodes(lab, proxy):
    # The page has another origin, so the browser also applies CORS to the proxy's own responses.
    origin = f"http://{start_stub(lab, is_ready=True, received=[]).http}"
    cluster = lab.cluster(3, has_s3=True, settings={"http.cors_origins": origin})
    url = start_proxy(lab, cluster.nodes, proxy)
    with chromium_page() as page:
        page.goto(f"{origin}/readyz")
        follow = """url => {
            window.seen = { keys: [], errors: 0 };
            window.watch = new EventSource(url);
            watch.onmessage = (event) => seen.keys.push(JSON.parse(event.data).key);
            watch.onerror = () => seen.errors++;
        }"""
        page.evaluate(follow, f"{url}/v1/watch/{COLLECTION}?access_token={cluster.token}")
        page.wait_for_function("watch.readyState === EventSource.OPEN")
        cluster.try_put("before")
        page.wait_for_function("seen.keys.length")

        for node in cluster.nodes:
            node.kill()
        page.wait_for_function("seen.errors >= 4 || watch.readyState === EventSource.CLOSED")
        assert page.evaluate("watch.readyState !== EventSource.CLOSED")
        # The page is offline until after the write, so only its cursor can bring it that event.
        page.context.set_offline(True)
        for node in cluster.nodes:
            node.launch()
        cluster.ok(f"put {COLLECTION} missed 1 --timeout 60s")
        page.context.set_offline(False)
        page.wait_for_function("seen.keys.includes('missed')")
        cluster.ok(f"put {COLLECTION} after 1")
        page.wait_for_function("seen.keys.includes('after')")
        assert page.evaluate("seen.keys") == ["before", "missed", "after"]


def start_stub(lab: Lab, is_ready: bool, received: list[str]) -> Listeners:
    """A node that crashes after it has received a write, and before it responds."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(503 if self.path == "/readyz" and not is_ready else 200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()

        def crash(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            received.append(self.command)

        do_PUT = do_DELETE = do_POST = do_PATCH = crash

        def log_message(self, *_: object) -> None:
            pass

    address = lab.new_address()
    server = lab.cleanup.enter_context(http.server.ThreadingHTTPServer(host_and_port(address), Handler))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    lab.cleanup.callback(server.shutdown)
    return Listeners(address, address, address)


@pytest.mark.parametrize("proxy", PROXIES)
def test_a_write_without_a_response_is_not_replayed(lab, proxy):
    received = []
    front = Front(start_proxy(lab, [start_stub(lab, is_ready=True, received=received) for _ in range(3)], proxy))
    writes = {"PUT": b"1", "DELETE": None, "POST": b"1", "PATCH": b"1"}
    for method, body in writes.items():
        # HAProxy closes the connection. A 503 would claim that nothing was written.
        with contextlib.suppress(ConnectionError):
            assert front.send(f"{method} /v1/records/{COLLECTION}/key", body).status == 502
    assert received == list(writes)


def test_nginx_prefers_a_node_that_is_ready(lab):
    received = {True: [], False: []}
    front = Front(start_nginx(lab, [start_stub(lab, is_ready, received[is_ready]) for is_ready in (False, True, False)]))
    for _ in range(3):
        front.send(f"PUT /v1/records/{COLLECTION}/key", b"1")
    assert received == {True: ["PUT"] * 3, False: []}


def test_nginx_forwards_writes_while_an_election_leaves_no_node_ready(lab):
    received = []
    front = Front(start_nginx(lab, [start_stub(lab, is_ready=False, received=received) for _ in range(3)]))
    for _ in range(2):
        assert front.send(f"PUT /v1/files/{COLLECTION}/key", bytes(2 * MIB)).status == 502
    assert received == ["PUT"] * 2


def test_nginx_responds_with_503_if_no_node_has_received_the_write(lab):
    front = Front(start_nginx(lab, [Listeners("", lab.new_address(), "") for _ in range(3)]))
    assert front.send(f"PUT /v1/records/{COLLECTION}/key", b"1").status == 503


def test_a_key_cannot_reach_another_application_on_the_host_of_nginx(lab):
    neighbour = "location / { return 418; }\n    location @ratoon_failed {"
    text = replaced(NGINX_CONF, {"default $request_uri;": "", "location @ratoon_failed {": neighbour})
    front = Front(start_nginx(lab, [start_stub(lab, is_ready=True, received=[]) for _ in range(3)], text))
    assert front.send("GET /shop").status == 418
    assert front.send(f"GET /ratoon/v1/records/{COLLECTION}/{encoded(b'../../../../../shop')}").status == 200


# ---- Requests. These tests share one cluster.


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), build_faults(tmp_path_factory.mktemp("library"))) as lab:
        yield lab.cluster(3, has_s3=True)


@pytest.fixture(scope="module")
def urls(cluster):
    nginx = start_nginx(cluster.lab, cluster.nodes)
    return {"nginx": nginx, "nginx-subpath": f"{nginx}/ratoon", "haproxy": start_proxy(cluster.lab, cluster.nodes, "haproxy")}


@pytest.fixture(params=PROXIES)
def front(request, cluster, urls):
    return Front(urls[request.param], cluster.token)


@pytest.fixture
def collection(cluster):
    """An empty collection in a namespace of its own."""
    namespace = next(NAMESPACES)
    cluster.ok(f"namespace create {namespace}")
    cluster.ok(f"collection create {namespace}/items")
    return f"{namespace}/items"


@pytest.mark.parametrize("route", ["records", "files"])
def test_hostile_keys_round_trip_and_stay_in_their_collection(cluster, front, collection, route):
    node = Front(f"http://{cluster.nodes[0].http}", cluster.token)
    secrets = collection.replace("/items", "/secrets")
    cluster.ok(f"collection create {secrets}")
    node.ok(f"PUT /v1/records/{secrets}/key", b"hidden")

    for number, key in enumerate(HOSTILE_KEYS):
        path = f"/v1/{route}/{collection}/{encoded(key)}"
        assert front.send(f"GET {path}").status == 404, key
        front.ok(f"PUT {path}", str(number))
        assert front.ok(f"GET {path}") == node.ok(f"GET {path}") == str(number).encode(), key
    assert scan(node, collection).keys() == set(HOSTILE_KEYS)
    assert scan(node, secrets) == {b"key": "hidden"}


@pytest.mark.parametrize("path, key", [("%2e%2e/secrets/key", b"../secrets/key"), ("../x", b"../x"), ("a//b+c", b"a//b+c")])
def test_a_path_is_not_normalised(front, collection, path, key):
    front.ok(f"PUT /v1/records/{collection}/{path}", b"1")
    assert scan(front, collection) == {key: "1"}


@pytest.mark.parametrize("key", [b"a\0b", b"../" * 6 + b"a"])
def test_only_nginx_rejects_a_nul_byte_or_a_path_above_the_root(front, collection, key):
    status = front.send(f"PUT /v1/records/{collection}/{encoded(key)}", b"1").status
    is_nginx = front.url.startswith("https:")
    assert (status, scan(front, collection)) == ((400, {}) if is_nginx else (200, {key: "1"}))


def test_queries_arrive_unchanged(front, collection):
    prefix = "a b+c&d=%2F?/../" + "é" * 2000
    writes = [{"op": "put", "collection": collection, "key": key, "value": "1"} for key in ("a", f"{prefix}1", f"{prefix}2", "b")]
    front.ok("POST /v1/batch", json.dumps({"writes": writes}))
    assert scan(front, collection, f"prefix={quote(prefix)}&reverse=true&limit=1") == {f"{prefix}2".encode(): "1"}

    lock = f"/v1/locks/{collection}/{encoded(b'../a?b')}"
    fence = json.loads(front.ok(f"POST {lock}?ttl=60s"))["fence"]
    assert front.send(f"DELETE {lock}?fence={fence + 1}").status == 412
    front.ok(f"DELETE {lock}?fence={fence}")


@pytest.mark.parametrize("is_chunked", [False, True])
def test_a_large_file_is_uploaded_and_read_in_ranges(front, collection, is_chunked):
    content = random.randbytes(12 * MIB)
    path = f"/v1/files/{collection}/large"
    front.ok(f"PUT {path}", iter([content[:MIB], content[MIB:]]) if is_chunked else content)
    assert front.ok(f"GET {path}") == content
    part = front.send(f"GET {path}", headers={"Range": "bytes=5000000-5000099"})
    assert (part.status, part.body) == (206, content[5_000_000:5_000_100])
    assert part.headers["Content-Range"] == f"bytes 5000000-5000099/{len(content)}"


def test_http2_carries_a_long_key_and_a_large_file(front, collection):
    content = random.randbytes(3 * MIB)
    path = f"/v1/files/{collection}/{'%FF' * 4096}"
    curl = ["curl", "-sSfk", "--http2-prior-knowledge", "--oauth2-bearer", front.token, "-T-", "-o/dev/null", "-w%{http_version}"]
    assert subprocess.check_output([*curl, front.url + path], input=content) == b"2"
    assert front.ok(f"GET {path}") == content


def test_etags_stay_strong_and_guard_writes(front, collection):
    path = f"/v1/records/{collection}/key"
    version = json.loads(front.ok(f"PUT {path}", b"compressible " * 100))["version"]
    etag = front.send(f"GET {path}").headers["ETag"]
    assert etag == f'"{version}"'
    assert front.send(f"GET {path}", headers={"If-None-Match": etag}).status == 304
    front.ok(f"PUT {path}", b"2", {"If-Match": etag})
    stale = front.send(f"PUT {path}", b"3", {"If-Match": etag})
    assert (stale.status, json.loads(stale.body)["code"]) == (412, "condition_failed")


def test_a_watch_delivers_each_event_before_the_next_write(front, collection):
    with front.open(f"GET /v1/watch/{collection}") as stream:
        events = (json.loads(line.removeprefix(b"data: ")) for line in stream if line.startswith(b"data: "))
        for key in "abc":
            front.ok(f"PUT /v1/records/{collection}/{key}", b"1")
            assert next(events)["key"] == key


def test_the_console_shows_a_collection(front, collection):
    with chromium_page() as page:
        requested = []
        page.on("request", lambda request: requested.append(request.url))
        page.goto(f"{front.url}/console#token={front.token}")
        page.get_by_role("link", name="Collections", exact=True).click()
        page.get_by_role("heading", name="Collections", exact=True).wait_for()
        page.get_by_label("Filter by name").fill(collection)
        page.get_by_role("link", name=collection, exact=True).wait_for()
    assert all(url.startswith(f"{front.url}/") for url in requested), requested
