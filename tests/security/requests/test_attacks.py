"""Single attacks on connections and on S3, and what common S3 programs send."""

import base64
import contextlib
import dataclasses
import fcntl
import hashlib
import json
import os
import resource
import sys
import termios
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import boto3
import botocore.config
import h2.events
import pytest
from nodes import COLLECTION, MIB, wait_for
from target import Target
from wire import S3, Call, Grpc, GrpcCall, Http, ask, begin_http2, connect, sign, unsigned_chunks

SIGNED_CHUNKS = {"x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"}
LIST_NAMESPACES = "/ratoon.v1.Collections/ListNamespaces"
# Types of HTTP/2 frames.
DATA = 0
RESET = 3
IGNORED = 0x77


def frame(kind: int, stream: int, size: int) -> bytes:
    return size.to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + bytes(size)


def unread_bytes(opened) -> int:
    return int.from_bytes(fcntl.ioctl(opened, termios.FIONREAD, bytes(4)), sys.byteorder)


def hold(lab, request: Http, identity, count: int) -> list[Call]:
    return [lab.cleanup.enter_context(contextlib.closing(request.send(identity))) for _ in range(count)]


def test_watches_leave_a_node_with_few_descriptors_enough_for_its_files(lab):
    target = Target(lab)
    resource.prlimit(target.node.pid, resource.RLIMIT_NOFILE, (256, 256))
    watcher = target.client("watcher", "prod=read")
    watch = Http("", "GET", f"/v1/watch/{COLLECTION}", {"prefix": "z"})
    statuses = [hold(lab, watch, watcher, 1)[0].read(head_only=True).status for _ in range(260)]
    assert set(statuses) == {200, 429}
    # The log needs new files for them.
    for number in range(8):
        target.ok(Http("", "PUT", f"/v1/records/{COLLECTION}/{number}", body=os.urandom(4 * MIB)))


def test_an_anonymous_http2_connection_has_two_answers_at_a_time(lab):
    target = Target(lab)
    head = [(":method", "GET"), (":scheme", "http"), (":authority", "localhost"), (":path", "/metrics")]
    connection = begin_http2(head)
    for stream in range(3, 200, 2):
        connection.send_headers(stream, head, end_stream=True)
    with connect(target.addresses["http"]) as opened, opened.makefile("rb") as frames:
        opened.sendall(connection.data_to_send())
        answers = 0
        while frame := frames.read(9):
            frames.read(int.from_bytes(frame[:3]))
            answers += frame[3] == 1
    # The first ones fit into the window of the connection.
    assert 2 <= answers <= 8


@pytest.mark.parametrize("filler_bytes, connections", [(0, 40), (16_384, 4)], ids=["large", "scattered"])
def test_bodies_of_waiting_calls_stay_within_the_share_of_their_client(lab, filler_bytes, connections):
    """The first call holds the working memory. A frame between ignored ones would keep a whole read buffer."""
    target = Target(lab)
    nobody = target.client("nobody")
    call = Grpc("", "/ratoon.v1.Collections/ListTags", [])
    before = target.take_peak_bytes()
    for _ in range(connections):
        opened = lab.cleanup.enter_context(call.connect(nobody))
        connection = begin_http2(call.head())
        opened.sendall(connection.data_to_send())
        while connection.outbound_flow_control_window < MIB:
            connection.receive_data(opened.recv(1000))
        for stream in [3, 5, 7]:
            connection.send_headers(stream, call.head())
            opened.sendall(connection.data_to_send())
            if filler_bytes:
                opened.sendall((frame(DATA, stream, 256) + frame(IGNORED, 0, filler_bytes)) * 2000)
            else:
                opened.sendall(frame(DATA, stream, 16_384) * 127)
    target.ok(Http("", "PUT", f"/v1/records/{COLLECTION}/a", body=bytes(MIB)))
    assert target.take_peak_bytes() - before < 100 * MIB


def test_an_http2_connection_gets_its_window_only_with_a_credential(lab):
    target = Target(lab)
    head = [(":method", "POST"), (":scheme", "http"), (":authority", "localhost"), (":path", LIST_NAMESPACES)]
    for identity, window_bytes in [(target.stranger, 65_535), (target.honest, MIB)]:
        call = GrpcCall(connect(target.addresses["http"]), [*head, ("authorization", f"Bearer {identity.token}")], b"")
        with contextlib.closing(call):
            call.read()
        assert call.http2.outbound_flow_control_window == window_bytes


