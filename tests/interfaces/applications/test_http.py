"""What the HTTP API promises to a caller that has all permissions."""

import json
import os
import subprocess
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest
from schema import message_type
from support import collection_name, events

import ratoon


def test_the_body_is_the_value_and_any_bytes_are_a_key(admin, items):
    path = f"/v1/records/{items.name}/a/b%20%FF+%2F"
    version = admin.ok(f"PUT {path}", b"\x00\xff", Content_Type="image/png")["version"]
    got = admin(f"GET {path}")
    assert (got.body, got.headers["Content-Type"], got.headers["ETag"]) == (b"\x00\xff", "image/png", f'"{version}"')
    assert items.record(b"a/b \xff+/").data == b"\x00\xff"
    head = admin(f"HEAD {path}")
    assert (head.body, head.headers["Content-Length"]) == (b"", "2")
    assert admin.ok(f"DELETE {path}")["existed"]
    assert admin(f"GET {path}").problem == (404, "record_not_found")


def test_conditions_use_the_etag(admin, items):
    path = f"/v1/records/{items.name}/k"
    assert admin(f"PUT {path}", "0", If_Match="*").problem == (412, "condition_failed")
    tag = admin(f"PUT {path}", "1", If_None_Match="*").headers["ETag"]
    assert admin(f"PUT {path}", "2", If_None_Match="*").problem == (412, "condition_failed")
    assert admin(f"GET {path}", If_None_Match=tag).status == 304
    admin.ok(f"PUT {path}", "3", If_Match=tag)
    for method in ("PUT", "PATCH", "DELETE", "GET"):
        body = "4" if method.startswith("P") else None
        assert admin(f"{method} {path}", body, If_Match=tag).problem == (412, "condition_failed")
    assert items["k"] == 3


@pytest.mark.parametrize("kind, size", [("records", 1000), ("files", 1000), ("files", 9_000_000)])
def test_ranges(admin, items, kind, size):
    path, content = f"/v1/{kind}/{items.name}/k", os.urandom(size)
    admin.ok(f"PUT {path}", content)
    assert admin(f"GET {path}").body == content
    for asked, expected in [("10-19", content[10:20]), ("-7", content[-7:]), (f"{size - 3}-{size + 9}", content[-3:])]:
        part = admin(f"GET {path}", Range=f"bytes={asked}")
        assert (part.status, part.body) == (206, expected)
    assert admin(f"GET {path}", Range=f"bytes={size}-").status == 416
    assert admin(f"GET {path}", Range="bytes=0-0", If_Range='"1"').body == content


def test_concurrent_requests_with_one_idempotency_key_are_executed_once(admin, items):
    request = f"POST /v1/increment/{items.name}/n"
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda _: admin.ok(request, Idempotency_Key=items.name), range(16)))
    assert all(answer == answers[0] for answer in answers) and items["n"] == 1
    assert admin(f"{request}?by=2", Idempotency_Key=items.name).problem == (400, "invalid_argument")
    assert admin.ok(request)["value"] == 2


def test_a_batch_writes_all_or_nothing(admin, items):
    writes = [
        {"op": "put", "collection": items.name, "key": "a", "json": {"n": 1}},
        {"op": "increment", "collection": items.name, "key": "b", "by": 5, "if_exists": False},
    ]
    assert admin.ok("POST /v1/batch", {"writes": writes})["sums"] == [5]
    writes[0]["json"] = {"n": 2}
    assert admin("POST /v1/batch", {"writes": writes}).problem == (412, "condition_failed")
    assert dict(items.items()) == {"a": {"n": 1}, "b": 5}


def test_all_pages_of_a_scan_show_one_revision(admin, items):
    for key in "abc":
        items[key] = 1
    first = admin.ok(f"GET /v1/records/{items.name}?limit=2")
    items["c"] = 2
    second = admin.ok(f"GET /v1/records/{items.name}?limit=2&cursor={first['cursor']}")
    assert [(record["key"], record["value"]) for record in second["records"]] == [("c", "1")]
    versions = admin.ok(f"GET /v1/log/{items.name}/c")["versions"]
    assert [version["record"]["value"] for version in versions] == ["2", "1"]


