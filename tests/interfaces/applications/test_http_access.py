"""Who may call which route, and what an attacker can do to the HTTP listener."""

import contextlib
import os
import socket
import ssl
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from support import Http, command, events, new_client, unique, wait_for

import ratoon.dev

# For each route: what it needs, and a request. `N` stands for the namespace. A request that would destroy
# something names what does not exist.
ROUTES = {
    "getRecord": ("read", "GET /v1/records/N/items/k"),
    "putRecord": ("write", "PUT /v1/records/N/items/k"),
    "patchRecord": ("write", "PATCH /v1/records/N/items/k"),
    "deleteRecord": ("write", "DELETE /v1/records/N/items/none"),
    "increment": ("write", "POST /v1/increment/N/items/n"),
    "scan": ("read", "GET /v1/records/N/items"),
    "log": ("read", "GET /v1/log/N/items/k"),
    "batch": ("write", "POST /v1/batch"),
    "acquireLock": ("write", "POST /v1/locks/N/items/cron"),
    "renewLock": ("write", "PUT /v1/locks/N/items/cron?fence=1"),
    "listLocks": ("read", "GET /v1/locks/N/items"),
    "releaseLock": ("write", "DELETE /v1/locks/N/items/cron?fence=1"),
    "getFile": ("read", "GET /v1/files/N/items/k"),
    "putFile": ("write", "PUT /v1/files/N/items/f"),
    "deleteFile": ("write", "DELETE /v1/files/N/items/none"),
    "listNamespaceLocks": ("read", "GET /v1/locks/N"),
    "patch": ("read", "GET /v1/patch/N/items/k"),
    "watchCollection": ("read", "GET /v1/watch/N/items"),
    "watchNamespace": ("read", "GET /v1/watch/N"),
}
PERMITS = {
    "elsewhere=own": set(),
    "N=read": {"read"},
    "N=write": {"read", "write"},
    "N=own": {"read", "write"},
    "operate": set(),
    "admin": {"read", "write"},
}


def call_all_routes(caller, db):
    for name, (needs, request) in ROUTES.items():
        body = {"putRecord": {}, "patchRecord": {}, "putFile": "content"}.get(name)
        if name == "batch":
            body = {"writes": [{"op": "delete", "collection": f"{db.namespace}/items", "key": "none"}]}
        yield name, needs, caller(request.replace("N", db.namespace), body)


def test_the_matrix_has_every_route(admin):
    paths = admin.ok("GET /openapi.json")["paths"].values()
    assert {operation["operationId"] for path in paths for operation in path.values()} == set(ROUTES)


@pytest.mark.parametrize("grant", PERMITS)
def test_every_route_needs_exactly_its_grant(ratoon_cluster, db, grant):
    db["items"]["k"] = {}
    _, caller = new_client(ratoon_cluster, grant.replace("N", db.namespace))
    for name, needs, answer in call_all_routes(caller, db):
        assert answer.status < 500 and answer.status not in (400, 401), (name, answer)
        assert (answer.status != 403) == (needs in PERMITS[grant]), (name, answer)


@pytest.mark.parametrize("grant", PERMITS)
def test_a_list_names_only_what_its_caller_may_see(ratoon_cluster, db, grant):
    _, caller = new_client(ratoon_cluster, grant.replace("N", db.namespace))
    may_read = "read" in PERMITS[grant]
    lists = {"ListNamespaces": may_read, "ListCollections": may_read, "MeasureUsage": may_read or grant == "operate"}
    for method, is_listed in lists.items():
        assert (db.namespace in str(caller.rpc(f"Collections/{method}"))) == is_listed, method


def test_the_owner_of_a_namespace_and_its_clone_can_merge_them(ratoon_cluster, db, items):
    clone = db.clone(unique("clone"))
    clone["items"]["k"] = 1
    _, owner = new_client(ratoon_cluster, f"{db.namespace}=own", f"{clone.namespace}=own")
    owner.rpc("Changes/Merge", clone=clone.namespace)
    assert items["k"] == 1


