"""Random messages for every call of both gRPC services. Each must succeed or get a documented error, never an internal
one.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from support.grpc_client import Client, RpcFailure

import kvclient
from kvnode.dapr.admission import Admission
from kvnode.dapr.component import service
from kvnode.dapr.component.instances import Instances
from kvnode.dapr.component.service import Component
from kvnode.dapr.grpc import service as runtime
from kvnode.dapr.grpc.server import make_server
from kvnode.dapr.metadata import GatewayMetadata
from kvnode.dapr.protos import pool
from kvnode.dapr.settings import Bounds, DaprStore, GatewaySettings
from kvnode.dapr.state import States

pytestmark = pytest.mark.slow

MESSAGES_PER_CALL = 60
REFUSALS = {
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.UNIMPLEMENTED,
}
TEXTS = (
    "", "k", "s", "a||b", "||", "é", "\x00", "\n", "😀" * 300, "x" * 2000, "upsert", "delete", "{}", "metadata",
    "consistency", "concurrency", "strong", "first-write", "ttlInSeconds", "-1", "0", "1e9", "99999999999999999999",
    "contentType", "application/json", "partitionKey", "store", "keyPrefix", "AaIBMVibAADsQGoAlFHwaAAAAAEAAAAAAAAABw",
)  # fmt: skip
BYTES = (b"", b"1", b"{}", b'{"a":', b"\xff\xfe", b"[" * 5000, b"x" * 5000, b"NaN")


def fill_randomly(message: Any, rng: random.Random, depth: int = 0) -> Message:
    """Fill `message` with random field values."""
    descriptor: Descriptor = message.DESCRIPTOR
    for field in descriptor.fields:
        if rng.random() < 0.25:
            continue
        target = getattr(message, field.name)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            for _ in range(rng.randrange(4)):
                target[rng.choice(TEXTS)] = rng.choice(TEXTS)
        elif field.message_type is not None:
            for _ in range(rng.randrange(4) if field.is_repeated else 1):
                one = target.add() if field.is_repeated else target
                if not field.is_repeated:
                    one.SetInParent()
                fill_randomly(one, rng, depth + 1)
        elif field.is_repeated:
            target.extend(random_value(field, rng) for _ in range(rng.randrange(4)))
        else:
            setattr(message, field.name, random_value(field, rng))
    return message  # type: ignore[no-any-return]


def random_value(field: FieldDescriptor, rng: random.Random) -> Any:
    if field.type == FieldDescriptor.TYPE_STRING:
        return "s" if field.name in ("store_name", "storeName") and rng.random() < 0.9 else rng.choice(TEXTS)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return rng.choice(BYTES)
    if field.type == FieldDescriptor.TYPE_BOOL:
        return rng.random() < 0.5
    if field.type == FieldDescriptor.TYPE_ENUM:
        return rng.choice((0, 1, 2, 3, -1, 2**31 - 1))
    return rng.choice((0, 1, -1, 7, 2**31 - 1))


def mangle(raw: bytes, rng: random.Random) -> bytes:
    """Return a serialized message with a few bytes changed, removed or inserted."""
    changed = bytearray(raw)
    for _ in range(rng.randrange(1, 4)):
        at = rng.randrange(len(changed) + 1)
        changed[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
    return bytes(changed)


async def attack(client: Client, seed: int) -> None:
    rng = random.Random(seed)
    for name, method in pool.get_methods(client.file, client.service).items():
        for number in range(0 if method.server_streaming else MESSAGES_PER_CALL):  # a subscription never ends
            raw = fill_randomly(pool.request_class(method)(), rng).SerializeToString()
            if number % 3 == 0:
                raw = mangle(raw, rng)
            try:
                await client.call(name, raw)
            except grpc.aio.AioRpcError as error:
                refused = RpcFailure(error)  # checks that it has exactly one detail
                assert refused.code in REFUSALS, (name, raw, refused.message)
                assert refused.info is not None or refused.request is not None, (name, raw, refused.message)
                if refused.info is not None:
                    assert refused.metadata["outcome"] in ("not-applied", "partial"), (name, raw, refused.message)


@pytest.mark.parametrize("seed", range(3))
async def test_the_runtime_service_handles_random_messages(
    kv: kvclient.Kv, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    settings = GatewaySettings((), "test", {"s": DaprStore("s", "users")}, grpc_port=0)
    made = runtime.Runtime(GatewayMetadata(settings), lambda: None)
    made.begin(States(kv, settings))
    async with (
        runtime.serving(made, settings, Admission(settings.bounds)) as address,
        grpc.aio.insecure_channel(address) as channel,
    ):
        await attack(Client(channel, runtime.SERVICE), seed)
    assert not caplog.records


@pytest.mark.parametrize("seed", range(3))
async def test_the_component_service_handles_random_messages(
    kv: kvclient.Kv, caplog: pytest.LogCaptureFixture, tmp_path: Path, seed: int
) -> None:
    made = Component(Instances(tmp_path / "state"))
    made.begin(kv)
    served = make_server(made.services(Admission(Bounds())), Bounds())
    served.add_insecure_port(f"unix:{tmp_path}/s")
    await served.start()
    async with grpc.aio.insecure_channel(f"unix:{tmp_path}/s") as channel:
        client = Client(channel, service.STATE_STORE).using(x_component_instance="s")
        await client.call("Init")
        await attack(client, seed)
    await served.stop(None)
    assert not caplog.records
