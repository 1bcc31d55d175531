"""A sick node is detected, named and avoided (R101, R102), and a large value does not block a slow link (R103)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from simulation.small import inside, serving

import kvclient
from kvclient.wire.status import NO_QUORUM, SLOW_DISK, SLOW_LOOP, SLOW_NETWORK
from kvnode.config import local
from kvnode.server import messages as m
from kvnode.testing.simulation.transport import Wire
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import degraded
from scripts.harness.simulator.patching import Patcher


def wires(world: SimWorld, name: str) -> list[Wire]:
    """Return the wires from a node to the other nodes."""
    return [world.network.wire(name, host.name) for host in world.hosts if host.name != name]


def cut_off(world: SimWorld, name: str) -> None:
    for wire in wires(world, name):
        wire.is_blocked = world.network.wire(wire.target, name).is_blocked = True


def causes(world: SimWorld) -> list[str]:
    return [host.node.peers.health.degraded for host in world.hosts]


async def write_for(kv: kvclient.Kv, seconds: float, each_time: Callable[[], object] = lambda: None) -> None:
    async with asyncio.TaskGroup() as group:
        for number in range(round(seconds / 0.1)):
            each_time()
            group.create_task(kv.put(f"k{number}", 1, consistency="strong"))
            await asyncio.sleep(0.1)


async def primary_of(kv: kvclient.Kv, key: str) -> str:
    return str((await kv.explain(key))["preference"][0])


@pytest.mark.parametrize("cause", [SLOW_DISK, SLOW_LOOP, SLOW_NETWORK])
@inside(serving)
async def test_a_slow_node_is_named_avoided_and_not_ready_until_it_recovers(world: SimWorld, cause: str) -> None:
    async def work(kv: kvclient.Kv) -> None:
        sick, loop = world.hosts[2], asyncio.get_running_loop()
        await write_for(kv, 0.5)
        if cause == SLOW_DISK:
            sick.disk.is_stalled = True
        for wire in wires(world, "n3") if cause == SLOW_NETWORK else ():
            wire.latency_s += 0.1
        for number in range(7 if cause == SLOW_LOOP else 0):
            world.loop.call_at(loop.time() + 0.3 * number, world.pause, 2)
            world.loop.call_at(loop.time() + 0.3 * number + 0.27, world.resume, 2)
        await write_for(kv, 1.9)
        assert causes(world) == ["", "", cause]
        assert [host.node.peers.health_table.order((2, 1, 0)) for host in world.hosts] == [(1, 0, 2)] * 3
        assert [bool(host.node.lifecycle.why_not_ready()) for host in world.hosts] == [False, False, True]
        health = await kv.health()
        assert (health.ok, health.degraded) == (True, {"n3": cause})
        sick.disk.is_stalled = False
        for wire in wires(world, "n3"):
            wire.latency_s = 0.0005
        await asyncio.sleep(1.0)
        assert causes(world) == ["", "", cause]
        await asyncio.sleep(4.0)
        assert [
            (host.node.peers.health_table.avoided, host.node.lifecycle.why_not_ready()) for host in world.hosts
        ] == [(0, "")] * 3

    await world.run_client("c", work)


@pytest.mark.slow
@inside(serving)
async def test_a_slow_disk_is_probed_so_that_it_does_not_seem_to_recover_while_idle(world: SimWorld) -> None:
    world.hosts[2].disk.sync_s = 0.4
    await world.run_client("c", lambda kv: write_for(kv, 2.0))
    await asyncio.sleep(8.0)
    assert causes(world) == ["", "", SLOW_DISK]


@pytest.mark.slow
@inside(serving)
async def test_all_nodes_stay_in_service_if_most_are_slow(world: SimWorld) -> None:
    seen = set()
    for host in world.hosts[1:]:
        host.disk.sync_s = 0.4
    await world.run_client("c", lambda kv: write_for(kv, 3.0, lambda: seen.update(causes(world))))
    assert seen == {""}


async def check_writes_on_slow_disks(world: SimWorld, sync_s: float, timeout_s: float) -> None:
    """Write while most disks take `sync_s` for a sync. Hedges make several coordinators compete for each key."""

    async def work(kv: kvclient.Kv) -> None:
        puts = []
        for number in range(40):
            puts.append(asyncio.create_task(kv.put(f"k{number}", 1, consistency="strong", timeout=timeout_s)))
            await asyncio.sleep(0.1)
        results = await asyncio.gather(*puts, return_exceptions=True)
        assert [result for result in results if not isinstance(result, kvclient.Item)] == []

    for host in world.hosts[1:]:
        host.disk.sync_s = sync_s
    await world.run_client("c", work)


SLOW_DISKS = [(0.4, 6.5, degraded.backoff_ignores_slow_rounds), (1.2, 30.0, degraded.retry_has_the_same_timeout)]


@pytest.mark.slow
@pytest.mark.parametrize(("sync_s", "timeout_s"), [case[:2] for case in SLOW_DISKS])
@inside(serving)
async def test_rounds_finish_on_slow_disks(world: SimWorld, sync_s: float, timeout_s: float) -> None:
    """R18."""
    await check_writes_on_slow_disks(world, sync_s, timeout_s)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(("sync_s", "timeout_s", "mutant"), SLOW_DISKS)
@inside(serving)
async def test_slow_disks_catch_their_mutants(
    world: SimWorld, sync_s: float, timeout_s: float, mutant: Callable[[Patcher], None]
) -> None:
    with Patcher() as patch:
        mutant(patch)
        with pytest.raises(AssertionError, match="OutcomeUnknown"):
            await check_writes_on_slow_disks(world, sync_s, timeout_s)


@inside(serving)
async def test_the_peers_name_a_node_that_is_too_stalled_to_answer(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        await asyncio.sleep(0.1)
        world.pause(2)
        await asyncio.sleep(2.5)
        assert (await kv.health()).degraded == {"n3": "unresponsive"}

    await world.run_client("c", work)


@inside(serving)
async def test_a_watch_moves_off_a_node_that_is_cut_off_and_frees_its_place(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        def watchers() -> tuple[int, int]:
            """Return the number of watches on the key's primary, and on all nodes."""
            return primary.reads.watches.count, sum(host.node.reads.watches.count for host in world.hosts)

        key = "k"
        primary = world.host(name := await primary_of(kv, key)).node
        changes = kv.watch(key)
        assert await anext(changes) is None
        change = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(0.1)
        assert watchers() == (1, 1)
        cut_off(world, name)
        await asyncio.sleep(3.5)
        assert (primary.peers.health.degraded, causes(world).count("")) == (NO_QUORUM, 2)
        assert watchers() == (0, 1)
        written = await kv.put(key, 1, consistency="strong")
        assert await asyncio.wait_for(change, 0.1) == written
        change = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(0.1)
        change.cancel()
        await asyncio.sleep(0.1)
        assert watchers() == (0, 0)

    await world.run_client("c", work)


