"""Requests of gRPC, Connect, HTTP and S3 as plain data, and clients that send them however malformed they are.

A request begins with `send`, which returns a `Call`. The node holds the response until `Call.read`
or `Call.close`.
"""

import contextlib
import hashlib
import hmac
import http.client
import json
import socket
import ssl
import time
from dataclasses import dataclass, field
from urllib.parse import quote

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import h2.settings
from schema import METHODS, path_of

TIMEOUT_SECONDS = 60
# What a client sees when the node closes the connection, or does not respond.
BROKEN = (OSError, http.client.HTTPException, h2.exceptions.H2Error)

# A protobuf message is a list of (number, value). A value is an integer, bytes, or another message.
Message = list[tuple[int, "int | bytes | Message"]]


@dataclass
class Identity:
    """The addresses of a node, and the credentials of one client."""

    name: str
    addresses: dict[str, tuple[str, int]]
    tls: ssl.SSLContext
    token: str
    s3_secret: str


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message: Message) -> bytes:
    parts = []
    for number, value in message:
        if isinstance(value, int):
            parts += [varint(number << 3), varint(value)]
        else:
            content = encode(value) if isinstance(value, list) else value
            parts += [varint(number << 3 | 2), varint(len(content)), content]
    return b"".join(parts)


def connect(address: tuple[str, int]) -> socket.socket:
    opened = socket.create_connection(address, TIMEOUT_SECONDS)
    opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return opened


@dataclass
class Answer:
    """The status is that of HTTP, or of gRPC. Without a response, it is None."""

    status: int | None
    headers: dict[str, str]
    body: bytes


class Call:
    """A request in HTTP/1.1."""

    def __init__(self, opened: socket.socket, data: bytes):
        self.socket = opened
        self.is_head = data.startswith(b"HEAD")
        # The node may refuse a request before its end.
        with contextlib.suppress(*BROKEN):
            opened.sendall(data)

    def read(self, seconds: float = TIMEOUT_SECONDS, head_only: bool = False) -> Answer:
        answer = Answer(None, {}, b"")
        self.socket.settimeout(seconds)
        response = http.client.HTTPResponse(self.socket, method="HEAD" if self.is_head else "GET")
        with contextlib.suppress(*BROKEN), response:
            response.begin()
            answer = Answer(response.status, {name.lower(): value for name, value in response.getheaders()}, b"")
            if not head_only:
                is_endless = answer.headers.get("content-type") == "text/event-stream"
                answer.body = response.read1() if is_endless else response.read()
        return answer

    def close(self) -> None:
        self.socket.close()


class GrpcCall(Call):
    """A request in HTTP/2. The node can send only 64 KiB of the response before `read`."""

    def __init__(self, opened: socket.socket, headers: list, body: bytes):
        self.socket = opened
        self.http2 = begin_http2(headers)
        self.answer = Answer(None, {}, b"")
        self.pieces: list[bytes] = []
        self.has_ended = False
        rest = memoryview(body)
        with contextlib.suppress(*BROKEN):
            while rest and not self.has_ended:
                count = min(self.http2.local_flow_control_window(1), self.http2.max_outbound_frame_size)
                if count <= 0:
                    self._receive()
                    continue
                self.http2.send_data(1, bytes(rest[:count]))
                rest = rest[count:]
            self.http2.end_stream(1)
            opened.sendall(self.http2.data_to_send())

    def _receive(self) -> None:
        self.socket.sendall(self.http2.data_to_send())
        data = self.socket.recv(1 << 20)
        self.has_ended |= not data
        for event in self.http2.receive_data(data):
            match event:
                case h2.events.ResponseReceived() | h2.events.TrailersReceived():
                    self.answer.headers |= dict(event.headers)
                    self.answer.status = int(self.answer.headers.get("grpc-status", 0))
                case h2.events.DataReceived():
                    self.pieces.append(event.data)
                case h2.events.StreamEnded() | h2.events.StreamReset():
                    self.has_ended = True

    def read(self, seconds: float = TIMEOUT_SECONDS, head_only: bool = False) -> Answer:
        self.socket.settimeout(seconds)
        with contextlib.suppress(*BROKEN):
            if not head_only and not self.has_ended:
                self.http2.increment_flow_control_window(1 << 30)
                self.http2.increment_flow_control_window(1 << 30, 1)
            while not self.has_ended and not (head_only and self.answer.status is not None):
                self._receive()
        self.answer.body = b"".join(self.pieces)
        return self.answer


def begin_http2(headers: list) -> h2.connection.H2Connection:
    config = h2.config.H2Configuration(header_encoding="latin-1", validate_outbound_headers=False)
    connection = h2.connection.H2Connection(config)
    connection.initiate_connection()
    connection.send_headers(1, headers)
    return connection


