"""The component on a scripted cluster, called over its Unix socket the way a sidecar calls it."""

from __future__ import annotations

import asyncio
import json
import socket
import stat
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf import descriptor_pb2
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from support.grpc_client import Client, RpcFailure
from support.scripted_cluster import with_w_1

import kvclient
from kvclient import ConfigError
from kvnode.dapr.component import service as component
from kvnode.dapr.component.instances import Instances
from kvnode.dapr.protos import components_pb2
from kvnode.dapr.protos.components_pb2 import BulkSetRequest, DeleteRequest, GetRequest, SetRequest, StateOptions
from kvnode.dapr.settings import ComponentSettings
from kvnode.server import messages as m


class Process:
    """A component that runs in the test's event loop, with its settings and socket path."""

    def __init__(self, cluster: Any, directory: Path) -> None:
        self.settings = ComponentSettings(
            seeds=tuple(node.address for node in cluster.nodes),
            cluster="test",
            directory=directory / "state",
            socket=directory / "sockets" / "kvnode.sock",
        )

    @property
    def path(self) -> Path:
        assert self.settings.socket is not None
        return self.settings.socket

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Client]:
        """Run the component, and yield a client of its instance "statestore"."""
        stopped, announced = asyncio.Event(), asyncio.Event()
        serving = asyncio.ensure_future(component.serve(self.settings, stopped, lambda path: announced.set()))
        serving.add_done_callback(lambda _: announced.set())
        await announced.wait()
        if serving.done():
            await serving
        try:
            async with self.connected() as client:
                yield client
        finally:
            stopped.set()
            await serving

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Client]:
        async with grpc.aio.insecure_channel(f"unix:{self.path}") as channel:
            yield Client(channel, component.STATE_STORE).using(x_component_instance="statestore")


@pytest.fixture
def process(cluster: Any, short_path: Path) -> Process:
    return Process(cluster, short_path)


@pytest.fixture
async def client(process: Process) -> AsyncIterator[Client]:
    async with process.running() as made:
        await init(made, store="users")
        yield made


async def init(client: Client, **properties: str) -> None:
    metadata = components_pb2.MetadataRequest(properties=properties)
    await client.call("Init", components_pb2.InitRequest(metadata=metadata))


async def refused_init(client: Client, properties: Mapping[str, str], timeout: float = 20) -> RpcFailure:
    metadata = components_pb2.MetadataRequest(properties=dict(properties))
    return await client.refused("Init", components_pb2.InitRequest(metadata=metadata), timeout)


def set_request(key: str, value: bytes = b"1", etag: str | None = None, first: bool = False, **more: Any) -> SetRequest:
    made = SetRequest(key=key, value=value, **more)
    if etag is not None:
        made.etag.value = etag
    if first:
        made.options.concurrency = StateOptions.CONCURRENCY_FIRST_WRITE
    return made


async def get(client: Client, key: str, **fields: Any) -> components_pb2.GetResponse:
    response: components_pb2.GetResponse = await client.call("Get", GetRequest(key=key, **fields))
    return response


async def test_a_refused_add_is_reported_as_an_etag_mismatch(client: Client) -> None:
    """R72."""
    await client.call("Set", set_request("n", b"3", metadata={"operation": "add"}))
    refused = await client.refused("Set", set_request("n", b"-4", metadata={"operation": "add", "least": "0"}))
    assert refused.code is grpc.StatusCode.FAILED_PRECONDITION
    assert (await get(client, "n")).data == b"3"


# -- discovery


async def test_reflection_lists_every_service(client: Client) -> None:
    stub = reflection_pb2_grpc.ServerReflectionStub(client.channel)  # Sidecars use v1alpha.
    requested = [
        reflection_pb2.ServerReflectionRequest(list_services=""),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol=component.STATE_STORE),
    ]
    listed, file = [response async for response in stub.ServerReflectionInfo(iter(requested))]
    names = {service.name for service in listed.list_services_response.service}
    assert {component.STATE_STORE, component.TRANSACTIONS, component.MULTI_MAX_SIZE} <= names
    described = descriptor_pb2.FileDescriptorProto.FromString(file.file_descriptor_response.file_descriptor_proto[0])
    assert described.package == "dapr.proto.components.v1"