def serving_in_fifo_order() -> SimWorld:
    world = serving()
    world.loop.fifo = True
    return world


@inside(serving_in_fifo_order)
async def test_watches_move_in_the_order_in_which_they_began(world: SimWorld) -> None:
    """An order that depended on memory addresses would give different runs for one seed."""

    async def work(kv: kvclient.Kv) -> None:
        name, watches = await primary_of(kv, "k"), [kv.watch("k") for _ in range(20)]
        for watch in watches:
            await anext(watch)
        changes = [asyncio.ensure_future(anext(watch)) for watch in watches]
        await asyncio.sleep(0.1)
        polls = kv._pool.links[name].requests.pending
        began, moved = list(polls), []
        for number, poll in polls.items():
            poll.future.add_done_callback(lambda _, number=number: moved.append(number))
        cut_off(world, name)
        await asyncio.sleep(3.5)
        assert len(began) == len(watches)
        assert moved == began
        for change in changes:
            change.cancel()

    await world.run_client("c", work)


@inside(serving)
async def test_a_lock_waiter_moves_off_a_node_that_is_cut_off(world: SimWorld) -> None:
    loop, times_s = world.loop, {}

    async def hold(kv: kvclient.Kv) -> None:
        async with kv.lock("k", ttl=60):
            name = await primary_of(kv, "k")
            await asyncio.sleep(0.5)
            assert world.host(name).node.reads.watches.count == 1
            cut_off(world, name)
            await asyncio.sleep(3.5)
            times_s["released"] = loop.time()

    async def wait(kv: kvclient.Kv) -> None:
        await asyncio.sleep(0.2)
        async with kv.lock("k", ttl=60):
            times_s["acquired"] = loop.time()

    await asyncio.gather(world.run_client("holder", hold), world.run_client("waiter", wait))
    assert 0 < times_s["acquired"] - times_s["released"] < 0.1


