"""No write lowers, deletes or expires a store's fencing token counter (R81)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import kvclient
from kvclient import Add, Delete, Put
from kvclient.wire.lock_keys import TOKENS
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.run import make_config
from scripts.harness.simulator.scenario import Cluster

pytestmark = pytest.mark.patches

WITHOUT_EFFECT: dict[str, Callable[[kvclient.Kv], Awaitable[Any]]] = {
    "eventual delete": lambda kv: kv.delete(TOKENS),
    "strong delete": lambda kv: kv.delete(TOKENS, consistency="strong"),
    "eventual put": lambda kv: kv.put(TOKENS, 1, w=3),
    "put with w=any": lambda kv: kv.put(TOKENS, 1, w="any", exactly_once=False),
    "strong put": lambda kv: kv.put(TOKENS, 1, consistency="strong"),
    "put of text": lambda kv: kv.put(TOKENS, "text"),
    "negative add": lambda kv: kv.add(TOKENS, -2),
    "update": lambda kv: kv.update(TOKENS, lambda _: 0),
    "expiry": lambda kv: kv.update(TOKENS, lambda count: count, ttl=0.01),
    "delete and add": lambda kv: kv.transact(TOKENS, [Delete(), Add(0)]),
    "primary of a transaction": lambda kv: kv.transact({TOKENS: Delete(), "other": Put(1)}),
    "part of a transaction": lambda kv: kv.transact({"a": Put(1), TOKENS: Put(0), "z": Put(1)}),
}


def run(main: Callable[[kvclient.Kv], Awaitable[None]]) -> None:
    world = SimWorld(1, make_config(Cluster()))

    async def started() -> None:
        for index in range(3):
            world.start(index)
        await world.serving()
        await world.run_client("client", main)

    world.run(started())
    world.close()


async def next_token(store: kvclient.Store) -> int:
    async with store.lock("lock", ttl=5) as lease:
        return lease.token


@pytest.mark.slow
def test_deleting_or_lowering_the_counter_has_no_effect() -> None:
    async def main(kv: kvclient.Kv) -> None:
        await kv.delete(TOKENS)
        token = (await kv.put(TOKENS, 10, create=True)).value
        for name, write in WITHOUT_EFFECT.items():
            await write(kv)
            await asyncio.sleep(0.1)
            token += 1
            assert await next_token(kv) == token, name
        assert (await kv.add(TOKENS, -5)).value == token

    run(main)


def test_a_put_takes_the_maximum_and_other_keys_are_unaffected() -> None:
    async def main(kv: kvclient.Kv) -> None:
        for count in (40, 100, 70):
            await kv.put(TOKENS, count, ttl=0.01)
        await asyncio.sleep(1)
        assert await next_token(kv) == 101
        for key in ("my-lock-tokens", "my\0lock-tokens"):
            await kv.add(key, 5)
            assert (await kv.add(key, -2)).value == 3

    run(main)


@pytest.mark.parametrize("complete", [False, True])
def test_a_scan_hides_the_counter_unless_asked_for_it(complete: bool) -> None:
    async def main(kv: kvclient.Kv) -> None:
        await next_token(kv)
        await kv.put("page", 1, w=3)
        await asyncio.sleep(1)
        assert [item.key async for item in kv.scan(complete=complete, limit=1)] == ["page"]
        assert [item.key async for item in kv.scan(complete=complete, internal=True)] == [TOKENS, "page"]

    run(main)