async def test_features_list_the_supported_capabilities(client: Client) -> None:
    assert list((await client.call("Features")).features) == ["ETAG", "TRANSACTIONAL", "TTL"]
    await client.call("Ping")
    sizes = Client(client.channel, component.MULTI_MAX_SIZE, client.metadata)
    assert (await sizes.call("MultiMaxSize")).max_size == 4096


def workflow(*rows: SetRequest | DeleteRequest) -> components_pb2.TransactionalStateRequest:
    operations = [
        components_pb2.TransactionalStateOperation(**{"set" if isinstance(row, SetRequest) else "delete": row})
        for row in rows
    ]
    return components_pb2.TransactionalStateRequest(operations=operations, metadata={"partitionKey": "app||wf||1"})


@pytest.mark.slow
async def test_a_workflow_step_is_one_transaction_whose_primary_is_the_metadata_key(
    cluster: Any, client: Client
) -> None:
    """This is what a Dapr 1.18 sidecar sends. If the ETag were ignored, two hosts would overwrite each other."""
    rows = "app||dapr.internal.default.app.workflow||1||"
    transactions = Client(client.channel, component.TRANSACTIONS, client.metadata)
    await transactions.call(
        "Transact", workflow(set_request(f"{rows}inbox-000000"), set_request(f"{rows}metadata", b"1"))
    )
    metadata = await get(client, f"{rows}metadata")
    step = workflow(
        DeleteRequest(key=f"{rows}inbox-000000"),
        DeleteRequest(key=f"{rows}inbox-000001"),
        *(set_request(f"{rows}history-{number:06}", b"h") for number in range(610)),
        set_request(f"{rows}customStatus", b""),
        set_request(f"{rows}metadata", b"2", metadata.etag.value),
    )
    await transactions.call("Transact", step)
    primaries = {request.name for request in cluster.requests(m.Mutate)}
    assert primaries == {f"users\0{rows}{key}".encode() for key in ("inbox-000000", "metadata")}
    assert [(await get(client, rows + key)).data for key in ("inbox-000000", "history-000609")] == [b"", b"h"]
    refused = await transactions.refused("Transact", step)
    assert refused.code is grpc.StatusCode.FAILED_PRECONDITION
    assert refused.request is not None
    assert [violation.field for violation in refused.request.field_violations] == ["etag"]
    assert "metadata' has the ETag" in refused.message


async def test_an_empty_transaction_operation_is_rejected(cluster: Any, client: Client) -> None:
    transactions = Client(client.channel, component.TRANSACTIONS, client.metadata)
    nothing = components_pb2.TransactionalStateRequest(operations=[components_pb2.TransactionalStateOperation()])
    assert (await transactions.refused("Transact", nothing)).code is grpc.StatusCode.INVALID_ARGUMENT
    assert not cluster.requests(m.Mutate)


async def test_the_socket_is_group_accessible_and_removed_on_exit(process: Process) -> None:
    async with process.running():
        assert stat.S_IMODE(process.path.lstat().st_mode) == 0o660
        assert [file.name for file in process.path.parent.iterdir()] == ["kvnode.sock"]
    assert not list(process.path.parent.iterdir())


async def test_a_socket_with_a_listener_is_not_removed(process: Process) -> None:
    process.path.parent.mkdir()
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(process.path))
        other.listen()
        with pytest.raises(ConfigError, match="another process is listening"):
            async with process.running():
                pass
        assert process.path.exists()


async def test_a_regular_file_at_the_socket_path_is_not_removed(process: Process) -> None:
    process.path.parent.mkdir()
    process.path.write_text("precious")
    with pytest.raises(ConfigError, match="not a socket"):
        async with process.running():
            pass
    assert process.path.read_text() == "precious"


