"""The same operations through each interface, for `test_interfaces.py`.

An adapter only translates. It lacks a method if its interface lacks the operation. `at` is a version, and a
refusal is raised as `Refused` with the code of docs/reference/errors.md.
"""

from __future__ import annotations

import base64
import copy
import json
import subprocess
import tomllib
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote, urlencode

import boto3
import grpc
from botocore.exceptions import ClientError
from google.protobuf import descriptor_pool, message_factory
from google.rpc import status_pb2
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from support import DEADLINE_SECONDS, PROGRAM, Http

import ratoon
from ratoon.dev import DevCluster

MIB = 1 << 20


class Refused(Exception):
    pass


class Interface:
    namespace = ""
    name = ""

    def of(self, name: str, namespace: str | None = None):
        """The same interface for another collection."""
        other = copy.copy(self)
        other.name = name
        other.namespace = namespace or self.namespace
        return other

    @property
    def scope(self) -> str:
        return f"{self.namespace}/{self.name}"


class Grpc(Interface):
    """Knows the API only by reflection."""

    def __init__(self, cluster: DevCluster):
        profile = tomllib.loads(Path(cluster.config_dir, "profiles/default.toml").read_text())
        pems = [profile[name].encode() for name in ["ca_pem", "key_pem", "certificate_pem"]]
        options = [("grpc.ssl_target_name_override", profile["server_name"])]
        self.channel = grpc.secure_channel(profile["endpoints"][0], grpc.ssl_channel_credentials(*pems), options)
        self.pool = descriptor_pool.DescriptorPool(ProtoReflectionDescriptorDatabase(self.channel))

    def _stream(self, path: str, *requests: dict):
        service, name = path.split("/")
        method = self.pool.FindServiceByName(f"ratoon.v1.{service}").FindMethodByName(name)
        request_type = message_factory.GetMessageClass(method.input_type)
        response_type = message_factory.GetMessageClass(method.output_type)
        call = self.channel.stream_stream(f"/ratoon.v1.{path}", request_type.SerializeToString, response_type.FromString)
        messages = [request_type(**fields) for fields in requests]
        try:
            yield from call(iter(messages), timeout=DEADLINE_SECONDS)
        except grpc.RpcError as error:
            status = status_pb2.Status.FromString(dict(error.trailing_metadata())["grpc-status-details-bin"])
            failure_type = message_factory.GetMessageClass(self.pool.FindMessageTypeByName("ratoon.v1.Failure"))
            raise Refused(failure_type.FromString(status.details[0].value).code) from error

    def _call(self, path: str, **fields):
        [response] = self._stream(path, fields)
        return response

    @property
    def _collection(self) -> dict:
        return {"namespace": self.namespace, "name": self.name}

    def _record(self, key: str, **fields) -> dict:
        return {"collection": self._collection, "key": key.encode(), **fields}

    def _put(self, key, value, **fields):
        return self._call("Records/Put", **self._record(key, value=value, **fields))

    def put(self, key, value):
        self._put(key, value)

    def put_if_absent(self, key, value):
        self._put(key, value, condition={"absent": True})

    def put_if_version(self, key, value, version):
        self._put(key, value, condition={"version": version})

    def put_expiring(self, key, value, seconds):
        self._put(key, value, expiry={"after_ms": 1000 * seconds})

    def put_file(self, key, content):
        pieces = [{"data": content[start : start + MIB]} for start in range(0, len(content), MIB)]
        list(self._stream("Files/PutFile", self._record(key), *pieces, {"last": True}))

    def get(self, key, at=None):
        request = {"record": self._record(key, revision=at and {"index": at})}
        return b"".join(piece.data for piece in self._stream("Files/ReadFile", request))

    def get_range(self, key, offset, length):
        request = {"record": self._record(key), "offset": offset, "length": length}
        return b"".join(piece.data for piece in self._stream("Files/ReadFile", request))

    def delete(self, key):
        self._call("Records/Delete", **self._record(key))

    def patch(self, key, document):
        self._call("Records/Patch", **self._record(key, patch=json.dumps(document).encode()))

    def increment(self, key, by):
        return self._call("Records/Batch", writes=[self._record(key, increment={"by": by})]).sums[0]

    def create_all(self, keys):
        writes = [self._record(key, put={"value": b"new"}, condition={"absent": True}) for key in keys]
        self._call("Records/Batch", writes=writes)

    def keys(self, prefix=""):
        page = self._call("Records/Scan", collection=self._collection, prefix=prefix.encode(), keys_only=True)
        return [record.key.decode() for record in page.records]

    def versions(self, key):
        return [shown.version for shown in self._call("Records/History", **self._record(key)).versions]

    def clone(self, name):
        self._call("Collections/CreateClone", source=self.scope, target=self.of(name).scope)

    def diff(self):
        return [difference.key.decode() for difference in self._call("Changes/Diff", to=self.scope).differences]

    def merge(self):
        return self._call("Changes/Merge", clone=self.scope).changed

    def restore(self, at):
        return self._call("Changes/Restore", scope=self.scope, revision={"index": at}).changed

    def revert(self, index):
        return self._call("Changes/Revert", scope=self.scope, index=index).changed

    def begin_load(self):
        return self._call("Changes/BeginLoad", collection=self._collection, idle_ms=600_000).index

    def end_load(self, index):
        self._call("Changes/EndLoad", namespace=self.namespace, began_index=index)

    def cancel(self):
        return self._call("Changes/CancelMerge", namespace=self.namespace, target=self.name).cancelled

    def lock(self, key):
        return self._call("Records/AcquireLock", **self._record(key, ttl_ms=600_000)).fence

    def unlock(self, key, lock):
        self._call("Records/ReleaseLock", **self._record(key, fence=lock))


