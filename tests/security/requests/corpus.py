"""A request for every method of gRPC, HTTP and S3, and the data that they name.

The lists of methods come from the node and its source, so a new method is covered without a change
here. Fields get their values by their names. Reads go to `data/`, which makes their responses as
large as they can be, and changes to `scratch/`.
"""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3
from google.protobuf import descriptor_pb2, wrappers_pb2
from target import Target
from wire import S3, Grpc, Http, Message, ask, encode, unsigned_chunks

SOURCE = Path(__file__).parents[3]
Field = descriptor_pb2.FieldDescriptorProto
READS = re.compile(r"Get|MultiGet|Scan|History|List|Describe|Measure|Read|Share|Diff|Log$|Watch|Pull|Multiplex|Find")
# The node refuses more list items in one message.
ITEMS_MAX = 100_000


class Corpus:
    """`value_bytes` is the size of the largest values, and scales everything else."""

    def __init__(self, target: Target, value_bytes: int):
        self.target = target
        # JSON needs six characters for each of these bytes.
        self.value = b"\1" * value_bytes
        self.content = os.urandom(2 * value_bytes + 100_000)
        self.count = max(3, value_bytes >> 12)
        self.files = [self._describe(path.name) for path in sorted(SOURCE.glob("proto/ratoon/v1/*.proto"))]
        self.types = {f".ratoon.v1.{kind.name}": kind for file in self.files for kind in file.message_type}
        self._write_data()
        self.restore_scratch()

    def _describe(self, name: str) -> descriptor_pb2.FileDescriptorProto:
        body = ask(reflection("v1", name), self.target.honest).body
        # The response repeats the request, and ends with one descriptor in two nested fields.
        request = encode([(2, reflection("v1", name).messages[0])])
        nested = b"\x0a" + body[5:].removeprefix(request)[1:]
        for _ in range(2):
            nested = wrappers_pb2.BytesValue.FromString(nested).value
        return descriptor_pb2.FileDescriptorProto.FromString(nested)

    def _write_data(self) -> None:
        def send(line: str, body: bytes = b"", **query: str) -> None:
            self.target.ok(Http("", *line.split(), query, body=body))

        def document(items: int) -> bytes:
            return json.dumps({"k" * 40 * self.count: [0] * items}).encode()

        send("PUT /v1/namespaces/base")
        send("PUT /v1/collections/base/c")
        for key, value in [("a", self.value), ("fields", document(0)), ("lines", b"a\n" * 25 * self.count)]:
            send(f"PUT /v1/records/base/c/{key}", value)
        send("POST /v1/clone/base", to="data")
        for key, value in [("a", self.value[1:]), ("fields", document(6 * self.count)), ("lines", b"\n" * 25 * self.count)]:
            send(f"PUT /v1/records/data/c/{key}", value)
        send("PUT /v1/files/data/c/file", self.content)
        keys = [f"long{number}{'&' * 3 * self.count}/k" for number in range(self.count)]
        writes = [{"op": "put", "collection": "data/c", "key": key, "value": ""} for key in keys]
        send("POST /v1/batch", json.dumps({"writes": writes}).encode())
        for number in range(self.count // 3):
            send(f"PUT /v1/tags/data/c/t{number}", message='"' * 4 * self.count)

    def restore_scratch(self) -> None:
        """Undoes what the requests have done."""
        for namespace in ["scratch-2", "scratch", "scratch-0"]:
            query = {"recursive": "true", "purge": "true"}
            ask(Http("", "DELETE", f"/v1/namespaces/{namespace}", query), self.target.honest)
        for source, clone in [("data", "scratch-0"), ("scratch-0", "scratch")]:
            ask(Http("", "POST", f"/v1/clone/{source}", {"to": clone}), self.target.honest)

    # gRPC

    def _methods(self) -> Iterator[tuple[str, descriptor_pb2.MethodDescriptorProto]]:
        for file in self.files:
            for service in file.service:
                for method in service.method:
                    yield f"/ratoon.v1.{service.name}/{method.name}", method

    def grpc(self) -> Iterator[Grpc]:
        for path, method in self._methods():
            values = self._values("data" if READS.match(method.name) else "scratch")
            yield Grpc(method.name, path, [self._message(method.input_type, values)])
        yield from (Grpc(name, f"/grpc.health.v1.Health/{name}", [[]]) for name in ["Check", "Watch"])
        yield from (reflection(version, "cluster.proto") for version in ["v1", "v1alpha"])

    def grpc_lists(self) -> Iterator[Grpc]:
        """For each list in a request, one request with as many empty items as it may have."""
        for path, method in self._methods():
            for name, message in self._lists(method.input_type):
                yield Grpc(f"{method.name}.{name}", path, [message])

    def _lists(self, type_name: str) -> Iterator[tuple[str, bytes]]:
        for field in self.types[type_name].field:
            if field.label == Field.LABEL_REPEATED:
                yield field.name, encode([(field.number, b"")]) * ITEMS_MAX
            elif field.type_name in self.types:
                for name, inner in self._lists(field.type_name):
                    yield f"{field.name}.{name}", encode([(field.number, inner)])

    def fields_of(self, path: str) -> list[int]:
        """The numbers of the fields in the request of a method."""
        types = [self.types[method.input_type] for known, method in self._methods() if known == path]
        return [field.number for kind in types for field in kind.field]

    def _values(self, namespace: str) -> dict:
        """By `Message.field` or by `field`. True fills a nested message in the same way."""
        chunk = self.content[: 1 << 20]
        other = [(1, b"scratch"), (2, b"d")]
        nested = "collection writes put get piece chunks records note source replication merge".split()
        return dict.fromkeys(nested, True) | {
            "namespace": namespace, "scope": f"{namespace}/c", "clone": f"{namespace}/c", "name": "scratch-2",
            "CollectionName.name": "c", "Collection.name": other, "target": other, "to": other, "MergeRequest.target": None,
            "CreateCloneRequest.source": "scratch", "CreateCloneRequest.target": "scratch-2",
            "ConfigureCollectionRequest.ttl_ms": None,
            "RenameCollectionRequest.from": True, "DiffRequest.to": "data/c", "TransferLeaderRequest.to": 9,
            "StartReplicationRequest.scope": "scratch/d", "StartReplicationRequest.source": "a/b", "ScrubRequest.collection": "scratch/c",
            "CreateTagRequest.namespace": None, "DropTagRequest.namespace": None, "ListTagsRequest.namespace": None,
            "ReadFileRequest.record": [(1, [(1, b"data"), (2, b"c")]), (2, b"file")],
            "ReadPagesRequest.request": [(1, b"data/c"), (2, b"replication-1"), (3, 1), (10, 1 << 20), (11, 100_000)],
            "RestoreRequest.revision": [(4, 1)], "RestoreRequest.source": None,
            "LoadRequest.keys": None, "CancelMergeRequest.target": "c",
            "AcquireLockRequest.key": "grpc-lock", "AcquireLockRequest.fence": None,
            "key": "a", "keys": "a", "value": self.value, "PatchRequest.patch": '{"a":1}', "tag": "t", "message": "m",
            "data": chunk, "digest": blake3(chunk).digest(), "size": len(chunk), "last": 1, "with_content": 1,
            "with_previous": 1, "ttl_ms": 60_000, "answers_ahead": 63, "client": "scratch-2",
            # It is refused, and so the certificates stay valid.
            "grace_ms": 1 << 60,
        }  # fmt: skip

    def _message(self, type_name: str, values: dict) -> Message:
        kind = self.types[type_name]
        message = []
        for field in kind.field:
            value = values.get(f"{kind.name}.{field.name}", values.get(field.name))
            if value is True:
                value = self._message(field.type_name, values) if field.type_name in self.types else None
            if value is not None:
                message.append((field.number, value.encode() if isinstance(value, str) else value))
        return message

    # HTTP

    def operations(self) -> Iterator[tuple[str, str, dict]]:
        for path, methods in json.loads(self.target.ok(Http("", "GET", "/openapi.json")).body)["paths"].items():
            for method, operation in methods.items():
                yield method.upper(), path, operation

    def http(self) -> Iterator[Http]:
        writes = [{"op": "put", "collection": "scratch/c", "key": str(key), "value": "v" * 800} for key in range(9 * self.count)]
        resolutions = json.dumps({"resolutions": [{"key": "k", "take": "ours"}] * 100 * self.count}).encode()
        bodies = {"putRecord": self.value, "putFile": self.content, "patchRecord": b'{"a":1}', "merge": resolutions}
        bodies["batch"] = json.dumps({"writes": writes}).encode()
        queries = {"cloneCollection": {"to": "scratch/d"}, "cloneNamespace": {"to": "scratch-2"}}
        queries |= dict.fromkeys(["restore", "restoreNamespace"], {"at": "-1ms"})
        queries |= dict.fromkeys(["expireCollection", "expireNamespace"], {"ttl": "1h"})
        queries |= dict.fromkeys(["revert", "revertNamespace"], {"index": "1"})
        queries |= dict.fromkeys(["watchCollection", "watchNamespace"], {"content": "true"})
        queries |= dict.fromkeys(["renewLock", "releaseLock"], {"fence": "1"})
        queries["patch"] = {"from": "base/c"}
        keys = {"getFile": ["file"], "patch": ["fields", "lines"], "patchRecord": ["fields"], "increment": ["n"]}
        keys["acquireLock"] = ["lock"]
        for method, path, operation in self.operations():
            name = operation["operationId"]
            if name == "revokeToken":  # All other requests need the access token.
                continue
            for key in keys.get(name, ["a"]):
                filled = path.format(namespace="data" if method == "GET" else "scratch", collection="c", key=key, tag="t")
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


def reflection(version: str, file: str) -> Grpc:
    path = f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
    return Grpc(f"reflection {version}", path, [[(3, f"ratoon/v1/{file}".encode())]])