@dataclass
class Grpc:
    name: str
    path: str
    # Bytes are an encoded message.
    messages: list[Message | bytes]

    def connect(self, identity: Identity) -> socket.socket:
        return identity.tls.wrap_socket(connect(identity.addresses["grpc"]))

    def head(self) -> list:
        pseudo = [(":method", "POST"), (":scheme", "https"), (":authority", "node"), (":path", self.path)]
        return [*pseudo, ("content-type", "application/grpc")]

    def _body(self) -> bytes:
        encoded = [message if isinstance(message, bytes) else encode(message) for message in self.messages]
        return b"".join(len(message).to_bytes(5) + message for message in encoded)

    def serialized(self, _: Identity) -> bytes:
        """The first bytes of a connection with this request."""
        connection = begin_http2(self.head())
        connection.send_data(1, self._body()[: connection.max_outbound_frame_size], end_stream=True)
        return connection.data_to_send()

    def send(self, identity: Identity) -> Call:
        return GrpcCall(self.connect(identity), self.head(), self._body())

    def repeated(self, streams: int, window_bytes: int) -> h2.connection.H2Connection:
        """A connection that is about to send the request many times. Each stream has this window beyond 1 KiB."""
        connection = h2.connection.H2Connection()
        connection.initiate_connection()
        connection.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1024 + window_bytes})
        connection.increment_flow_control_window(1 << 30)
        for stream in range(1, 2 * streams, 2):
            connection.send_headers(stream, self.head())
            connection.send_data(stream, self._body(), end_stream=True)
        return connection


@dataclass
class Http:
    name: str
    method: str
    path: str
    query: dict[str, str] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""

    PROTOCOL = "http"

    def connect(self, identity: Identity) -> socket.socket:
        return connect(identity.addresses[self.PROTOCOL])

    def encoded_query(self) -> str:
        pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in self.query.items())
        return "&".join(f"{name}={value}" for name, value in pairs)

    def credentials(self, identity: Identity) -> dict[str, str]:
        return {"authorization": f"Bearer {identity.token}"}

    def serialized(self, identity: Identity) -> bytes:
        length = {} if "transfer-encoding" in self.headers else {"content-length": str(len(self.body))}
        headers = {"host": "localhost"} | length | self.credentials(identity) | self.headers
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        target = f"{quote(self.path)}?{self.encoded_query()}".removesuffix("?")
        return f"{self.method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + self.body

    def send(self, identity: Identity) -> Call:
        return Call(self.connect(identity), self.serialized(identity))


@dataclass
class Connect:
    """`name` is that of the method, and may go on after a space."""

    name: str
    # A dictionary is sent as JSON, and a message as protobuf. A string is JSON that is already encoded.
    message: dict | str | Message

    @property
    def path(self) -> str:
        return path_of(METHODS[self.name.split()[0]])

    def http(self) -> Http:
        if isinstance(self.message, list):
            encoding, body = "proto", encode(self.message)
        else:
            encoding, body = "json", (self.message if isinstance(self.message, str) else json.dumps(self.message)).encode()
        if METHODS[self.name.split()[0]].server_streaming:
            encoding, body = f"connect+{encoding}", len(body).to_bytes(5) + body
        return Http(self.name, "POST", self.path, headers={"content-type": f"application/{encoding}"}, body=body)

    def connect(self, identity: Identity) -> socket.socket:
        return connect(identity.addresses["http"])

    def serialized(self, identity: Identity) -> bytes:
        return self.http().serialized(identity)

    def send(self, identity: Identity) -> Call:
        return self.http().send(identity)


class S3(Http):
    PROTOCOL = "s3"

    def credentials(self, identity: Identity) -> dict[str, str]:
        """Signature version 4, over all headers but the length."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = {"host": "localhost", "x-amz-date": now, "x-amz-content-sha256": "UNSIGNED-PAYLOAD"} | self.headers
        names = ";".join(sorted(headers))
        lines = "".join(f"{name}:{' '.join(value.split())}\n" for name, value in sorted(headers.items()))
        request = [self.method, quote(self.path), self.encoded_query(), lines, names, headers["x-amz-content-sha256"]]
        digest = hashlib.sha256("\n".join(request).encode()).hexdigest()
        signature = sign(identity, now, "AWS4-HMAC-SHA256", digest)
        claim = f"Credential={identity.name}/{scope(now)}, SignedHeaders={names}, Signature={signature}"
        return headers | {"authorization": f"AWS4-HMAC-SHA256 {claim}"}


def unsigned_chunks(content_bytes: int) -> dict[str, str]:
    """The headers for a body in the encoding aws-chunked, with a CRC32 as its trailer."""
    return {
        "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "x-amz-trailer": "x-amz-checksum-crc32",
        "x-amz-decoded-content-length": str(content_bytes),
    }


def scope(now: str) -> str:
    return f"{now[:8]}/us-east-1/s3/aws4_request"


def sign(identity: Identity, now: str, algorithm: str, *lines: str) -> str:
    key = f"AWS4{identity.s3_secret}".encode()
    for part in [*scope(now).split("/"), "\n".join([algorithm, now, scope(now), *lines])]:
        key = hmac.digest(key, part.encode(), "sha256")
    return key.hex()


Request = Grpc | Connect | Http


def ask(request: Request, identity: Identity, **options) -> Answer:
    with contextlib.closing(request.send(identity)) as call:
        return call.read(**options)
