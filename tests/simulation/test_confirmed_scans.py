"""In a quorum scan, one node sends only headers, and the result is that of a comparison of values (R253)."""

from __future__ import annotations

import asyncio
from itertools import product

import pytest
from simulation.test_hash_tags import scenario
from simulation.test_listings import KEYS, SMALL_PAGES, sent
from support.fixed_schedules import Case, both_ways, claim

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import headers as mutants

__all__ = ["sent"]
VALUES = {key: key.encode() * (number % 3) for number, key in enumerate(KEYS[:45])}
"""The body of an empty value equals its header."""


async def filled(kv, values):
    store = kv.store("default", consistency="quorum")
    await store.put_many(values, raise_errors=True)
    await asyncio.sleep(1)
    return store


async def items(store, **options):
    return [(item.key, item.value) async for item in store.scan(**options)]


def scans(sent):
    return [(node, bool(each.options & m.SCAN_HEADERS)) for node, each, _ in sent if isinstance(each, m.Scan)]


@scenario(SMALL_PAGES)
async def one_replica_lacks_writes(world, kv):
    store = await filled(kv, {"changed": b"old", "deleted": b"old", "same": b"old"})
    world.hosts[0].disk.is_full = True
    world.hosts[0].engine.writable = False
    await store.put_many({"added": b"new", "changed": b"new"}, raise_errors=True)
    await store.delete("deleted")
    expected = [("added", b"new"), ("changed", b"new"), ("same", b"old")]
    for reverse, _ in product((False, True), range(6)):  # the nodes take turns
        kv._context.seen.clear()  # the client's memory of its writes would hide a wrong comparison
        claim(await items(store, reverse=reverse) == sorted(expected, reverse=reverse), "a quorum scan is stale")


test_rule_holds, test_mutant_breaks_it = both_ways(
    [
        Case("R253", one_replica_lacks_writes, mutants.any_header_confirms),
        Case("R253", one_replica_lacks_writes, mutants.key_with_only_a_header_is_omitted),
        Case("R253", one_replica_lacks_writes, mutants.header_is_returned_as_a_value),
    ]
)


@pytest.mark.patches
@pytest.mark.parametrize("r", [2, 3])
def test_one_node_sends_headers_and_no_key_is_read_again(sent, r):
    @scenario(SMALL_PAGES)
    async def scan(world, kv):
        await filled(kv, VALUES)
        sent.clear()
        assert await items(kv.store("default", consistency="quorum", r=r)) == list(VALUES.items())
        assert len(scans(sent)) == len(sent)
        assert sorted(has_headers for _, has_headers in set(scans(sent))) == [False] * (r - 1) + [True]

    scan()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("victim", "limit", "reverse"), list(product(range(3), (None, 44), (False, True))))
def test_every_value_is_whole_if_any_node_dies_between_two_pages(victim, limit, reverse):
    @scenario(SMALL_PAGES)
    async def scan(world, kv):
        store = await filled(kv, VALUES)
        listed = []
        async for item in store.scan(limit=limit, reverse=reverse, complete=True):
            listed.append((item.key, item.value))
            if len(listed) == 15:
                world.crash(victim)
        assert listed == sorted(VALUES.items(), reverse=reverse)[:limit]

    scan()
