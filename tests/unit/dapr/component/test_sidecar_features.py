"""What a sidecar sends when it encrypts values or uses the transactional outbox."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.grpc_client import Client
from unit.dapr.component.test_service import Process, get, init, set_request, workflow

from kvnode.dapr.component import service as component
from kvnode.dapr.protos.components_pb2 import BulkSetRequest, DeleteRequest
from kvnode.server import messages as m

JSON = {"contentType": "application/json"}


@pytest.fixture
async def client(cluster: Any, short_path: Path) -> AsyncIterator[Client]:
    async with Process(cluster, short_path).running() as made:
        await init(made, store="users", consistency="eventual")
        yield made


@pytest.mark.parametrize("size", [28, 29, 30])
async def test_an_encrypted_value_is_stored_as_bytes_whatever_its_content_type(client: Client, size: int) -> None:
    encrypted = base64.b64encode(bytes(range(size))) + b"||mykey"
    await client.call("Set", set_request("a", encrypted, metadata=JSON))
    await client.call("BulkSet", BulkSetRequest(items=[set_request("b", encrypted, content_type="application/json")]))
    transactions = Client(client.channel, component.TRANSACTIONS, client.metadata)
    await transactions.call("Transact", workflow(set_request("c", encrypted, metadata=JSON)))
    for key in "abc":
        found = await get(client, key)
        assert (found.data, found.content_type) == (encrypted, "")


async def test_other_invalid_json_is_rejected(client: Client) -> None:
    refused = await client.refused("Set", set_request("k", b"this||that", metadata=JSON))
    assert refused.code is grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize("prefix", ["", "shop||"])
async def test_an_outbox_marker_is_read_and_deleted_strongly(cluster: Any, client: Client, prefix: str) -> None:
    marker = f"{prefix}outbox-0b1c6f0e-52a7-4d0c-9d53-6a2f8e7c41aa"
    await get(client, marker)
    await get(client, f"{prefix}outbox-settings")
    assert [request.strong for request in cluster.requests(m.Get)] == [1, 0]
    await client.call("Delete", DeleteRequest(key=marker))
    assert len(cluster.requests(m.Mutate)) == 1