async def test_an_overlong_socket_path_is_rejected(cluster: Any, short_path: Path) -> None:
    process = Process(cluster, short_path / ("x" * 100))
    with pytest.raises(ConfigError, match="104 bytes"):
        async with process.running():
            pass


async def test_the_component_removes_only_its_own_socket(process: Process) -> None:
    with socket.socket(socket.AF_UNIX) as successor:
        async with process.running():
            process.path.unlink()
            successor.bind(str(process.path))
        assert process.path.exists()


# -- instances


@with_w_1
async def test_each_instance_has_the_properties_of_its_own_init(
    process: Process, cluster: Any, kv: kvclient.Kv
) -> None:
    async with process.running() as first:
        second = first.using(x_component_instance="sessions")
        await init(first, store="users", consistency="strong", keyPrefix="name")
        await init(second, TTLINSECONDS="60")
        await first.call("Set", set_request("app||k", b"1"))
        await second.call("Set", set_request("app||k", b"2"))
    assert [(await kv.store(name).get("app||k")).value for name in ("users", "sessions")] == [b"1", b"2"]
    assert len(cluster.requests(m.Mutate)) == 1
    assert cluster.requests(m.Write)[-1].ttl_ms == 60_000


async def test_an_instance_without_an_init_is_not_configured(process: Process, cluster: Any) -> None:
    async with process.running() as client:
        for caller in (client, Client(client.channel, component.STATE_STORE)):
            for call in ("Get", "Set", "Delete", "BulkGet", "BulkSet", "BulkDelete"):
                refused = await caller.refused(call)
                assert (refused.code, refused.reason) == (
                    grpc.StatusCode.FAILED_PRECONDITION,
                    "DAPR_STATE_NOT_CONFIGURED",
                )
                assert refused.metadata["http_code"] == "500"
    assert not cluster.requests()


async def test_a_restarted_component_knows_its_instances_without_a_second_init(process: Process) -> None:
    async with process.running() as client:
        await init(client, store="users", ttlInSeconds="60", primaryEncryptionKey="secret")
        await client.call("Set", set_request("k", b"1"))
    assert "secret" not in (process.settings.directory / "instances.json").read_text()
    async with process.running() as client:
        found = await get(client, "k")
        assert found.data == b"1"
        assert "ttlExpireTime" in found.metadata
        await init(client, store="others")
        assert (await get(client, "k")).data == b""
    async with process.running() as client:
        assert (await get(client, "k")).data == b""


@pytest.mark.parametrize(
    ("properties", "text"),
    [
        ({"consitency": "strong"}, "did you mean consistency?"),
        ({"redisHost": "x"}, "unknown name 'redisHost'"),
        ({"consistency": "sometimes"}, "consistency must be"),
        ({"ttlInSeconds": "-2"}, "'ttlInSeconds': it must be"),
        ({"ttlInSeconds": "soon"}, "'ttlInSeconds': it must be"),
        ({"store": "a\0b"}, "NUL"),
        ({"store": "x" * 200}, "128 bytes"),
        ({"store": "x" * 2000}, "1024 characters"),
    ],
)
async def test_an_invalid_init_is_rejected_and_changes_nothing(
    process: Process, client: Client, properties: Mapping[str, str], text: str
) -> None:
    before = (process.settings.directory / "instances.json").read_bytes()
    refused = await refused_init(client, properties)
    assert (refused.code, refused.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "ERR_MALFORMED_REQUEST")
    assert text in refused.message
    assert refused.metadata["kit_error"] == "true"
    await client.call("Set", set_request("k"))
    assert (process.settings.directory / "instances.json").read_bytes() == before


