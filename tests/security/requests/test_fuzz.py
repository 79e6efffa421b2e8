"""Fuzzes each listener from its socket, with valid credentials and without.

Most mutations keep the form of a request and its signature, so that they reach the handlers. The others change the
bytes on the wire. FUZZ_SECONDS is the time for each listener, and FUZZ_SEED selects the mutations.
"""

import contextlib
import dataclasses
import json
import os
import socket
import time
from collections import Counter
from random import Random

import pytest
from corpus import Corpus
from nodes import LONG, MIB
from schema import METHODS, path_of
from target import MEMORY_BYTES, Target
from wire import BROKEN, Call, Connect, Grpc, Identity, Message, Request, ask

pytestmark = pytest.mark.heavy

SECONDS = float(os.environ.get("FUZZ_SECONDS", 300 if LONG else 10))
SEED = os.environ.get("FUZZ_SEED", "1")
# A request may wait for an index or a body that never comes.
ANSWER_SECONDS = 0.3
REQUESTS_PER_ROUND = 200

NUMBERS = [0, 1, 2, 3, 9, 100, 1000, 10_001, 2**31 - 1, 2**31, 2**32 - 1, 2**32, 2**53, 2**63 - 1, 2**63, 2**64 - 2, 2**64 - 1]
WORDS = [
    *map(str, [*NUMBERS, -1, -(2**31), -(2**63), 2**64]),
    *["", " ", "*", "/", "//", "..", "@", "%", "\0", "é", "\U0010ffff", '"', "=", ",", ";", "-", "a" * 300, "/a" * 2100],
    *["true", "false", "null", "ours", "url", "never", "t0", "c/", "c@t0/", "data", "data/c", "scratch/c", "s3.uploads"],
    *["1s", "-1ms", "-18446744073709551615s1000ms", "584542046090y", "9999-12-31T23:59:60Z", "0000-01-01T00:00:00+23:59"],
    *["=?=", "=?UTF-8?B?", "=?UTF-8?Q?=?=", "?=", "bytes=0-", "bytes=-0", "bytes=9-1", "bytes=0-18446744073709551615"],
    *["Thu, 01 Jan 1970 00:00:00 GMT", "Fri, 31 Dec 9999 23:59:59 GMT", "CRC32", "SHA256", "AAAAAA==", "AQ.0", "REPLACE"],
    *["[" * 200, "1e999", "<a>" * 200, "&#x110000;", "<![CDATA[", "\r\n", "ffffffffffffffff"],
]
HEADERS = """range if-range if-match if-none-match if-modified-since if-unmodified-since idempotency-key last-event-id
    content-type content-md5 content-encoding content-disposition expires accept origin x-amz-meta-a x-amz-copy-source
    x-amz-copy-source-range x-amz-copy-source-if-modified-since x-amz-checksum-crc32 x-amz-checksum-algorithm
    x-amz-checksum-mode x-amz-checksum-type x-amz-metadata-directive x-amz-max-parts x-amz-part-number-marker
    x-amz-mp-object-size x-amz-decoded-content-length x-amz-trailer x-amz-date connect-timeout-ms
    connect-protocol-version connect-content-encoding""".split()
S3_PARAMETERS = """prefix delimiter marker key-marker upload-id-marker version-id-marker part-number-marker start-after
    continuation-token max-keys max-parts max-uploads max-buckets encoding-type versionId partNumber uploadId
    response-expires response-content-type x-amz-meta-a policy lifecycle restore select""".split()
# They would invalidate the credentials of the test, or slow the node permanently.
NOT_AS_ADMINISTRATOR = {"RotateAuthority", "ConfigureNamespace", "SetBackup"}
FIELDS = {path_of(method): method.input_type.fields for method in METHODS.values()}


