"""Budgets on more nodes than replicas, on virtual time (R157-R160)."""

from __future__ import annotations

import asyncio
import io
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import replace

import pytest
from simulation.small import inside, run, serving
from simulation.test_budgets import BUDGET, VALUE, apply, config, fill, present

import kvclient
from kvclient import Delete, Put, StoreFull
from kvnode.config import local
from kvnode.server import messages as m
from kvnode.server.coordinator.budget.recency import bytes_used_before
from kvnode.tools.admin import diagnosis
from kvnode.tools.admin.evictions import noting_evictions
from kvnode.tools.bulk.importing.checkpoint import Checkpoint, Source
from kvnode.tools.bulk.importing.importer import Importer, ImportJob
from scripts.benchmarks import budgets as benchmark


def six(**cache):
    return replace(config(**cache), nodes=local(6).nodes, partitions=18)


def cluster(**cache):
    return inside(lambda: serving(six(**cache)))


def seen_sizes(world, store):
    return [host.node.store_budgets.stats()[store]["bytes"] for host in world.members if host.is_up]


def problems(world):
    return list(diagnosis.budget_problems([host.node.stats() for host in world.members]))


async def used(kv, store):
    return (await kv.usage(store))["stores"][store]["bytes"]


async def fill_to_the_brim(store):
    await fill(store, range(20))
    for size in (512, 256, 128, 64, 32, 16, 8, 4):
        with suppress(StoreFull):
            await store.put(f"rest{size}", bytes(size))
        await asyncio.sleep(0.15)


@pytest.mark.slow
@cluster()
async def test_every_node_and_the_error_give_the_size_of_usage(world):
    async with kvclient.connect(world.addresses) as kv:
        store = kv.store("sessions")
        await store.put("large", VALUE * 11)
        await fill(store, range(9))
        await asyncio.sleep(0.7)
        size = await used(kv, "sessions")
        assert seen_sizes(world, "sessions") == [size] * 6
        with pytest.raises(StoreFull, match=f"it holds about {size} bytes"):
            await store.put("new", VALUE)
        world.crash(world.owners(b"sessions\0large")[0].index)
        await asyncio.sleep(0.2)
        await store.delete("large")
        await asyncio.sleep(1)
        assert seen_sizes(world, "sessions") == [await used(kv, "sessions")] * 5


@cluster()
async def test_a_report_with_a_negative_size_is_rejected(world):
    with pytest.raises(m.MessageError, match="out of range"):
        world.hosts[0].node.store_budgets.on_report(1, m.BudgetReport("cache", 0, [(0, -1)], 0, 0, 0, 0, []))


@pytest.mark.slow
@pytest.mark.parametrize("when_full", ["refuse", "evict"])
def test_a_budget_holds_if_one_tag_has_most_of_the_store_and_its_leader_dies(when_full):
    """R157, R158, R162"""
    tagged, spread = [f"{{ada}}{number}" for number in range(14)], [f"k{number}" for number in range(12)]

    async def main():
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            store = kv.store("cache")
            await fill(store, tagged)
            world.crash(world.owners(b"cache\0ada")[0].index)
            await asyncio.sleep(1)
            assert seen_sizes(world, "cache") == [await used(kv, "cache")] * 5
            with pytest.raises(StoreFull) if when_full == "refuse" else nullcontext():
                await fill(store, spread)
            await asyncio.sleep(1)
            kept = await present(store)
            assert len(kept) == 20
            assert kept >= {f"k{key}" for key in (tagged + spread[:6] if when_full == "refuse" else spread)}

    run(world := serving(six(hash_tags=True, when_full=when_full)), main())


# -- the way out of a full store


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@cluster()
async def test_a_delete_makes_room_for_the_next_write_at_any_node(world, consistency):
    async with kvclient.connect(world.addresses, consistency=consistency) as kv:
        store = kv.store("sessions")
        await fill_to_the_brim(store)
        for key in range(8):
            await store.delete(f"k{key}")
            await store.put(f"n{key}", VALUE)
        await asyncio.sleep(0.5)
        with pytest.raises(StoreFull):
            await store.put("more", VALUE)