async def test_instances_are_bounded(process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.dapr.component.instances.INSTANCES_MAX", 2)
    async with process.running() as client:
        await init(client)
        await init(client.using(x_component_instance="b"))
        assert "2 instances" in (await refused_init(client.using(x_component_instance="c"), {})).message
        await init(client, store="users")


async def test_a_cancelled_init_leaves_saved_and_served_settings_equal(
    process: Process, kv: kvclient.Kv, monkeypatch: pytest.MonkeyPatch
) -> None:
    save, begun, may_end = Instances.save, threading.Event(), threading.Event()

    def slow(instances: Instances, instance: str, used: Mapping[str, str]) -> None:
        begun.set()
        assert may_end.wait(10)
        save(instances, instance, used)

    async with process.running() as client:
        orders = client.using(x_component_instance="orders")
        await init(orders, store="old")
        monkeypatch.setattr(Instances, "save", slow)
        giving_up = asyncio.ensure_future(init(orders, store="new"))
        assert await asyncio.to_thread(begun.wait, 10)
        giving_up.cancel()
        other = asyncio.ensure_future(init(client.using(x_component_instance="other"), store="new"))
        await asyncio.sleep(0.1)
        may_end.set()
        await other
        await orders.call("Set", set_request("k"))
    kept = json.loads((process.settings.directory / "instances.json").read_text())["instances"]
    assert kept == {"orders": {"store": "new"}, "other": {"store": "new"}}
    assert await kv.store("new").get("k") is not None


async def test_a_failed_save_fails_the_init_and_keeps_the_old_file(
    process: Process, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    before = (process.settings.directory / "instances.json").read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr("kvnode.dapr.component.instances.os.fsync", full)
        refused = await refused_init(client, {"store": "others"})
    assert refused.code is grpc.StatusCode.INTERNAL
    assert "No space left" in refused.message
    assert [path.name for path in process.settings.directory.glob("instances.json*")] == ["instances.json"]
    assert (process.settings.directory / "instances.json").read_bytes() == before


@pytest.mark.parametrize("text", ["", "{", "[]", '{"format": 2}', '{"format": 1, "instances": {"a": {"b": "c"}}}'])
async def test_an_unreadable_instances_file_is_a_startup_error(process: Process, text: str) -> None:
    process.settings.directory.mkdir()
    (process.settings.directory / "instances.json").write_text(text)
    with pytest.raises(ConfigError):
        async with process.running():
            pass
    assert not process.path.exists()


async def test_only_one_component_can_use_a_directory(process: Process, cluster: Any, short_path: Path) -> None:
    other = Process(cluster, short_path)
    other.settings = ComponentSettings(
        process.settings.seeds, "test", process.settings.directory, short_path / "sockets" / "other.sock"
    )
    async with process.running():
        with pytest.raises(ConfigError, match="in use by another component"):
            async with other.running():
                pass
    async with other.running():
        pass


# -- successful calls


async def test_get_returns_the_value_and_etag_or_nothing_for_a_missing_key(client: Client) -> None:
    await client.call("Set", set_request("app||k", b"\x00\xff"))
    found = await get(client, "app||k")
    assert found.data == b"\x00\xff"
    assert found.etag.value
    assert dict(found.metadata) == {}
    absent = await get(client, "app||none")
    assert (absent.data, absent.HasField("etag")) == (b"", False)


@pytest.mark.parametrize(
    "how", [{"content_type": "application/json"}, {"metadata": {"contentType": "application/json"}}]
)
async def test_json_is_stored_as_json(client: Client, kv: kvclient.Kv, how: Any) -> None:
    await client.call("Set", set_request("k", b'{"a": 1.0}', **how))
    stored = await kv.store("users").get("k")
    assert stored is not None
    assert stored.text == '{"a": 1.0}'
    assert (await get(client, "k")).content_type == "application/json"


async def test_actor_requests_default_to_strong_consistency(client: Client, cluster: Any) -> None:
    await init(client, store="users", consistency="eventual")
    partition = {"partitionKey": "app||actor||1"}
    await get(client, "k", metadata=partition)
    assert cluster.requests(m.Get)[-1].strong == 1
    await get(client, "k", metadata=partition, consistency=StateOptions.CONSISTENCY_EVENTUAL)
    assert cluster.requests(m.Get)[-1].strong == 0
    await client.call("Set", set_request("k", metadata=partition))
    await client.call("Delete", DeleteRequest(key="k", metadata=partition))
    assert len(cluster.requests(m.Mutate)) == 2
    bulk = components_pb2.BulkGetRequest(items=[GetRequest(key="a", metadata=partition), GetRequest(key="b")])
    await client.call("BulkGet", bulk)
    requested = {request.name.partition(b"\0")[2]: request.strong for request in cluster.requests(m.Get)}
    assert (requested[b"a"], requested[b"b"]) == (1, 0)


async def test_a_bulk_get_returns_items_in_request_order(client: Client, cluster: Any) -> None:
    await client.call(
        "BulkSet", BulkSetRequest(items=[set_request("a", b"1"), set_request("b", b"2"), set_request("c", b"3")])
    )

    def rule(message: list[Any]) -> Any:
        if type(message) is m.GetMany:  # a node leaves out what it cannot read, and the client then asks for each key
            return m.ItemsReply(message.number, [])
        is_b = type(message) is m.Get and message.name.endswith(b"\0b")
        return cluster.nodes[0].failed(message, "quorum-unreachable") if is_b else None

    cluster.everywhere(rule)
    strong = StateOptions.CONSISTENCY_STRONG
    items = [GetRequest(key=key) for key in ("c", "none", "b", "a")] + [GetRequest(key="c", consistency=strong)]
    found = (await client.call("BulkGet", components_pb2.BulkGetRequest(items=items))).items
    assert [(item.key, item.data) for item in found] == [
        ("c", b"3"), ("none", b""), ("b", b""), ("a", b"1"), ("c", b"3"),
    ]  # fmt: skip
    assert [bool(item.error) for item in found] == [False, False, True, False, False]
    assert [item.HasField("etag") for item in found] == [True, False, False, True, True]


@pytest.mark.slow
async def test_an_oversized_bulk_get_replaces_the_excess_items_with_errors(client: Client) -> None:
    """A sidecar accepts 4 MiB per message, so a larger response would fail entirely."""
    values = {f"k{number}": bytes([number]) * 1_000_000 for number in range(6)}
    for key, value in values.items():
        await client.call("Set", set_request(key, value))
    items = [GetRequest(key=key) for key in (*values, "none")]
    response = await client.call("BulkGet", components_pb2.BulkGetRequest(items=items))
    assert response.ByteSize() <= component.RESPONSE_BYTES_MAX
    assert [(item.key, item.data) for item in response.items[:4]] == list(values.items())[:4]
    assert [(item.data, item.error) for item in response.items[4:]] == [(b"", component.TOO_LARGE)] * 2 + [(b"", "")]
    keys = [GetRequest(key=f"{number:01000}") for number in range(5000)]
    refused = await client.refused("BulkGet", components_pb2.BulkGetRequest(items=keys))
    assert refused.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_a_misspelled_metadata_name_is_rejected(client: Client, cluster: Any) -> None:
    wrong = {"ttlInSecond": "1"}
    requested = components_pb2.BulkGetRequest(items=[GetRequest(key="k", metadata=wrong)])
    for call, request in {
        "Get": GetRequest(key="k", metadata=wrong),
        "Set": set_request("k", metadata=wrong),
        "Delete": DeleteRequest(key="k", metadata=wrong),
        "BulkGet": requested,
        "BulkSet": BulkSetRequest(items=[set_request("a"), set_request("k", metadata=wrong)]),
    }.items():
        refused = await client.refused(call, request)
        assert refused.code is grpc.StatusCode.INVALID_ARGUMENT, call
        assert "did you mean ttlInSeconds?" in refused.message
    assert not cluster.requests()


async def test_an_empty_bulk_call_succeeds(client: Client) -> None:
    for call in ("BulkGet", "BulkSet", "BulkDelete"):
        await client.call(call)


# -- the error table, as a sidecar sees it


def assert_etag(refused: RpcFailure, code: grpc.StatusCode) -> None:
    assert refused.code is code
    assert refused.request is not None
    [violation] = refused.request.field_violations
    assert violation.field == "etag"
    assert violation.description


def assert_kit(refused: RpcFailure, code: grpc.StatusCode, http_code: int, tag: str) -> None:
    assert refused.code is code
    assert (refused.metadata["kit_error"], refused.metadata["http_code"], refused.metadata["tag"]) == (
        "true", str(http_code), tag,
    )  # fmt: skip
    assert refused.info is not None
    assert refused.info.domain == "dapr.io"


async def test_an_etag_mismatch_is_a_violation_of_the_etag_field(client: Client) -> None:
    await client.call("Set", set_request("k", first=True))
    assert_etag(await client.refused("Set", set_request("k", first=True)), grpc.StatusCode.FAILED_PRECONDITION)
    assert_etag(await client.refused("Set", set_request("k", etag="", first=True)), grpc.StatusCode.FAILED_PRECONDITION)
    assert_etag(await client.refused("Set", set_request("k", etag="x")), grpc.StatusCode.FAILED_PRECONDITION)
    assert_etag(
        await client.refused("BulkSet", BulkSetRequest(items=[set_request("a"), set_request("k", etag="x")])),
        grpc.StatusCode.FAILED_PRECONDITION,
    )
    delete = DeleteRequest(key="k")
    delete.etag.value = "x"
    assert_etag(await client.refused("Delete", delete), grpc.StatusCode.FAILED_PRECONDITION)
    bulk = components_pb2.BulkDeleteRequest(items=[DeleteRequest(key="other"), delete])
    assert_etag(await client.refused("BulkDelete", bulk), grpc.StatusCode.FAILED_PRECONDITION)
    assert (await get(client, "k")).data == b"1"


@pytest.mark.slow
async def test_without_a_quorum_a_call_is_503_and_not_applied(client: Client, cluster: Any) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    for call, request, tag in (
        ("Get", GetRequest(key="k"), "ERR_STATE_GET"),
        ("Set", set_request("k"), "ERR_STATE_SAVE"),
        ("Delete", DeleteRequest(key="k"), "ERR_STATE_DELETE"),
        ("BulkSet", BulkSetRequest(items=[set_request("a"), set_request("b")]), "ERR_STATE_SAVE"),
        ("BulkDelete", components_pb2.BulkDeleteRequest(items=[DeleteRequest(key="a")] * 2), "ERR_STATE_BULK_DELETE"),
    ):
        refused = await client.refused(call, request)
        assert_kit(refused, grpc.StatusCode.UNAVAILABLE, 503, tag)
        assert refused.metadata["outcome"] == "not-applied"


async def test_messages_omit_the_prefix_that_the_sidecar_adds(client: Client, cluster: Any) -> None:
    await client.call("Set", set_request("k"))
    failures = [
        await client.refused("Set", set_request("k", etag="x")),
        await client.refused("Set", set_request("k", metadata={"ttlInSeconds": "-5"})),
        await client.refused("Delete", DeleteRequest(key="k", etag=components_pb2.Etag(value="x"))),
    ]
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    failures.append(await client.refused("Get", GetRequest(key="k")))
    for refused in failures:
        assert "fail to" not in refused.message
        assert "failed" not in refused.message
        assert "error from state store" not in refused.message


async def test_a_write_whose_reply_is_lost_is_504_and_unknown(client: Client, cluster: Any) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].DROP if type(message) is m.Mutate else None)
    refused = await client.refused("Set", set_request("k"))
    assert_kit(refused, grpc.StatusCode.DEADLINE_EXCEEDED, 504, "ERR_STATE_SAVE")
    assert refused.metadata["outcome"] == "unknown"


