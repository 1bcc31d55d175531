"""`ls`, and `scan` and `count` with a pattern, against simulated nodes."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient import Entry, InvalidRequest
from kvclient.testing import Simulator
from kvclient.wire.lock_keys import TOKENS, queue_key
from kvnode.config import local

simulator = Simulator(replace(local(3), partitions=4))


def simulated(scenario):
    """Turn a scenario into a test that gives it a client with strong consistency."""

    async def connected(sim):
        async with kvclient.connect(sim.address, consistency="strong") as kv:
            await scenario(kv, sim)

    def test():
        simulator(connected, seeds=1)

    return test


async def keys(listing):
    return [each.key async for each in listing]


async def fill(kv, names, **options):
    await kv.put_many(dict.fromkeys(names, 1), raise_errors=True, **options)


def pages(sim):
    return sum(host.node.statistics.done.get("scan", 0) for host in sim._world.hosts)


@simulated
async def test_ls_lists_the_keys_and_folders_of_one_level(kv, sim):
    await fill(kv, ["a", "a/", "a/1", "a/b/2", "a/b/3", "a//4", "a0", "b::c::d"])
    assert [entry async for entry in kv.ls()] == [("a", False), ("a/", True), ("a0", False), ("b::c::d", False)]
    assert [entry async for entry in kv.ls("a/")] == [("a/", False), ("a//", True), ("a/1", False), ("a/b/", True)]
    assert [entry async for entry in kv.ls("b::", separator="::")] == [Entry("b::c::", is_folder=True)]


@simulated
async def test_ls_continues_after_the_last_entry_of_a_page(kv, sim):
    long = "c" * 1021 + "/"
    await fill(kv, ["a/1", "a/\U0010ffff\U0010ffff", "b", f"{long}1", f"{long}2", "d"])
    listed = []
    while page := await keys(kv.ls(after=listed[-1] if listed else "", limit=1)):
        listed += page
    assert listed == ["a/", "b", long, "d"]


@simulated
async def test_ls_omits_folders_without_live_keys_of_the_user(kv, sim):
    await fill(kv, ["deleted/1", "kept/2", TOKENS, queue_key("locks/1")])
    await fill(kv, ["expired/1", "kept/1"], ttl=1)
    await kv.delete("deleted/1")
    await asyncio.sleep(3)
    assert [await keys(kv.ls(complete=complete)) for complete in (True, False)] == [["kept/"]] * 2


@pytest.mark.slow
@simulated
async def test_ls_does_not_read_the_keys_of_a_large_folder(kv, sim):
    await fill(kv, [f"{folder}/{number}" for folder in "ab" for number in range(300)] + ["c"])
    before = pages(sim)
    assert await keys(kv.ls()) == ["a/", "b/", "c"]
    assert 0 < pages(sim) - before <= 3 * 3  # one page for each entry, from each node


@simulated
async def test_scan_and_count_select_the_keys_that_match(kv, sim):
    await fill(kv, ["u:1:cart", "u:1:name", "u:2:cart", "u:3:cart", "v:1:cart"])
    for complete in (True, False):
        assert await keys(kv.scan(match="u:*:cart", complete=complete)) == ["u:1:cart", "u:2:cart", "u:3:cart"]
        assert await kv.count("u:1", match="*t", complete=complete) == 1
    assert await keys(kv.scan(match="*:cart", before="u:3", reverse=True, limit=1)) == ["u:2:cart"]
    assert await keys(kv.scan("v", match="u*")) == []


@pytest.mark.slow
@simulated
async def test_the_limit_counts_matches_and_does_not_set_the_page_size(kv, sim):
    await fill(kv, [f"k{number:03}" for number in range(100)])
    before = pages(sim)
    assert await keys(kv.scan(match="*[89]9", limit=1)) == ["k089"]
    assert 0 < pages(sim) - before <= 3


@simulated
async def test_invalid_arguments_are_refused_at_once(kv, sim):
    for options in ({"separator": ""}, {"separator": None}, {"limit": -1}, {"after": 1}, {"prefix": b"a"}):
        with pytest.raises(InvalidRequest, match=next(iter(options))):
            kv.ls(**options)
    with pytest.raises(InvalidRequest, match="match"):
        kv.scan(match=1)