def test_the_refusal_of_an_http2_upload_is_not_followed_by_a_reset_at_once(lab):
    """curl would discard it."""
    target = Target(lab)
    head = [(":method", "PUT"), (":scheme", "http"), (":authority", "localhost"), (":path", "/v1/files/prod/absent/a")]
    connection = begin_http2([*head, ("authorization", f"Bearer {target.honest.token}")])
    events = []
    began = time.monotonic()
    with connect(target.addresses["http"]) as opened, opened.makefile("rb") as frames:
        opened.sendall(connection.data_to_send())
        while RESET not in events:
            header = frames.read(9)
            frames.read(int.from_bytes(header[:3]))
            events.append(header[3])
    assert DATA in events and time.monotonic() - began >= 1


def http2_head(method: str, path: str, identity) -> list:
    head = [(":method", method), (":scheme", "http"), (":authority", "localhost"), (":path", path)]
    return [*head, ("authorization", f"Bearer {identity.token}")]


def next_event(opened, connection, kind):
    while received := opened.recv(1):
        for event in connection.receive_data(received):
            assert not isinstance(event, h2.events.StreamReset)
            if isinstance(event, kind):
                return event
    raise AssertionError("the node has closed the connection")


def test_a_burst_of_small_http2_frames_is_a_valid_upload(lab):
    target = Target(lab)
    connection = begin_http2(http2_head("PUT", f"/v1/files/{COLLECTION}/lines", target.honest))
    for _ in range(3000):
        connection.send_data(1, b"one line of a file\n")
    connection.end_stream(1)
    with connect(target.addresses["http"]) as opened:
        opened.sendall(connection.data_to_send())
        response = next_event(opened, connection, h2.events.ResponseReceived)
    assert dict(response.headers)[":status"].startswith("2")


def test_too_many_http2_headers_get_the_same_status_as_in_http1(lab):
    target = Target(lab)
    connection = begin_http2(http2_head("POST", LIST_NAMESPACES, target.honest) + [("cookie", "a=b")] * 101)
    with connect(target.addresses["http"]) as opened:
        opened.sendall(connection.data_to_send())
        response = next_event(opened, connection, h2.events.ResponseReceived)
    assert dict(response.headers)[":status"] == "431"


def test_a_disabled_client_cannot_keep_its_http2_connection_by_ignoring_the_shutdown(lab):
    target = Target(lab)
    connection = begin_http2(http2_head("POST", LIST_NAMESPACES, target.client("thief")))
    connection.end_stream(1)
    with connect(target.addresses["http"]) as opened:
        opened.sendall(connection.data_to_send())
        next_event(opened, connection, h2.events.StreamEnded)
        target.cluster.ok("client set thief --disabled true")
        wait_for("the node closes it", lambda: "the client has lost its access" in target.node.log.read_text())


def test_a_client_that_reads_no_refusals_loses_its_connection(lab):
    target = Target(lab)
    target.ok(Http("", "PUT", f"/v1/records/{COLLECTION}/a", body=bytes(4 * MIB)))
    reader = target.client("reader", "prod=read")
    get = Grpc("", "/ratoon.v1.Records/Get", [[(1, list(enumerate(COLLECTION.encode().split(b"/"), 1))), (2, b"a")]])
    for _ in range(3):
        connection = get.repeated(2, window_bytes=1 << 30)
        opened = lab.cleanup.enter_context(get.connect(reader))
        opened.sendall(connection.data_to_send())
        # The two values fill the socket.
        wait_for("a full socket", lambda: unread_bytes(opened) > 30_000)
        time.sleep(2)
        for stream in range(5, 4005, 2):
            connection.send_headers(stream, Grpc("", "/absent", []).head(), end_stream=True)
        with contextlib.suppress(OSError):
            opened.sendall(connection.data_to_send())
    wait_for("the end of a connection", lambda: "too many refusals are unread" in target.node.log.read_text())
    assert ask(get, target.honest).status == 0


def test_metrics_on_loopback_need_a_token_for_a_foreign_host_name(lab):
    target = Target(lab)
    for host, status in [("evil.test", 401), ("localhost:1", 200), ("[::1]:1", 200)]:
        assert ask(Http("", "GET", "/metrics", headers={"host": host}), target.stranger).status == status
    target.ok(Http("", "GET", "/metrics", headers={"host": "proxy.test"}))


def test_idle_connections_and_silent_uploads_stop_nobody_and_end_with_their_client(lab):
    target = Target(lab)
    signer = target.client("signer", "prod=write")
    hold(lab, S3("", "PUT", "/prod/a", headers={"content-length": str(1 << 30)}, body=b"x"), signer, 100)
    idle = []
    for _ in range(520):
        idle += hold(lab, S3("", "HEAD", "/prod"), signer, 1)
        assert idle[-1].read().status == 200
    for identity in [signer, target.honest]:
        assert ask(S3("", "PUT", "/prod/b", body=os.urandom(MIB)), identity).status == 200
    target.cluster.ok("client set signer --disabled true")
    assert all(call.socket.recv(1) == b"" for call in idle)


