"""The private protobuf descriptor pool of this package, and the function with which generated modules fill it.

A generated module contains only its serialized descriptor and gets its classes through protobuf's public API. It
therefore depends on neither the generator's version nor the runtime's.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from google.protobuf import descriptor_pb2, empty_pb2, message_factory
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message

POOL = DescriptorPool()
POOL.AddSerializedFile(empty_pb2.DESCRIPTOR.serialized_pb)


def define(serialized: bytes, module: dict[str, Any], imports: Sequence[FileDescriptor] = ()) -> None:
    """Add a serialized `FileDescriptorProto` to the pool, and define its message classes in the namespace `module`.

    `imports` are the files of this package that it depends on. Passing them loads their modules, which a lazy import
    (PEP 810) would not do.
    """
    assert all(file.pool is POOL for file in imports)
    POOL.AddSerializedFile(serialized)
    descriptor = descriptor_pb2.FileDescriptorProto.FromString(serialized)
    file = POOL.FindFileByName(descriptor.name)
    module["DESCRIPTOR"] = file
    for name, message in file.message_types_by_name.items():
        module[name] = message_factory.GetMessageClass(message)


def get_methods(file: FileDescriptor, service: str) -> Mapping[str, MethodDescriptor]:
    """Return the methods of a gRPC service of `file` by name. `service` is the full name, with its package."""
    return dict(file.services_by_name[service.removeprefix(f"{file.package}.")].methods_by_name)


def request_class(method: MethodDescriptor) -> type[Message]:
    """Return the request message class of a gRPC method."""
    return message_factory.GetMessageClass(method.input_type)
