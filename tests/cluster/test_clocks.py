"""Real nodes whose clocks jump at run time (KVNODE_FAULTS) and are then corrected."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import kvclient
from kvclient.errors import KvError
from kvnode.server.process.process import FAULTS_VARIABLE
from kvnode.util import files

pytestmark = pytest.mark.slow


class Clocks:
    """A cluster whose clock offsets can be set before and after it starts."""

    def __init__(self, faults: Path) -> None:
        self.cluster: Any = None
        self._faults = faults

    def set(self, node: str, offset_ms: int) -> None:
        faults = json.dumps({"clock_offset_ms": offset_ms})
        files.replace(self._faults / f"{node}.json", faults.encode())

    async def restart(self, *nodes: str) -> None:
        """Kill all the given nodes, then restart them."""
        for what in ("kill", "restart"):
            for node in nodes:
                await asyncio.to_thread(self.cluster.control, what, node)


@pytest.fixture
def clocks(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    new_cluster: Callable[..., Any],
    request: pytest.FixtureRequest,
) -> Iterator[Clocks]:
    """A cluster whose clocks start out correct, or ahead by the fixture's parameter in milliseconds."""
    faults = tmp_path / "faults"
    faults.mkdir()
    monkeypatch.setenv(FAULTS_VARIABLE, str(faults))
    clocks = Clocks(faults)
    for node in ("n1", "n2", "n3"):
        clocks.set(node, getattr(request, "param", 0))
    with new_cluster("clocks") as clocks.cluster:
        yield clocks


async def put_for(kv: kvclient.Kv, seconds: float, more_than: int = 0) -> tuple[int, int]:
    """Run strong puts for `seconds`, and return the numbers of successes and failures.

    On a slow machine the puts continue until `more_than` have succeeded. The first failure ends that extra time.
    """
    done = failed = 0
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    while loop.time() < until or done <= more_than:
        try:
            await kv.put(f"k{(done + failed) % 50}", done, consistency="strong", timeout=2)
            done += 1
        except KvError:
            failed += 1
            if loop.time() >= until:
                break
        await asyncio.sleep(0.005)
    return done, failed


async def put_both(kv: kvclient.Kv, value: str) -> None:
    """Run one strong and one eventual put, retrying until both succeed or 30 seconds pass."""
    async with asyncio.timeout(30):
        for consistency in ("strong", "eventual"):
            while True:
                try:
                    await kv.put(consistency, value, consistency=consistency, timeout=2)  # type: ignore[arg-type]
                    break
                except KvError:
                    await asyncio.sleep(0.1)


@pytest.mark.parametrize("clocks", [7_200_000], indirect=True)
async def test_writes_succeed_after_clocks_are_corrected_and_after_restarts(clocks: Clocks) -> None:
    """R4: values written while the clocks were ahead can also be overwritten."""
    async with kvclient.connect(clocks.cluster.addresses) as kv:
        await put_both(kv, "ahead")
        for node in ("n1", "n2", "n3"):
            clocks.set(node, 0)
        await put_both(kv, "set right")
        await clocks.restart("n1", "n2", "n3")
        await put_both(kv, "restarted")
        assert [item.value for key in ("strong", "eventual") if (item := await kv.get(key))] == ["restarted"] * 2


async def test_strong_writes_continue_with_one_clock_minutes_ahead_and_after_restart(clocks: Clocks) -> None:
    """R4: at most the requests to the affected node are rejected, and only briefly."""
    async with kvclient.connect(clocks.cluster.addresses) as kv:
        clocks.set("n2", 300_000)
        assert (await put_for(kv, 2, more_than=20))[0] > 20
        clocks.set("n2", 0)
        assert (await put_for(kv, 1, more_than=10))[0] > 10
        await clocks.restart("n2")
        assert (await put_for(kv, 1, more_than=10))[0] > 10


async def test_strong_writes_continue_after_two_clocks_jump_ahead_in_sequence(clocks: Clocks) -> None:
    """Each node continues from its time before the jump, so it issues no promises or timestamps in the future."""
    async with kvclient.connect(clocks.cluster.addresses) as kv:
        for node, ahead_ms in (("n2", 300_000), ("n3", 240_000)):
            await put_for(kv, 1)
            clocks.set(node, ahead_ms)
            await put_for(kv, 2)
            clocks.set(node, 0)
            await put_for(kv, 1)
            await clocks.restart(node)
        done, failed = await put_for(kv, 6)
        assert done > failed
