"""Every request accepts an `Idempotency-Key`, and a change with the same key is applied at most once."""

import os
import time

import pytest
from support import collection_name, new_client, unique

# For each route that writes: a request and its body. `C` stands for the collection, and `F` for the fence of `held`.
WRITES = {
    "putRecord": ("PUT /v1/records/C/k?ttl=1h", "2"),
    "patchRecord": ("PATCH /v1/records/C/k", "2"),
    "deleteRecord": ("DELETE /v1/records/C/k", None),
    "increment": ("POST /v1/increment/C/k", None),
    "batch": ("POST /v1/batch", '{"writes": [{"op": "increment", "collection": "C", "key": "k"}]}'),
    "putFile": ("PUT /v1/files/C/k?ttl=1h&metadata.by=ada", "content"),
    "deleteFile": ("DELETE /v1/files/C/k", None),
    "acquireLock": ("POST /v1/locks/C/free?ttl=1h", None),
    "releaseLock": ("DELETE /v1/locks/C/held?fence=F", None),
}


def operations(admin, *, reads: bool) -> dict[str, str]:
    paths = admin.ok("GET /openapi.json")["paths"].items()
    return {it["operationId"]: path for path, methods in paths for method, it in methods.items() if (method == "get") == reads}


def test_the_table_has_every_route_that_writes(admin):
    assert set(operations(admin, reads=False)) == {*WRITES, "renewLock"}


@pytest.mark.parametrize("route", WRITES)
def test_a_retry_of_a_route_gets_the_first_response_and_changes_nothing(admin, items, route):
    items["k"] = 1
    fence = admin.ok(f"POST /v1/locks/{items.name}/held?ttl=1h")["fence"]
    request, body = WRITES[route]
    request = request.replace("/C/", f"/{items.name}/").replace("=F", f"={fence}")
    body = body and body.replace("C", items.name)
    first = admin.ok(request, body, Idempotency_Key=items.name)

    items["k"] = 7
    before = list(items.scan()), items.locks()
    assert admin.ok(request, body, Idempotency_Key=items.name) == first
    assert (list(items.scan()), items.locks()) == before


def test_a_retry_with_connect_gets_the_first_response(ratoon_cluster, admin, db, items):
    collection = collection_name(items.name)
    trial = f"{db.namespace}/trial"
    client, _ = new_client(ratoon_cluster, "operate")
    # Each response has a log index, which a second execution would change.
    for method, request in [
        ("Records/Put", {"collection": collection, "key": b"k", "value": b"{}", "condition": {"absent": True}}),
        ("Records/Patch", {"collection": collection, "key": b"k", "patch": b'{"a":1}'}),
        ("Collections/CreateTag", {"collection": collection, "tag": "v1"}),
        ("Collections/CreateClone", {"source": items.name, "target": trial}),
        ("Records/Batch", {"writes": [{"collection": collection_name(trial), "key": b"n", "increment": {"by": 1}}]}),
        ("Changes/Merge", {"clone": trial}),
        ("Changes/Restore", {"scope": items.name, "revision": {"tag": "v1"}}),
        ("Records/Delete", {"collection": collection, "key": b"k"}),
        ("Records/DeleteRange", {"collection": collection, "all": True}),
        ("Collections/DropCollection", {"collection": collection_name(trial)}),
        ("Clients/UpdateClient", {"name": client, "disabled": True}),
        ("Clients/DropClient", {"name": client}),
    ]:
        first, retry = (admin.ok(f"POST /ratoon.v1.{method}", request, Idempotency_Key=items.name + method) for _ in range(2))
        assert retry == first, method


def test_a_read_accepts_a_key_and_is_not_cached(admin, items):
    for value in ["old", "new"]:
        items["k"] = value
        assert admin.ok(f"GET /v1/records/{items.name}/k", Idempotency_Key=items.name) == value
        got = admin.post("Records/Get", {"collection": collection_name(items.name), "key": b"k"}, Idempotency_Key=items.name)
        assert int(got.json["record"]["version"]) == items.record("k").version
    for name, path in operations(admin, reads=True).items():
        filled = path.format(namespace=items.name.split("/")[0], collection="items", key="k")
        assert admin(f"GET {filled}", Idempotency_Key=items.name).status == 200, name


@pytest.mark.parametrize("size", [10, 5_000_000])
def test_a_retried_upload_is_stored_once_and_other_content_is_refused(admin, items, size):
    request, content = f"PUT /v1/files/{items.name}/f", os.urandom(size)
    headers = {"Idempotency_Key": items.name, "If_None_Match": "*"}
    first = admin.ok(request, content, **headers)
    # A file has the time of its upload, and S3 shows it in seconds.
    time.sleep(1.1)
    assert admin.ok(request, content, **headers) == first
    assert admin(request, os.urandom(size), **headers).problem == (400, "invalid_argument")
    assert [version.version for version in items.log("f")] == [first["version"]]
    assert admin(f"GET /v1/files/{items.name}/f").body == content


def test_a_renewal_extends_the_lock_each_time_even_with_the_key_of_the_acquisition(admin, items):
    path = f"/v1/locks/{items.name}/cron"
    fence = admin.ok(f"POST {path}?ttl=30s", Idempotency_Key=items.name)["fence"]
    by_route = f"PUT {path}?fence={fence}", None
    by_connect = "POST /ratoon.v1.Records/AcquireLock", {"collection": collection_name(items.name), "key": b"cron", "fence": fence}
    for renewal in [by_route, by_route, by_connect, by_connect]:
        [before] = items.locks()
        time.sleep(0.2)
        admin.ok(*renewal, Idempotency_Key=items.name)
        [after] = items.locks()
        assert after.fence == fence and (after.expires - before.expires).total_seconds() > 0.1

    assert admin(f"PUT {path}?fence={fence}&ttl=1h").problem == (400, "invalid_argument")
    items.break_lock("cron")
    assert admin(*by_route, Idempotency_Key=items.name).problem == (412, "condition_failed")


def test_a_retry_of_a_request_that_creates_a_secret_is_refused(ratoon_cluster):
    _, caller = new_client(ratoon_cluster, "admin")
    method, request = "Clients/CreateAccessToken", {"ttl_ms": 60_000}
    key = unique("key")
    assert caller.post(method, request, Idempotency_Key=key).status == 200
    assert caller.post(method, request, Idempotency_Key=key).failure == (400, "invalid_argument")


def test_a_retried_deletion_of_an_empty_range_keeps_what_was_written_since(admin, items):
    request = {"collection": collection_name(items.name), "start": b"a", "end": b"b"}
    first = admin.post("Records/DeleteRange", request, Idempotency_Key=items.name)
    items["a1"] = 1
    assert admin.post("Records/DeleteRange", request, Idempotency_Key=items.name).json == first.json
    assert items["a1"] == 1


def test_a_request_has_either_a_key_or_a_session_and_a_restricted_token_has_no_session(admin, db, items):
    session = {"session": admin.rpc("Records/OpenSession")["session"], "sequence": 1}
    put = {"collection": collection_name(items.name), "key": b"k", "session": session}
    assert admin.post("Records/Put", put, Idempotency_Key=items.name).failure == (400, "invalid_argument")

    admin.token = admin.rpc("Clients/CreateAccessToken", ttl_ms=60_000, grants=[f"{db.namespace}=write"])["token"]
    assert admin.post("Records/Put", put).failure == (403, "permission_denied")
    assert admin.post("Records/OpenSession", {}).failure == (403, "permission_denied")
