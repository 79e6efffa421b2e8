"""The same operations on one node through gRPC, HTTP, Python, the command line and S3."""

import base64
import http.client
import json
import os
import subprocess
import tomllib
import urllib.parse
from pathlib import Path
from typing import Any

import boto3  # type: ignore[import-not-found]
import grpc  # type: ignore[import-untyped]
import ratoon  # type: ignore[import-not-found]
from google.protobuf import descriptor_pool, message_factory  # type: ignore[import-untyped]
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (  # type: ignore[import-untyped]
    ProtoReflectionDescriptorDatabase,
)


class Unsupported(Exception):
    """The interface has no such operation."""


class Interface:
    """Collections are in the namespace `default`."""

    name = ""
    calls = 20
    """How many calls are timed together."""

    def get(self, collection: str, key: str) -> bytes:
        raise Unsupported

    def put(self, collection: str, key: str, value: bytes) -> None:
        raise Unsupported

    def delete(self, collection: str, key: str) -> None:
        raise Unsupported

    def keys(self, collection: str, limit: int, reverse: bool = False) -> list[str]:
        """Follows the cursors, because a page may be short."""
        raise Unsupported

    def put_file(self, collection: str, key: str, content: bytes) -> None:
        raise Unsupported

    def get_file(self, collection: str, key: str) -> bytes:
        raise Unsupported


class Grpc(Interface):
    name = "gRPC"

    def __init__(self, cluster: Any) -> None:
        profile = tomllib.loads(Path(cluster.config_dir, "profiles/default.toml").read_text())
        pems = (profile[name].encode() for name in ("ca_pem", "key_pem", "certificate_pem"))
        options = [("grpc.ssl_target_name_override", profile["server_name"]), ("grpc.enable_http_proxy", 0)]
        self.channel = grpc.secure_channel(profile["endpoints"][0], grpc.ssl_channel_credentials(*pems), options)
        self.pool = descriptor_pool.DescriptorPool(ProtoReflectionDescriptorDatabase(self.channel))
        self.service = self.pool.FindServiceByName("ratoon.v1.Records")

    def call(self, name: str, collection: str, **fields: object) -> Any:
        method = self.service.FindMethodByName(name)
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        send = self.channel.unary_unary(f"/ratoon.v1.Records/{name}", request.SerializeToString, response.FromString)
        return send(request(collection={"namespace": "default", "name": collection}, **fields))

    def get(self, collection: str, key: str) -> bytes:
        return bytes(self.call("Get", collection, key=key.encode()).record.value)

    def put(self, collection: str, key: str, value: bytes) -> None:
        self.call("Put", collection, key=key.encode(), value=value)

    def delete(self, collection: str, key: str) -> None:
        self.call("Delete", collection, key=key.encode())

    def keys(self, collection: str, limit: int, reverse: bool = False) -> list[str]:
        found: list[str] = []
        cursor = b""
        while True:
            page = self.call("Scan", collection, limit=limit, reverse=reverse, keys_only=True, cursor=cursor)
            found += [record.key.decode() for record in page.records]
            cursor = page.cursor
            if len(found) >= limit or not cursor:
                return found


class Http(Interface):
    name = "HTTP"

    def __init__(self, cluster: Any) -> None:
        self.connection = http.client.HTTPConnection(urllib.parse.urlsplit(cluster.url).netloc)
        self.headers = {"Authorization": f"Bearer {cluster.token}"}

    def call(self, method: str, path: str, body: bytes | None = None) -> bytes:
        try:
            self.connection.request(method, path, body, self.headers)
            response = self.connection.getresponse()
        except ConnectionError:
            # The node closes an idle connection.
            self.connection.close()
            self.connection.request(method, path, body, self.headers)
            response = self.connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {content!r}")
        return content

    def get(self, collection: str, key: str) -> bytes:
        return self.call("GET", f"/v1/records/default/{collection}/{key}")

    def put(self, collection: str, key: str, value: bytes) -> None:
        self.call("PUT", f"/v1/records/default/{collection}/{key}", value)

    def delete(self, collection: str, key: str) -> None:
        self.call("DELETE", f"/v1/records/default/{collection}/{key}")

    def delete_range(self, collection: str, start: str, end: str) -> None:
        bounds = {name: base64.b64encode(key.encode()).decode() for name, key in [("start", start), ("end", end)]}
        request = {"collection": {"namespace": "default", "name": collection}, **bounds}
        self.call("POST", "/ratoon.v1.Records/DeleteRange", json.dumps(request).encode())

    def keys(self, collection: str, limit: int, reverse: bool = False) -> list[str]:
        found: list[str] = []
        query = {"limit": str(limit), "reverse": json.dumps(reverse), "keys_only": "true"}
        while True:
            page = json.loads(self.call("GET", f"/v1/records/default/{collection}?{urllib.parse.urlencode(query)}"))
            found += [record["key"] for record in page["records"]]
            query["cursor"] = page["cursor"]
            if len(found) >= limit or not page["cursor"]:
                return found

    def put_file(self, collection: str, key: str, content: bytes) -> None:
        self.call("PUT", f"/v1/files/default/{collection}/{key}", content)

    def get_file(self, collection: str, key: str) -> bytes:
        return self.call("GET", f"/v1/files/default/{collection}/{key}")


