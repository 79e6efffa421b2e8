"""The Connect protocol, as a client without generated code sees it."""

import gzip
import json
import os
from base64 import b64decode

import pytest
from schema import METHODS, message_type, path_of
from support import collection_name, new_client, wait_for

MESSAGE = 0
COMPRESSED = 1
END = 2


def v1(name: str) -> type:
    return message_type(f"ratoon.v1.{name}")


def frame(message: bytes, flags: int = MESSAGE) -> bytes:
    return bytes([flags]) + len(message).to_bytes(4) + message


def frames(response):
    """The flags and the content of each frame."""
    while prefix := response.read(5):
        yield prefix[0], response.read(int.from_bytes(prefix[1:]))


def stream(caller, method: str, body: bytes, encoding: str = "json", **headers: str):
    response = caller.open(f"POST /ratoon.v1.{method}", body, Content_Type=f"application/connect+{encoding}", **headers)
    assert (response.status, response.headers["Content-Type"]) == (200, f"application/connect+{encoding}")
    return frames(response)


def error_at_end(received) -> tuple[str, str]:
    """The code of Connect, and that of the failure."""
    *_, (flags, end) = received
    assert flags == END
    error = json.loads(end)["error"]
    return error["code"], error["details"][0]["debug"]["code"]


def test_json_and_protobuf_are_the_same_call(admin, items):
    record = {"collection": collection_name(items.name), "key": b"\xff"}
    # A field may have either of its names.
    version = admin.rpc("Records/Put", **record, value=b"\0", contentType="a/b")["version"]
    assert admin.rpc("Records/Get", **record)["record"] == {"key": "/w==", "value": "AA==", "version": version, "content_type": "a/b"}

    answer = admin.post("Records/Get", v1("GetRequest")(**record).SerializeToString(), Content_Type="application/proto")
    assert answer.headers["Content-Type"] == "application/proto"
    expected = v1("Record")(key=b"\xff", value=b"\0", version=int(version), content_type="a/b")
    assert v1("GetResponse").FromString(answer.body).record == expected


@pytest.mark.parametrize(
    "method, fields, status, code, failure",
    [
        ("Get", {"key": b"absent"}, 404, "not_found", "record_not_found"),
        ("Put", {"key": b""}, 400, "invalid_argument", "key_empty"),
        ("Put", {"key": b"k", "condition": {"present": True}}, 400, "failed_precondition", "condition_failed"),
        ("Put", {"key": b"k", "collection": {"namespace": "default", "name": "demo"}}, 403, "permission_denied", "permission_denied"),
    ],
)
def test_an_error_is_json_with_its_status_and_its_failure(ratoon_cluster, db, items, method, fields, status, code, failure):
    _, caller = new_client(ratoon_cluster, f"{db.namespace}=write")
    fields = {"collection": collection_name(items.name)} | fields
    encoded = v1(f"{method}Request")(**fields).SerializeToString()
    for body, content_type in [(fields, "application/json"), (encoded, "application/proto")]:
        answer = caller.post(f"Records/{method}", body, Content_Type=content_type)
        assert (answer.json["code"], answer.failure) == (code, (status, failure))
        detail = v1("Failure").FromString(b64decode(answer.json["details"][0]["value"] + "=="))
        assert (detail.code, detail.message) == (failure, answer.json["message"]) and detail.hint


