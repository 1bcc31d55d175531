"""Tests of the simulated disk: write completion, crash behaviour and injected faults."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from random import Random
from typing import Any

import pytest
from simulation.small import inside, run

from kvclient.wire.values import Ballot
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState
from kvnode.server.storage.errors import DamagedRow
from kvnode.testing.simulation.disks import SimDisk, SimEngine
from kvnode.testing.simulation.loop import SimLoop

A, B = b"\0\0s\0a", b"\0\0s\0b"


def make_key_state(number: int) -> KeyState:
    return EMPTY_KEY_STATE._replace(promised=Ballot(number.to_bytes(28, "big")))


class Bench:
    """A simulated disk with a storage engine and an event loop."""

    def __init__(self, seed: int = 0) -> None:
        self.loop = SimLoop(Random(seed))  # type: ignore[abstract]  # the methods that it does not implement raise
        self.disk = SimDisk(0, Random(seed))
        self.process = self.loop.new_process("node", Random(seed))
        self.engine = SimEngine(self.loop, self.process, self.disk, pytest.fail)
        self.done: list[str] = []
        self.close = self.loop.dispose

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        self.loop.run(self.process, main)

    def put(self, key: bytes, number: int, *, sync: bool = True) -> None:
        self.engine.put(
            key, make_key_state(number), sync=sync, callback=lambda: self.done.append(f"{key[-1:].decode()}{number}")
        )


@inside(Bench)
async def test_sync_takes_time_and_groups_complete_in_order(bench: Bench) -> None:
    bench.disk.sync_s = 1.0
    began_s = bench.loop.time()
    bench.put(A, 1)
    await asyncio.sleep(0.1)
    bench.put(A, 2)
    bench.put(B, 2)
    assert bench.done == []
    while len(bench.done) < 3:
        await asyncio.sleep(0.01)
    assert bench.loop.time() > began_s + 1.0
    assert bench.done == ["a1", "a2", "b2"]
    assert bench.engine.syncs == 2


@inside(Bench)
async def test_row_is_readable_before_its_callback_runs(bench: Bench) -> None:
    bench.put(A, 1)
    while bench.engine.load(A) is None:
        await asyncio.sleep(0.00001)
    assert bench.done == []
    await asyncio.sleep(1)
    assert bench.done == ["a1"]


@inside(Bench)
async def test_stalled_disk_completes_nothing_until_released(bench: Bench) -> None:
    bench.disk.is_stalled = True
    bench.put(A, 1)
    await asyncio.sleep(10)
    for _ in range(3):
        bench.disk.is_stalled = False
        bench.disk.is_stalled = True
    await asyncio.sleep(10)
    assert bench.done == []
    bench.disk.is_stalled = False
    await asyncio.sleep(1)
    assert bench.done == ["a1"]


@pytest.mark.parametrize(("kept", "last"), [(0, 1), (1, 2), (2, 3), (3, 4), (None, 4)])
@inside(Bench)
async def test_power_failure_keeps_a_prefix_of_unsynced_groups_and_kill_keeps_all(
    bench: Bench, kept: int | None, last: int
) -> None:
    for number in (1, 2, 3, 4):
        bench.put(A, number, sync=number == 1)
        bench.put(B, number, sync=False)
        await asyncio.sleep(1)
    assert bench.engine.crash_disk(kept) == (last < 4)
    assert bench.engine.load(A) == bench.engine.load(B) == make_key_state(last)


def test_sync_interrupted_by_power_failure_is_atomic_and_unacknowledged() -> None:
    async def main(bench: Bench) -> None:
        bench.disk.sync_s = 1.0
        bench.put(A, 1)
        bench.put(B, 1)
        await asyncio.sleep(0.1)
        bench.engine.crash_disk(0)
        await asyncio.sleep(10)
        assert bench.done == []
        assert bench.engine.load(A) == bench.engine.load(B)
        outcomes.add(bench.engine.load(A))

    outcomes: set[KeyState | None] = set()
    for bench in map(Bench, range(20)):
        run(bench, main(bench))
    assert outcomes == {None, make_key_state(1)}


def test_power_failure_loses_a_stalled_sync() -> None:
    async def main(bench: Bench) -> None:
        bench.disk.is_stalled = True
        bench.put(A, 1)
        await asyncio.sleep(0.1)
        bench.engine.crash_disk(0)
        assert bench.engine.load(A) is None

    for bench in map(Bench, range(20)):
        run(bench, main(bench))


@inside(Bench)
async def test_listeners_receive_written_and_durable_rows_but_no_metadata(bench: Bench) -> None:
    written: list[int] = []
    durable: list[int] = []
    bench.disk.on_written = lambda _, key, key_state: written.append(key_state.promised[-1])
    bench.disk.on_durable = lambda _, key, key_state: durable.append(key_state.promised[-1])
    bench.engine.put_meta("m", b"1", sync=True, callback=None)
    for number, sync in ((1, False), (2, False), (3, True), (4, False), (5, False)):
        bench.put(A, number, sync=sync)
        await asyncio.sleep(1)
    assert written == [1, 2, 3, 4, 5]
    assert durable == [1, 2, 3]
    bench.engine.crash_disk(1)
    assert durable == [1, 2, 3, 4]


@inside(Bench)
async def test_misdirected_write_is_detected_on_read(bench: Bench) -> None:
    bench.put(A, 1)
    bench.put(B, 2)
    await asyncio.sleep(1)
    bench.disk.misdirect(A, B)
    with pytest.raises(DamagedRow):
        bench.engine.load(B)