def test_more_transfers_than_the_memory_has_room_for_all_complete(lab):
    target = Target(lab)
    content = os.urandom(3 * MIB)
    with ThreadPoolExecutor(40) as pool:
        list(pool.map(target.ok, [S3("", "PUT", "/prod/a", body=content)] * 40))
        assert {answer.body for answer in pool.map(target.ok, [S3("", "GET", "/prod/a")] * 40)} == {content}


def test_unread_downloads_stay_within_the_share_of_their_client(lab):
    target = Target(lab)
    target.ok(Http("", "PUT", f"/v1/records/{COLLECTION}/a", body=os.urandom(4 * MIB)))
    before = target.take_peak_bytes()
    for call in hold(lab, S3("", "GET", f"/{COLLECTION}/a"), target.client("reader", "prod=read"), 200):
        call.read(seconds=0.02, head_only=True)
    target.ok(S3("", "GET", f"/{COLLECTION}/a"))
    assert target.take_peak_bytes() - before < 150 * MIB


@pytest.mark.parametrize("window_bytes, keys, value_bytes", [(0, 50, 0), (1 << 30, 1, 10_000)], ids=["queues", "streams"])
def test_unread_watches_stay_within_the_share_of_their_client(lab, window_bytes, keys, value_bytes):
    """Without a window, small events wait for the watch. With one, they wait for the socket."""
    target = Target(lab)
    watch = Grpc("", "/ratoon.v1.Changes/Watch", [[(1, COLLECTION.encode()), (8, b"k")]])
    opened = lab.cleanup.enter_context(watch.connect(target.client("watcher", "prod=read")))
    opened.sendall(watch.repeated(1000, window_bytes).data_to_send())
    writes = [{"op": "put", "collection": COLLECTION, "key": f"k{key}", "value": "v" * value_bytes} for key in range(keys)]
    before = target.take_peak_bytes()
    for _ in range(40):
        target.ok(Http("", "POST", "/v1/batch", body=json.dumps({"writes": writes}).encode()))
        # A busy feed would join the events of several writes.
        time.sleep(0.5)
    assert target.take_peak_bytes() - before < 200 * MIB


def test_s3_logs_refusals_and_does_not_say_which_keys_exist(lab):
    target = Target(lab)
    request = S3("", "GET", "/prod/a")
    assert ask(request, target.client("nobody")).status == 403
    answers = [ask(request, dataclasses.replace(target.stranger, name=name)) for name in ["honest", "absent"]]
    assert len({answer.body.partition(b"<RequestId>")[0] for answer in answers}) == 1
    for words in ["method: /s3/GetObject", "client: nobody", "code: unauthenticated"]:
        wait_for(words, lambda: words in target.node.log.read_text())


def test_signed_chunks_replace_an_object_only_if_all_arrive_unchanged(lab):
    target = Target(lab)
    headers = SIGNED_CHUNKS | {"x-amz-decoded-content-length": "5", "transfer-encoding": "chunked"}
    headers = S3("", "PUT", "/prod/a", headers=headers).credentials(target.honest)
    signature = headers["authorization"][-64:]
    chunks = []
    for data in [b"hel", b"lo", b""]:
        hashes = [hashlib.sha256(part).hexdigest() for part in [b"", data]]
        signature = sign(target.honest, headers["x-amz-date"], "AWS4-HMAC-SHA256-PAYLOAD", signature, *hashes)
        chunks.append(b"%x;chunk-signature=%b\r\n%b\r\n" % (len(data), signature.encode(), data))
    whole = b"".join(chunks)
    for body, status in [(whole, 200), (b"x", 400), (chunks[0], 400), (whole.replace(b"hel", b"hal"), 400)]:
        framed = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
        assert ask(S3("", "PUT", "/prod/a", headers=headers, body=framed), target.honest).status == status
        assert target.ok(S3("", "GET", "/prod/a")).body == b"hello"


def test_one_unsigned_chunk_may_be_larger_than_the_memory_of_its_client(lab):
    target = Target(lab)
    content = os.urandom(40 * MIB)
    checksum = base64.b64encode(zlib.crc32(content).to_bytes(4))
    headers = unsigned_chunks(len(content))
    body = b"%x\r\n%b\r\n0\r\nx-amz-checksum-crc32:%b\r\n\r\n" % (len(content), content, checksum)
    answer = target.ok(S3("", "PUT", "/prod/a", headers=headers, body=body))
    assert answer.headers["etag"] == f'"{hashlib.md5(content).hexdigest()}"'