@pytest.mark.parametrize("end", ["none", "forged", "revoked", "expired", "disabled", "dropped"])
def test_no_route_and_no_open_watch_accepts_a_token_that_has_ended(ratoon_cluster, db, items, end):
    name, caller = new_client(ratoon_cluster, "admin")
    if end == "expired":
        caller.token = command(ratoon_cluster, "client", "token", "create", name, "--ttl=5s")["token"]
    with caller.open(f"GET /v1/watch/{items.name}") as watch:
        assert watch.status == 200
        if end in ("none", "forged"):
            caller.token = None if end == "none" else new_client(ratoon_cluster, "admin")[1].token[:-8] + caller.token[-8:]
        else:
            if end == "revoked":
                [token] = command(ratoon_cluster, "client", "token", "list", name)["tokens"]
                command(ratoon_cluster, "client", "token", "revoke", name, token["id"])
            elif end != "expired":
                words = {"disabled": ["set", name, "--disabled=true"], "dropped": ["drop", name, "--yes"]}[end]
                command(ratoon_cluster, "client", *words)
            wait_for(lambda: caller.post("Cluster/Status").status == 401)
            items["secret"] = 1
            assert [event.get("code") for _, event in events(watch)] == ["unauthenticated"]
    for route, _, answer in call_all_routes(caller, db):
        assert answer.problem == (401, "unauthenticated"), route
    assert caller.post("Cluster/Status").failure == (401, "unauthenticated")


def test_a_token_creates_only_tokens_that_it_outlives(ratoon_cluster):
    _, caller = new_client(ratoon_cluster, "default=read")
    caller.token = caller.rpc("Clients/CreateAccessToken", ttl_ms=600_000)["token"]
    for ttl_ms in (600_001, 86_400_000):
        assert caller.post("Clients/CreateAccessToken", {"ttl_ms": ttl_ms}).failure == (403, "permission_denied")
    caller.token = caller.rpc("Clients/CreateAccessToken", ttl_ms=300_000)["token"]
    caller.ok("GET /v1/records/default/demo")


def test_a_restricted_token_creates_none_that_permits_more(ratoon_cluster, db, items):
    name, caller = new_client(ratoon_cluster, f"{db.namespace}=write")
    caller.token = caller.rpc("Clients/CreateAccessToken", ttl_ms=600_000, grants=[f"{db.namespace}=read"])["token"]
    for wider in [{}, {"client": name}, {"client": "admin"}, {"grants": [f"{db.namespace}=write"]}]:
        assert caller.post("Clients/CreateAccessToken", {"ttl_ms": 60_000} | wider).failure == (403, "permission_denied"), wider


def test_nothing_that_a_token_has_made_outlasts_its_revocation(ratoon_cluster):
    name, parent = new_client(ratoon_cluster, "admin")
    other, _ = new_client(ratoon_cluster, "default=read")
    token = {"secret": bytes(32), "ttl_ms": 60_000}
    for method, request in [
        ("Clients/CreateClient", {"name": f"{name}-2", "token": token}),
        ("Clients/UpdateClient", {"name": other, "token": token}),
        ("Clients/UpdateClient", {"name": other, "grants": {"grants": ["admin"]}}),
        ("Cluster/CreateToken", {}),
        ("Files/CreateS3Key", {"client": name}),
    ]:
        assert parent.post(method, request).failure == (403, "permission_denied"), method

    child = Http(parent.url, parent.rpc("Clients/CreateAccessToken", client=other, ttl_ms=600_000)["token"])
    grandchild = Http(parent.url, child.rpc("Clients/CreateAccessToken", ttl_ms=300_000)["token"])
    parent.rpc("Clients/RevokeAccessToken")
    assert [caller("GET /v1/records/default/demo").status for caller in (child, grandchild)] == [401, 401]


def test_an_empty_revocation_revokes_only_the_token_of_its_request(ratoon_cluster):
    _, parent = new_client(ratoon_cluster, "default=read")
    child = Http(parent.url, parent.rpc("Clients/CreateAccessToken", ttl_ms=600_000, grants=["default=read"])["token"])
    child.rpc("Clients/RevokeAccessToken")
    assert [caller("GET /v1/records/default/demo").status for caller in (parent, child)] == [200, 401]