def test_clone_tag_diff_and_merge(admin, db, items):
    items["a"], trial = 1, f"{db.namespace}/trial"
    admin.rpc("Collections/CreateTag", collection=collection_name(items.name), tag="v1")
    admin.rpc("Collections/CreateClone", source=items.name, target=trial)
    db["trial"]["a"], items["a"] = 2, 3
    [difference] = admin.rpc("Changes/Diff", to=trial)["differences"]
    assert (b64decode(difference["key"]), b64decode(difference["to"]["value"]), difference["conflict"]) == (b"a", b"2", True)
    assert admin.post("Changes/Merge", {"clone": trial}).failure[1] == "merge_conflict"
    assert admin.rpc("Changes/Merge", clone=trial, rules={"on_conflict": "ON_CONFLICT_THEIRS"})["target"] == items.name
    assert (items["a"], admin.ok(f"GET /v1/records/{items.name}/a?at=v1")) == (2, 1)


def test_a_scan_counts_without_records(admin, items):
    items["in/a"], items["in/b"], items["out"] = 1, 2, 3
    page = admin.ok(f"GET /v1/records/{items.name}?prefix=in/&count_only=true")
    assert (page["count"], page["records"]) == (2, [])


def test_a_read_with_min_index_waits_for_that_write(admin, items):
    version = items.put("k", 1)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(admin.ok, f"GET /v1/records/{items.name}?min_index={version + 20}")
        while version < items.put("k", 2) < version + 20:
            time.sleep(0.01)
        assert reading.result()["index"] >= version + 20


@pytest.mark.parametrize("route", ["PUT /v1/records", "PUT /v1/files", "POST /v1/increment"])
def test_a_record_expires_at_the_given_time(admin, items, route):
    unix_ms = (int(time.time()) + 3600) * 1000
    admin.ok(f"{route}/{items.name}/k?expires_unix_ms={unix_ms}", "1" if route.startswith("PUT") else None)
    assert abs(items.record("k").expires.timestamp() * 1000 - unix_ms) < 1000


def test_a_file_has_the_metadata_of_its_query_or_of_open(admin, db, items):
    admin.ok(f"PUT /v1/files/{items.name}/http?metadata.by=ada&metadata.a.b=%C3%A9", "content")
    with items.open("python", "w", metadata={"by": "ada", "a.b": "é"}) as file:
        file.write("content")
    for key in (b"http", b"python"):
        record = db.api.get(collection=items.name, key=key)["record"]
        assert message_type("ratoon.v1.File").FromString(record["value"]).metadata == {"by": "ada", "a.b": "é"}


def test_a_watch_begins_with_the_content_or_skips_to_the_latest_value(admin, items):
    start = items.put("first", 0)
    for value in range(5):
        items["k"] = value
    with admin.open(f"GET /v1/watch/{items.name}?with_content=true") as response:
        received = [(event["op"], event.get("value")) for _, event in islice(events(response), 4)]
    assert received == [("enter", None), ("put", "0"), ("put", "4"), ("ready", None)]
    with admin.open(f"GET /v1/watch/{items.name}?from={start}&latest=true") as response:
        assert next(events(response))[1]["value"] == "4"
    assert next(items.at(start).watch(latest=True)).record.value == 4


def test_a_watch_continues_after_any_event_even_within_a_batch(admin, db, items):
    items["in/0"] = "old"
    request = f"GET /v1/watch/{items.name}?prefix=in/&with_previous=true"
    with admin.open(request) as response:
        with db.batch() as batch:
            for key in ("in/0", "in/1", "out", "in/2"):
                batch.put(items, key, "new")
        del items["in/1"]
        received = list(islice(events(response), 4))
    changes = [(event["op"], event["key"], event.get("previous", {}).get("value")) for _, event in received]
    assert changes == [("put", "in/0", '"old"'), ("put", "in/1", None), ("put", "in/2", None), ("delete", "in/1", '"new"')]
    for position, (last_id, _) in enumerate(received[:-1]):
        with admin.open(request, Last_Event_ID=last_id) as response:
            rest = [event for _, event in islice(events(response), 3 - position)]
        assert rest == [event for _, event in received[position + 1 :]]