async def check_large_value_on_slow_link(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        key, name, loop = "k", await primary_of(kv, "k"), asyncio.get_running_loop()
        others = [other for other in "mnopqrstuvwx" if await primary_of(kv, other) == name]
        for wire in wires(world, name):
            wire.bytes_per_s = 1 << 20
        began_s = loop.time()
        large = asyncio.create_task(kv.put(key, bytes(4 << 20), consistency="strong", timeout=20))
        while not large.done():
            await kv.put(others[0], 1, consistency="strong", timeout=0.8)
            await asyncio.wait([large], timeout=0.2)
        await large
        assert 4.0 <= loop.time() - began_s < 5.0
        assert [host.node.strong.stats()["retried"] for host in world.hosts] == [0, 0, 0]
        assert [host.node.health.stats()["times_degraded"] for host in world.hosts] == [0, 0, 0]

    await world.run_client("c", work)


@pytest.mark.slow
@inside(serving)
async def test_a_large_value_crosses_a_slow_link_once_while_small_writes_pass_it(world: SimWorld) -> None:
    await check_large_value_on_slow_link(world)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("mutant", [degraded.large_message_blocks_its_link, degraded.round_is_retried_during_transfer])
@inside(serving)
async def test_the_slow_link_catches_its_mutants(world: SimWorld, mutant: Callable[[Patcher], None]) -> None:
    with Patcher() as patch:
        mutant(patch)
        with pytest.raises((AssertionError, kvclient.OutcomeUnknown)):
            await check_large_value_on_slow_link(world)


async def keys_of(kv: kvclient.Kv, name: str) -> list[str]:
    """Return some keys whose primary is the node `name`."""
    return [key for key in map(str, range(30)) if await primary_of(kv, key) == name]


def times_degraded(world: SimWorld) -> list[int]:
    return [host.node.health.stats()["times_degraded"] for host in world.hosts]


async def check_slow_node_under_large_writes(world: SimWorld) -> None:
    async def work(kv: kvclient.Kv) -> None:
        key = (await keys_of(kv, "n1"))[0]
        await kv.put(key, bytes(600_000), w=3)
        for wire in wires(world, "n3"):
            wire.latency_s = world.network.wire(wire.target, "n3").latency_s = 0.4
        for number in range(20):
            await kv.put(key, bytes(600_000))
            await asyncio.sleep(0.5)
            assert number < 13 or causes(world) == ["", "", SLOW_NETWORK], "the slow node is not degraded"
        for wire in wires(world, "n3"):
            wire.latency_s = world.network.wire(wire.target, "n3").latency_s = 0.0005
        await asyncio.sleep(6.0)
        assert (causes(world), times_degraded(world)) == (["", "", ""], [0, 0, 1])

    await world.run_client("c", work)


@pytest.mark.slow
@inside(serving)
async def test_a_slow_node_that_keeps_receiving_large_values_is_degraded_within_the_bound(world: SimWorld) -> None:
    """R101, R185."""
    await check_slow_node_under_large_writes(world)


async def check_saturated_links(world: SimWorld, coordinators: int = 1) -> None:
    async def write(kv: kvclient.Kv, key: str) -> None:
        for _ in range(4):
            await kv.put(key, bytes(1 << 20), w=3, timeout=20)

    async def work(kv: kvclient.Kv) -> None:
        keys = [(await keys_of(kv, host.name))[0] for host in world.hosts[:coordinators]]
        for host in world.hosts:
            for wire in wires(world, host.name):
                wire.bytes_per_s = 1 << 19
        await asyncio.gather(*[write(kv, key) for key in keys])
        await asyncio.sleep(2.0)
        assert times_degraded(world) == [0, 0, 0], "a healthy node was degraded"

    await world.run_client("c", work)


@pytest.mark.slow
@pytest.mark.parametrize("coordinators", [1, 2, 3])
@inside(lambda: serving(local(3)))
async def test_large_values_that_saturate_equal_links_degrade_no_node(world: SimWorld, coordinators: int) -> None:
    """R101."""
    await check_saturated_links(world, coordinators)


@pytest.mark.slow
@inside(serving)
async def test_large_replies_to_its_own_requests_do_not_degrade_a_node(world: SimWorld) -> None:
    await world.run_client("c", lambda kv: kv.put("k", bytes(4 << 20), consistency="strong", w=3))
    await asyncio.sleep(2.0)
    for name in ("n2", "n3"):
        world.network.wire(name, "n1").bytes_per_s = 1 << 19
    peers, key = world.hosts[0].node.peers, b"default\0k"
    peers.send((1, 2), m.Read(1 << 30, peers.view.epoch, peers.view.of(key).prefix + key, m.READ_STATE))
    await asyncio.sleep(7.5)
    assert peers.health.causes[SLOW_NETWORK].is_outlier
    assert times_degraded(world) == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("check", "mutant"),
    [
        (check_slow_node_under_large_writes, degraded.transfers_are_always_exempt),
        (check_saturated_links, degraded.transfers_are_never_exempt),
    ],
)
@inside(serving)
async def test_large_values_catch_the_mutants_of_the_exemption(world: SimWorld, check, mutant) -> None:
    with Patcher() as patch:
        mutant(patch)
        with pytest.raises(AssertionError, match="degraded"):
            await check(world)