class Python(Interface):
    name = "Python"

    def __init__(self, cluster: Any) -> None:
        self.client = cluster.connect()

    def collection(self, name: str) -> Any:
        return self.client.collection(name, ratoon.BYTES)

    def get(self, collection: str, key: str) -> bytes:
        return bytes(self.collection(collection)[key])

    def put(self, collection: str, key: str, value: bytes) -> None:
        self.collection(collection).put(key, value)

    def delete(self, collection: str, key: str) -> None:
        self.collection(collection).delete(key)

    def keys(self, collection: str, limit: int, reverse: bool = False) -> list[str]:
        return list(self.collection(collection).keys(limit=limit, reverse=reverse))

    def put_file(self, collection: str, key: str, content: bytes) -> None:
        with self.collection(collection).open(key, "wb") as file:
            file.write(content)

    def get_file(self, collection: str, key: str) -> bytes:
        with self.collection(collection).open(key) as file:
            return bytes(file.read())


class CommandLine(Interface):
    name = "command line"
    calls = 1

    def __init__(self, cluster: Any) -> None:
        self.environment = {**os.environ, "RATOON_CONFIG_DIR": cluster.config_dir, "RATOON_PROFILE": "default"}

    def run(self, *words: str, stdin: bytes = b"") -> bytes:
        line = [os.environ["RATOON_PROGRAM"], *words]
        done = subprocess.run(line, input=stdin, capture_output=True, env=self.environment, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(line)}: {done.stderr.decode()}")
        return done.stdout

    def get(self, collection: str, key: str) -> bytes:
        return self.run("get", collection, key)

    def put(self, collection: str, key: str, value: bytes) -> None:
        self.run("put", collection, key, "-", stdin=value)

    def delete(self, collection: str, key: str) -> None:
        self.run("delete", collection, key)

    def keys(self, collection: str, limit: int, reverse: bool = False) -> list[str]:
        flags = ["--keys-only", f"--limit={limit}", *(["--reverse"] if reverse else [])]
        return self.run("scan", collection, *flags).decode().split()

    def put_file(self, collection: str, key: str, content: bytes) -> None:
        self.run("put", collection, key, "--file", "-", stdin=content)

    get_file = get


class S3(Interface):
    name = "S3"
    calls = 5

    def __init__(self, cluster: Any) -> None:
        self.client = boto3.client(
            "s3",
            endpoint_url=cluster.s3["url"],
            region_name="us-east-1",
            aws_access_key_id=cluster.s3["access_key_id"],
            aws_secret_access_key=cluster.s3["secret_access_key"],
        )

    def get(self, collection: str, key: str) -> bytes:
        return bytes(self.client.get_object(Bucket="default", Key=f"{collection}/{key}")["Body"].read())

    def put(self, collection: str, key: str, value: bytes) -> None:
        self.client.put_object(Bucket="default", Key=f"{collection}/{key}", Body=value)

    def delete(self, collection: str, key: str) -> None:
        self.client.delete_object(Bucket="default", Key=f"{collection}/{key}")

    def keys(self, collection: str, limit: int, reverse: bool = False) -> list[str]:
        if reverse:
            raise Unsupported
        paging = {"MaxItems": limit, "PageSize": limit}
        paginator = self.client.get_paginator("list_objects_v2")
        pages = paginator.paginate(Bucket="default", Prefix=f"{collection}/", PaginationConfig=paging)
        return [item["Key"].partition("/")[2] for page in pages for item in page.get("Contents", [])]

    def put_file(self, collection: str, key: str, content: bytes) -> None:
        self.put(collection, key, content)

    def get_file(self, collection: str, key: str) -> bytes:
        return self.get(collection, key)