def test_a_small_json_object_is_the_same_record_through_grpc_http_and_s3(ratoon_cluster, admin, db, items):
    def s3(key, *arguments):
        keys = ratoon_cluster.s3
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", f"{keys['access_key_id']}:{keys['secret_access_key']}"]
        unhashed = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        line = ["curl", "-sSf", *signed, *unhashed, f"{keys['url']}/{db.namespace}/items/{key}", *arguments]
        return subprocess.run(line, capture_output=True, check=True).stdout

    items["grpc"] = {"age": 41}
    admin.ok(f"PUT /v1/records/{items.name}/http", '{"age":41}')
    s3("s3", "-X", "PUT", "-H", "Content-Type: application/json", "-d", '{"age":41}')
    for key in ("grpc", "http", "s3"):
        assert items.record(key).data == admin(f"GET /v1/records/{items.name}/{key}").body == s3(key) == b'{"age":41}'
        items.patch(key, {"age": 42})
        assert json.loads(s3(key)) == {"age": 42}


@pytest.mark.parametrize(
    "request_, body, headers, expected",
    [
        ("PUT /v1/records/{}/k?tll=1s", "1", {}, (400, "invalid_argument")),
        ("PUT /v1/records/{}/k?ttl=soon", "1", {}, (400, "invalid_argument")),
        ("PUT /v1/records/{}/k?ttl=1h&expires_unix_ms=9999999999999", "1", {}, (400, "invalid_argument")),
        ("PUT /v1/records/{}/k?metadata.by=ada", "1", {}, (400, "invalid_argument")),
        ("PUT /v1/records/{}/k", "1", {"If_Match": "1"}, (412, "condition_failed")),
        ("PUT /v1/records/{}/k", "1", {"Content_Encoding": "gzip"}, (400, "invalid_argument")),
        ("PUT /v1/records/{}/k", None, {"Content_Length": str(5 << 20)}, (413, "value_too_large")),
        ("PUT /v1/records/{}/" + "k" * 4097, "1", {}, (400, "key_too_large")),
        ("PUT /v1/records/{}X/k", "1", {}, (400, "invalid_name")),
        ("PUT /v1/records/{}-absent/k", "1", {}, (404, "collection_not_found")),
        ("PATCH /v1/records/{}/k", "{", {}, (400, "not_json")),
        ("POST /v1/records/{}/k", "1", {}, (405, "invalid_argument")),
        ("POST /v1/increment/{}/k", None, {}, (400, "not_integer")),
        ("POST /v1/batch", "[" * 100_000, {}, (400, "invalid_argument")),
        ("GET /v1/records/{}?cursor=AAAA", None, {}, (400, "cursor_invalid")),
        ("GET /v1/records/{}/k?at=99999999999", None, {}, (400, "invalid_argument")),
        ("GET /v1/watch/{}", None, {"Last_Event_ID": "7"}, (400, "cursor_invalid")),
    ],
    ids=lambda value: str(value)[:40],
)
def test_bad_input_gets_a_problem_and_changes_nothing(admin, items: ratoon.Collection, request_, body, headers, expected):
    items["k"] = "text"
    before = list(items.scan())
    assert admin(request_.format(items.name), body, **headers).problem == expected
    assert list(items.scan()) == before


def test_probes_metrics_and_the_document_need_no_token_on_loopback(admin):
    admin.token = None
    assert [admin(f"GET {path}").body for path in ("/healthz", "/readyz")] == [b"ok\n", b"ready\n"]
    assert b"\nratoon_raft_log_syncs_total " in admin("GET /metrics").body
    assert admin.ok("GET /openapi.json")["openapi"].startswith("3.1")
    assert admin("POST /metrics").problem == (405, "invalid_argument")
    assert admin("GET /absent").status == 404
