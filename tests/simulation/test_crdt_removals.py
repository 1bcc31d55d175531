"""No default change of a CRDT undoes another, and additions are still merged (R280)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import chain

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from scripts.harness.simulator.mutants import crdt as mutants

DELAY_S = 0.01


def union(siblings):
    return sorted({*chain(*siblings)})


def race(store, first, second):
    """Return the final values of keys that held ["old"], after `first` and `second` have overlapped in two zones."""
    finals = []

    async def scenario(sim):
        async with (
            kvclient.connect(sim.address, zone="zone1") as one,
            kvclient.connect(sim.address, zone="zone2") as two,
        ):
            merge = union if store == "siblings" else None
            one, two = one.store(store, merge=merge), two.store(store, merge=merge)
            sim.faults.slow(*sim.nodes, delay=DELAY_S)
            await asyncio.sleep(1)

            async def later(delay_s, change, store, key):
                await asyncio.sleep(delay_s)
                await change(store, key)

            async def one_race(step):
                key = f"k{step}"
                await two.put(key, 10 if store == "counters" else ["old"], consistency="strong")
                await asyncio.sleep(0.2)
                await asyncio.gather(later(step * DELAY_S / 2, first, one, key), later(4 * DELAY_S, second, two, key))
                await asyncio.sleep(0.2)
                finals.append(await one.get(key))

            await asyncio.gather(*map(one_race, range(16)))

    Simulator(replace(local(3), partitions=4))(scenario, seeds=1)
    return finals


def append(store, key):
    return store.update(key, lambda old: [*old, "new"], default=[])


REMOVALS = {
    "remove": ("sets", lambda store, key: store.remove(key, "old")),
    "put of a set": ("sets", lambda store, key: store.put(key, ["other"])),
    "delete of a set": ("sets", lambda store, key: store.delete(key)),
    "delete_many": ("sets", lambda store, key: store.delete_many([key])),
    "delete of siblings": ("siblings", lambda store, key: store.delete(key)),
    "update of siblings": ("siblings", lambda store, key: store.update(key, lambda old: sorted({*old} - {"old"}))),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", REMOVALS)
def test_an_update_does_not_undo_a_removal(name):
    store, removal = REMOVALS[name]
    assert not [item for item in race(store, removal, append) if item and "old" in item.value], "wrong result"


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("name", REMOVALS)
def test_a_merged_removal_is_caught(monkeypatch, name):
    mutants.default_removal_is_merged(monkeypatch)
    with pytest.raises(AssertionError, match="wrong result"):
        test_an_update_does_not_undo_a_removal(name)


@pytest.mark.slow
def test_an_update_hides_no_addition_or_put():
    for store, change in (("sets", "add"), ("siblings", "put")):
        finals = race(store, lambda store, key, change=change: getattr(store, change)(key, ["added"]), append)
        assert all("added" in item.value for item in finals)
    finals = race(
        "counters", lambda store, key: store.add(key, 1), lambda store, key: store.update(key, lambda n: 2 * n)
    )
    assert {item.value for item in finals} == {21, 22}


@pytest.mark.slow
def test_concurrent_puts_still_become_siblings():
    finals = race("siblings", lambda store, key: store.put(key, ["a"]), lambda store, key: store.put(key, ["b"]))
    assert ["a", "b"] in [item.value for item in finals]
