"""The CRDT workload expects a strong read to include an eventual operation only if their quorums intersect."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from simulation.small import CONFIG, run, serving

import kvclient
from kvnode.config import StoreConfig
from scripts.harness.simulator.crdt_check import CrdtWorkload
from scripts.harness.simulator.scenario import Action, Cluster


@pytest.mark.parametrize(
    ("q1", "q2", "w", "is_checked"),
    [(2, 2, 1, False), (2, 2, 2, True), (3, 3, 1, False), (2, 3, 2, False), (3, 3, 3, True), (3, 1, 1, False)],
)
def test_a_strong_read_is_checked_only_if_it_must_ask_a_replica_that_has_the_operation(q1, q2, w, is_checked):
    """R20: a fast read asks only N - Q2 + 1 replicas, which can be fewer than both quorums."""
    store = StoreConfig("counter", type="counter", w=1, q1=q1, q2=q2)
    world = serving(replace(CONFIG, stores={**CONFIG.stores, "counter": store}))
    workload = CrdtWorkload(world, Cluster())
    workload._check_strong_read = AsyncMock()

    async def main():
        async with kvclient.connect(world.addresses) as kv:
            await workload.operate(kv, Action("join", ("j0",), strong=False, copies=w), "j0")

    run(world, main())
    assert workload.outcomes["j0"] == ["applied"]
    assert workload._check_strong_read.called == is_checked
