"""Nothing relies on the copy or the figures of a node that is behind (R184-R187)."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from unittest.mock import patch

import pytest
from simulation.small import ONE_READ, inside, run, serving
from simulation.test_budgets import apply
from simulation.test_default_level import cause, until

import kvclient
from kvclient.wire.status import CATCHING_UP, DISK_FULL
from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m
from kvnode.testing.simulation.world import MAIN, SimHost, SimWorld
from scripts.harness.simulator import long_faults
from scripts.harness.simulator.faults import PERMANENT
from scripts.harness.simulator.mutants import behind
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.run import run as run_scenario

KEYS = [f"k{number}" for number in range(16)]
LARGE = b"x" * 10_000
STORES = (
    StoreConfig("views", type="counter", r=1),
    StoreConfig("cache", bytes_max=8 * len(LARGE), when_full="evict"),
    StoreConfig("sessions", bytes_max=20 * len(LARGE)),
)
PLAIN = replace(ONE_READ, partitions=8)
WITH_STORES = replace(PLAIN, stores={**ONE_READ.stores, **{store.name: store for store in STORES}})
SLOW_REPAIR = replace(PLAIN, limits=Limits(repair_bytes_per_s=65_536))


async def fill(*hosts: SimHost) -> None:
    for host in hosts:
        host.disk.is_full, host.engine.writable = True, False
    await asyncio.sleep(1.5)


async def write(world: SimWorld, value: object, store: str = "default", keys=KEYS, **options) -> None:
    """Write from a new client, which has no versions of the keys."""
    async with kvclient.connect(world.addresses) as kv:
        for key in keys:
            await kv.store(store).put(key, value, **options)
    await asyncio.sleep(0.1)


async def values(world: SimWorld, **options) -> set[object]:
    async with kvclient.connect(world.addresses) as kv:
        return {item and item.value for item in (await kv.get_many(KEYS, raise_errors=True, **options)).values()}


async def listed(world: SimWorld) -> int:
    async with kvclient.connect(world.addresses) as kv:
        return len([item async for item in kv.scan()])


def reach_only(world: SimWorld, *hosts: SimHost) -> None:
    for host in world.hosts:
        world.network.wire(MAIN, host.name).is_refused = host not in hosts


def live_keys(host: SimHost, store: str = "default") -> int:
    return host.node.usage.of(store).keys


# -- R184: when a node is behind


async def clients_avoid_a_full_node(world: SimWorld) -> None:
    await fill(world.hosts[0])
    await write(world, "new")
    assert await listed(world) == len(KEYS)
    async with kvclient.connect(world.addresses) as kv:
        assert (await kv.health()).degraded == {"n1": DISK_FULL}
        assert (await kv.usage())["stores"]["default"]["keys"] == len(KEYS)


@pytest.mark.parametrize(
    "config", [SLOW_REPAIR, replace(PLAIN, limits=Limits(hint_bytes_max=0))], ids=["hints", "none"]
)
def test_a_node_with_space_again_is_behind_until_it_has_caught_up(config) -> None:
    async def scenario() -> None:
        await fill(full := world.hosts[0])
        await write(world, 2 * LARGE)
        full.disk.is_full = False
        await until(lambda: cause(full) != DISK_FULL)
        assert cause(full) == CATCHING_UP
        assert "missed" in full.node.lifecycle.why_not_ready()
        await until(lambda: not cause(full))
        assert live_keys(full) == len(KEYS)

    run(world := serving(config), scenario())


@pytest.mark.slow
@inside(lambda: serving(replace(PLAIN, limits=Limits(hints_max=1))))
async def test_a_node_stays_behind_while_only_full_nodes_have_its_writes(world: SimWorld) -> None:
    await fill(first := world.hosts[0])
    await write(world, "new")
    await fill(*world.hosts)
    first.disk.is_full = False
    await asyncio.sleep(10)
    assert (cause(first), first.node.lifecycle.why_not_ready()) == (CATCHING_UP, "")
    assert await values(world) == {"new"}
    world.hosts[1].disk.is_full = False
    await until(lambda: not cause(first))


@pytest.mark.patches
@inside(lambda: serving(replace(PLAIN, limits=Limits(hint_bytes_max=0))))
async def test_a_node_catches_up_although_ring_changes_have_cancelled_its_sessions(world: SimWorld) -> None:
    await fill(last := world.hosts[-1])  # its name sorts last, so it initiates no regular session
    await write(world, "new")
    last.disk.is_full = False
    await until(lambda: cause(last) == CATCHING_UP)
    await asyncio.sleep(0.5)
    anti_entropy = last.node.background.anti_entropy
    with patch.object(anti_entropy, "_shared", return_value=[]):  # a ring in which it shares nothing with its peers
        anti_entropy.on_epoch()
    anti_entropy.on_epoch()
    await until(lambda: not cause(last), 10)
    assert live_keys(last) == len(KEYS)


async def a_node_that_kept_its_quorum_learns_of_its_backlog(world: SimWorld) -> None:
    late, holder, _ = world.hosts
    wire = world.network.wire(holder.name, late.name)
    wire.is_blocked = True
    await asyncio.sleep(7)
    reach_only(world, holder)
    await write(world, 8 * LARGE)
    reach_only(world, *world.hosts)
    wire.is_blocked = False
    await asyncio.sleep(8)
    assert await listed(world) == len(KEYS)
    assert live_keys(late) < len(KEYS)
    await until(lambda: not cause(late), 60)
    assert live_keys(late) == len(KEYS)


@pytest.mark.slow
@inside(lambda: serving(replace(PLAIN, limits=replace(SLOW_REPAIR.limits, hints_max=1))))
async def test_a_restarted_node_that_needs_long_for_anti_entropy_is_avoided(world: SimWorld) -> None:
    world.crash(0)
    await write(world, 10 * LARGE)
    world.start(0)
    await asyncio.sleep(10.5)
    assert await listed(world) == len(KEYS)
    assert live_keys(world.hosts[0]) < len(KEYS)
    await until(lambda: not cause(world.hosts[0]), 90)
    assert live_keys(world.hosts[0]) == len(KEYS)


async def budgets_do_not_use_the_sizes_of_a_full_node(world: SimWorld) -> None:
    await fill(world.hosts[0])
    await write(world, LARGE, "cache", [f"c{number}" for number in range(40)], w=1)
    await write(world, LARGE, "sessions", ttl=1, w=1)
    await asyncio.sleep(5)
    assert 0 < live_keys(world.hosts[1], "cache") <= 8
    assert live_keys(world.hosts[1], "sessions") == 0


# -- R185: the bound


async def the_last_writes_of_a_dead_coordinator_spread(world: SimWorld) -> None:
    await asyncio.sleep(3)  # until the first anti-entropy sessions have ended
    reach_only(world, world.hosts[0])
    world.network.wire("n1", "n3").is_blocked = True
    await write(world, "new", w=2)
    world.hosts[0].kill(0, silently=True)
    await asyncio.sleep(9.5)
    reach_only(world, world.hosts[2])
    assert await values(world) == {"new"}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["crash", "partition", "one-way", "held disk", "full disk", "clock"])
@pytest.mark.patches
def test_the_bound_holds_during_a_long_fault(kind: str) -> None:
    assert run_scenario(long_faults.with_long_fault(random.Random(kind), 1, kind)).problem is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", PERMANENT)
@pytest.mark.patches
def test_the_bound_holds_after_a_disk_has_lost_data(kind: str) -> None:
    scenario = long_faults.with_long_fault(random.Random(kind), 1, kind)
    cluster = replace(scenario.cluster, durability="os" if kind == "power loss" else "fsync")
    (fault,) = scenario.faults
    restart = replace(fault, kind="crash", at_ms=fault.at_ms + 1, for_ms=100)  # the cache would hide the damage
    cuts = tuple(replace(fault, at_ms=fault.at_ms + 730 * number, for_ms=100, amount=0) for number in range(12))
    faults = cuts if kind == "power loss" else (fault, restart)  # the node stays down once a cut loses a write
    with patch.object(Nemesis, "__init__", autospec=True, side_effect=Nemesis.__init__) as created:
        assert run_scenario(replace(scenario, cluster=cluster, faults=faults)).problem is None
    assert created.call_args.args[0].damaged == set(fault.nodes)


# -- R186: requests that reach a stalled node


async def a_full_node_serves_from_the_others(world: SimWorld) -> None:
    await write(world, "open", w=3)
    await fill(world.hosts[0])
    await write(world, "paid", consistency="strong")
    reach_only(world, world.hosts[0])
    assert await values(world) == await values(world, consistency="session") == {"paid"}
    await write(world, "shipped", keys=KEYS[:8])
    await write(world, "shipped", keys=KEYS[8:], exactly_once=False)
    assert await values(world, r=3) == {"shipped"}
    async with kvclient.connect(world.addresses) as kv:
        assert (await kv.store("views").add("k", 2)).value == 2


@pytest.mark.slow
@inside(lambda: serving(PLAIN))
async def test_a_strong_read_sees_a_write_that_a_node_with_a_hanging_disk_has_forwarded(world: SimWorld) -> None:
    hanging, _, last = world.owners(b"default\0k")
    hanging.disk.is_stalled = True
    await write(world, "old")
    await until(lambda: hanging.node.peers.health.is_stalled)
    reach_only(world, hanging)
    last.disk.sync_s = 0.05
    async with kvclient.connect(world.addresses) as kv:
        for key in KEYS:
            await kv.put(f"new/{key}", 1)
            assert await kv.get(f"new/{key}", consistency="strong") is not None


@inside(lambda: serving(PLAIN))
async def test_the_last_node_with_space_writes_a_tombstone_into_the_others_reserve(world: SimWorld) -> None:
    await fill(*world.hosts[:2])
    async with kvclient.connect(world.addresses) as kv:
        await kv.delete("absent", consistency="strong")
    await asyncio.sleep(1)
    assert world.hosts[0].node.usage.of("default").tombstones == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("level", ["eventual", "strong"])
@pytest.mark.parametrize("by_prefix", [False, True])
@inside(lambda: serving(PLAIN))
async def test_reads_and_deletes_are_current_when_all_disks_have_filled_in_turn(world, level, by_prefix) -> None:
    await write(world, "old", w=3)
    await fill(world.hosts[0])
    await write(world, "new", consistency=level)
    await fill(*world.hosts)
    await asyncio.sleep(2)
    assert not any(host.node.lifecycle.why_not_ready() for host in world.hosts)
    assert await values(world) == {"new"}
    async with kvclient.connect(world.addresses) as kv:
        await (kv.delete_prefix("k") if by_prefix else kv.delete_many(KEYS))
    await asyncio.sleep(0.1)
    assert await values(world, r=3) == {None}


@pytest.mark.slow
@inside(lambda: serving(WITH_STORES))
async def test_expiry_and_eviction_go_on_when_all_disks_are_full(world: SimWorld) -> None:
    await write(world, LARGE, "sessions", ttl=2, w=3)
    await write(world, LARGE, "cache", KEYS[:6], w=3)
    await fill(*world.hosts)
    async with kvclient.connect(world.addresses) as kv:
        lowered = replace(WITH_STORES.stores["cache"], bytes_max=4 * len(LARGE))
        await apply(kv, replace(WITH_STORES, stores={**WITH_STORES.stores, "cache": lowered}))
    await asyncio.sleep(5)
    assert [(live_keys(host, "sessions"), live_keys(host, "cache") <= 3) for host in world.hosts] == [(0, True)] * 3


# -- R187: membership changes


async def join(world: SimWorld) -> dict[str, object]:
    world.start(3)
    await asyncio.sleep(1)
    async with kvclient.connect(world.addresses) as kv:
        request = m.ChangeMembership(0, "join", "n4", "", 0, b"")
        return (await kv._pool.links["n1"].send_request(request, world.loop.time() + 10)).stats


def with_spare() -> SimWorld:
    world = SimWorld(1, PLAIN, spares=1)
    for index in range(3):
        world.start(index)
    world.run(world.serving())
    return world


async def fill_in_turn(world: SimWorld, value: object) -> None:
    """Fill the three disks so that each node has writes that the other two lack."""
    members = world.hosts[:3]
    for host in members:
        for each in members:
            each.disk.is_full, each.engine.writable = each is not host, each is host
        reach_only(world, host)
        await write(world, value, keys=[host.name + key for key in KEYS], w=1)
    await fill(*members)
    reach_only(world, *world.hosts)


async def full_disks_that_differ_take_a_new_node(world: SimWorld) -> None:
    members = world.hosts[:3]
    await write(world, "old", consistency="strong")
    await fill_in_turn(world, "own")
    assert [live_keys(host) for host in members] == [2 * len(KEYS)] * 3
    assert "refused" not in await join(world)
    await asyncio.sleep(8)
    assert [host.node.view.membership.number for host in world.hosts] == [3] * 4
    assert not any(host.node.background.streaming.leaving for host in world.hosts)
    async with kvclient.connect(world.addresses) as kv:
        keys = [name + key for name in ("", "n1", "n2", "n3") for key in KEYS]
        assert None not in (await kv.get_many(keys, r=3, raise_errors=True)).values()


@inside(with_spare)
async def test_a_join_says_so_if_even_the_reserve_is_used_up(world: SimWorld) -> None:
    await fill(*world.hosts[:3])
    for host in world.hosts[:3]:
        host.engine.has_reserve = False
    assert "too full" in (await join(world))["refused"]


@pytest.mark.slow
@inside(with_spare)
async def test_a_join_that_waits_for_full_disks_says_so_and_completes_once_they_have_space(world: SimWorld) -> None:
    members = world.hosts[:3]
    await fill_in_turn(world, LARGE)
    for host in members:
        host.node.acceptor.disk.backlog_bytes_max = len(LARGE)
    assert "refused" not in await join(world)
    await asyncio.sleep(5)
    async with kvclient.connect(world.addresses) as kv:
        request = m.ChangeMembership(0, "", "", "", m.CHANGE_DRY_RUN, b"")
        ring = (await kv._pool.links["n1"].send_request(request, world.loop.time() + 10)).stats
    assert "free some space there" in str(ring["waits_for"])
    for host in members:
        host.disk.is_full, host.engine.writable = False, True
    await asyncio.sleep(15)
    assert [(host.node.view.membership.number, host.node.peers.health.degraded) for host in world.hosts] == [
        (3, "")
    ] * 4
    assert await listed(world) == 3 * len(KEYS)


CASES = [
    (clients_avoid_a_full_node, lambda: serving(PLAIN), behind.full_disk_counts_as_healthy),
    (budgets_do_not_use_the_sizes_of_a_full_node, lambda: serving(WITH_STORES), behind.full_disk_counts_as_healthy),
    (a_node_that_kept_its_quorum_learns_of_its_backlog, lambda: serving(SLOW_REPAIR), behind.hints_are_never_overdue),
    (the_last_writes_of_a_dead_coordinator_spread, lambda: serving(PLAIN), behind.survivors_do_not_compare),
    (a_full_node_serves_from_the_others, lambda: serving(WITH_STORES), behind.stalled_node_uses_its_copy),
    (full_disks_that_differ_take_a_new_node, with_spare, behind.full_disk_takes_no_stream),
]
cases = pytest.mark.parametrize(("scenario", "make", "mutant"), CASES, ids=[case[0].__name__ for case in CASES])


@pytest.mark.sampled(1)
@cases
def test_the_scenario_passes(scenario, make, mutant) -> None:
    run(world := make(), scenario(world))


@cases
@pytest.mark.slow
@pytest.mark.patches
def test_the_scenario_fails_with_its_mutant(scenario, make, mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        run(world := make(), scenario(world))
