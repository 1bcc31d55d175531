"""A put with `beside=True` and an operation id adds exactly one sibling, although replies are lost (R87)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import StoreConfig, local
from scripts.harness.simulator.mutants import crdt as mutants

CONFIG = replace(local(3), partitions=4)
simulate = Simulator(replace(CONFIG, stores={**CONFIG.stores, "carts": StoreConfig("carts", type="siblings")}))


@pytest.mark.slow
def test_each_put_adds_one_sibling_although_its_reply_is_lost():
    async def scenario(sim):
        rng = Random(sim.seed)
        async with kvclient.connect(sim.address) as kv:
            carts = kv.store("carts")
            await carts.put("k", 0, beside=True, w=3)
            for first in range(1, 13, 3):
                ids = {value: kv.new_operation_id() for value in range(first, first + 3)}
                sim.faults.hold_answers(*sim.nodes)
                puts = asyncio.gather(*(carts.put("k", each, beside=True, operation_id=ids[each]) for each in ids))
                await asyncio.sleep(rng.uniform(0, 0.01))
                sim.faults.cut_power(rng.choice(sim.nodes))
                sim.faults.reset_connections(*sim.nodes)
                sim.faults.heal()
                for value, item in zip(ids, await puts, strict=True):
                    assert item.siblings.count(value) == 1, "wrong siblings"
                await asyncio.sleep(1)
                repeated = await carts.put("k", first, beside=True, operation_id=ids[first])
                assert sorted(repeated.siblings) == list(range(first + 3)), "wrong siblings"

    simulate(scenario, seeds=3)


@pytest.mark.patches
@pytest.mark.parametrize("mutant", [mutants.put_beside_replaces_siblings, mutants.put_beside_is_not_deduplicated])
def test_a_mutant_is_caught(mutant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="wrong siblings"):
        test_each_put_adds_one_sibling_although_its_reply_is_lost()
