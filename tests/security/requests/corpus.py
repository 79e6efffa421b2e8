"""A request for every method of gRPC, Connect, HTTP and S3, and the data that they name.

The lists of methods come from the node and its source, so a new method is covered without a change
here. Fields get their values by their names and types. Reads go to `data/`, which makes their
responses as large as they can be, and changes to `scratch/`.
"""

import base64
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.json_format import MessageToDict
from schema import METHODS, is_read, message_type, path_of
from target import Target
from wire import S3, Connect, Grpc, Http, Message, ask, encode, unsigned_chunks

SOURCE = Path(__file__).parents[3]
# The node refuses more list items in one message.
ITEMS_MAX = 100_000
# The same for objects in JSON, and for the writes of a batch.
OBJECTS_MAX = 30_002
WRITES_MAX = 10_000

OTHER_COLLECTION = [(1, b"scratch"), (2, b"d")]
FILE = [(1, [(1, b"data"), (2, b"c")]), (2, b"file")]
# For the fields whose usual value would be refused early, or would not be the worst case. None leaves one out.
OVERRIDES = {
    "AcquireLockRequest.key": "grpc-lock",
    "CancelMergeRequest.target": "c",
    "Collection.name": OTHER_COLLECTION,
    "CollectionName.name": "c",
    "ConfigureCollectionRequest.ttl_ms": None,
    "CreateCloneRequest.source": "scratch",
    "CreateCloneRequest.target": "scratch-2",
    "DeleteRangeRequest.all": 1,
    "ReadFileRequest.record": FILE,
    "ReadPagesRequest.answers_ahead": 63,
    "ReadPagesRequest.request": [(1, b"data/c"), (2, b"replication-1"), (3, 1), (10, 1 << 20), (11, 100_000)],
    "RenameCollectionRequest.to": OTHER_COLLECTION,
    "RestoreRequest.revision": [(4, 1)],
    # It is refused, and so the certificates stay valid.
    "RotateAuthorityRequest.grace_ms": 1 << 60,
    "ShareFileRequest.record": FILE,
    "StartReplicationRequest.scope": "scratch/d",
    "StartReplicationRequest.source": "a/b",
}


