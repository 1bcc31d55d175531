"""A gateway without a token serves only its own account, and no proxy's visitors (S17). The cluster is scripted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import httpx
import pytest
from support.accounts import OTHER_UID, Pretended, needs_ipv6

from kvnode.dapr import gateway
from kvnode.dapr.grpc.service import SERVICE
from kvnode.dapr.settings import DaprStore, GatewaySettings


@asynccontextmanager
async def running(
    cluster: Any, accounts: Pretended, host: str = "127.0.0.1", **options: Any
) -> AsyncIterator[tuple[str, str]]:
    seeds = tuple(node.address for node in cluster.nodes)
    stores = {"s": DaprStore("s", "default")}
    settings = GatewaySettings(
        seeds, "test", stores, host=host, http_port=0, grpc_port=0, accounts=accounts.check, **options
    )
    stopped, served = asyncio.Event(), asyncio.get_running_loop().create_future()
    serving = asyncio.ensure_future(gateway.serve(settings, stopped, lambda *at: served.set_result(at)))
    try:
        yield await served
    finally:
        stopped.set()
        await serving


@pytest.mark.slow
@pytest.mark.parametrize(("is_other_account", "status"), [(False, 200), (True, 403)])
async def test_an_http_connection_is_checked_once_and_a_health_check_never(
    cluster: Any, is_other_account: bool, status: int
) -> None:
    accounts = Pretended()
    accounts.is_other_account = is_other_account
    async with running(cluster, accounts) as (address, _), httpx.AsyncClient(base_url=f"http://{address}") as http:
        assert ((await http.get("/v1.0/healthz")).status_code, accounts.lookups) == (204, 0)
        statuses = [(await http.get(path)).status_code for path in ("/v1.0/state/s", "/v1.0/metadata", "/docs")]
        assert (statuses, accounts.lookups) == ([status] * 3, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("allowed_hosts", "status"), [((), 403), (("shop.example",), 200)])
async def test_the_visitors_of_a_proxy_are_refused_unless_its_host_is_allowed(
    cluster: Any, allowed_hosts: tuple[str, ...], status: int
) -> None:
    async with (
        running(cluster, Pretended(), allowed_hosts=allowed_hosts) as (address, _),
        httpx.AsyncClient(base_url=f"http://{address}", headers={"X-Forwarded-For": "192.0.2.1"}) as http,
    ):
        statuses = [(await http.get(path)).status_code for path in ("/v1.0/healthz", "/v1.0/state/s", "/docs")]
        assert statuses == [204, status, status]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "dials"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("localhost", "127.0.0.1"),
        pytest.param("localhost", "[::1]", marks=needs_ipv6),
        pytest.param("::1", "[::1]", marks=needs_ipv6),
    ],
)
async def test_grpc_finds_the_caller_on_each_loopback_address(cluster: Any, host: str, dials: str) -> None:
    accounts = Pretended()
    async with (
        running(cluster, accounts, host) as (_, address),
        grpc.aio.insecure_channel(f"{dials}:{address.rpartition(':')[2]}") as channel,
    ):
        await channel.unary_unary(f"/{SERVICE}/GetMetadata")(b"")
        accounts.is_other_account = True
        for method in ("GetMetadata", "PublishEvent"):
            with pytest.raises(grpc.aio.AioRpcError, match=f"comes from user id {OTHER_UID}") as caught:
                await channel.unary_unary(f"/{SERVICE}/{method}")(b"")
            assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED
