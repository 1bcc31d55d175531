"""The component as a separate process on a real cluster, called over its socket the way a sidecar calls it."""

from __future__ import annotations

import asyncio
import signal
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import grpc.aio
import pytest
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from support.gateways import run_process
from support.grpc_client import Client
from support.real_clusters import RealCluster

import kvclient
from kvnode.dapr.protos import components_pb2
from kvnode.dapr.protos.components_pb2 import BulkSetRequest, DeleteRequest, GetRequest, SetRequest, StateOptions
from kvnode.dapr.settings import ComponentSettings

pytestmark = pytest.mark.slow

SERVICE = "dapr.proto.components.v1.StateStore"
FIRST_WRITE = StateOptions(concurrency=StateOptions.CONCURRENCY_FIRST_WRITE)


def make_settings(cluster: RealCluster, directory: Path) -> ComponentSettings:
    seeds = tuple(cluster.addresses)
    return ComponentSettings(seeds, cluster.config.cluster_name, directory / "state", directory / "kvnode.sock")


@asynccontextmanager
async def connected(settings: ComponentSettings) -> AsyncIterator[Client]:
    async with grpc.aio.insecure_channel(f"unix:{settings.socket}") as channel:
        yield Client(channel, SERVICE).using(x_component_instance="statestore")


async def init(client: Client, **properties: str) -> None:
    metadata = components_pb2.MetadataRequest(properties=properties)
    await client.call("Init", components_pb2.InitRequest(metadata=metadata))


@pytest.fixture(scope="module")
def settings(real_cluster: RealCluster, short_paths: Path) -> Iterator[ComponentSettings]:
    """The settings of a running component, shared by the tests that do not stop it."""
    chosen = make_settings(real_cluster, Path(tempfile.mkdtemp(dir=short_paths)))
    with run_process("kvnode.dapr.component.service", chosen) as (_, line):
        assert line == f"kvnode component serves state.kvnode at {chosen.socket}\n"
        yield chosen


async def test_the_component_serves_a_sidecars_full_call_sequence(
    settings: ComponentSettings, real_cluster: RealCluster, key: str
) -> None:
    async with connected(settings) as client:
        stub = reflection_pb2_grpc.ServerReflectionStub(client.channel)
        requested = reflection_pb2.ServerReflectionRequest(list_services="")
        [listed] = [response async for response in stub.ServerReflectionInfo(iter([requested]))]
        assert SERVICE in [service.name for service in listed.list_services_response.service]
        await init(client, store="carts", consistency="strong", keyPrefix="appid", actorStateStore="true")
        assert list((await client.call("Features")).features) == ["ETAG", "TRANSACTIONAL", "TTL"]

        await client.call("Set", SetRequest(key=f"app||{key}", value=b"1", options=FIRST_WRITE))
        found = await client.call("Get", GetRequest(key=f"app||{key}"))
        assert found.data == b"1"
        changed = SetRequest(key=f"app||{key}", value=b"2", etag=found.etag, metadata={"ttlInSeconds": "100"})
        await client.call("Set", changed)
        lost = await client.refused("Set", changed)
        assert lost.code is grpc.StatusCode.FAILED_PRECONDITION
        assert lost.request is not None
        assert [violation.field for violation in lost.request.field_violations] == ["etag"]

        names = [f"app||{key}||{number}" for number in range(10)]
        await client.call("BulkSet", BulkSetRequest(items=[SetRequest(key=name, value=b"x") for name in names]))
        expected = [*reversed(names), "app||missing"]
        bulk = components_pb2.BulkGetRequest(items=[GetRequest(key=name) for name in expected])
        assert [item.key for item in (await client.call("BulkGet", bulk)).items] == expected
        deletes = components_pb2.BulkDeleteRequest(items=[DeleteRequest(key=name) for name in names])
        await client.call("BulkDelete", deletes)
        assert [item.data for item in (await client.call("BulkGet", bulk)).items] == [b""] * 11
    async with kvclient.connect(real_cluster.addresses) as kv:
        item = await kv.store("carts").get(f"app||{key}", consistency="strong")
        assert item is not None
        assert item.value == b"2"
        assert item.expires_at is not None


async def test_a_killed_component_restarts_with_its_socket_and_instances(
    real_cluster: RealCluster, short_path: Path, key: str
) -> None:
    settings = make_settings(real_cluster, short_path)
    with run_process("kvnode.dapr.component.service", settings) as (process, _):
        async with connected(settings) as client:
            await init(client, store="carts")
            await client.call("Set", SetRequest(key=key, value=b"1"))
            process.kill()
            process.wait()
            left_over = settings.socket
            assert left_over is not None
            assert left_over.is_socket()
            with run_process("kvnode.dapr.component.service", settings):
                while True:  # The channel reconnects automatically, and a sidecar does not repeat Init.
                    try:
                        found = await client.call("Get", GetRequest(key=key))
                        break
                    except grpc.aio.AioRpcError as error:
                        if error.code() is not grpc.StatusCode.UNAVAILABLE:
                            raise
                    await asyncio.sleep(0.05)
                assert found.data == b"1"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_removes_the_socket_and_stops_the_process(
    real_cluster: RealCluster, short_path: Path, number: signal.Signals
) -> None:
    settings = make_settings(real_cluster, short_path)
    assert settings.socket is not None
    with run_process("kvnode.dapr.component.service", settings) as (process, _):
        async with connected(settings) as client:
            await client.call("Ping")
        process.send_signal(number)
        assert process.wait(30) == 0
        assert not settings.socket.exists()
