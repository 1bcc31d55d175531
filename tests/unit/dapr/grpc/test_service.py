"""Dapr's runtime gRPC service over a real socket and on a scripted cluster, including the ETag and error tables."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

import grpc
import grpc.aio
import pytest
from support.grpc_client import Client, RpcFailure
from support.scripted_cluster import with_w_1

import kvclient
from kvnode.dapr import errors
from kvnode.dapr.admission import Admission
from kvnode.dapr.grpc import server
from kvnode.dapr.grpc import service as runtime
from kvnode.dapr.metadata import CAPABILITIES, GatewayMetadata
from kvnode.dapr.protos import common_pb2, runtime_pb2
from kvnode.dapr.settings import Bounds, DaprStore, GatewaySettings
from kvnode.dapr.state import States
from kvnode.server import messages as m

STORES = {"s": DaprStore("s", "users"), "app": DaprStore("app", "apps", "app||", ttl_s=60)}
SETTINGS = GatewaySettings(
    seeds=(), cluster="test", stores=STORES, app_id="app", grpc_port=0, bounds=Bounds(body_bytes_max=100_000)
)
Options = common_pb2.StateOptions
Item = common_pb2.StateItem


class Gateway:
    """Starts gRPC servers and clients for a test, and closes them afterwards."""

    def __init__(self, kv: kvclient.Kv) -> None:
        self.kv = kv
        self._open = AsyncExitStack()

    async def start(
        self, settings: GatewaySettings = SETTINGS, *, begun: bool = True, admission: Admission | None = None
    ) -> Client:
        made = runtime.Runtime(GatewayMetadata(settings), lambda: None)
        if begun:
            made.begin(States(self.kv, settings))
        self.address = await self._open.enter_async_context(
            runtime.serving(made, settings, admission or Admission(settings.bounds))
        )
        return await self.connect()

    async def connect(self) -> Client:
        """Return a client with its own connection."""
        options = [("grpc.use_local_subchannel_pool", 1)]
        channel = await self._open.enter_async_context(grpc.aio.insecure_channel(self.address, options=options))
        return Client(channel, runtime.SERVICE)

    async def close(self) -> None:
        await self._open.aclose()


@pytest.fixture
async def gateway(kv: kvclient.Kv) -> AsyncIterator[Gateway]:
    made = Gateway(kv)
    yield made
    await made.close()


@pytest.fixture
async def client(gateway: Gateway) -> Client:
    return await gateway.start()


def save_request(*items: Item, store: str = "s") -> runtime_pb2.SaveStateRequest:
    return runtime_pb2.SaveStateRequest(store_name=store, states=items)


def item(key: str, value: bytes = b"1", etag: str | None = None, first: bool = False, **metadata: str) -> Item:
    made = Item(key=key, value=value, metadata=metadata)
    if etag is not None:
        made.etag.value = etag
    if first:
        made.options.concurrency = Options.CONCURRENCY_FIRST_WRITE
    return made


async def get(client: Client, key: str, store: str = "s", **fields: Any) -> runtime_pb2.GetStateResponse:
    request = runtime_pb2.GetStateRequest(store_name=store, key=key, **fields)
    response: runtime_pb2.GetStateResponse = await client.call("GetState", request)
    return response


# -- successful calls


async def test_an_empty_value_exists_and_has_an_etag(client: Client) -> None:
    await client.call("SaveState", save_request(item("k", b"")))
    found = await get(client, "k")
    assert found.data == b""
    assert found.etag


async def test_an_item_may_add_to_a_number(client: Client) -> None:
    """R72."""
    await client.call("SaveState", save_request(item("n", b"3", operation="add"), item("n", b"-1", operation="add")))
    assert (await get(client, "n")).data == b"2"
    refused = await client.refused("SaveState", save_request(item("n", b"-3", operation="add", least="0")))
    assert refused.code == grpc.StatusCode.ABORTED
    assert "the value is 2" in refused.message


async def test_a_ttl_is_stored_and_its_expiry_time_returned(client: Client, cluster: Any) -> None:
    await client.call("SaveState", save_request(item("k", ttlInSeconds="100")))
    assert cluster.requests(m.Mutate)[-1].ttl_ms == 100_000
    reported = (await get(client, "k")).metadata["ttlExpireTime"]
    assert len(reported) == len("2026-01-01T00:00:00Z")
    bulk = await client.call("GetBulkState", runtime_pb2.GetBulkStateRequest(store_name="s", keys=["k"]))
    assert bulk.items[0].metadata["ttlExpireTime"] == reported


@pytest.mark.parametrize(
    ("number", "metadata", "strong"),
    [
        (Options.CONSISTENCY_UNSPECIFIED, {}, 0),
        (Options.CONSISTENCY_STRONG, {}, 1),
        (Options.CONSISTENCY_UNSPECIFIED, {"consistency": "strong"}, 1),
        (Options.CONSISTENCY_EVENTUAL, {"consistency": "strong"}, 0),  # The field takes precedence.
    ],
)
@with_w_1
async def test_consistency_comes_from_the_field_or_the_metadata(
    client: Client, cluster: Any, number: Any, metadata: dict[str, str], strong: int
) -> None:
    await get(client, "k", consistency=number, metadata=metadata)
    assert cluster.requests(m.Get)[-1].strong == strong
    save = item("k", **metadata)
    save.options.consistency = number
    await client.call("SaveState", save_request(save))
    assert len(cluster.requests(m.Mutate)) == strong


async def test_a_failed_read_in_a_bulk_get_becomes_an_item_error(client: Client, cluster: Any) -> None:
    await client.call("SaveState", save_request(item("a"), item("b")))

    def rule(message: list[Any]) -> Any:
        if type(message) is m.GetMany:  # a node leaves out what it cannot read, and the client then asks for each key
            return m.ItemsReply(message.number, [])
        is_b = type(message) is m.Get and message.name.endswith(b"\0b")
        return cluster.nodes[0].failed(message, "quorum-unreachable") if is_b else None

    cluster.everywhere(rule)
    request = runtime_pb2.GetBulkStateRequest(store_name="s", keys=["a", "b"])
    first, second = (await client.call("GetBulkState", request)).items
    assert (first.data, first.error) == (b"1", "")
    assert (second.key, second.data, second.etag) == ("b", b"", "")
    assert "scripted" in second.error


async def test_an_empty_save_delete_or_transaction_succeeds(client: Client, cluster: Any) -> None:
    await client.call("SaveState", save_request())
    await client.call("DeleteBulkState", runtime_pb2.DeleteBulkStateRequest(store_name="s"))
    await client.call("ExecuteStateTransaction", runtime_pb2.ExecuteStateTransactionRequest(storeName="s"))
    assert not cluster.requests()


async def test_keys_are_deleted_singly_and_in_bulk(client: Client) -> None:
    await client.call("SaveState", save_request(item("a"), item("b"), item("c")))
    await client.call("DeleteState", runtime_pb2.DeleteStateRequest(store_name="s", key="a"))
    await client.call("DeleteState", runtime_pb2.DeleteStateRequest(store_name="s", key="a"))
    both = runtime_pb2.DeleteBulkStateRequest(store_name="s", states=[item("b"), item("missing")])
    await client.call("DeleteBulkState", both)
    bulk = await client.call("GetBulkState", runtime_pb2.GetBulkStateRequest(store_name="s", keys=["a", "b", "c"]))
    assert [each.data for each in bulk.items] == [b"", b"", b"1"]


def transaction(*steps: tuple[str, Item], store: str = "s") -> runtime_pb2.ExecuteStateTransactionRequest:
    operations = [runtime_pb2.TransactionalStateOperation(operationType=what, request=item) for what, item in steps]
    return runtime_pb2.ExecuteStateTransactionRequest(storeName=store, operations=operations)


async def test_a_misspelled_metadata_name_is_rejected(client: Client, cluster: Any) -> None:
    """Ignoring the name could store a value that never expires, or skip a condition."""
    wrong = {"ttlinseconds": "1"}
    late = transaction(("upsert", item("k")))
    late.metadata["ttlInSeconds"] = "1"  # Misplaced: a TTL belongs to each operation, not to the transaction.
    for call, request in {
        "GetState": runtime_pb2.GetStateRequest(store_name="s", key="k", metadata=wrong),
        "GetBulkState": runtime_pb2.GetBulkStateRequest(store_name="s", keys=["k"], metadata=wrong),
        "SaveState": save_request(item("k"), item("l", **wrong)),
        "DeleteState": runtime_pb2.DeleteStateRequest(store_name="s", key="k", metadata={"etag": "x"}),
        "DeleteBulkState": runtime_pb2.DeleteBulkStateRequest(store_name="s", states=[item("k", **wrong)]),
        "ExecuteStateTransaction": late,
    }.items():
        refused = await client.refused(call, request)
        assert refused.code is grpc.StatusCode.INVALID_ARGUMENT, call
        assert "ttlInSeconds" in refused.message or "If-Match" in refused.message
    assert not cluster.requests()
    await client.call("SaveState", save_request(item("k", partitionKey="p")))


# -- the ETag table


@pytest.mark.parametrize("empty", [None, ""])
async def test_a_first_write_without_an_etag_creates(client: Client, empty: str | None) -> None:
    await client.call("SaveState", save_request(item("k", etag=empty, first=True)))
    lost = await client.refused("SaveState", save_request(item("k", etag=empty, first=True)))
    assert (lost.code, lost.reason) == (grpc.StatusCode.ABORTED, "ERR_STATE_SAVE")
    assert "possible etag mismatch" in lost.message
    assert lost.metadata["outcome"] == "not-applied"


async def test_an_etag_is_checked_regardless_of_concurrency(client: Client) -> None:
    await client.call("SaveState", save_request(item("k")))
    etag = (await get(client, "k")).etag
    await client.call("SaveState", save_request(item("k", b"2", etag)))
    for word in (Options.CONCURRENCY_UNSPECIFIED, Options.CONCURRENCY_FIRST_WRITE, Options.CONCURRENCY_LAST_WRITE):
        for wrong in (etag, "unparsable", "x" * 1000):
            save = item("k", b"3", wrong)
            save.options.concurrency = word
            assert (await client.refused("SaveState", save_request(save))).code is grpc.StatusCode.ABORTED
            delete = runtime_pb2.DeleteStateRequest(store_name="s", key="k", options=Options(concurrency=word))
            delete.etag.value = wrong
            lost = await client.refused("DeleteState", delete)
            assert (lost.code, lost.reason) == (grpc.StatusCode.ABORTED, "ERR_STATE_DELETE")
    assert (await get(client, "k")).data == b"2"


# -- the error table


@pytest.mark.parametrize(
    ("call", "request_"),
    [
        ("GetState", runtime_pb2.GetStateRequest(store_name="none", key="k")),
        ("GetBulkState", runtime_pb2.GetBulkStateRequest(store_name="none")),
        ("SaveState", save_request(store="none")),
        ("DeleteState", runtime_pb2.DeleteStateRequest(store_name="none", key="k")),
        ("DeleteBulkState", runtime_pb2.DeleteBulkStateRequest(store_name="none")),
        ("ExecuteStateTransaction", runtime_pb2.ExecuteStateTransactionRequest(storeName="none")),
        ("QueryStateAlpha1", runtime_pb2.QueryStateRequest(store_name="none")),
    ],
)
async def test_an_unknown_store_is_not_found_or_not_configured(gateway: Gateway, call: str, request_: Any) -> None:
    unknown = await (await gateway.start()).refused(call, request_)
    assert (unknown.code, unknown.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "DAPR_STATE_NOT_FOUND")
    assert unknown.message == "state store none is not found"
    none = await (await gateway.start(replace(SETTINGS, stores={}))).refused(call, request_)
    assert (none.code, none.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "DAPR_STATE_NOT_CONFIGURED")
    assert none.message == "state store none is not configured"


@pytest.mark.parametrize(
    ("call", "of_key"),
    [
        ("GetState", lambda key: runtime_pb2.GetStateRequest(store_name="s", key=key)),
        ("GetBulkState", lambda key: runtime_pb2.GetBulkStateRequest(store_name="s", keys=["k", key])),
        ("SaveState", lambda key: save_request(item("k"), item(key))),
        ("DeleteState", lambda key: runtime_pb2.DeleteStateRequest(store_name="s", key=key)),
        ("DeleteBulkState", lambda key: runtime_pb2.DeleteBulkStateRequest(store_name="s", states=[item(key)])),
        ("ExecuteStateTransaction", lambda key: transaction(("upsert", item(key)))),
    ],
)
async def test_illegal_keys_are_rejected_before_reaching_the_cluster(
    client: Client, cluster: Any, call: str, of_key: Callable[[str], Any]
) -> None:
    refused = await client.refused(call, of_key("a||b"))
    assert (refused.code, refused.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "DAPR_STATE_ILLEGAL_KEY")
    assert "input key/keyPrefix 'a||b' can't contain '||'" in refused.message
    for key in ("", "k" * 1025, "ä" * 600):
        refused = await client.refused(call, of_key(key))
        assert (refused.code, refused.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "ERR_MALFORMED_REQUEST")
    assert not cluster.requests()


async def test_the_too_many_operations_error_reports_the_limit(client: Client) -> None:
    refused = await client.refused("ExecuteStateTransaction", transaction(*[("upsert", item("a"))] * 4097))
    assert (refused.code, refused.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "DAPR_STATE_TOO_MANY_TRANSACTIONS")
    assert (refused.metadata["currentOpsTransaction"], refused.metadata["maxOpsPerTransaction"]) == ("4097", "4096")


async def test_an_unknown_operation_is_unimplemented(client: Client) -> None:
    refused = await client.refused("ExecuteStateTransaction", transaction(("UPSERT", item("a"))))
    assert (refused.code, refused.reason) == (grpc.StatusCode.UNIMPLEMENTED, "ERR_NOT_SUPPORTED_STATE_OPERATION")


@pytest.mark.parametrize("field", ["concurrency", "consistency"])
async def test_an_unknown_enum_number_or_option_value_is_rejected(client: Client, cluster: Any, field: str) -> None:
    numbered = item("k")
    setattr(numbered.options, field, 7)
    for wrong in (numbered, item("k", **{field: "sometimes"})):
        refused = await client.refused("SaveState", save_request(wrong))
        assert (refused.code, refused.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "ERR_MALFORMED_REQUEST")
        assert field in refused.message
        delete = runtime_pb2.DeleteBulkStateRequest(store_name="s", states=[wrong])
        assert (await client.refused("DeleteBulkState", delete)).code is grpc.StatusCode.INVALID_ARGUMENT
    read = runtime_pb2.GetStateRequest(store_name="s", key="k", consistency=7)  # type: ignore[arg-type]
    assert (await client.refused("GetState", read)).code is grpc.StatusCode.INVALID_ARGUMENT
    assert not cluster.requests()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("call", "request_", "reason"),
    [
        ("GetState", runtime_pb2.GetStateRequest(store_name="s", key="k"), "ERR_STATE_GET"),
        ("SaveState", save_request(item("k")), "ERR_STATE_SAVE"),
        ("DeleteState", runtime_pb2.DeleteStateRequest(store_name="s", key="k"), "ERR_STATE_DELETE"),
        (
            "DeleteBulkState",
            runtime_pb2.DeleteBulkStateRequest(store_name="s", states=[item("k"), item("l")]),
            "ERR_STATE_BULK_DELETE",
        ),
        ("ExecuteStateTransaction", transaction(("upsert", item("k"))), "ERR_STATE_TRANSACTION"),
    ],
)
async def test_without_a_quorum_a_call_is_unavailable_and_not_applied(
    client: Client, cluster: Any, call: str, request_: Any, reason: str
) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "quorum-unreachable"))
    refused = await client.refused(call, request_)
    assert (refused.code, refused.reason) == (grpc.StatusCode.UNAVAILABLE, reason)
    assert refused.metadata["outcome"] == "not-applied"


async def test_a_write_whose_reply_is_lost_is_unknown(client: Client, cluster: Any) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].DROP if type(message) is m.Mutate else None)
    for call, request in (
        ("SaveState", save_request(item("k"))),
        ("DeleteState", runtime_pb2.DeleteStateRequest(store_name="s", key="k")),
    ):
        refused = await client.refused(call, request)
        assert refused.code is grpc.StatusCode.DEADLINE_EXCEEDED
        assert refused.metadata["outcome"] == "unknown"


@pytest.mark.slow
async def test_an_overload_error_has_a_retry_pushback(client: Client, cluster: Any) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].failed(message, "overloaded"))
    refused = await client.refused("SaveState", save_request(item("k")))
    assert refused.code is grpc.StatusCode.UNAVAILABLE
    assert refused.trailers["grpc-retry-pushback-ms"] == "1000"


async def test_the_callers_deadline_is_passed_to_the_cluster(
    client: Client, cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD)
    request = runtime_pb2.GetStateRequest(store_name="s", key="k")
    call = asyncio.ensure_future(client.refused("GetState", request, timeout=9))  # gRPC rounds longer timeouts up more
    while not (cluster.requests(m.Get) or call.done()):
        await asyncio.sleep(0.001)
    timeout_ms = cluster.requests(m.Get)[0].timeout_ms
    assert timeout_ms < 9000
    # The channel's deadline is in real time. Stop the gateway's clock between its own deadline and that one.
    loop: Any = asyncio.get_running_loop()
    loop.skip_time(timeout_ms / 1000 + server.MARGIN_S_MAX / 2)
    with monkeypatch.context() as patch:
        now_s = loop.time()
        patch.setattr(loop, "time", lambda: now_s)
        refused = await call
    assert refused.code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
    # The detail shows that the gateway replied before the channel timed out.
    assert refused.metadata["outcome"] == "not-applied"
    cluster.everywhere(None)
    await get(client, "k")
    assert cluster.requests(m.Get)[-1].timeout_ms > 10_000
    await client.call("GetState", request, timeout=None)
    assert cluster.requests(m.Get)[-1].timeout_ms == 5000
    await client.call("GetState", request, timeout=100_000)
    assert cluster.requests(m.Get)[-1].timeout_ms == 3_600_000


# -- bulk calls with mixed outcomes


async def test_a_partly_failed_bulk_save_lists_the_failed_items(client: Client) -> None:
    await client.call("SaveState", save_request(item("there")))
    refused = await client.refused("SaveState", save_request(item("a"), item("there", first=True), item("b")))
    assert (refused.code, refused.reason) == (grpc.StatusCode.ABORTED, "ERR_STATE_SAVE")
    assert refused.metadata["outcome"] == "partial"
    assert json.loads(refused.metadata["failed"]) == {"not-applied": [1]}
    assert refused.metadata["failures"] == "1"
    assert "there" in refused.message
    bulk = await client.call("GetBulkState", runtime_pb2.GetBulkStateRequest(store_name="s", keys=["a", "b"]))
    assert [each.data for each in bulk.items] == [b"1", b"1"]


async def test_an_error_about_long_keys_fits_the_trailer_limit(client: Client) -> None:
    keys = [f"{number:04}{'€' * 340}" for number in range(50)]
    await client.call("SaveState", save_request(*(item(key) for key in keys)))
    refused = await client.refused("SaveState", save_request(*(item(key, first=True) for key in keys)))
    assert refused.code is grpc.StatusCode.ABORTED
    assert refused.metadata["failures"] == "50"
    assert json.loads(refused.metadata["failed"]) == {"not-applied": list(range(50))}
    lone = await client.refused("SaveState", save_request(item(keys[0], first=True)))
    assert lone.metadata["outcome"] == "not-applied"
    assert (await client.refused("GetState", runtime_pb2.GetStateRequest(store_name="€" * 30_000))).info is not None


# -- authentication and admission


async def test_every_call_requires_the_token(gateway: Gateway, cluster: Any) -> None:
    client = await gateway.start(replace(SETTINGS, token="sesam"))
    for caller in (client, client.using(dapr_api_token=""), client.using(dapr_api_token="Sesam")):
        for call in ("GetState", "GetMetadata", "Shutdown"):
            refused = await caller.refused(call)
            assert (refused.code, refused.message) == (grpc.StatusCode.UNAUTHENTICATED, "invalid api token")
            assert refused.info is not None
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await caller.raw(f"/{runtime.SERVICE}/InvokeService", b"")
        assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED
    assert not cluster.requests()
    await get(client.using(dapr_api_token="sesam"), "k")


async def test_other_dapr_calls_are_unimplemented_with_an_explanation(client: Client) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await client.raw(f"/{runtime.SERVICE}/PublishEvent", b"")
    refused = RpcFailure(caught.value)
    assert refused.code is grpc.StatusCode.UNIMPLEMENTED
    assert "PublishEvent" in refused.message
    stream = client.channel.stream_stream(f"/{runtime.SERVICE}/SubscribeTopicEventsAlpha1")()
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stream.read()
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await client.raw("/dapr.proto.runtime.v1.Other/Call", b"")
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize("raw", [b"\xff", b"\x0a\x05ab", b"\x0a\x02\xff\xfe", b"\x12\x02\xc3\x28"])
async def test_an_undecodable_message_is_rejected(client: Client, cluster: Any, raw: bytes) -> None:
    refused = await client.refused("GetState", raw)
    assert (refused.code, refused.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "ERR_MALFORMED_REQUEST")
    assert not cluster.requests()


async def test_an_oversized_message_is_rejected_and_not_applied(client: Client, cluster: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await client.call("SaveState", save_request(item("k", bytes(100_001))))
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert not cluster.requests()
    assert not (await get(client, "k")).etag


@pytest.mark.parametrize("bounds", [Bounds(requests_in_flight_max=1), Bounds(bodies_bytes_max=100)])
async def test_a_call_beyond_the_admission_limits_is_rejected_immediately(
    gateway: Gateway, cluster: Any, bounds: Bounds
) -> None:
    client = await gateway.start(replace(SETTINGS, bounds=bounds))
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD if type(message) is m.Mutate else None)
    async with asyncio.TaskGroup() as group:
        held = group.create_task(client.call("SaveState", save_request(item("k", bytes(60)))))
        while not cluster.requests(m.Mutate):
            await asyncio.sleep(0)
        refused = await (await gateway.connect()).refused("SaveState", save_request(item("l", bytes(60))))
        assert (refused.code, refused.reason) == (grpc.StatusCode.UNAVAILABLE, "ERR_STATE_SAVE")
        assert refused.metadata["outcome"] == "not-applied"
        cluster.everywhere(None)
        for node in cluster.nodes:
            node.release()
        await held
    await client.call("SaveState", save_request(item("l", bytes(60))))
    assert len(cluster.requests(m.Mutate)) == 2


async def test_an_internal_error_is_logged_and_its_outcome_is_unknown(
    client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(*arguments: Any, **options: Any) -> Any:
        raise ZeroDivisionError("a simulated bug")

    monkeypatch.setattr(runtime.convert, "parse_save", broken)
    refused = await client.refused("SaveState", save_request(item("k")))
    assert (refused.code, refused.metadata["outcome"]) == (grpc.StatusCode.INTERNAL, "unknown")
    assert "a simulated bug" in caplog.text
    assert "a simulated bug" not in refused.message


# -- startup and metadata


async def test_before_the_cluster_connects_a_call_is_unavailable_and_not_applied(gateway: Gateway) -> None:
    client = await gateway.start(begun=False)
    for call in ("GetState", "SaveState", "DeleteState", "GetBulkState", "DeleteBulkState", "ExecuteStateTransaction"):
        refused = await client.refused(call)
        assert (refused.code, refused.metadata["outcome"]) == (grpc.StatusCode.UNAVAILABLE, "not-applied")
    assert (await client.call("GetMetadata")).id == "app"


async def test_get_metadata_lists_the_stores_and_attributes(client: Client) -> None:
    await client.call("SetMetadata", runtime_pb2.SetMetadataRequest(key="team", value="blue"))
    reported = await client.call("GetMetadata")
    assert reported.id == "app"
    assert reported.runtime_version
    assert reported.extended_metadata["team"] == "blue"
    assert {(each.name, each.type, tuple(each.capabilities)) for each in reported.registered_components} == {
        ("s", "state.kvnode", CAPABILITIES), ("app", "state.kvnode", CAPABILITIES),
    }  # fmt: skip
    assert reported.actor_runtime.runtime_status == runtime_pb2.ActorRuntime.DISABLED


def test_the_largest_error_fits_into_eight_kibibytes_of_trailers() -> None:
    metadata = {"failed": "x" * server.TEXT_BYTES_MAX, "outcome": "partial", "failures": "1000"}
    fault = server.Fault(
        grpc.StatusCode.ABORTED, server.truncate("€" * 5000), server.error_info("ERR_STATE_SAVE", metadata)
    )
    percent_encoded = 3 * len(fault.message.encode())
    in_base64 = 4 * len(fault.trailers()[0][1]) // 3
    assert percent_encoded + in_base64 < 7 * 1024


def test_the_list_of_failed_items_is_truncated() -> None:
    lost, refused = (errors.StateError(errors.Kind.UNKNOWN, "x", outcome=word) for word in ("unknown", "not applied"))
    items = [("k", lost if number % 2 else refused) for number in range(10_000)]
    metadata = server.error_metadata(errors.StateError(errors.Kind.UNKNOWN, "x", outcome="unknown", items=items))
    assert len(metadata["failed"]) <= server.TEXT_BYTES_MAX
    reported = json.loads(metadata["failed"])
    assert reported["not-applied"][:3] == [0, 2, 4]
    assert reported["unknown"][:3] == [1, 3, 5]
    assert metadata["failures"] == "10000"


def test_text_is_truncated_at_a_character_boundary() -> None:
    assert server.truncate("short") == "short"
    cut = server.truncate("€" * 1000)
    assert len(cut.encode()) <= server.TEXT_BYTES_MAX
    assert cut.endswith("€…")


async def test_a_large_response_counts_against_the_byte_limit_until_it_is_read(gateway: Gateway) -> None:
    bounds = Bounds(bodies_bytes_max=150_000)
    settings = replace(SETTINGS, bounds=bounds)
    admission = Admission(bounds)
    client = await gateway.start(settings, admission=admission)
    await client.call("SaveState", save_request(item("k", bytes(100_000))))
    await get(client, "k")
    while admission.bytes_held:  # Released when the call has also ended on the server.
        await asyncio.sleep(0)
    two = runtime_pb2.GetBulkStateRequest(store_name="s", keys=["k", "k"])
    refused = await client.refused("GetBulkState", two)
    assert (refused.code, refused.reason) == (grpc.StatusCode.UNAVAILABLE, "ERR_STATE_BULK_GET")
    assert admission.bytes_held == 0
    await get(client, "k")


async def test_a_call_with_too_many_items_is_rejected_before_processing(client: Client, cluster: Any) -> None:
    for name, request in (
        ("SaveState", save_request(*[item("k", b"")] * 16_385)),
        ("DeleteBulkState", runtime_pb2.DeleteBulkStateRequest(store_name="s", states=[item("k", b"")] * 16_385)),
        ("GetBulkState", runtime_pb2.GetBulkStateRequest(store_name="s", keys=["k"] * 16_385)),
    ):
        refusal = await client.refused(name, request)
        assert (refusal.code, refusal.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "ERR_MALFORMED_REQUEST")
    assert cluster.requests(m.Get, m.Write, m.Mutate) == []
