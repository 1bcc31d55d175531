"""Stores with a budget, as their clients see them, on virtual time (R130-R132)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, serving

import kvclient
from kvclient import Delete, InvalidRequest, Put, StoreFull
from kvnode.config import Limits, StoreConfig, local, store_tables
from kvnode.core import membership
from kvnode.core.quorum import Quorums
from kvnode.dapr import errors as dapr_errors
from kvnode.server import messages as m
from kvnode.server.coordinator.budget import gate
from kvnode.tools.admin import store_settings

VALUE = b"x" * 10_000
BUDGET = 20 * len(VALUE) + 1000


def config(**cache):
    stores = (
        StoreConfig("cache", **{"bytes_max": BUDGET, "when_full": "evict", "gc_grace_s": 60, **cache}),
        StoreConfig("sessions", bytes_max=BUDGET),
        StoreConfig("tags", type="set", bytes_max=100),
    )
    return replace(CONFIG, partitions=6, stores={**CONFIG.stores, **{store.name: store for store in stores}})


def cluster(**cache):
    return inside(lambda: serving(config(**cache)))


def sizes(world, store):
    return [host.node.usage.of(store).live_bytes for host in world.members if host.is_up]


async def fill(store, keys, value=VALUE, **options):
    for key in keys:
        await store.put(f"k{key}", value, **options)
        await asyncio.sleep(0.03)  # until the other replicas know of it
    await asyncio.sleep(0.3)


async def present(store):
    return {item.key async for item in store.scan(complete=True)}


async def apply(kv, wanted):
    request = store_settings.message(m.SET_STORES, store_tables.to_tables(wanted.stores))
    reply = await kv._pool.links["n1"].send_request(request, kv._pool.loop.time() + 10)
    assert not store_settings.parse_reply(reply.stats).refused
    await asyncio.sleep(2)


def stay_in_joint_ring(world):
    """Begin a membership change that no node completes."""
    epoch = world.hosts[0].node.view.membership
    epoch = membership.bind_node_ids(epoch, {host.name: host.node_id for host in world.hosts})
    joint = membership.begin_change(epoch, epoch.ring._replace(stores={"default": Quorums(3, 3, 2)}), {})
    for host in world.hosts:
        host.node.background.reconfiguration.tick = lambda now_s: None
        world.loop.call_soon(host.node.epochs.take, joint, context=host.process.context)


# -- refusal


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@cluster()
async def test_a_full_store_refuses_only_the_writes_that_grow_it(world, consistency):
    async with kvclient.connect(world.addresses, consistency=consistency) as kv:
        store = kv.store("sessions")
        await fill(store, range(20))
        with pytest.raises(StoreFull, match=r"'sessions' is full: it holds about 200\d+ .* bytes_max = 201000") as full:
            await store.put("new", VALUE)
        assert (full.value.outcome, full.value.retryable) == ("not applied", False)
        assert dapr_errors.failed(dapr_errors.Call.SAVE, "sessions", "new", full.value).row.status == 500
        with pytest.raises(StoreFull):
            await store.put("k0", VALUE * 2)
        assert await store.get("new") is None
        await kv.put("another store", VALUE)
        await store.put("k0", VALUE.upper())
        assert await store.touch("k1", 60)
        await store.delete("k2")
        await store.put("k2", VALUE)


@cluster()
async def test_a_burst_of_writes_does_not_overrun_the_budget(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await asyncio.sleep(0.3)
        puts = (kv.store("sessions").put(f"k{key}", VALUE) for key in range(100))
        results = await asyncio.gather(*puts, return_exceptions=True)
        assert {type(result) for result in results} == {kvclient.Item, StoreFull}
        await asyncio.sleep(0.3)
        assert 0.95 * BUDGET < max(sizes(world, "sessions")) < 1.1 * BUDGET


@cluster()
async def test_a_transaction_is_refused_for_any_of_its_keys(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await fill(kv.store("sessions"), range(20))
        with pytest.raises(StoreFull):
            await kv.transact({"a": [Put(1)], ("sessions", "b"): [Put(VALUE)]})
        assert await kv.get("a") is None
        await kv.transact({"a": [Put(1)], ("sessions", "k0"): [Delete()]})


@cluster()
async def test_a_full_set_can_shrink(world):
    async with kvclient.connect(world.addresses) as kv:
        tags = kv.store("tags")
        await tags.add("k", "a" * 30)
        with pytest.raises(StoreFull):
            await tags.add("k", "b" * 70)
        await tags.remove("k", "a" * 30)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["node down", "joint ring"])
@cluster()
async def test_expired_values_make_room_without_their_primary(world, fault):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        store = kv.store("sessions")
        await fill(store, range(20), ttl=3)
        if fault == "node down":
            world.crash(0)
        else:
            stay_in_joint_ring(world)
        await asyncio.sleep(4)
        await fill(store, range(20, 40), ttl=60)
        await asyncio.sleep(1)
        assert await present(store) == {f"k{key}" for key in range(20, 40)}
        assert world.hosts[1].node.view.membership.is_joint == (fault == "joint ring")


@pytest.mark.slow
@inside(lambda: serving(config(when_full="refuse", gc_grace_s=2)))
async def test_tombstones_are_left_to_the_primary_and_stay_in_a_joint_ring(world):
    async with kvclient.connect(world.addresses) as kv:
        await fill(kv.store("cache"), range(12), ttl=2, w=1)
    world.crash(0)
    await asyncio.sleep(4)
    world.start(0)
    await world.serving()
    stay_in_joint_ring(world)
    await asyncio.sleep(20)
    assert [host.node.usage.of("cache").tombstones for host in world.hosts] == [12] * 3
    assert sum(host.node.background.purge.stats()["blocked"] for host in world.hosts) == 12


@cluster()
async def test_the_refusal_of_a_write_with_an_operation_id_names_the_budget(world):
    """An earlier call with that id may have been applied, so the outcome is unknown."""
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        with pytest.raises(kvclient.OutcomeUnknown, match="bytes_max = 201000"):
            await kv.store("sessions").put("k", VALUE * 21, operation_id=str(kv.new_operation_id()))


@pytest.mark.slow
@cluster(when_full="refuse")
async def test_a_held_lock_survives_a_full_store_and_a_change_to_eviction(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        store = kv.store("cache")
        async with store.lock("job", ttl=30) as lease:
            await fill(store, range(20))
            await apply(kv, config(when_full="refuse", bytes_max=1000))
            await asyncio.sleep(12)  # one renewal
            await apply(kv, config(bytes_max=1))
            assert {item.key async for item in store.scan(complete=True, internal=True)} == {"job", "lock-tokens"}
            assert not lease.lost
        await apply(kv, config())
        with pytest.raises(InvalidRequest, match="cannot hold locks"):
            async with store.lock("job", ttl=30):
                pass
        assert await store.get("job") is None


# -- eviction


@pytest.mark.slow
@pytest.mark.parametrize(
    ("consistency", "listed_bytes"),
    [("strong", 1 << 20), ("eventual", 1 << 20), pytest.param("strong", 1300, marks=pytest.mark.patches)],
)
def test_the_keys_that_are_read_stay_and_the_oldest_go(monkeypatch, consistency, listed_bytes):
    """With 1300 bytes, a node lists four keys, and must find the others on its disk."""
    monkeypatch.setattr(gate, "_RECENCY_BYTES_MAX", listed_bytes)

    @cluster()
    async def run(world):
        async with kvclient.connect(world.addresses, consistency=consistency) as kv:
            store = kv.store("cache")
            for key in range(50):
                await store.put(f"k{key}", VALUE)
                assert await store.get("k0") is not None
                await asyncio.sleep(0.03)
            await asyncio.sleep(0.3)
            keys = await present(store)
            assert {"k0", "k48", "k49"} <= keys
            assert listed_bytes < 1000 or not keys & {f"k{key}" for key in range(1, 15)}
            assert 17 <= len(keys) <= 20
            assert sum(host.node.usage.evictions.get("cache", 0) for host in world.hosts) == 50 - len(keys)

    run()


@pytest.mark.slow
@inside(lambda: serving(replace(config(), nodes=local(5).nodes, partitions=20)))
async def test_nodes_that_hold_part_of_a_store_keep_it_near_its_budget(world):
    async with kvclient.connect(world.addresses) as kv:
        await kv.store("cache").put_many({f"k{key}": VALUE[:2000] for key in range(200)})
        await asyncio.sleep(1)
        assert 0.85 * BUDGET < sum(sizes(world, "cache")) / 3 < 1.1 * BUDGET


@pytest.mark.slow
@cluster()
async def test_eviction_goes_on_with_a_quorum_and_writes_stop_without_one(world):
    async with kvclient.connect(world.addresses) as kv:
        store = kv.store("cache")
        await fill(store, range(20))
        world.crash(0)
        await fill(store, range(20, 60))
        assert all(0.8 * BUDGET < size <= BUDGET for size in sizes(world, "cache"))
        kept = await present(store)
        assert not kept & {f"k{key}" for key in range(20)}
        world.crash(1)
        with pytest.raises(StoreFull, match="eviction needs a quorum"):
            await fill(store, range(60, 80), w=1)
        world.start(0)
        world.start(1)
        await world.serving()
        await asyncio.sleep(5)
        assert not await present(store) & {f"k{key}" for key in range(20)}
        assert all(size <= BUDGET for size in sizes(world, "cache"))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["wrong clock", "joint ring"])
@cluster()
async def test_eviction_goes_on_with_a_wrong_clock_and_in_a_joint_ring(world, fault):
    if fault == "wrong clock":
        world.hosts[0].clock.offset_ms = 60_000
    else:
        stay_in_joint_ring(world)
    await asyncio.sleep(3)
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await fill(kv.store("cache"), range(60))
    assert all(0.8 * BUDGET < size <= BUDGET for size in sizes(world, "cache"))


@cluster()
async def test_a_value_that_is_larger_than_the_budget_evicts_nothing(world):
    async with kvclient.connect(world.addresses) as kv:
        await fill(kv.store("cache"), range(3))
        with pytest.raises(StoreFull, match="write less at once"):
            await kv.store("cache").put("huge", VALUE * 21)
        assert len(await present(kv.store("cache"))) == 3


@pytest.mark.slow
@cluster(bytes_max=0, when_full="refuse")
async def test_a_budget_can_be_set_and_removed_online(world):
    async with kvclient.connect(world.addresses) as kv:
        store = kv.store("cache")
        await fill(store, range(30))
        await apply(kv, config())
        assert 17 <= (before := len(await present(store))) <= 20
        await apply(kv, config(bytes_max=0, when_full="refuse"))
        await fill(store, range(30, 40))
        assert len(await present(store)) == before + 10


@pytest.mark.slow
@inside(lambda: serving(replace(config(bytes_max=400, gc_grace_s=2), limits=Limits(repair_operations_per_s=1))))
async def test_the_purge_of_a_cache_is_not_held_to_the_rate_of_repair(world):
    """R132. At that rate, the purge would take more than half a minute.

    Eventual puts leave no deduplication entries, for whose end the purge would wait.
    """
    async with kvclient.connect(world.addresses) as kv:
        await kv.store("cache").put_many({f"k{key}": VALUE[:100] for key in range(60)}, w=1)
    await asyncio.sleep(8)
    assert max(host.node.usage.of("cache").tombstones for host in world.hosts) <= 1


@cluster()
async def test_a_store_that_is_changed_to_refuse_evicts_no_more(world):
    async with kvclient.connect(world.addresses) as kv:
        cache = kv.store("cache")
        await fill(cache, range(5))
        await apply(kv, config(when_full="refuse"))
        with pytest.raises(StoreFull):
            await fill(cache, range(5, 40))
        assert {f"k{key}" for key in range(5)} <= await present(cache)