def test_an_unknown_operation_or_a_missing_checksum_changes_no_object(lab):
    target = Target(lab)
    target.ok(S3("", "PUT", "/prod/a", {"x-id": "PutObject"}, {"expires": "0"}, b"kept"))
    for method in ["PUT", "DELETE"]:
        for name in ["annotation", "encryption", "renameObject", "partNumber", "invented"]:
            assert ask(S3("", method, "/prod/a", {name: ""}), target.honest).status == 501, (method, name)
    body = b"1\r\nx\r\n0\r\nother:1\r\n\r\n"
    assert ask(S3("", "PUT", "/prod/a", headers=unsigned_chunks(1), body=body), target.honest).status == 400
    assert target.ok(S3("", "GET", "/prod/a", headers={"range": "bytes=0-0,2-2"})).body == b"kept"


def test_single_bytes_of_a_body_do_not_keep_the_buffers_in_which_they_arrived(lab):
    target = Target(lab)
    headers = SIGNED_CHUNKS | {"x-amz-decoded-content-length": str(MIB), "transfer-encoding": "chunked"}
    line = b"%x;chunk-signature=%b\r\n" % (MIB, b"0" * 64)
    padded = b"1%b\r\nx\r\n" % (b" " * 30_000)
    body = b"%x\r\n%b\r\n%b0\r\n\r\n" % (len(line), line, padded * 2_000)
    before = target.take_peak_bytes()
    assert ask(S3("", "PUT", "/prod/a", headers=headers, body=body), target.honest).status == 400
    assert target.take_peak_bytes() - before < 40 * MIB


def s3_client(target: Target, signature_version: str = "s3v4"):
    config = botocore.config.Config(signature_version=signature_version, proxies={})
    session = boto3.Session("honest", target.honest.s3_secret, region_name="us-east-1")
    return session.client("s3", endpoint_url="http://{}:{}".format(*target.addresses["s3"]), config=config)


def test_common_calls_get_neutral_answers_and_objects_a_sandbox(lab):
    target = Target(lab)
    s3 = s3_client(target)
    disposition = 'attachment; filename="résumé.html"'
    s3.put_object(Bucket="prod", Key="a", ContentDisposition=disposition, ContentType="text/html")
    headers = target.ok(S3("", "GET", "/prod/a")).headers
    assert headers["content-disposition"].encode("latin-1").decode() == disposition
    assert headers["content-security-policy"] == "sandbox"
    for acl in [s3.get_bucket_acl(Bucket="prod"), s3.get_object_acl(Bucket="prod", Key="a")]:
        assert [(grant["Grantee"]["ID"], grant["Permission"]) for grant in acl["Grants"]] == [("honest", "FULL_CONTROL")]
    with pytest.raises(s3.exceptions.ClientError, match="NoSuchCORSConfiguration"):
        s3.get_bucket_cors(Bucket="prod")


def test_metadata_in_a_url_is_stored_if_it_is_signed(lab):
    target = Target(lab)
    target.ok(S3("", "PUT", "/prod/a", {"x-amz-meta-by": "ada"}))
    s3 = s3_client(target, signature_version="s3")
    url = s3.generate_presigned_url("put_object", {"Bucket": "prod", "Key": "b", "Metadata": {"by": "ada"}})
    for sent, status in [(url, 200), (url + "&x-amz-meta-more=1", 403), (url.replace("=ada", "=eve"), 403)]:
        with connect(target.addresses["s3"]) as opened:
            head = f"PUT /{sent.split('/', 3)[3]} HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n"
            assert Call(opened, head.encode()).read().status == status
    assert [target.ok(S3("", "HEAD", f"/prod/{key}")).headers["x-amz-meta-by"] for key in "ab"] == ["ada", "ada"]


def test_uploads_are_listed_by_directory_in_pages_of_any_size(lab):
    s3 = s3_client(Target(lab))
    for key in ["d/a", "d/a", "d/b/1", "d/b/2", "d/c", "e/a"]:
        s3.create_multipart_upload(Bucket="prod", Key=key)
    for size in [1, 2, 9]:
        pages = s3.get_paginator("list_multipart_uploads")
        listed = pages.paginate(Bucket="prod", Prefix="d/", Delimiter="/", PaginationConfig={"PageSize": size}).build_full_result()
        assert [upload["Key"] for upload in listed["Uploads"]] == ["d/a", "d/a", "d/c"]
        assert listed["CommonPrefixes"] == [{"Prefix": "d/b/"}]
