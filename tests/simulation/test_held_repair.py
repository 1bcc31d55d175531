"""While background repair is held, a replica stays stale until a read or a manual repair updates it (R182)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside

import kvclient
from kvclient.internal import Partitions
from kvnode.server import messages as m
from kvnode.testing.simulated import SimulatedFaults
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import diagnosis
from kvnode.tools.cli.explain import build_parts

KEYS = [f"k{number}" for number in range(16)]


def held():
    world = SimWorld(1, replace(CONFIG, partitions=16), spares=1)
    world.is_repair_held = True
    for index in range(3):
        world.start(index)
    return world


async def let_n3_miss_writes(world, fault="kill"):
    await world.serving(0, 1, 2)
    faults = SimulatedFaults(world, lambda text: None)
    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many(dict.fromkeys(KEYS, "old"), w=3, raise_errors=True)
        await asyncio.sleep(5)  # until the commits are durable; n3 would otherwise recover the keys at its start (R65)
        getattr(faults, fault)("n3")
        await asyncio.sleep(15)
        await kv.put_many(dict.fromkeys(KEYS, "new"), w=2, raise_errors=True)
    faults.restart("n3") if fault == "kill" else faults._cut(set())
    await asyncio.sleep(20)


async def stale_keys(world):
    """Return the keys whose old value a new client reads with R=1."""
    async with kvclient.connect(world.addresses) as kv:
        return [key for key in KEYS if (await kv.get(key, r=1)).value == "old"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "partition"])
@inside(held)
async def test_only_a_read_or_a_manual_repair_updates_a_stale_replica(world, fault):
    await let_n3_miss_writes(world, fault)
    read, *unread = await stale_keys(world)
    assert unread
    async with kvclient.connect(world.addresses) as kv:
        assert (await kv.get(read, r=2)).value == "new"
        nodes, table = list((await kv.status()).values()), kv._context.router.table
    (warning,) = diagnosis.problems(table, nodes, is_local=True)
    assert warning.startswith("background repair is held on n1, n2, n3")
    assert list(diagnosis.unsettled(table, nodes)) == []
    await asyncio.sleep(1)
    assert await stale_keys(world) == unread
    for host in world.hosts[:3]:
        host.node.background.anti_entropy.repair("")
    await asyncio.sleep(10)
    assert not await stale_keys(world)


@pytest.mark.slow
@pytest.mark.remedy("background repair is held")
@inside(held)
async def test_the_hints_are_delivered_after_a_start_without_the_switch(world):
    await let_n3_miss_writes(world)
    world.is_repair_held = False
    SimulatedFaults(world, lambda text: None).restart("n1", "n2", "n3")
    await asyncio.sleep(5)
    assert sum(host.node.hints.stats()["hints_delivered"] for host in world.hosts[:3]) >= len(KEYS)
    async with kvclient.connect(world.addresses) as kv:
        assert not diagnosis.problems(kv._context.router.table, list((await kv.status()).values()), is_local=True)
    assert not await stale_keys(world)


@pytest.mark.slow
@inside(held)
async def test_a_node_that_holds_hints_can_leave(world):
    await let_n3_miss_writes(world)
    world.start(3)
    await asyncio.sleep(2)
    async with kvclient.connect(world.addresses) as kv:
        for what, node in (("join", "n4"), ("leave", "n1")):
            assert world.hosts[0].node.hints.has_pending
            request = m.ChangeMembership(0, what, node, "", 0, b"")
            await kv._context.pool.links["n2"].send_request(request, kv._context.loop.time() + 10)
            await asyncio.sleep(20)
    assert world.hosts[0].has_left


@pytest.mark.slow
@pytest.mark.parametrize("is_cut_off", [False, True])
@pytest.mark.parametrize("options", [{"r": 1}, {"r": 2}, {"r": 3}, {"consistency": "quorum"}])
@inside(held)
async def test_looking_at_a_key_repairs_nothing_and_predicts_the_next_read(world, options, is_cut_off):
    await let_n3_miss_writes(world)
    if is_cut_off:
        SimulatedFaults(world, lambda text: None).partition("n3")
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(15)
        store = kv.store("default", **options)
        for key in KEYS[:8]:
            item, replied = await Partitions(kv).peek("default", key)
            assert (item.value, replied) == ("new", 3)
            await asyncio.sleep(0.1)
            agreement, prediction = build_parts(await store.explain(key)).notes
            assert agreement == "the replicas differ: n3 is stale"
            try:
                result = f'returns "{(await store.get(key)).value}"'
            except kvclient.QuorumUnreachable:
                result = "fails: it reaches 2 of 3 replicas"
            assert prediction.endswith(result)


@pytest.mark.parametrize("level", ["eventual", "strong"])
@inside(held)
async def test_a_listing_without_r_replicas_fails(world, level):
    """R215."""
    await world.serving(0, 1, 2)
    faults = SimulatedFaults(world, lambda text: None)
    async with kvclient.connect(world.addresses) as kv:
        faults.kill("n3")
        await kv.put_many({f"{call}/{key}": 1 for call in ("scan", "count") for key in KEYS}, w=2, raise_errors=True)
    faults.restart("n3")
    await asyncio.sleep(5)
    faults.kill("n1")
    async with kvclient.connect(world.addresses, consistency=level, r=3) as kv:
        assert await kv.count(complete=False) < 2 * len(KEYS)
        for listing in (anext(kv.scan("scan/")), kv.count("count/"), kv.delete_prefix("scan/")):
            with pytest.raises(kvclient.QuorumUnreachable, match="fewer than 3 replicas"):
                await listing