async def test_other_failures_keep_their_status_for_the_caller(client: Client, cluster: Any) -> None:
    bad_json = set_request("k", b"{", content_type="application/json")
    assert_kit(await client.refused("Set", bad_json), grpc.StatusCode.INVALID_ARGUMENT, 400, "ERR_MALFORMED_REQUEST")
    bad_ttl = set_request("k", metadata={"ttlInSeconds": "-5"})
    assert_kit(await client.refused("Set", bad_ttl), grpc.StatusCode.INTERNAL, 500, "ERR_STATE_SAVE")
    numbered = set_request("k")
    numbered.options.concurrency = 9  # type: ignore[assignment]
    assert_kit(await client.refused("Set", numbered), grpc.StatusCode.INVALID_ARGUMENT, 400, "ERR_MALFORMED_REQUEST")
    assert_kit(await client.refused("Set", b"\xff"), grpc.StatusCode.INVALID_ARGUMENT, 400, "ERR_MALFORMED_REQUEST")
    assert not cluster.requests()


async def test_a_bulk_set_is_not_atomic(client: Client) -> None:
    await client.call("Set", set_request("there", b"old"))
    items = [set_request("a"), set_request("there", b"new", first=True), set_request("b")]
    refused = await client.refused("BulkSet", BulkSetRequest(items=items))
    assert_etag(refused, grpc.StatusCode.FAILED_PRECONDITION)
    assert refused.message.startswith("there: 'there' ")
    assert [(await get(client, key)).data for key in ("a", "there", "b")] == [b"1", b"old", b"1"]