class Mutator(Random):
    def __init__(self, corpus: Corpus):
        super().__init__(SEED)
        self.parameters = {
            operation["operationId"]: [known["name"] for known in operation["parameters"] if known["in"] == "query"]
            for _, _, operation in corpus.operations()
        }

    def data(self, data: bytes) -> bytes:
        start = self.randint(0, min(len(data), self.choice([100, 1000, len(data)])))
        end = start + self.choice([0, 1, 1, 4, 30, len(data)])
        inserted = self.choice([b"", self.randbytes(1), self.choice(WORDS).encode(), data[start:end][:99] * 9])
        return data[:start] + inserted + data[end:]

    def text(self, text: str) -> str:
        if self.random() < 0.6:
            return self.choice(WORDS)
        return self.data((text or self.choice(WORDS)).encode()).decode(errors="replace")

    def message(self, message: Message, numbers: list[int]) -> Message:
        if not message or self.random() < 0.5:
            value = self.choice([0, b"", []])
            return [*message, (self.choice(numbers or range(1, 8)), self.value(value))]
        position = self.randrange(len(message))
        number, value = message[position]
        changed = [(number, self.value(value))] * self.choice([0, 1, 1, 1, 1, 3])
        return [*message[:position], *changed, *message[position + 1 :]]

    def value(self, value: int | bytes | Message) -> int | bytes | Message:
        if isinstance(value, int):
            return self.choice(NUMBERS)
        if isinstance(value, bytes):
            return self.choice([self.data(value), self.choice(WORDS).encode()])
        return self.message(value, [])

    def document(self, value: object, names: list[str]) -> object:
        """Changes one value in JSON, or adds one of these fields."""
        if isinstance(value, dict) and (value or names) and self.random() < 0.95:
            name = self.choice([*value, *value, *names])
            return value | {name: self.document(value.get(name), [])}
        if isinstance(value, list) and value and self.random() < 0.8:
            return [self.document(value[0], []), *value[1:]] * self.choice([1, 1, 3])
        text = self.text(value if isinstance(value, str) else "")
        nested = {self.choice(["index", "tag", "after_ms", "min_index", "version", "sequence"]): self.choice(NUMBERS)}
        return self.choice([text, text, self.choice(NUMBERS), self.choice([None, True, -1, 0.5, [], {}, [{}], [text]]), nested])

    def request(self, request: Request) -> Request:
        fields = FIELDS.get(request.path, [])
        numbers = [field.number for field in fields]
        match request:
            case Grpc():
                changed = self.message(request.messages[-1], numbers)
                return dataclasses.replace(request, messages=[*request.messages[: self.random() < 0.05], changed])
            case Connect(message=list()) if self.random() < 0.7:
                return Connect(request.name, self.message(request.message, numbers))
            case Connect(message=dict()) if self.random() < 0.7:
                document = self.document(request.message, [field.name for field in fields])
                return Connect(request.name, document if isinstance(document, dict) else json.dumps(document))
            case Connect():
                request = request.http()
        match self.choice(["path", "query", "query", "headers", "headers", "body" if request.body else "query"]):
            case "path":
                return dataclasses.replace(request, path=self.data(request.path.encode()).decode(errors="replace"))
            case "body":
                return dataclasses.replace(request, body=self.data(request.body))
            case "query":
                name = self.choice(self.parameters.get(request.name) or S3_PARAMETERS)
                return dataclasses.replace(request, query=request.query | {name: self.text(request.query.get(name, ""))})
            case _:
                name = self.choice([*request.headers, *self.sample(HEADERS, 3)])
                return dataclasses.replace(request, headers=request.headers | {name: self.text(request.headers.get(name, ""))})


@pytest.mark.parametrize("protocol", ["grpc", "connect", "http", "s3"])
def test_no_request_causes_a_panic(lab, protocol):
    target = Target(lab)
    corpus = Corpus(target, value_bytes=100)
    administrator = target.client("mallory", "admin")
    tenant = target.client("trudy", "base=read", "data=read", "scratch*=own")
    mutator = Mutator(corpus)
    # Each method keeps its example, and its last mutation that the node has accepted.
    pools = [[request] for request in getattr(corpus, protocol)()]
    statuses = Counter()
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        for number in range(max(REQUESTS_PER_ROUND, len(pools))):
            pool = pools[number] if number < len(pools) else mutator.choice(pools)
            request = mutator.request(mutator.choice(pool))
            identity = mutator.choice([administrator, tenant, tenant, tenant, target.stranger])
            method = request.name.split()[0]
            if method in NOT_AS_ADMINISTRATOR and identity is administrator:
                identity = tenant
            if mutator.random() < 0.15:
                send_bytes(request, identity, mutator.data(request.serialized(identity)))
                statuses["bytes"] += 1
                continue
            answer = ask(request, identity, seconds=ANSWER_SECONDS, head_only=method in ["Watch", "ReadPages"])
            assert "caused a panic" not in f"{answer.headers}{answer.body[:999]}".replace("%20", " "), (request, answer)
            assert "state is corrupt" not in f"{answer.headers}{answer.body[:999]}".replace("%20", " "), (request, answer)
            statuses[answer.status] += 1
            if answer.status in (0, 200, 204, 206):
                pool[1:] = [request]
        target.assert_no_panic()
        corpus.restore_scratch()
        for identity in [administrator, tenant]:
            # An empty RevokeAccessToken revokes its own token.
            if ask(Connect("ListNodes", {}), identity).status == 401:
                identity.token = target.cluster.new_token(identity.name)
    peak_bytes = target.take_peak_bytes()
    lab.measurements.append(f"{statuses.total()} requests for {len(pools)} examples, {peak_bytes // MIB} MiB: {dict(statuses)}")
    assert peak_bytes < MEMORY_BYTES


def send_bytes(request: Request, identity: Identity, data: bytes) -> None:
    with contextlib.suppress(*BROKEN), request.connect(identity) as opened:
        Call(opened, data).read(seconds=0.02, head_only=True)
        opened.shutdown(socket.SHUT_RDWR)