class Corpus:
    """`value_bytes` is the size of the largest values, and scales everything else."""

    def __init__(self, target: Target, value_bytes: int):
        self.target = target
        # JSON needs six characters for each of these bytes.
        self.value = b"\1" * value_bytes
        self.content = os.urandom(2 * value_bytes + 100_000)
        self.count = max(3, value_bytes >> 12)
        self.chunk = self.content[: 1 << 20]
        self.writes = min(WRITES_MAX, 10 * self.count)
        self._write_data()
        self.restore_scratch()

    def _write_data(self) -> None:
        def send(line: str, body: bytes) -> None:
            self.target.ok(Http("", *line.split(), body=body))

        def document(items: int) -> bytes:
            return json.dumps({"k" * 40 * self.count: [0] * items}).encode()

        def call(method: str, **fields) -> None:
            self.target.ok(Connect(method, fields))

        def put_all(collection: str, keys: list[str]) -> None:
            writes = [{"op": "put", "collection": collection, "key": key, "value": ""} for key in keys]
            send("POST /v1/batch", json.dumps({"writes": writes}).encode())

        call("CreateNamespace", name="base")
        for name in ["c", "many"]:
            call("CreateCollection", collection={"namespace": "base", "name": name})
        for key, value in [("a", self.value), ("fields", document(0)), ("lines", b"a\n" * 25 * self.count)]:
            send(f"PUT /v1/records/base/c/{key}", value)
        call("CreateClone", source="base", target="data")
        for key, value in [("a", self.value[1:]), ("fields", document(6 * self.count)), ("lines", b"\n" * 25 * self.count)]:
            send(f"PUT /v1/records/data/c/{key}", value)
        send("PUT /v1/files/data/c/file", self.content)
        put_all("data/c", [f"long{number}{'&' * 3 * self.count}/k" for number in range(self.count)])
        put_all("data/many", [str(number) for number in range(self.writes)])
        note = {"message": '"' * 4 * self.count}
        for number in range(self.count // 3):
            call("CreateTag", collection={"namespace": "data", "name": "c"}, tag=f"t{number}", note=note)

    def restore_scratch(self) -> None:
        """Undoes what the requests have done."""
        for namespace in ["scratch-2", "scratch", "scratch-0"]:
            ask(Connect("DropNamespace", {"name": namespace, "recursive": True, "purge": True}), self.target.honest)
        for source, clone in [("data", "scratch-0"), ("scratch-0", "scratch")]:
            ask(Connect("CreateClone", {"source": source, "target": clone}), self.target.honest)

    # Messages

    def _request(self, method: MethodDescriptor) -> Message:
        return self._message(method.input_type, "data" if is_read(method) else "scratch")

    def _message(self, kind: Descriptor, namespace: str) -> Message:
        values = [(field.number, self._value(field, namespace)) for field in kind.fields]
        return [(number, value.encode() if isinstance(value, str) else value) for number, value in values if value is not None]

    def _value(self, field: FieldDescriptor, namespace: str) -> int | str | bytes | Message | None:
        """Chooses by the name of the field, because the API has one name for each thing."""
        owner = field.containing_type
        if f"{owner.name}.{field.name}" in OVERRIDES:
            return OVERRIDES[f"{owner.name}.{field.name}"]
        match field.name, field.type:
            case name, field.TYPE_MESSAGE:
                parts = "collection record records writes put get piece chunks note replication".split()
                is_needed = name in parts or field.message_type.name == "CollectionName"
                return self._message(field.message_type, namespace) if is_needed else None
            case "namespace", field.TYPE_STRING:
                return None if "collection" in owner.fields_by_name else namespace
            case "scope" | "clone" | "collection" | "to", field.TYPE_STRING:
                return f"{namespace}/c"
            case "name" | "client", field.TYPE_STRING:
                return "scratch-2"
            case "id", field.TYPE_STRING:
                return "01" * 8
            case name, field.TYPE_STRING:
                return "t" if name.endswith(("name", "tag", "message")) else None
            case name, field.TYPE_BYTES:
                values = {"key": "a", "keys": "a", "value": self.value, "patch": '{"a":1}', "data": self.chunk}
                return blake3(self.chunk).digest() if name == "digest" else values.get(name)
            case name, field.TYPE_BOOL:
                return 1 if name == "last" or name.startswith("with_") else None
            case name, _:
                # No node has this id.
                return {"size": len(self.chunk), "ttl_ms": 60_000, "id": 9, "to": 9, "receiver": 9}.get(name)

    # gRPC

    def grpc(self) -> Iterator[Grpc]:
        yield from (Grpc(name, path_of(method), [self._request(method)]) for name, method in METHODS.items())
        yield from (Grpc(name, f"/grpc.health.v1.Health/{name}", [[]]) for name in ["Check", "Watch"])
        for version in ["v1", "v1alpha"]:
            path = f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
            yield Grpc(f"reflection {version}", path, [[(3, b"ratoon/v1/cluster.proto")]])

    def grpc_lists(self) -> Iterator[Grpc]:
        """For each list in a request, one request with as many empty items as it may have."""
        for name, method in METHODS.items():
            for fields in lists_in(method.input_type):
                message = encode([(fields[-1].number, b"")]) * ITEMS_MAX
                for outer in reversed(fields[:-1]):
                    message = encode([(outer.number, message)])
                yield Grpc(f"{name} {'.'.join(field.name for field in fields)}", path_of(method), [message])

    # Connect

    def connect(self) -> Iterator[Connect]:
        for name, method in METHODS.items():
            if not method.client_streaming:
                message = self._request(method)
                parsed = message_type(method.input_type.full_name).FromString(encode(message))
                yield Connect(f"{name} proto", message)
                yield Connect(f"{name} json", MessageToDict(parsed, preserving_proto_field_name=True))

    def connect_lists(self) -> Iterator[Connect]:
        """Like `grpc_lists`, in JSON."""
        for name, method in METHODS.items():
            for fields in [] if method.client_streaming else lists_in(method.input_type):
                count = OBJECTS_MAX - len(fields)
                value = [{}] * count if fields[-1].message_type else [""] * 4 * count
                for field in reversed(fields):
                    value = {field.name: value}
                yield Connect(f"{name} json {'.'.join(field.name for field in fields)}", value)

    def connect_extremes(self) -> list[Connect]:
        """The requests and responses that grow most when they are converted from or to JSON."""
        many = {"namespace": "data", "name": "many"}
        keys = [base64.b64encode(b"%d" % number).decode() for number in range(self.writes)]
        put = {"collection": {"namespace": "scratch", "name": "c"}, "put": {"value": "dnZ2" * 260}}
        return [
            Connect("Batch json largest", json.dumps({"writes": [put | {"key": key} for key in keys]})),
            Connect("Batch json most objects", '{"writes":[%s]}' % ",".join(["{}"] * (3 * self.writes + 1))),
            Connect("Batch json too many objects", '{"writes":[%s]}' % ",".join(["{}"] * 300 * self.writes)),
            Connect("Batch json nested", '{"writes":' + "[" * 800 * self.writes),
            Connect("Scan json most records", {"collection": many, "limit": self.writes}),
            Connect("Scan json largest", {"collection": {"namespace": "data", "name": "c"}}),
            Connect("Watch json most events", {"scope": "data/many", "with_content": True}),
        ]

    # HTTP

    def operations(self) -> Iterator[tuple[str, str, dict]]:
        for path, methods in json.loads(self.target.ok(Http("", "GET", "/openapi.json")).body)["paths"].items():
            for method, operation in methods.items():
                yield method.upper(), path, operation

    def http(self) -> Iterator[Http]:
        writes = [{"op": "put", "collection": "scratch/c", "key": str(key), "value": "v" * 800} for key in range(9 * self.count)]
        bodies = {"putRecord": self.value, "putFile": self.content, "patchRecord": b'{"a":1}'}
        bodies["batch"] = json.dumps({"writes": writes}).encode()
        queries = dict.fromkeys(["watchCollection", "watchNamespace"], {"with_content": "true"})
        queries |= dict.fromkeys(["renewLock", "releaseLock"], {"fence": "1"})
        queries["patch"] = {"from": "base/c"}
        keys = {"getFile": ["file"], "patch": ["fields", "lines"], "patchRecord": ["fields"], "increment": ["n"]}
        keys["acquireLock"] = ["lock"]
        for method, path, operation in self.operations():
            name = operation["operationId"]
            for key in keys.get(name, ["a"]):
                filled = path.format(namespace="data" if method == "GET" else "scratch", collection="c", key=key)
                yield Http(name, method, filled, queries.get(name, {}), body=bodies.get(name, b""))
        yield from (Http(page, "GET", page) for page in ["/", "/metrics", "/healthz", "/readyz", "/openapi.json", "/console/"])

    # S3

    def s3(self) -> list[S3]:
        created = self.target.ok(S3("", "POST", "/data/c/parts", {"uploads": ""}))
        upload = {"uploadId": re.search(r"<UploadId>(\w+)", created.body.decode())[1]}
        part = upload | {"partNumber": "1"}
        self.restore_scratch()
        listing = {"prefix": "c/long"}
        copy = {"x-amz-copy-source": "data/c/a"}
        chunked = unsigned_chunks(len(self.content))
        one_chunk = b"%x\r\n%b\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n" % (len(self.content), self.content)
        parts = b"<CompleteMultipartUpload>%b</CompleteMultipartUpload>" % (b"<Part/>" * 100 * self.count)
        deletions = b"<Delete>%b</Delete>" % (b"<Object><Key>c/fields</Key></Object>" * min(self.count, 1000))
        requests = [
            S3("ListBuckets", "GET", "/"),
            S3("CreateBucket", "PUT", "/scratch-2"),
            S3("DeleteBucket", "DELETE", "/data"),
            S3("HeadBucket", "HEAD", "/data"),
            *(S3(f"GetBucket{kind}", "GET", "/data", {kind.lower(): ""}) for kind in ["Location", "Versioning", "Acl", "Cors"]),
            S3("ListObjects", "GET", "/data", listing),
            S3("ListObjectsV2", "GET", "/data", {"list-type": "2", "encoding-type": "url"}),
            S3("ListObjectVersions", "GET", "/data", listing | {"versions": ""}),
            S3("HeadObject", "HEAD", "/data/c@t0/a"),
            S3("GetObject", "GET", "/data/c/a", headers={"range": "bytes=1-"}),
            S3("GetObject", "GET", "/data/c/file"),
            S3("GetObjectAttributes", "GET", "/data/c/a", {"attributes": ""}, {"x-amz-object-attributes": "ETag"}),
            *(S3(f"GetObject{kind}", "GET", "/data/c/a", {kind.lower(): ""}) for kind in ["Tagging", "Acl"]),
            S3("PutObject", "PUT", "/scratch/c/file", headers={"x-amz-meta-a": "=?UTF-8?Q?a?="}, body=self.content),
            S3("PutObject", "PUT", "/scratch/c/file", headers=chunked, body=one_chunk),
            S3("CopyObject", "PUT", "/scratch/c/copy", headers=copy),
            S3("DeleteObject", "DELETE", "/scratch/c/a"),
            S3("DeleteObjects", "POST", "/scratch", {"delete": ""}, body=deletions),
            S3("CreateMultipartUpload", "POST", "/scratch/c/parts", {"uploads": ""}),
            S3("UploadPart", "PUT", "/scratch/c/parts", part, body=self.content),
            S3("UploadPartCopy", "PUT", "/scratch/c/parts", part, copy),
            S3("ListParts", "GET", "/scratch/c/parts", upload),
            S3("ListMultipartUploads", "GET", "/scratch", {"uploads": "", "delimiter": "/"}),
            S3("CompleteMultipartUpload", "POST", "/scratch/c/parts", upload, body=parts),
            S3("AbortMultipartUpload", "DELETE", "/scratch/c/parts", upload),
        ]
        served = set(re.findall(r"\b([A-Z]\w+)Input\b", (SOURCE / "src/frontend/s3/mod.rs").read_text()))
        assert {request.name for request in requests} == served
        return requests


def lists_in(kind: Descriptor) -> Iterator[list[FieldDescriptor]]:
    """For each list in a message, the fields that lead to it."""
    for field in kind.fields:
        if field.is_repeated:
            yield [field]
        elif field.message_type:
            yield from ([field, *inner] for inner in lists_in(field.message_type))
