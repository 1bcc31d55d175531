"""A backup shares round trips between partitions, and yields to clients. All times are simulated."""

from __future__ import annotations

import asyncio
import io
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, serving

import kvclient
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.bulk.backup import backup, pacing

KEYS = {f"k{number}": number for number in range(8)}


@pytest.mark.slow
@inside(serving)
async def test_an_adaptive_pace_follows_the_clients(world: SimWorld) -> None:
    kv = await kvclient.connect(world.addresses)
    pacer, seen = pacing.Pacer(kv, None), []

    async def reader():
        for is_busy in (False, True, False):
            for _ in range(50):
                if is_busy:
                    await kv.get_many(KEYS)
                await asyncio.sleep(0.05)
            seen.append(pacer.page_keys)
            yield

    await pacer.run([reader()])
    assert seen == [pacing.PAGE_KEYS, pacing.PACED_PAGE_KEYS, pacing.PAGE_KEYS]


@pytest.mark.parametrize("pace", [0.25, 1.0])
@pytest.mark.parametrize(("page_s", "is_wide"), [(0.001, True), (0.5, False)])
@inside(serving)
async def test_many_pages_are_in_flight_only_while_they_are_quick(world: SimWorld, pace, page_s, is_wide) -> None:
    kv, todo, running, most = await kvclient.connect(world.addresses), iter(range(300 if is_wide else 9)), set(), []

    async def reader():
        for page in todo:
            running.add(page)
            most.append(len(running))
            await asyncio.sleep(page_s)
            running.remove(page)
            yield

    await pacing.Pacer(kv, pace).run(reader() for _ in range(100))
    assert pacing.WINDOW_MAX / 2 < max(most) <= pacing.WINDOW_MAX if is_wide else max(most) <= 3


@inside(serving)
async def test_a_fixed_pace_is_the_share_of_the_time_spent_reading(world: SimWorld) -> None:
    kv = await kvclient.connect(world.addresses)

    async def reader():
        for _ in range(10):
            await asyncio.sleep(0.1)
            yield

    began_s = world.loop.time()
    await pacing.Pacer(kv, 0.25).run([reader()])
    assert world.loop.time() - began_s == pytest.approx(4.0, rel=0.1)


def distant() -> SimWorld:
    """Return a serving world with 256 partitions, and a round trip of 100 ms for its clients."""
    world = serving(replace(CONFIG, partitions=256))
    world.network.latency_s = 0.05
    return world


@pytest.mark.slow
@pytest.mark.parametrize("pace", [None, 0.25])
@inside(distant)
async def test_partitions_share_their_round_trips(world: SimWorld, pace) -> None:
    kv = await kvclient.connect(world.addresses, consistency="strong")
    await kv.put_many(KEYS, raise_errors=True)
    began_s = world.loop.time()
    summary = await backup.Backup(kv, io.BytesIO(), pace, can_restart=True).run(require_snapshot=True)
    assert summary.keys == len(KEYS)
    assert 0.4 < world.loop.time() - began_s < 5.0
