"""The example of a metered service charges each request once, whatever fails. Virtual time."""

from __future__ import annotations

import asyncio
import runpy
from contextlib import asynccontextmanager
from dataclasses import replace

import httpx
import pytest
from support.real_clusters import ROOT

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local

simulate = Simulator(replace(local(3), partitions=8))
pytestmark = pytest.mark.slow


@asynccontextmanager
async def server():
    """Run one process of the service, and yield a function that sends it a request."""
    app = runpy.run_path(str(ROOT / "docs/examples/metered_service.py"))["app"]
    async with app.router.lifespan_context(app), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        yield lambda key, text="to be": http.post(
            "http://service/accounts/ada/words", headers={"Idempotency-Key": key}, content=text
        )


def test_a_repeated_request_gets_the_first_response_and_a_wrong_one_is_refused():
    async def scenario(sim):
        async with kvclient.connect() as kv, server() as post:
            await kv.store("credit").put("ada", 1)
            assert [(await post("1")).json() for _ in range(2)] == [{"words": 2, "credit": 0}] * 2
            refused = await post("1", "or not"), await post("2"), await post("")
            assert [response.status_code for response in refused] == [422, 402, 400]

    simulate(scenario, seeds=1)


def test_each_request_is_charged_once_although_calls_and_nodes_fail_and_both_servers_get_it():
    async def scenario(sim):
        async def until_answered(post, number):
            await asyncio.sleep(number // 8)
            while (response := await post(str(number))).status_code == 503:
                await asyncio.sleep(0.2)
            return response.json()["credit"] if response.is_success else -response.status_code

        async with kvclient.connect() as kv:
            await kv.store("credit").put("ada", 30)
        async with sim.chaos(), server() as one, server() as other:
            both = [asyncio.gather(*(until_answered(post, n) for n in range(40))) for post in (one, other)]
            first, second = await asyncio.gather(*both)
        assert first == second
        assert sorted(first) == [-402] * 10 + list(range(30))
        async with kvclient.connect() as kv:
            assert ((await kv.store("credit").get("ada")).value, await kv.store("receipts").count()) == (0, 30)

    simulate(scenario, seeds=2)
