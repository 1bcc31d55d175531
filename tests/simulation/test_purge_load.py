"""R230, R272: on nodes whose processors limit them, the purge keeps up, and disturbs the clients little."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import count

import pytest
from support.busy_nodes import charge_for_keys

import kvclient
from kvnode.config import StoreConfig, local
from kvnode.core.model import dedup
from kvnode.core.purge_plan import NEVER_MS, dead_ms
from kvnode.server.cluster import repair_budget
from kvnode.server.repair.purge import scheduler
from kvnode.testing.simulation.world import SimWorld

pytestmark = [pytest.mark.patches, pytest.mark.slow]

BY_BATCHES, BY_ROUNDS = 1, StoreConfig.gc_grace_s
"""The grace periods with which an expired value is freed by its batch, and by a round."""
SLOWDOWN = 100
WRITERS = 16


@pytest.fixture(params=[BY_BATCHES, BY_ROUNDS], ids=["batches", "rounds"])
def world(request, monkeypatch) -> Iterator[SimWorld]:
    monkeypatch.setattr(dedup, "KEEP_AFTER_DEADLINE_MS", 500)
    config = replace(local(3), partitions=4, stores={"default": StoreConfig(gc_grace_s=request.param)})
    with closing(SimWorld(1, config, fifo=True)) as world:
        world.loop.step_s, world.network.latency_s, world.network.socket_bytes = 2e-6, 0.0002, 1 << 17
        for host in world.hosts:
            world.start(host.index)
        world.run(world.serving())
        yield world


def unfreed_rows(world: SimWorld) -> int:
    """Return how many rows of the first node have a TTL or are dead, apart from tombstones that must stay a day."""
    host = world.hosts[0]
    times_ms = [dead_ms(host.node.registers.known(key)) for key, _ in host.engine.scan(b"", b"\xff\xff")]
    keeps_tombstones = world.config.stores["default"].gc_grace_s == BY_ROUNDS
    return len(times_ms) - times_ms.count(NEVER_MS) - (times_ms.count(0) if keeps_tombstones else 0)


def test_under_overload_no_call_fails_and_the_dead_rows_level_off(world: SimWorld, monkeypatch) -> None:
    charge_for_keys(monkeypatch, world.loop, SLOWDOWN)
    monkeypatch.setattr(scheduler, "_TOKENS_PER_S", scheduler._TOKENS_PER_S / SLOWDOWN)
    monkeypatch.setattr(repair_budget, "_IDLE_SAMPLES_MAX", -1)  # such slow nodes would count as idle
    end_s, numbers, held, errors = world.loop.now_s + 45, count(), [], []

    async def write(kv: kvclient.Kv) -> None:
        while world.loop.now_s < end_s:
            results = await kv.put_many({f"k{next(numbers)}": 1 for _ in range(4)}, ttl=2, raise_errors=False)
            errors.extend(result for result in results.values() if isinstance(result, Exception))

    async def watch() -> None:
        writers = asyncio.gather(*[world.run_client(f"writer{number}", write) for number in range(WRITERS)])
        while world.loop.now_s < end_s:
            await asyncio.sleep(1)
            held.append(unfreed_rows(world))
        await writers

    world.run(watch())
    assert errors == []
    # The number of rows oscillates. Without a purge, the last 15 s would add a third of all keys.
    assert max(held[30:]) - max(held[:30]) < next(numbers) / 10, held


def test_a_mass_expiry_does_not_double_the_p99_of_another_client(world: SimWorld, monkeypatch) -> None:
    expiry_s = world.loop.now_s + 6

    async def p99_s(kv: kvclient.Kv, until_s: float) -> float:
        took_s = []
        while (began_s := world.loop.now_s) < until_s:
            await kv.put(f"other{len(took_s) % 50}", 1)
            took_s.append(world.loop.now_s - began_s)
            await asyncio.sleep(0.002)
        return sorted(took_s)[len(took_s) * 99 // 100]

    async def work(kv: kvclient.Kv) -> None:
        for part in range(20):
            await kv.put_many({f"{part}/{n}": 1 for n in range(200)}, ttl=expiry_s - world.loop.now_s, timeout=1)
        charge_for_keys(monkeypatch, world.loop)
        await asyncio.sleep(expiry_s - 2 - world.loop.now_s)
        usual_s = await p99_s(kv, expiry_s)
        assert unfreed_rows(world) == 4000
        worst_s = max([await p99_s(kv, expiry_s + second) for second in range(1, 7)])
        assert unfreed_rows(world) == 0
        assert worst_s < 2 * usual_s

    world.run(world.run_client("web", work))
