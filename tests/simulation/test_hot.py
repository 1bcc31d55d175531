"""`kvnode hot --since` names the keys, prefixes and hash tags that were busy in any minutes of the last hour (R296)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial

import pytest
from simulation.small import inside, serving

import kvclient
from kvnode.config import StoreConfig, local
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import hot
from kvnode.tools.admin.top import Report, Span
from kvnode.tools.cli.hot import format_period

TAGGED = replace(local(3), partitions=4, stores={"default": StoreConfig(hash_tags=True)})


def shares(report: Report, field: str, kind: str) -> dict[str, float]:
    return {row[kind]: row["share"] for row in report[field]}


@pytest.mark.slow
@inside(partial(serving, TAGGED))
async def test_each_period_names_its_own_tenant(world: SimWorld) -> None:
    clock = world.hosts[0].clock
    async with kvclient.connect(world.addresses) as kv:
        began_ms = clock.wall_ms()
        for number in range(100):
            await kv.get(f"tenant/{'acme' if number < 86 else number}/order/{number}")
        await asyncio.sleep(61)
        later_ms = clock.wall_ms()
        for number in range(10):
            await kv.get_many([f"{kind}/{{zeta}}/{number}" for kind in ("cart", "order")] + ["banner"] * (number < 5))
        world.crash(2)
        first = await hot.fetch(kv, Span.covering(began_ms, began_ms + 1), 10)
        second = await hot.fetch(kv, Span.covering(later_ms, None), 10)
    assert list(shares(first, "hot_prefixes", "prefix")) == ["tenant/", "tenant/acme/order/"]
    assert shares(first, "hot_prefixes", "prefix")["tenant/acme/order/"] == pytest.approx(0.86, abs=0.05)
    assert max(shares(first, "hot", "key").values(), default=0) < 0.05
    assert (first["hot_tags"], first["not_counted"]) == ([], ["n3"])
    assert "Missing: all calls on n3" in format_period(first)
    assert [row["tag"] for row in second["hot_tags"]] == ["zeta"]
    assert "tenant" not in str(second)


@inside(serving)
async def test_a_hot_key_is_not_repeated_as_its_prefixes(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        for _ in range(5):
            await kv.get("page/views")
        report = await hot.fetch(kv, Span.covering(0, None), 10)
    assert (shares(report, "hot", "key"), report["hot_prefixes"]) == ({"page/views": 1}, [])


@pytest.mark.patches
@inside(serving)
async def test_a_node_of_the_previous_release_is_named_as_missing(world: SimWorld) -> None:
    list_clients = hot.Partitions.list_clients

    async def without_keys_of_n2(*arguments):
        replies, failures = await list_clients(*arguments)
        del replies["n2"]["keys"]
        return replies, failures

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hot.Partitions, "list_clients", without_keys_of_n2)
        async with kvclient.connect(world.addresses) as kv:
            report = await hot.fetch(kv, Span.covering(0, None), 10)
    assert "all calls on n2 (its release keeps no history of keys)" in format_period(report)
