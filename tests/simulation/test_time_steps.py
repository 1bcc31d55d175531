"""What a program sees when all clocks step forward (R234, R235)."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from scripts.harness.simulator.mutants import recovery as mutants

pytestmark = pytest.mark.slow
DAY_S = 86_400


def set_date(cluster, offset):
    """Step the hosts' dates alone. `skew_clock` would count as sleep."""
    for host in cluster.faults._world.hosts:
        host.clock.offset_ms = offset * 1000


def play(scenario, **arguments):
    async def run(cluster):
        async with kvclient.connect(cluster.address, consistency="strong") as kv:
            await scenario(cluster, kv, partial(set_date, cluster), **arguments)

    Simulator(local(3))(run, seeds=1, timeout=300)


async def take_over(cluster, kv, skew, offset=1000):
    async with kv.lock("job", ttl=600) as lease, kvclient.connect(cluster.address) as other:
        await asyncio.sleep(6)  # the holder becomes idle
        skew(offset=offset)
        while await other.get("job", consistency="strong"):
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.2)
        assert lease.lost, "the step did harm"


async def brief_wrong_date(cluster, kv, skew):
    before, began_s = await kv.put("session", 1, ttl=600), cluster.now
    skew(offset=400 * DAY_S)
    await asyncio.sleep(10)
    await kv.put("meanwhile", 1)
    skew(offset=0)
    await asyncio.sleep(25)
    assert await kv.get("session"), "the step did harm"
    cluster.faults.restart(*cluster.nodes)
    await asyncio.sleep(5)
    after = await kv.put("later", 1, ttl=600)
    assert (after.expires_at - before.expires_at).total_seconds() == pytest.approx(cluster.now - began_s, abs=1)


@pytest.mark.parametrize("offset", [1000, 400 * DAY_S])
def test_a_holder_learns_at_once_that_a_step_has_ended_its_lease(offset):
    play(take_over, offset=offset)


def test_a_holder_learns_of_a_step_when_it_reconnects():
    async def scenario(cluster, kv, skew):
        async with kv.lock("job", ttl=600) as lease:
            cluster.faults.kill(*cluster.nodes)
            skew(offset=400 * DAY_S)
            cluster.faults.restart(*cluster.nodes)
            async with asyncio.timeout(10):
                await lease.lost

    play(scenario)


def test_a_lease_survives_a_step_that_is_shorter_than_its_ttl():
    async def scenario(cluster, kv, skew):
        async with kv.lock("job", ttl=600) as lease:
            skew(offset=590)
            await asyncio.sleep(15)
            assert await kv.get("job")
            assert not lease.lost

    play(scenario)


def test_a_brief_wrong_date_leaves_no_mark():
    play(brief_wrong_date)


def test_a_test_can_skip_years_without_the_delay():
    """Users' tests for earlier releases skip time with `skew_clock`, so it must take effect at once."""

    async def scenario(cluster, kv, skew):
        await kv.put("session", 1, ttl=363 * DAY_S)
        cluster.faults.skew_clock(*cluster.nodes, offset=800 * DAY_S)
        await asyncio.sleep(5)
        await kv.put("next", 1, ttl=100)
        assert await kv.get("session") is None
        assert await kv.get("next")

    play(scenario)


@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [(mutants.time_step_is_not_announced, take_over), (mutants.large_time_step_is_followed_at_once, brief_wrong_date)],
)
def test_a_mutant_is_caught(mutant, scenario, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="the step did harm"):
        play(scenario)
