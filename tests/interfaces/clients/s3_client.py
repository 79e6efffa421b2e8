#!/usr/bin/env python3
"""Uses the S3 endpoint with boto3. The environment has its address and an administrator's credentials.

usage: s3_client.py PATH/TO/ratoon
"""

import base64
import hashlib
import http.client
import io
import json
import os
import subprocess
import sys
import unittest
import urllib.error
import urllib.request
import zlib

import boto3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.exceptions import ClientError

RATOON = sys.argv.pop(1)
MIB = 1 << 20
CONFIG = Config(signature_version="s3v4", retries={"total_max_attempts": 1})
s3 = boto3.client("s3", config=CONFIG)


def ratoon(*arguments):
    return subprocess.check_output([RATOON, *arguments])


class Endpoint(unittest.TestCase):
    def setUp(self):
        self.bucket = os.urandom(8).hex()
        s3.create_bucket(Bucket=self.bucket)

    def call(self, method, key, client=s3, **fields):
        return getattr(client, method)(Bucket=self.bucket, Key=key, **fields)

    def read(self, key, **fields):
        return self.call("get_object", key, **fields)["Body"].read()

    def refused(self, code, method, key, **fields):
        with self.assertRaises(ClientError) as raised:
            self.call(method, key, **fields)
        self.assertEqual(raised.exception.response["Error"]["Code"], code)

    def listing(self, **fields):
        pages = s3.get_paginator("list_objects_v2").paginate(Bucket=self.bucket, MaxKeys=1, **fields)
        return list(pages.search("[Contents[].Key, CommonPrefixes[].Prefix][] | [?@]"))

    def test_a_multipart_upload_is_a_file_and_a_clone_is_a_directory(self):
        content = os.urandom(20 * MIB)
        s3.upload_fileobj(io.BytesIO(content), self.bucket, "c/big")
        self.assertTrue(ratoon("get", f"{self.bucket}/c", "big") == content)
        ratoon("clone", f"{self.bucket}/c", f"{self.bucket}/d")
        url = s3.generate_presigned_url("get_object", {"Bucket": self.bucket, "Key": "d/big"})
        request = urllib.request.Request(url, headers={"Range": "bytes=8388000-8389000"})
        with urllib.request.urlopen(request) as answer:
            self.assertEqual((answer.status, answer.read()), (206, content[8388000:8389001]))
        ratoon("put", f"{self.bucket}/c", "fetched", "--file", url)
        self.assertTrue(self.read("c/fetched") == content)

    def test_small_pages_list_every_key_once_and_in_order(self):
        keys = sorted(["p", "p/", "p/a/1", "p/a/b/2", "p/a-b", "p/ab/3", "p-q/data/1", "P Q/+%23!"])
        for key in keys:
            self.call("put_object", key, Body=key.encode())
            self.call("copy_object", "gone/x", CopySource={"Bucket": self.bucket, "Key": key})
            self.assertEqual(self.read("gone/x"), key.encode())
        self.call("delete_object", "gone/x")
        self.assertEqual(self.listing(), keys)
        self.assertEqual(self.listing(Prefix="p/a"), [key for key in keys if key.startswith("p/a")])
        self.assertEqual(self.listing(Delimiter="/"), ["P Q/", "p", "p-q/", "p/"])
        self.assertEqual(self.listing(Prefix="p-", Delimiter="/data/"), ["p-q/data/"])

    def test_the_first_version_of_listings_takes_a_prefix_with_control_characters(self):
        self.call("put_object", "c/\x01key", Body=b"")
        found = s3.list_objects(Bucket=self.bucket, Prefix="c/\x01")["Contents"]
        self.assertEqual([item["Key"] for item in found], ["c/\x01key"])

    def test_completion_can_be_repeated_and_a_late_part_changes_nothing(self):
        upload = {"UploadId": self.call("create_multipart_upload", "c/k", ChecksumAlgorithm="CRC64NVME")["UploadId"]}
        tag = self.call("upload_part", "c/k", PartNumber=1, Body=b"first", **upload)["ETag"]
        for _ in range(2):
            parts = {"Parts": [{"PartNumber": 1, "ETag": tag}]}
            self.call("complete_multipart_upload", "c/k", MultipartUpload=parts, **upload)
        self.refused("NoSuchUpload", "upload_part", "c/k", PartNumber=1, Body=b"late", **upload)
        self.assertEqual(self.read("c/k"), b"first")

    def test_the_checksum_of_an_object_is_computed_from_those_of_its_parts(self):
        pieces, kind = [os.urandom(5 * MIB), b"end"], {"ChecksumAlgorithm": "CRC32", "ChecksumType": "FULL_OBJECT"}
        upload, parts = {"UploadId": self.call("create_multipart_upload", "c/k", **kind)["UploadId"]}, []
        for number, piece in enumerate(pieces, 1):
            tag = self.call("upload_part", "c/k", PartNumber=number, Body=piece, **upload)["ETag"]
            parts.append({"PartNumber": number, "ETag": tag})
        upload["MultipartUpload"] = {"Parts": parts}
        self.refused("BadDigest", "complete_multipart_upload", "c/k", ChecksumCRC32="AAAAAA==", **upload)
        expected = base64.b64encode(zlib.crc32(b"".join(pieces)).to_bytes(4, "big")).decode()
        self.assertEqual(self.call("complete_multipart_upload", "c/k", **upload)["ChecksumCRC32"], expected)
        self.assertEqual(self.read("c/k", PartNumber=2), b"end")

    def test_an_empty_upload_does_not_disturb_the_next_request(self):
        for content in [b"", b"next"]:
            answer = self.call("put_object", "c/k", Body=io.BytesIO(content))
            self.assertEqual(answer["ETag"].strip('"'), hashlib.md5(content).hexdigest())

    def test_a_refused_write_changes_nothing(self):
        self.call("put_object", "c/k", Body=b"")
        self.refused("PreconditionFailed", "put_object", "c/k", Body=b"x", IfNoneMatch="*")
        self.refused("BadDigest", "put_object", "c/k", Body=b"x", ChecksumCRC32="AAAAAA==")
        self.refused("NotImplemented", "put_object", "c/k", Body=b"x", ServerSideEncryption="AES256")
        self.refused("InvalidRange", "get_object", "c/k", Range="bytes=-5")

    def test_credentials_have_the_grants_of_their_client(self):
        self.call("put_object", "c/k", Body=b"x")
        ratoon("client", "create", "reader", "--grant", f"{self.bucket}=read")
        key = json.loads(ratoon("client", "s3-key", "reader", "--json"))
        reader = boto3.client("s3", config=CONFIG, **{f"aws_{name}": value for name, value in key.items()})
        self.assertEqual(self.read("c/k", client=reader), b"x")
        self.assertEqual([it["Name"] for it in reader.list_buckets()["Buckets"]], [self.bucket])
        self.refused("AccessDenied", "delete_object", "c/k", client=reader)
        ratoon("client", "set", "reader", "--disabled", "true")
        self.refused("SignatureDoesNotMatch", "get_object", "c/k", client=reader)

    def test_an_upload_needs_no_length_but_must_have_the_signed_content(self):
        content, url = os.urandom(3 * MIB), f"{s3.meta.endpoint_url}/{self.bucket}/c/k"
        signed = AWSRequest("PUT", url, data=content)
        S3SigV4Auth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(signed)

        def send(*pieces):
            urllib.request.urlopen(urllib.request.Request(url, iter(pieces), dict(signed.headers), method="PUT"))

        send(content[:MIB], content[MIB:])
        with self.assertRaisesRegex(urllib.error.HTTPError, "400"):
            send(content[:MIB])
        # The library skips such values, so they must not hide the real header from the endpoint.
        for hidden, more in [("x-amz-content-sha256", ""), ("authorization", f"{self.bucket}/c/k")]:
            connection = http.client.HTTPConnection(url.split("/")[2])
            connection.putrequest("PUT", f"/{self.bucket}/c/k")
            headers = [(hidden, b"AWS4-\xff"), *signed.headers.items(), ("Transfer-Encoding", "chunked")]
            for header in headers + [("x-amz-copy-source", more), ("x-amz-metadata-directive", "REPLACE")] * bool(more):
                connection.putheader(*header)
            connection.endheaders(b"0\r\n\r\n")
            self.assertEqual(connection.getresponse().status, 400)
        self.assertTrue(self.read("c/k") == content)

    def test_no_signature_is_valid_for_ever(self):
        self.call("put_object", "c/k", Body=b"x")
        old = boto3.client("s3", config=Config(signature_version="s3"))
        self.refused("NotImplemented", "get_object", "c/k", client=old)
        place = {"Bucket": self.bucket, "Key": "c/k"}
        self.assertEqual(urllib.request.urlopen(old.generate_presigned_url("get_object", place)).read(), b"x")
        for client in [old, s3]:
            with self.assertRaisesRegex(urllib.error.HTTPError, "403"):
                urllib.request.urlopen(client.generate_presigned_url("get_object", place, ExpiresIn=8 * 24 * 3600))

    def test_a_url_for_an_upload_cannot_copy(self):
        self.call("put_object", "c/secret", Body=b"x")
        url = s3.generate_presigned_url("put_object", {"Bucket": self.bucket, "Key": "c/k"})
        headers = {"x-amz-copy-source": f"{self.bucket}/c/secret"}
        with self.assertRaisesRegex(urllib.error.HTTPError, "403"):
            urllib.request.urlopen(urllib.request.Request(url, method="PUT", headers=headers))


unittest.main()
