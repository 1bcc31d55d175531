"""A burst of calls on large sets is applied whole, and in steps of bounded work (R221)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from kvnode.core.model import crdt
from kvnode.core.paxos.key_state import _COPY_SPEEDUP, WorkingState
from scripts.harness.simulator.mutants import large_rows

pytestmark = [pytest.mark.slow, pytest.mark.patches]

simulate = Simulator(replace(local(3), partitions=1))
ELEMENTS = [letter * 15_000 for letter in "abcd"]
CALLS = 100
STEP = crdt.STEP_BYTES_MAX // 60_000 + 1


def count_per_iteration(monkeypatch, owner, name):
    """Return a list that gets the number of calls of a function in each event-loop iteration that has any."""
    function, counts = getattr(owner, name), [0]

    def counted(*arguments, **options):
        if arguments[0] == b"":  # a missing key costs nothing
            return function(*arguments, **options)
        if not counts[-1]:
            asyncio.get_running_loop().call_soon(counts.append, 0)
        counts[-1] += 1
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return counts


@pytest.mark.parametrize(
    ("level", "keys", "steps"), [("eventual", 1, 2), ("quorum", 1, 2), ("strong", 1, 1), ("strong", CALLS, 4)]
)
def test_adds_run_in_bounded_steps(level, keys, steps, monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency=level) as kv:
            sets = kv.store("sets")
            for key in range(keys):
                await sets.put(str(key), ELEMENTS)
            counts = count_per_iteration(monkeypatch, crdt, "_edit_set")
            await asyncio.gather(*(sets.add(str(number % keys), str(number)) for number in range(CALLS)))
            assert 0 < max(counts) <= steps * STEP
            assert len((await sets.get("0")).value) == len(ELEMENTS) + CALLS // keys

    simulate(scenario, seeds=1)


def test_a_round_without_a_bound_is_caught(monkeypatch):
    large_rows.round_runs_any_amount_of_work(monkeypatch)
    with pytest.raises(AssertionError):
        test_adds_run_in_bounded_steps("strong", 1, 1, monkeypatch)


def test_quorum_reads_of_equal_replicas_share_one_round_trip():
    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency="quorum") as kv:
            await kv.store("sets").put("k", ELEMENTS, w=3)
            sim.faults.slow(*sim.nodes, delay=0.05)
            items = await asyncio.gather(*(kv.store("sets").get("k", timeout=0.8) for _ in range(CALLS)))
            assert all(item.value == ELEMENTS for item in items)

    simulate(scenario, seeds=1)


@pytest.mark.parametrize("level", ["eventual", "strong"])
def test_a_single_replica_also_works_in_bounded_steps(level, monkeypatch):
    """Its rounds need no message, and those that change nothing need no disk either."""

    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency=level) as kv:
            await kv.store("sets").put("k", ELEMENTS)
            counts = count_per_iteration(monkeypatch, crdt, "_edit_set")
            await asyncio.gather(*(kv.store("sets").remove("k", "absent") for _ in range(CALLS)))
            assert 0 < max(counts) <= 2 * STEP

    Simulator(replace(local(1), partitions=1))(scenario, seeds=1)


def test_touches_of_a_large_value_run_in_bounded_steps(monkeypatch):
    value_bytes = 4 << 20
    touch_work_bytes = value_bytes // _COPY_SPEEDUP

    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency="strong") as kv:
            await kv.put("k", bytes(value_bytes))
            counts = count_per_iteration(monkeypatch, WorkingState, "set_as_successor")
            await asyncio.gather(*(kv.touch("k", 60) for _ in range(30)))
            assert max(counts) == crdt.STEP_BYTES_MAX // touch_work_bytes

    simulate(scenario, seeds=1)


@pytest.mark.parametrize("others", [0, 1])
def test_transactions_on_one_large_set_run_in_bounded_steps(others, monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency="strong") as kv:
            sets = kv.store("sets")
            await sets.put("a", ELEMENTS)
            counts = count_per_iteration(monkeypatch, crdt, "_edit_set")
            changes = [
                {"a": kvclient.Put(ELEMENTS)} | dict.fromkeys([f"b{number}"] * others, kvclient.Delete())
                for number in range(CALLS)
            ]
            await asyncio.gather(*map(sets.transact, changes))
            assert 0 < max(counts) <= 2 * STEP

    simulate(scenario, seeds=1)


@pytest.mark.patches
def test_unbounded_commits_are_caught(monkeypatch):
    large_rows.commits_of_transactions_are_unbounded(monkeypatch)
    with pytest.raises(AssertionError):
        test_transactions_on_one_large_set_run_in_bounded_steps(1, monkeypatch)
