"""The descriptors of the API, compiled from `proto/`. The tests that walk over all methods take their list from here."""

import functools
import subprocess
import sys
import tempfile
from pathlib import Path

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor

PROTO = Path(__file__).parents[2] / "proto"


def _compile() -> descriptor_pb2.FileDescriptorSet:
    with tempfile.NamedTemporaryFile() as output:
        options = [f"--proto_path={PROTO}", "--include_imports", f"--descriptor_set_out={output.name}"]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *sorted(PROTO.glob("ratoon/v1/*.proto")), PROTO / "ratoon/mirrors/v1/mirrors.proto"], check=True)
        return descriptor_pb2.FileDescriptorSet.FromString(output.read())


POOL = descriptor_pool.DescriptorPool()
_FILES = [POOL.AddSerializedFile(file.SerializeToString()) for file in _compile().file]
METHODS = {method.name: method for file in _FILES for service in file.services_by_name.values() for method in service.methods}
"""By name. No two services have the same one."""


@functools.cache
def message_type(full_name: str) -> type:
    return message_factory.GetMessageClass(POOL.FindMessageTypeByName(full_name))


def path_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def is_unary(method: MethodDescriptor) -> bool:
    return not method.client_streaming and not method.server_streaming


def is_read(method: MethodDescriptor) -> bool:
    extension = POOL.FindExtensionByName("ratoon.v1.rules")
    rules_type = message_type(extension.message_type.full_name)
    options = message_type("google.protobuf.MethodOptions").FromString(method.GetOptions().SerializeToString())
    return options.Extensions[extension].effect == rules_type.READ
