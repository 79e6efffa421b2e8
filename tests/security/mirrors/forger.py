"""A proxy between a site and its hub that has the site's key, and forges the messages of one of them.

It changes fields by their descriptors, also inside compressed pages, and repairs sizes and digests.
"""

import contextlib
import subprocess
import tomllib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import grpc
import zstandard
from blake3 import blake3
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from schema import METHODS, message_type, path_of

NUMBERS = [0, 1, 2, 3, 1000, 2**31 - 1, 2**32 - 1, 2**53, 2**53 + 1, 2**63 - 1, 2**64 - 1, -1, -(2**53), -(2**63)]
TEXTS = ["", "x", "prod", "prod/items", "vault/secrets", "../x", "\x1b[2J", "a\nb", "\0", "é" * 200, "a" * 5000]
FORGED_SHARE = 0.4

# The bytes that hold another message, and whether it is compressed.
NESTED = {
    "ReadPagesRequest.request": ("PageRequest", False),
    "PushState.request": ("PageRequest", False),
    "HeartbeatRequest.mirrors": ("IdleMirrors", True),
    "IdleMirrors.mirrors": ("IdleMirror", False),
    "WokenMirror.pages": ("Pages", True),
    "Piece.data": ("Pages", True),
    "Pages.pages": ("Page", False),
}


class Mutator(Random):
    def message(self, message: Message) -> None:
        """Changes one field, preferably one that is set, and deep inside."""
        present = [field for field, _ in message.ListFields()]
        deep = [field for field in present if field.message_type or nested_in(field)]
        fields = self.choice([deep, deep, present, None]) or message.DESCRIPTOR.fields
        if not fields:
            return
        field = self.choice(fields)
        value = getattr(message, field.name)

        if self.random() < 0.05:
            message.ClearField(field.name)
        elif field.is_repeated:
            self.list(field, value)
        elif field.message_type:
            value.SetInParent()
            self.message(value)
        else:
            setattr(message, field.name, self.scalar(field, value))

        if message.DESCRIPTOR.name == "Piece" and field.name == "data":
            seal(message)
        if message.DESCRIPTOR.name == "Page" and field.name == "catalog":
            # Each entry with its length, but without its tag.
            entries = (type(message)(catalog=[entry]).SerializeToString()[1:] for entry in message.catalog)
            message.catalog_hash = int.from_bytes(blake3(b"".join(entries)).digest()[:8], "little")

    def list(self, field: FieldDescriptor, items) -> None:
        if items and self.random() < 0.15:
            items.extend([*items][:3] * self.choice([1, 2, 300]))
        elif field.message_type:
            self.message(self.choice([*items]) if items else items.add())
        elif items:
            position = self.randrange(len(items))
            items[position] = self.scalar(field, items[position])
        else:
            items.append(self.scalar(field, None))

    def scalar(self, field: FieldDescriptor, value):
        if value and (nested := nested_in(field)):
            return self.nested(value, *nested)
        match field.type:
            case FieldDescriptor.TYPE_BOOL:
                return not value
            case FieldDescriptor.TYPE_ENUM:
                return self.randrange(12)
            case FieldDescriptor.TYPE_STRING:
                return self.choice(TEXTS)
            case FieldDescriptor.TYPE_BYTES:
                return self.choice([self.choice(TEXTS).encode(), self.randbytes(16), (value or b"")[:-1]])
        is_signed = field.cpp_type in (FieldDescriptor.CPPTYPE_INT32, FieldDescriptor.CPPTYPE_INT64)
        bits = 32 if field.cpp_type in (FieldDescriptor.CPPTYPE_INT32, FieldDescriptor.CPPTYPE_UINT32) else 64
        lowest = -(2 ** (bits - 1)) if is_signed else 0
        number = self.choice([self.choice(NUMBERS), (value or 0) + self.choice([-1, 1, -1000, 86_400_000])])
        return min(max(number, lowest), lowest + 2**bits - 1)

    def nested(self, data: bytes, name: str, is_compressed: bool) -> bytes:
        try:
            plain = zstandard.decompress(data, 1 << 24) if is_compressed else data
            message = message_type(f"ratoon.mirrors.v1.{name}").FromString(plain)
        except (zstandard.ZstdError, DecodeError):
            # The chunk of a file, or a part of a large answer.
            return data[:-1]
        self.message(message)
        plain = message.SerializeToString()
        return zstandard.compress(plain) if is_compressed else plain


def nested_in(field: FieldDescriptor) -> tuple[str, bool] | None:
    return NESTED.get(f"{field.containing_type.name}.{field.name}")