def test_neither_the_disk_nor_the_log_has_a_token(ratoon_cluster, items):
    _, caller = new_client(ratoon_cluster, "admin")
    token, caller.token = caller.token, None
    assert caller(f"GET /v1/watch/{items.name}?access_token={token}").status == 200
    assert caller(f"GET /v1/watch/{items.name}-absent?access_token={token}").status == 404
    assert caller(f"GET /v1/records/{items.name}?access_token={token}").status == 401
    assert caller.post(f"Cluster/Status?access_token={token}").status == 401
    files = [path for path in Path(ratoon_cluster.config_dir).parent.rglob("*") if path.is_file()]
    assert Path(ratoon_cluster.nodes[0]["log"]) in files
    for path in files:
        with contextlib.suppress(FileNotFoundError):
            assert token[-20:].encode() not in path.read_bytes(), path


def raw(url):
    address = urlsplit(url)
    return socket.create_connection((address.hostname, address.port))


def test_anonymous_connections_and_garbage_do_not_displace_a_client(admin, items):
    connection = admin.connect()

    def put():
        connection.request("PUT", f"/v1/records/{items.name}/k", "1", {"Authorization": f"Bearer {admin.token}"})
        with connection.getresponse() as response:
            assert response.status == 200 and response.read()

    put()
    openings = [b"", b"PUT /v1/batch HTTP/1.1\r\nHost:", os.urandom(2000), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"]
    with contextlib.ExitStack() as held:
        for number in range(800):
            held.enter_context(raw(admin.url)).sendall(openings[number % len(openings)])
        put()
        admin.rpc("Cluster/Status")


@pytest.mark.parametrize("kind", ["records", "files"])
@pytest.mark.parametrize("rest", ["Content-Length: 9\r\n\r\nhalf", "Transfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n"])
def test_a_body_that_ends_early_stores_nothing(admin, items, kind, rest):
    with raw(admin.url) as connection:
        head = f"PUT /v1/{kind}/{items.name}/k HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {admin.token}\r\n"
        connection.sendall((head + rest).encode())
        connection.shutdown(socket.SHUT_WR)
        assert b" 200 " not in connection.makefile("rb").read()
    assert not items


def test_a_stored_page_cannot_run_as_the_origin_of_the_api(admin, items):
    admin.ok(f"PUT /v1/records/{items.name}/k", "<script>", Content_Type="text/html")
    headers = admin(f"GET /v1/records/{items.name}/k").headers
    assert "sandbox" in headers["Content-Security-Policy"] and headers["X-Content-Type-Options"] == "nosniff"


def test_only_listed_origins_get_cors_headers(admin):
    def preflight(caller, path, origin):
        return caller(f"OPTIONS {path}", Origin=origin, Access_Control_Request_Method="POST", Access_Control_Request_Headers=sent)

    def allowed(caller, origin):
        answers = [preflight(caller, path, origin) for path in paths] + [caller(f"POST {path}", Origin=origin) for path in paths]
        return {answer.headers["Access-Control-Allow-Origin"] for answer in answers}

    paths = ["/v1/batch", "/ratoon.v1.Cluster/Status"]
    sent = "authorization,connect-protocol-version,connect-timeout-ms,content-type,idempotency-key"
    listed = "https://shop.example"
    assert allowed(admin, listed) == {None}
    with ratoon.dev.cluster(settings={"http.cors_origins": listed}) as cluster:
        assert allowed(Http(cluster.url, None), listed) == {listed}
        assert allowed(Http(cluster.url, None), f"{listed}.evil") == {None}
        answer = preflight(Http(cluster.url, None), paths[1], listed)
        assert answer.status == 200 and set(sent.split(",")) <= set(answer.headers["Access-Control-Allow-Headers"].split(","))


def test_a_new_certificate_is_served_without_a_restart_and_metrics_then_need_a_token(tmp_path):
    def issue():
        files = ["-keyout", tmp_path / "key", "-out", tmp_path / "chain"]
        names = ["-subj", "/CN=node", "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", *files, *names], check=True)
        return ssl.create_default_context(cafile=tmp_path / "chain")

    def is_trusted(caller):
        with contextlib.suppress(ssl.SSLCertVerificationError):
            return caller.rpc("Cluster/Status")

    trust = issue()
    settings = {"http.certificate_file": str(tmp_path / "chain"), "http.key_file": str(tmp_path / "key")}
    with ratoon.dev.cluster(settings=settings) as cluster:
        assert Http(cluster.url, cluster.token, trust)("GET /metrics").status == 200
        assert Http(cluster.url, None, trust)("GET /metrics").status == 401
        caller = Http(cluster.url, cluster.token, issue())
        wait_for(lambda: is_trusted(caller))