@pytest.mark.parametrize(
    "request_, body, headers, expected",
    [
        ("POST Records/Absent", "{}", {}, (404, "unimplemented")),
        ("POST Absent/Get", "{}", {}, (404, "unimplemented")),
        ("GET Cluster/Status", None, {}, (405, "unimplemented")),
        ("POST Cluster/Status", '{"lokal": true}', {}, (400, "invalid_argument")),
        ("POST Cluster/Status", '{"local": "yes"}', {}, (400, "invalid_argument")),
        ("POST Cluster/Status", "{} {}", {}, (400, "invalid_argument")),
        ("POST Cluster/Status", b"\xff", {"Content_Type": "application/proto"}, (400, "invalid_argument")),
        ("POST Cluster/Status", frame(b""), {"Content_Type": "application/grpc"}, (415, "unimplemented")),
        ("POST Cluster/Status", frame(b"{}"), {"Content_Type": "application/connect+json"}, (415, "unimplemented")),
        ("POST Changes/Watch", "{}", {"Content_Type": "application/json"}, (415, "unimplemented")),
        ("POST Cluster/Status", b"{}", {"Content_Encoding": "gzip"}, (400, "invalid_argument")),
        ("POST Cluster/Status", b"{}", {"Content_Encoding": "br"}, (501, "unimplemented")),
        ("POST Cluster/Status", gzip.compress(b" " * 30_000_000, mtime=0), {"Content_Encoding": "gzip"}, (400, "invalid_argument")),
        ("POST Cluster/Status?local=true", "{}", {}, (400, "invalid_argument")),
        ("POST Records/Batch", '{"writes": [{}]}', {}, (400, "invalid_argument")),
        ("POST Cluster/Status", "{}", {"If_Match": '"1"'}, (400, "invalid_argument")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_what_is_not_a_plain_call_is_refused(admin, request_, body, headers, expected):
    answer = admin(request_.replace(" ", " /ratoon.v1."), body, **headers)
    assert (answer.failure[0], answer.json["code"]) == expected


def test_every_method_is_served_unless_it_takes_a_stream(admin):
    admin.token = None
    for name, method in METHODS.items():
        if method.client_streaming:
            answer = admin(f"POST {path_of(method)}", frame(b"{}"), Content_Type="application/connect+json")
            assert answer.status == 404 and "stream of requests" in answer.json["message"], name
        elif method.server_streaming:
            received = stream(admin, path_of(method).removeprefix("/ratoon.v1."), frame(b"{}"))
            assert error_at_end(received) == ("unauthenticated", "unauthenticated"), name
        else:
            assert admin(f"POST {path_of(method)}", {}).failure == (401, "unauthenticated"), name


def test_a_complete_stream_ends_without_an_error(admin, items):
    content = os.urandom(3_000_000)
    admin.ok(f"PUT /v1/files/{items.name}/file", content)
    record = {"collection": collection_name(items.name), "key": b"file"}
    for encoding, request, data_of in [
        ("json", json.dumps({"record": record | {"key": "ZmlsZQ=="}}).encode(), lambda it: b64decode(json.loads(it)["data"])),
        ("proto", v1("ReadFileRequest")(record=record).SerializeToString(), lambda it: v1("ReadFileResponse").FromString(it).data),
    ]:
        *messages, end = stream(admin, "Files/ReadFile", frame(request), encoding)
        assert {flags for flags, _ in messages} == {MESSAGE} and end == (END, b"{}")
        assert b"".join(data_of(message) for _, message in messages) == content


def test_a_stream_that_fails_later_has_the_error_at_its_end(ratoon_cluster, db, items):
    _, caller = new_client(ratoon_cluster, f"{db.namespace}=read")
    received = stream(caller, "Changes/Watch", frame(json.dumps({"scope": items.name}).encode()))
    items["k"] = 1
    [event] = wait_for(lambda: json.loads(next(received)[1])["events"])
    assert (event["kind"], b64decode(event["record"]["key"])) == ("KIND_PUT", b"k")
    caller.rpc("Clients/RevokeAccessToken")
    assert error_at_end(received) == ("unauthenticated", "unauthenticated")


def test_a_stream_that_is_refused_has_only_its_end(admin, items):
    request = json.dumps({"scope": f"{items.name}-absent"}).encode()
    assert error_at_end(stream(admin, "Changes/Watch", frame(request))) == ("not_found", "collection_not_found")
    for body in [b"", frame(request) * 2, frame(request)[:-1], request]:
        assert error_at_end(stream(admin, "Changes/Watch", body))[0] == "invalid_argument", body


def test_a_request_may_be_compressed(admin, items):
    assert admin("POST /ratoon.v1.Cluster/ListNodes", gzip.compress(b"{}"), Content_Encoding="gzip").json["nodes"]
    request = frame(gzip.compress(json.dumps({"scope": f"{items.name}-absent"}).encode()), COMPRESSED)
    assert error_at_end(stream(admin, "Changes/Watch", request, Connect_Content_Encoding="gzip"))[0] == "not_found"