class Rest(Interface):
    """The routes of HTTP, and Connect for what has none."""

    def __init__(self, cluster: DevCluster):
        self.http = Http(cluster.url, cluster.token)

    def _call(self, route: str, key=None, body=None, headers=None, **query):
        method, resource = route.split()
        path = self.scope if key is None else f"{self.scope}/{quote(key, safe='')}"
        given = {name: value for name, value in query.items() if value is not None}
        answer = self.http(f"{method} /v1/{resource}/{path}?{urlencode(given)}", body, **(headers or {}))
        return self._accepted(answer)

    @staticmethod
    def _accepted(answer):
        if answer.status >= 300:
            raise Refused(answer.problem[1])
        return answer

    def put(self, key, value):
        self._call("PUT records", key, value)

    def put_if_absent(self, key, value):
        self._call("PUT records", key, value, {"If-None-Match": "*"})

    def put_if_version(self, key, value, version):
        self._call("PUT records", key, value, {"If-Match": f'"{version}"'})

    def put_expiring(self, key, value, seconds):
        self._call("PUT records", key, value, ttl=f"{seconds}s")

    def put_file(self, key, content):
        self._call("PUT files", key, content)

    def get(self, key, at=None):
        return self._call("GET records", key, at=at).body

    def get_range(self, key, offset, length):
        return self._call("GET files", key, headers={"Range": f"bytes={offset}-{offset + length - 1}"}).body

    def delete(self, key):
        self._call("DELETE records", key)

    def patch(self, key, document):
        self._call("PATCH records", key, document)

    def increment(self, key, by):
        return self._call("POST increment", key, by=by).json["value"]

    def create_all(self, keys):
        put = {"op": "put", "collection": self.scope, "value": "new", "if_exists": False}
        self._accepted(self.http("POST /v1/batch", {"writes": [put | {"key": key} for key in keys]}))

    def keys(self, prefix=""):
        return [record["key"] for record in self._call("GET records", prefix=prefix).json["records"]]

    def versions(self, key):
        return [shown["version"] for shown in self._call("GET log", key).json["versions"]]

    def _rpc(self, method: str, **fields):
        answer = self.http.post(method, fields)
        if answer.status != 200:
            raise Refused(answer.failure[1])
        return answer.json

    def clone(self, name):
        self._rpc("Collections/CreateClone", source=self.scope, target=self.of(name).scope)

    def diff(self):
        return [base64.b64decode(found["key"]).decode() for found in self._rpc("Changes/Diff", to=self.scope)["differences"]]

    def merge(self):
        return int(self._rpc("Changes/Merge", clone=self.scope)["changed"])

    def restore(self, at):
        return int(self._rpc("Changes/Restore", scope=self.scope, revision={"index": at})["changed"])

    def revert(self, index):
        return int(self._rpc("Changes/Revert", scope=self.scope, index=index)["changed"])

    def cancel(self):
        return self._rpc("Changes/CancelMerge", namespace=self.namespace, target=self.name)["cancelled"]

    def lock(self, key):
        return self._call("POST locks", key, ttl="10m").json["fence"]

    def unlock(self, key, lock):
        self._call("DELETE locks", key, fence=lock)


class Python(Interface):
    def __init__(self, cluster: DevCluster):
        self.client = cluster.connect()

    @contextmanager
    def _open(self, at=None):
        collection = self.client.using(self.namespace).collection(self.name, ratoon.BYTES)
        try:
            yield collection if at is None else collection.at(at)
        except ratoon.Error as error:
            raise Refused(error.code) from error

    def _call(self, method: str, *arguments, **options):
        with self._open() as collection:
            return getattr(collection, method)(*arguments, **options)

    def put(self, key, value):
        self._call("put", key, value)

    def put_if_absent(self, key, value):
        self._call("put", key, value, if_exists=False)

    def put_if_version(self, key, value, version):
        self._call("put", key, value, if_version=version)

    def put_expiring(self, key, value, seconds):
        self._call("put", key, value, ttl=seconds)

    def put_file(self, key, content):
        with self._open() as collection, collection.open(key, "wb") as file:
            file.write(content)

    def get(self, key, at=None):
        with self._open(at) as collection:
            return collection[key]

    def get_range(self, key, offset, length):
        with self._open() as collection, collection.open(key) as file:
            file.seek(offset)
            return file.read(length)

    def delete(self, key):
        self._call("delete", key)

    def patch(self, key, document):
        self._call("patch", key, document)

    def increment(self, key, by):
        return self._call("increment", key, by)

    def create_all(self, keys):
        with self._open() as collection, self.client.batch() as batch:
            for key in keys:
                batch.put(collection, key, b"new", if_exists=False)

    def keys(self, prefix=""):
        with self._open() as collection:
            return list(collection.keys(prefix))

    def versions(self, key):
        with self._open() as collection:
            return [shown.version for shown in collection.log(key)]

    def clone(self, name):
        self._call("clone", name)

    def diff(self):
        with self._open() as collection:
            return [difference.key for difference in collection.diff()]

    def merge(self):
        return self._call("merge")

    def restore(self, at):
        return self._call("restore", at)

    def revert(self, index):
        return self._call("revert", index)

    def cancel(self):
        return self._call("cancel")

    def lock(self, key):
        lock = self._call("try_lock", key, ttl=600)
        if lock is None:
            raise Refused("condition_failed")
        return lock

    def unlock(self, key, lock):
        assert lock.release()