class Forger(grpc.GenericRpcHandler):
    """Rewrites `profile`, so that a remote with it calls the proxy."""

    def __init__(self, profile: Path, address: str, seed: str):
        self.hostile = ""
        """`site` or `hub`. While it is empty, nothing is forged."""
        self.forged: Counter[str] = Counter()
        self.seen: dict[str, list[bytes]] = {}
        """The honest requests so far, by the path of their method."""
        self.mutator = Mutator(seed)
        self.methods = {path_of(method): method for method in METHODS.values()}

        real = tomllib.loads(profile.read_text())
        keys = grpc.ssl_channel_credentials(*(real[name].encode() for name in ("ca_pem", "key_pem", "certificate_pem")))
        options = [("grpc.ssl_target_name_override", real["server_name"]), ("grpc.enable_http_proxy", 0)]
        self.hub = grpc.secure_channel(real["endpoints"][0], keys, options)

        key, certificate = self_signed(real["server_name"], profile.parent)
        fields = {name: real[name] for name in ("server_name", "certificate_pem", "key_pem")} | {"ca_pem": certificate.decode()}
        profile.write_text(f'endpoints = ["{address}"]\n' + "".join(f'{name} = """{text}"""\n' for name, text in fields.items()))
        self.server = grpc.server(ThreadPoolExecutor(200), [self], options=[("grpc.http2.max_ping_strikes", 0)])
        self.server.add_secure_port(address, grpc.ssl_server_credentials([(key, certificate)]))
        self.server.start()

    def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        method = self.methods[call.method]

        def forward(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            requests = self.record(call.method, requests)
            headers = [header for header in call.invocation_metadata if header.key.startswith("ratoon-")]
            responses = self.hub.stream_stream(call.method)(self.forge("site", method.input_type, requests), metadata=headers)
            context.add_callback(responses.cancel)
            try:
                yield from self.forge("hub", method.output_type, responses)
            except grpc.RpcError:
                context.set_trailing_metadata(responses.trailing_metadata())
                context.abort(responses.code(), self.mutator.choice(TEXTS) if self.hostile == "hub" else responses.details())

        return grpc.stream_stream_rpc_method_handler(forward)

    def record(self, path: str, requests: Iterator[bytes]) -> Iterator[bytes]:
        for data in requests:
            self.seen.setdefault(path, []).append(data)
            yield data

    def forge(self, sender: str, descriptor, messages: Iterator[bytes]) -> Iterator[bytes]:
        for data in messages:
            if self.hostile == sender and self.mutator.random() < FORGED_SHARE:
                data = self.mutated(message_type(descriptor.full_name).FromString(data))
            yield data

    def mutated(self, message: Message) -> bytes:
        for _ in range(self.mutator.choice([1, 1, 2, 4])):
            self.mutator.message(message)
        self.forged[message.DESCRIPTOR.name] += 1
        return message.SerializeToString()

    def replay(self) -> None:
        """Sends the hub a forged copy of an earlier request. A real site pauses after each failure."""
        path = self.mutator.choice([*self.seen, *[path_of(METHODS["WritePages"])] * 5])
        request = message_type(self.methods[path].input_type.full_name).FromString(self.mutator.choice(self.seen[path]))
        with contextlib.suppress(grpc.RpcError, zstandard.ZstdError):
            if path.endswith("WritePages"):
                self.continue_mirror(request)
            list(self.hub.stream_stream(path)(iter([self.mutated(request)]), timeout=0.3))

    def continue_mirror(self, write: Message) -> None:
        """Makes old pages the ones that the hub waits for."""
        poll = message_type("ratoon.v1.PollPushRequest")(scope=write.scope).SerializeToString()
        state = message_type("ratoon.v1.PushState").FromString(self.hub.unary_unary(path_of(METHODS["PollPush"]))(poll, timeout=1))
        asked = message_type("ratoon.mirrors.v1.PageRequest").FromString(state.request)
        pages = message_type("ratoon.mirrors.v1.Pages").FromString(zstandard.decompress(write.piece.data, 1 << 24))
        page = message_type("ratoon.mirrors.v1.Page").FromString(pages.pages[0])
        page.ClearField("lineage")
        page.ClearField("previous")
        if asked.HasField("cursor"):
            page.previous.MergeFromString(asked.cursor.SerializeToString())

        pages.pages[:] = [page.SerializeToString()]
        write.step, write.piece.data = state.step, zstandard.compress(pages.SerializeToString())
        seal(write.piece)


def seal(piece: Message) -> None:
    piece.digest, piece.size, piece.offset = blake3(piece.data).digest(), len(piece.data), 0


def self_signed(host: str, directory: Path) -> tuple[bytes, bytes]:
    """A key and its certificate. Clients verify certificates as of 1970, and only `openssl ca` can go back that far."""
    (directory / "index").touch()
    (directory / "ca.cnf").write_text(
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\ndefault_md=sha256\n"
        "copy_extensions=copy\npolicy=any\n[any]\ncommonName=supplied\n"
    )
    for line in (
        f"req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=hub -addext subjectAltName=DNS:{host} -keyout key -out request",
        "ca -batch -notext -config ca.cnf -selfsign -keyfile key -in request -out certificate -startdate 700101000000Z -days 9",
    ):
        subprocess.run(["openssl", *line.split()], cwd=directory, check=True, capture_output=True)
    return (directory / "key").read_bytes(), (directory / "certificate").read_bytes()