@pytest.mark.reaches("full-store-fetches-sizes")
@cluster(when_full="refuse")
async def test_a_full_store_admits_exactly_the_transactions_that_do_not_grow_it(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        store = kv.store("cache")
        await fill(store, range(20))
        await apply(kv, six(when_full="refuse", bytes_max=1000))
        for key in range(8):
            with pytest.raises(StoreFull):
                await store.transact({f"n{key}": [Put(VALUE + b"x")], f"k{key}": [Delete()]})
            await store.transact({f"n{key}": [Put(VALUE)], f"k{key}": [Delete()]})
        with pytest.raises(StoreFull):
            await store.transact({"new": [Put(1)], "absent": [Delete()]})


@pytest.mark.slow
@pytest.mark.patches
@cluster(when_full="refuse")
async def test_a_transaction_frees_space_although_the_first_replica_is_behind(world):
    behind, *_ = replicas = world.owners(b"cache\0k0")
    new = next(key for key in map("n{}".format, range(20)) if world.owners(f"cache\0{key}".encode())[0] not in replicas)
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        store = kv.store("cache")
        await fill(store, range(1, 20))
        world.crash(behind.index)
        await fill(store, [0])
        await asyncio.sleep(1)
        world.start(behind.index)
        await asyncio.sleep(0.001)
        behind.node._table.update(dict.fromkeys((m.Hints, m.Records, m.TreeRoots), lambda link, message: None))
        behind.node.background.anti_entropy.tick = lambda now_s: None
        await asyncio.sleep(3)
        assert all(host.node.peers.responsive >> behind.index & 1 for host in world.hosts)
        assert behind.node.registers.awaited > 0
        assert not behind.node.registers.known(behind.node.view.of(b"cache\0k0").prefix + b"cache\0k0").committed_ballot
        await store.transact({new: [Put(VALUE)], "k0": [Delete()]})


@pytest.mark.slow
@pytest.mark.reaches("lock-allowance-spent")
@cluster(when_full="refuse")
async def test_a_store_far_above_its_budget_admits_a_bounded_number_of_locks(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        store = kv.store("cache")
        await fill(store, range(20))
        await apply(kv, six(when_full="refuse", bytes_max=1000))
        for _ in range(2):  # released locks return their room
            held = 0
            async with AsyncExitStack() as locks:
                for key in range(30):
                    with suppress(StoreFull):
                        await locks.enter_async_context(store.lock(f"lock{key}", value="w" * 1500, ttl=60, wait=0))
                        held += 1
            assert 6 <= held <= 12


# -- eviction


@cluster()
async def test_evictions_are_noticed_although_a_write_to_another_partition_adds_as_much(world):
    """R157: the node's total stays the same, but the size of the partitions that it leads does not."""
    node = world.owners(b"cache\0k0")[0].node
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await fill(kv.store("cache"), [0], VALUE * 5)
    gauge, led = node.store_budgets._budgets["cache"].gauge, node.view.of(b"cache\0k0").prefix
    other = next(at for at, part in enumerate(node.usage.partitions) if part is not None and at not in gauge.led)
    size = gauge.size_bytes()
    assert size > 0
    node.usage.partitions[int.from_bytes(led, "big")].counts(led + b"cache\0k0").add(-1, -size, 0)
    node.usage.partitions[other].counts(other.to_bytes(2, "big") + b"cache\0k").add(1, size, 0)
    assert gauge.size_bytes() == 0


@pytest.mark.slow
@cluster()
async def test_expired_values_go_first_although_the_purge_has_not_removed_them(world):
    async with kvclient.connect(world.addresses) as kv:
        store = kv.store("cache")
        await fill(store, range(6))
        await fill(store, range(6, 20), ttl=1)
        for host in world.hosts:
            host.node.background.purge._rounds_bytes += 1 << 30  # the purge has no room for another value
        await asyncio.sleep(1)
        assert await used(kv, "cache") > 0.6 * BUDGET
        await fill(store, range(20, 34))
        assert await present(store) == {f"k{key}" for key in (*range(6), *range(20, 34))}
        assert (await kv.usage("cache"))["stores"]["cache"]["evictions"] == 0


@pytest.mark.slow
@cluster()
async def test_a_large_value_displaces_the_oldest_keys_of_all_nodes(world):
    async with kvclient.connect(world.addresses) as kv:
        store = kv.store("cache")
        await fill(store, range(20))
        await store.put("large", VALUE * 12)
        await asyncio.sleep(1)
        assert {"large", *(f"k{key}" for key in range(15, 20))} <= await present(store)
        assert 0.85 * BUDGET < await used(kv, "cache") <= BUDGET


@pytest.mark.slow
@pytest.mark.reaches("eviction-spares-latest-write")
@cluster(when_full="refuse")
async def test_a_value_is_not_evicted_for_itself_if_nothing_else_can_go(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        store = kv.store("cache")
        async with store.lock("job", value="w" * 5000, ttl=60):
            await apply(kv, six())
            await store.put("large", VALUE * 20)
            await asyncio.sleep(2)
            assert await present(store) == {"job", "large"}
            with pytest.raises(StoreFull, match="write less at once"):
                await store.put("large", VALUE * 21)


def test_a_summary_counts_the_keys_that_are_older():
    oldest = [(900, 10), (800, 30), (0, 110)]
    assert [bytes_used_before(oldest, idle_ms) for idle_ms in (1000, 900, 850, 400, -5)] == [0, 0, 10, 70, 110]


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "profile"), [(6, "skewed"), (4, "mixed")])
def test_a_sample_of_the_benchmark_meets_its_targets(nodes, profile):
    result = benchmark.measure(nodes, profile, requests=1000)
    assert result.meets_targets, result


# -- what operators are told


@pytest.mark.slow
@cluster()
async def test_status_names_a_store_while_it_refuses_writes(world):
    async with kvclient.connect(world.addresses) as kv:
        store = kv.store("sessions")
        await fill(store, range(20))
        await fill(kv.store("cache"), range(25))
        with pytest.raises(StoreFull):
            await store.put("new", VALUE * 21)
        assert problems(world) == []
        with pytest.raises(StoreFull):
            await store.put("new", VALUE)
        (problem,) = problems(world)
        assert problem.startswith("store 'sessions' is full and refuses writes: it holds 195.5 KiB with a budget of")
        await store.delete("k0")
        await asyncio.sleep(1)
        assert problems(world) == []


@pytest.mark.slow
@cluster(bytes_max=0, when_full="refuse")
async def test_status_warns_of_a_budget_below_the_present_size_until_it_is_raised(world):
    async with kvclient.connect(world.addresses) as kv:
        await fill(kv.store("cache"), range(20))
        await apply(kv, six(bytes_max=512))
        (problem,) = problems(world)
        assert problem.startswith("store 'cache' held 195.5 KiB when it got a budget of 512 B, and evicts")
        await apply(kv, six())
        assert problems(world) == []


@pytest.mark.slow
@inside(lambda: serving(config(bytes_max=25_000)))
async def test_a_restart_does_not_make_a_budget_new(world):
    await asyncio.sleep(2)
    async with kvclient.connect(world.addresses) as kv:
        await world.stop(1)
        await world.stop(2)
        await fill(kv.store("cache"), range(3), w=1)  # eviction needs a quorum
    await world.stop(0)
    for index in range(3):
        world.start(index)
    await asyncio.sleep(10)
    assert problems(world) == []


@pytest.mark.slow
def test_a_bulk_write_says_which_of_its_stores_evicted(capsys):
    @cluster()
    async def run(world):
        async with kvclient.connect(world.addresses) as kv:
            for written, keys in (({"cache"}, range(10)), ({"default"}, range(10, 25)), ({"cache"}, range(25, 28))):
                async with noting_evictions(kv, written):
                    await fill(kv.store("cache"), keys)

    run()
    (line,) = capsys.readouterr().err.splitlines()
    assert "store 'cache' evicted 3 keys meanwhile" in line


@pytest.mark.slow
def test_an_import_says_that_its_store_evicted(capsys):
    lines = "".join(f'{{"key":"k{number}","value":"{"v" * len(VALUE)}"}}\n' for number in range(25))
    job = ImportJob("-", "cache", True, 5.0, "strong", 1, False, None, again=False)
    progress = Checkpoint(None, Source("", 0, "cache", "strong", {}))

    @cluster()
    async def run(world):
        async with kvclient.connect(world.addresses) as kv:
            assert (await Importer(job, kv, progress, io.BytesIO(lines.encode())).run("import")).written == 25

    run()
    assert "warning: store 'cache' evicted" in capsys.readouterr().err