class S3(Interface):
    CODES = {"NoSuchKey": "record_not_found", "PreconditionFailed": "condition_failed"}

    def __init__(self, cluster: DevCluster):
        session = boto3.Session(cluster.s3["access_key_id"], cluster.s3["secret_access_key"], region_name="us-east-1")
        self.client = session.client("s3", endpoint_url=cluster.s3["url"])

    def _call(self, method: str, key: str, at=None, **parameters):
        directory = self.name if at is None else f"{self.name}@{at}"
        try:
            return getattr(self.client, method)(Bucket=self.namespace, Key=f"{directory}/{key}", **parameters)
        except ClientError as error:
            raise Refused(self.CODES[error.response["Error"]["Code"]]) from error

    def put(self, key, value):
        self._call("put_object", key, Body=value)

    put_file = put

    def put_if_absent(self, key, value):
        self._call("put_object", key, Body=value, IfNoneMatch="*")

    def get(self, key, at=None):
        return self._call("get_object", key, at)["Body"].read()

    def get_range(self, key, offset, length):
        return self._call("get_object", key, Range=f"bytes={offset}-{offset + length - 1}")["Body"].read()

    def delete(self, key):
        self._call("delete_object", key)

    def keys(self, prefix=""):
        page = self.client.list_objects_v2(Bucket=self.namespace, Prefix=f"{self.name}/{prefix}")
        return [listed["Key"].removeprefix(f"{self.name}/") for listed in page.get("Contents", [])]


class CommandLine(Interface):
    def __init__(self, cluster: DevCluster):
        self.program = [PROGRAM, f"--config-dir={cluster.config_dir}"]

    def _run(self, verb: str, *arguments: str, at=None, stdin=b""):
        address = self.scope if at is None else f"{self.scope}@{at}"
        line = [*self.program, *verb.split(), address, *arguments]
        return subprocess.run(line, input=stdin, capture_output=True, timeout=DEADLINE_SECONDS)

    def _json(self, verb: str, *arguments: str, **options) -> list:
        done = self._run(f"--json {verb}", *arguments, **options)
        if done.returncode != 0:
            raise Refused(json.loads(done.stderr.splitlines()[-1])["code"])
        return [json.loads(line) for line in done.stdout.splitlines()]

    def put(self, key, value, *flags):
        self._json("put", key, "-", *flags, stdin=value)

    def put_if_absent(self, key, value):
        self.put(key, value, "--if-absent")

    def put_if_version(self, key, value, version):
        self.put(key, value, f"--if-version={version}")

    def put_expiring(self, key, value, seconds):
        self.put(key, value, f"--ttl={seconds}s")

    def put_file(self, key, content):
        # Without metadata, small content would be a value.
        self.put(key, content, "--metadata=kind=file")

    def get(self, key, at=None):
        done = self._run("get", key, at=at)
        # Only JSON has the code of a refusal.
        return done.stdout if done.returncode == 0 else self._json("get", key, at=at)

    def get_range(self, key, offset, length):
        return self._run("get", key, f"--offset={offset}", f"--length={length}").stdout

    def delete(self, key):
        self._json("delete", key)

    def patch(self, key, document):
        self._json("patch", key, json.dumps(document))

    def increment(self, key, by):
        return self._json("increment", key, f"--by={by}")[0]["value"]

    def keys(self, prefix=""):
        return [record["key"] for record in self._json("scan", f"--prefix={prefix}")]

    def versions(self, key):
        return [shown["version"] for shown in self._json("log", key)]

    def clone(self, name):
        self._json("clone", self.of(name).scope)

    def diff(self):
        # Like diff(1), it exits with 1 if there are differences.
        return [json.loads(line)["key"] for line in self._run("--json diff").stdout.splitlines()]

    def merge(self):
        return self._json("merge")[0]["changed"]

    def restore(self, at):
        return self._json("restore", at=at)[0]["changed"]

    def revert(self, index):
        return self._json("revert", at=index)[0]["changed"]

    def cancel(self):
        return {0: True, 1: False}[self._run("collection cancel").returncode]


ALL = [Grpc, Rest, Python, S3, CommandLine]
