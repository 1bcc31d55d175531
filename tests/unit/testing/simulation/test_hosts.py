"""Tests of how a simulated node reacts to disk and clock faults on its host."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from simulation.small import VOLATILE, inside, put, read, run, serving
from support.world import Call

import kvclient
from kvnode.server import messages as m
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.row_codec import meta_key
from kvnode.testing.simulation.loop import SimUnhandledError
from kvnode.testing.simulation.world import SimWorld


@pytest.mark.slow
@inside(serving)
async def test_quorum_with_skewed_clock_accepts_strong_writes_before_and_after_correction(
    world: SimWorld,
) -> None:
    """R4, R5: otherwise promises made under the skewed clock would block writes until real time caught up."""
    await put(world, "k", 0)
    await asyncio.sleep(2)
    world.crash(2)
    for offset_ms in (3_600_000, 0):
        world.crash(0)
        world.start(0, offset_ms=offset_ms)
        await world.serving(0)
        for key in range(10):
            await put(world, str(key), offset_ms)


@inside(serving)
async def test_failed_disk_write_stops_the_node_without_data_loss(world: SimWorld) -> None:
    """R45."""
    world.hosts[0].disk.fails = True
    await put(world, "k", "v")
    await asyncio.sleep(1)
    assert isinstance(world.hosts[0].death, StorageError)
    assert not world.hosts[0].is_up
    world.start(0)
    await world.serving()
    assert await read(world, "k") == "v"


def test_crash_does_not_hide_an_earlier_task_exception() -> None:
    world = serving()

    async def die() -> None:
        raise TypeError("a bug in the background")

    async def main() -> None:
        process = world.hosts[0].process
        assert process is not None
        world.loop.start_task(process, die())
        await asyncio.sleep(1)
        world.crash(0)

    with pytest.raises(SimUnhandledError, match="a bug in the background"):
        run(world, main())


@inside(serving)
async def test_flipped_bit_prevents_a_node_from_starting(world: SimWorld) -> None:
    """R46, R47."""
    world.crash(0)
    disk = world.hosts[0].disk
    disk.flip_bit(meta_key("binding/n2"))
    world.start(0)
    await world.serving()
    assert isinstance(world.hosts[0].death, DamagedRow)
    assert not world.hosts[0].is_up


@inside(serving)
async def test_unreadable_row_stops_the_node(world: SimWorld) -> None:
    await put(world, "k", "v")
    world.crash(0)
    world.start(0)
    world.hosts[0].disk.is_unreadable = True
    assert await read(world, "k") == "v"
    await asyncio.sleep(1)
    assert "cannot be read" in str(world.hosts[0].death)


@inside(serving)
async def test_stale_copy_of_a_data_directory_is_rejected(world: SimWorld) -> None:
    """R1, R44."""
    backup = world.hosts[0].backup()
    world.crash(0)
    world.start(0)
    await world.serving(0)
    await put(world, "k", "v")
    world.crash(0)
    world.hosts[0].restore(backup)
    world.start(0)
    await asyncio.sleep(5)
    assert not world.hosts[0].is_up
    assert "copy or an old backup" in str(world.hosts[0].death)


@pytest.mark.slow
@inside(serving)
async def test_copy_of_an_unchanged_data_directory_may_be_restored(world: SimWorld) -> None:
    """The copy is accepted because it is missing no writes."""
    await put(world, "k", "v")
    await asyncio.sleep(3)
    backup = world.hosts[0].backup()
    await asyncio.sleep(60)
    world.crash(0)
    world.hosts[0].restore(backup)
    world.start(0)
    await world.serving(0)
    assert world.hosts[0].is_serving
    assert await read(world, "k") == "v"


@inside(serving)
async def test_restarted_node_votes_and_serves_only_after_peers_could_reject_it(world: SimWorld) -> None:
    """R1: the wait is bounded, because a peer may never reply."""
    world.crash(0)
    world.network.wire("n1", "n3").is_blocked = True
    began_ms = world.now_ms
    world.start(0)
    await asyncio.sleep(0.5)
    host = world.hosts[0]
    assert not host.is_serving
    assert host.node.dialer.links[1] is not None
    key = host.node.view.of(b"default\0k").prefix + b"default\0k"
    early, late = Call(7, index=1), Call(8, index=1)
    host.node.on_batch(early, [m.Read(7, 1, key, m.READ_STATE)])
    assert (early.reply.number, early.reply.code) == (7, "not-connected")
    await world.serving(0)
    assert 900 < world.now_ms - began_ms < 1500
    host.node.on_batch(late, [m.Read(8, 1, key, m.READ_STATE)])
    assert late.kind is m.Promise


def test_corruption_that_was_not_injected_fails_the_run() -> None:
    world = serving()

    async def main() -> None:
        world.crash(0)
        disk = world.hosts[0].disk
        disk.rows[meta_key("binding/n2")] = b"not a row"
        world.start(0)
        await asyncio.sleep(1)

    with pytest.raises(SimUnhandledError, match="DamagedRow"):
        run(world, main())


@inside(partial(serving, VOLATILE))
async def test_graceful_shutdown_leaves_nothing_unsynced(world: SimWorld) -> None:
    """`Engine.close` syncs the disk."""
    disk = world.hosts[0].disk
    while not disk.unsynced:  # a write may reach only two of the three nodes, and disks sync periodically
        await put(world, "k", "v")
    await world.stop(0)
    assert not disk.unsynced


@inside(serving)
async def test_full_disk_rejects_writes_until_space_is_freed(world: SimWorld) -> None:
    await put(world, "k", 1)
    for host in world.hosts:
        host.disk.is_full = True
    with pytest.raises(kvclient.KvError):  # noqa: PT012
        for value in range(10):  # a node notices the full disk when it writes its next group
            await put(world, "k", value)
    assert await read(world, "k") is not None
    for host in world.hosts:
        host.disk.is_full = False
    await put(world, "k", "last")


@inside(partial(serving, VOLATILE))
async def test_power_failure_with_os_durability_requires_accept_data_loss(world: SimWorld) -> None:
    """R48."""
    async with kvclient.connect(world.addresses) as kv:
        while not world.hosts[0].disk.unsynced:
            await kv.put("k", "v", consistency="strong")
    world.crash(0, keep_unsynced=0)
    with pytest.raises(StorageError, match="may have lost acknowledged writes"):
        world.start(0)
    world.start(0, accept_data_loss=True)
    await world.serving()
    assert world.hosts[0].is_serving


@inside(serving)
async def test_wall_clock_can_jump_drift_and_freeze_but_monotonic_clock_never_goes_back(world: SimWorld) -> None:
    """R2-R5."""
    right, wrong = world.hosts[0].clock, world.hosts[1].clock
    wrong.offset_ms = -5000
    assert right.wall_ms() - wrong.wall_ms() == 5000
    wrong.rate = 0.5
    before_ms, before_s = wrong.wall_ms(), wrong.monotonic_s()
    await asyncio.sleep(10)
    assert wrong.wall_ms() - before_ms == pytest.approx(5000, abs=2)
    assert wrong.monotonic_s() - before_s == pytest.approx(5, abs=0.001)
    wrong.is_frozen = True
    before_ms, before_s = wrong.wall_ms(), wrong.monotonic_s()
    await asyncio.sleep(10)
    assert wrong.wall_ms() == before_ms
    assert wrong.monotonic_s() > before_s
    wrong.correct()
    assert abs(right.wall_ms() - wrong.wall_ms()) <= 1
