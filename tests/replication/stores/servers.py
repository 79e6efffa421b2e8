"""One MinIO and one Azurite serve all tests. Each test has a bucket, which ratoon reaches through a relay of its own.

So a fault of the relay affects only one test. The tests look behind the relay with the SDKs of Amazon and Microsoft.
"""

from __future__ import annotations

import base64
import contextlib
import random
import secrets
import socket
from collections.abc import Iterator

import boto3
import botocore.config
import pytest
from azure.storage.blob import BlobServiceClient
from nodes import COLLECTION, Cluster, Lab, Relay, call, host_and_port, wait_for

USER = "tester"
SECRET = base64.b64encode(secrets.token_bytes(24)).decode()


class Minio:
    name = "minio"
    scheme = "s3"

    def launch(self, lab: Lab, program: str) -> None:
        self.address = lab.new_address()
        line = [program, "server", "--quiet", f"--address={self.address}", lab.directory / self.name]
        environment = {
            "HOME": str(lab.directory),
            "MINIO_ROOT_USER": USER,
            "MINIO_ROOT_PASSWORD": SECRET,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
        }
        lab.spawn(line, lab.directory / "minio.log", environment)
        self.client = boto3.client(
            "s3",
            endpoint_url=f"http://{self.address}",
            region_name="us-east-1",
            aws_access_key_id=USER,
            aws_secret_access_key=SECRET,
            config=botocore.config.Config(proxies={}),
        )

    def wait_until_ready(self) -> None:
        wait_for("MinIO", lambda: call(f"{self.address}", "GET /minio/health/cluster") == "")

    def environment(self, address: str) -> dict[str, str]:
        return {
            "AWS_ENDPOINT_URL": f"http://{address}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": USER,
            "AWS_SECRET_ACCESS_KEY": SECRET,
        }

    def create(self, bucket: str) -> None:
        self.client.create_bucket(Bucket=bucket)

    def keys(self, bucket: str, prefix: str) -> list[str]:
        listing = self.client.list_objects_v2(Bucket=bucket, Prefix=prefix)
        return [entry["Key"] for entry in listing.get("Contents", [])]

    def read(self, bucket: str, key: str) -> bytes:
        return self.client.get_object(Bucket=bucket, Key=key)["Body"].read()

    def write(self, bucket: str, key: str, content: bytes) -> None:
        self.client.put_object(Bucket=bucket, Key=key, Body=content)

    def delete(self, bucket: str, key: str) -> None:
        self.client.delete_object(Bucket=bucket, Key=key)

    def keeps_parts(self, bucket: str, key: str) -> bool:
        return "Uploads" in self.client.list_multipart_uploads(Bucket=bucket, Prefix=key)


class Azurite:
    name = "azurite"
    scheme = "az"

    def launch(self, lab: Lab, program: str) -> None:
        self.address = lab.new_address()
        data = lab.directory / self.name
        data.mkdir()
        line = [program, "--silent", "--disableTelemetry", "--location", data]
        host, port = self.address.split(":")
        line += ["--blobHost", host, "--blobPort", port]
        lab.spawn(line, lab.directory / "azurite.log", {"AZURITE_ACCOUNTS": f"{USER}:{SECRET}"})
        credential = {"account_name": USER, "account_key": SECRET}
        self.client = BlobServiceClient(f"http://{self.address}/{USER}", credential, use_env_settings=False)

    def wait_until_ready(self) -> None:
        wait_for("Azurite", lambda: socket.create_connection(host_and_port(self.address))).close()

    def environment(self, address: str) -> dict[str, str]:
        return {
            "AZURE_STORAGE_ENDPOINT": f"http://{address}/{USER}",
            "AZURE_ALLOW_HTTP": "true",
            "AZURE_STORAGE_ACCOUNT_NAME": USER,
            "AZURE_STORAGE_ACCOUNT_KEY": SECRET,
        }

    def create(self, bucket: str) -> None:
        self.client.create_container(bucket)

    def keys(self, bucket: str, prefix: str) -> list[str]:
        return list(self.client.get_container_client(bucket).list_blob_names(name_starts_with=prefix))

    def read(self, bucket: str, key: str) -> bytes:
        return self.client.get_blob_client(bucket, key).download_blob().readall()

    def write(self, bucket: str, key: str, content: bytes) -> None:
        self.client.get_blob_client(bucket, key).upload_blob(content, overwrite=True)

    def delete(self, bucket: str, key: str) -> None:
        self.client.get_blob_client(bucket, key).delete_blob()

    def keeps_parts(self, bucket: str, key: str) -> bool:
        """Azure has no request to abort an upload, and deletes its parts after a week."""
        return False


SERVERS = [Minio(), Azurite()]
on_each_server = pytest.mark.parametrize("server", SERVERS, ids=lambda server: server.name)


class Bucket:
    """Create it before the clusters of the lab, which then get its credentials."""

    def __init__(self, lab: Lab, server: Minio | Azurite, round_trip_ms: int = 0):
        self.server = server
        self.name = f"bucket-{secrets.token_hex(8)}"
        self.url = f"{server.scheme}://{self.name}"
        self.relay = Relay(lab, server.address, round_trip_ms)
        self.key_file = lab.directory / "backup.key"
        self.backups = f"{self.url}/backups --key-file {self.key_file}"
        """The arguments of the commands for backups."""
        self.key_file.write_text(secrets.token_hex(32))
        server.create(self.name)
        lab.environment |= server.environment(self.relay.address)

    def keys(self, prefix: str = "") -> list[str]:
        return self.server.keys(self.name, prefix)

    def read(self, key: str) -> bytes:
        return self.server.read(self.name, key)

    def lose(self, prefix: str) -> None:
        keys = self.keys(prefix)
        assert keys
        for key in keys:
            self.server.delete(self.name, key)

    @contextlib.contextmanager
    def outage(self, kind: str) -> Iterator[None]:
        if kind == "down":
            self.relay.set_cut(True)
        else:
            self.relay.hang()
        yield
        self.relay.set_cut(False)
        self.relay.deliver_up_to(None)


def put_file(cluster: Cluster, key: str, size: int = 300_000) -> bytes:
    """Uploads new content, which also stays in a local file with the name of the key."""
    content = random.randbytes(size)
    (cluster.directory / key).write_bytes(content)
    cluster.ok(f"put {COLLECTION} {key} --file {key}")
    return content


def assert_has_file(cluster: Cluster, key: str, content: bytes, collection: str = COLLECTION, flags: str = "") -> None:
    cluster.ok(f"get {collection} {key} --output download {flags}")
    assert_same((cluster.directory / "download").read_bytes(), content)


def assert_same(found: bytes, expected: bytes) -> None:
    """pytest would take minutes to show the difference of large contents."""
    if found != expected:
        raise AssertionError(f"the {len(found)} bytes differ from the expected {len(expected)}")


def assert_fails(cluster: Cluster, command: str, saying: str) -> None:
    done = cluster.run(command)
    assert done.returncode > 0, done
    assert saying in done.stderr.partition("error: ")[2], done