async def test_a_malformed_item_fails_a_bulk_set_before_anything_is_written(client: Client, cluster: Any) -> None:
    for wrong in (set_request(""), set_request("k", metadata={"ttlInSeconds": "x"}), set_request("k" * 1025)):
        await client.refused("BulkSet", BulkSetRequest(items=[set_request("a"), wrong]))
    assert not cluster.requests()


async def test_in_flight_calls_finish_when_the_component_stops(process: Process, cluster: Any) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD if type(message) is m.Mutate else None)
    async with process.connected() as client:
        async with process.running():
            await init(client)
            held = asyncio.ensure_future(client.call("Set", set_request("k")))
            while not cluster.requests(m.Mutate):
                await asyncio.sleep(0)
            asyncio.get_running_loop().call_later(0.2, lambda: [node.release() for node in cluster.nodes])
        await held


async def test_before_the_cluster_connects_init_waits_and_other_calls_are_503(
    process: Process, cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for node in cluster.nodes:
        await node.stop()
    stopped = asyncio.Event()
    serving = asyncio.ensure_future(component.serve(process.settings, stopped, lambda path: None))
    while not process.path.exists():
        await asyncio.sleep(0)
    async with process.connected() as client:
        await client.call("Ping")
        for call in ("Get", "Set", "Delete", "BulkGet", "BulkSet", "BulkDelete"):
            assert (await client.refused(call)).metadata["http_code"] == "503"
        with monkeypatch.context() as patch:  # a short deadline would leave the reply only 50 ms of real time
            patch.setattr("kvnode.dapr.grpc.server._usable_s", lambda left_s: 0.45)
            patch.setattr(component, "INIT_TIMEOUT_S", 3600)  # only the caller's deadline can end the wait
            assert (await refused_init(client, {})).metadata["http_code"] == "503"
        waiting = asyncio.ensure_future(init(client, store="users"))
        await cluster.start()
        await waiting
        await client.call("Set", set_request("k"))
    stopped.set()
    await serving


async def test_a_component_can_stop_before_it_has_connected(process: Process, cluster: Any) -> None:
    for node in cluster.nodes:
        await node.stop()
    stopped = asyncio.Event()
    serving = asyncio.ensure_future(component.serve(process.settings, stopped, lambda path: None))
    while not process.path.exists():
        await asyncio.sleep(0)
    stopped.set()
    await serving
    assert not process.path.exists()


def test_the_default_socket_path_is_in_daprs_sockets_folder() -> None:
    from kvnode.dapr.component import unix_socket

    assert unix_socket.default_path({}) == Path("/tmp/dapr-components-sockets/kvnode.sock")
    assert unix_socket.default_path({unix_socket.FOLDER_NAME: "/run/x"}) == Path("/run/x/kvnode.sock")
