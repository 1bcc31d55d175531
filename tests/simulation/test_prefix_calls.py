"""What `scan`, `count` and `delete_prefix` see of recent writes (R140, R141), in fixed schedules with their mutants."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest

import kvclient
from kvclient import Delete, Put, QuorumUnreachable
from kvclient.consistency import ONE_REPLICA, READ_QUORUM
from kvclient.ops.listings import delete_listing, node_listings
from kvclient.ops.listings.own_writes import OwnWrites
from kvclient.store.prefixes import PrefixCalls
from kvclient.testing import Simulator
from kvnode.config import local
from kvnode.local.replication import Replication
from kvnode.server import messages as m

KEYS = [f"k{number:02}" for number in range(20)]


def run(scenario, *arguments, nodes=3, **options):
    """Run `scenario` in stores with `r = 1`, where a listing reads one replica unless `options` choose a level."""

    async def connected(sim):
        async with kvclient.connect(sim.address, **options) as kv:
            await asyncio.sleep(1)
            await scenario(kv, sim, *arguments)

    Simulator(Replication(r=1).applied_to(local(nodes)))(connected, seeds=1)


async def values(store, **options):
    return {item.key: item.value async for item in store.scan("k", **options)}


async def keys(store, **options):
    return [item.key async for item in store.scan("k", values=False, **options)]


async def assert_nothing_returns(kv, sim):
    sim.faults.heal()
    await asyncio.sleep(15)
    assert await keys(kv, complete=True) == []


async def scans_after_transactions(kv, sim):
    await kv.transact(dict.fromkeys(KEYS, Put(1)))
    assert await values(kv) == dict.fromkeys(KEYS, 1)
    await kv.transact(dict.fromkeys(KEYS, Put(2)))
    assert await values(kv) == dict.fromkeys(KEYS, 2)
    await kv.transact(dict.fromkeys(KEYS[:15], Delete()))
    assert await keys(kv, limit=3) == KEYS[15:18]
    await asyncio.sleep(2)
    await kv.transact(dict.fromkeys(KEYS[:15], Put(3)))
    assert await keys(kv) == KEYS


async def counts_after_transactions(kv, sim):
    await kv.transact(dict.fromkeys(KEYS, Put(1)))
    assert await kv.count("k") == 20
    await kv.transact(dict.fromkeys(KEYS[:15], Delete()))
    assert await kv.count("k") == 5


async def delete_after_a_transaction(kv, sim):
    await kv.transact(dict.fromkeys(KEYS, Put(1)))
    assert [await kv.delete_prefix("k"), await kv.delete_prefix("k")] == [20, 0]
    await assert_nothing_returns(kv, sim)


async def weak_delete_after_a_transaction(kv, sim):
    """The store has no locks to list first, so the transaction is still undecided when one replica lists the keys."""
    sets = kv.store("sets", w=1)
    await sets.transact(dict.fromkeys(KEYS, Put(["tea"])))
    assert [await sets.delete_prefix("k"), await sets.delete_prefix("k")] == [20, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [scans_after_transactions, counts_after_transactions, delete_after_a_transaction, weak_delete_after_a_transaction],
)
@pytest.mark.parametrize(("level", "nodes"), [("eventual", 3), ("eventual", 5), ("session", 3), ("strong", 3)])
def test_prefix_calls_see_the_clients_own_transaction(scenario, level, nodes):
    run(scenario, nodes=nodes, consistency=level)


@pytest.mark.reaches("count-finds-undecided-key", "scan-finds-undecided-key")
def test_scans_of_typed_and_crdt_stores_see_the_clients_own_transaction():
    @dataclass
    class Order:
        total: int

    async def scenario(kv, sim):
        orders, sets = kv.store("default", model=Order), kv.store("sets")
        await orders.transact(dict.fromkeys(KEYS, Put(Order(7))))
        assert await values(orders) == dict.fromkeys(KEYS, Order(7))
        assert await keys(kv.store("default", model=Order, consistency="strong")) == KEYS
        await sets.transact(dict.fromkeys(KEYS, Put(["tea"])))
        assert await keys(sets) == KEYS
        await sets.transact(dict.fromkeys(KEYS[:15], Delete()))
        assert [await sets.count(), await sets.delete_prefix("k"), await sets.delete_prefix("k")] == [5, 5, 0]

    run(scenario)


async def scan_after_writes_to_a_cut_off_node(kv, sim):
    await kv.put_many(dict.fromkeys(KEYS, 1), w=3, raise_errors=True)
    sim.faults.partition("n3")
    await kv.put_many(dict.fromkeys(KEYS, 2), w=1, raise_errors=True)
    await asyncio.sleep(8)  # the client now avoids n3
    assert await values(kv) == dict.fromkeys(KEYS, 2)


def test_a_scan_returns_no_value_that_the_client_has_overwritten():
    run(scan_after_writes_to_a_cut_off_node)


async def delete_after_writes_to_a_cut_off_node(kv, sim, level="strong", by_another_client=False):
    await kv.put_many(dict.fromkeys(KEYS[:10], 1), consistency="strong", raise_errors=True)
    await asyncio.sleep(1)
    async with kvclient.connect(sim.address) as other:
        await asyncio.sleep(1)
        sim.faults.partition("n3")
        await (other if by_another_client else kv).put_many(dict.fromkeys(KEYS, 2), w=1, raise_errors=True)
    await asyncio.sleep(8)
    assert [await kv.delete_prefix("k", consistency=level) for _ in range(2)] == [20, 0]
    await assert_nothing_returns(kv, sim)


@pytest.mark.slow
@pytest.mark.parametrize("by_another_client", [False, True])
@pytest.mark.parametrize(("level", "nodes"), [("eventual", 3), ("quorum", 3), ("strong", 3), ("strong", 5)])
def test_delete_prefix_deletes_writes_that_only_one_replica_has(level, nodes, by_another_client):
    run(delete_after_writes_to_a_cut_off_node, level, by_another_client, nodes=nodes)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("level", ["strong", "eventual"])
def test_a_pattern_also_selects_among_writes_that_only_one_replica_has(level):
    async def scenario(kv, sim):
        sim.faults.partition("n3")
        await kv.put_many(dict.fromkeys(KEYS, 1), raise_errors=True)
        await asyncio.sleep(8)
        assert await kv.delete_prefix(match="k?[02468]", consistency=level) == 10
        sim.faults.heal()
        await asyncio.sleep(15)
        assert await keys(kv, complete=True) == KEYS[1::2]

    run(scenario)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("store", ["sets", "default"])
def test_delete_prefix_finishes_if_a_replica_freezes(caplog, store):
    async def scenario(kv, sim):
        await kv.store(store).put_many({key: ["tea"] for key in KEYS}, w=3, raise_errors=True)
        sim.faults.pause("n2")
        assert await kv.store(store).delete_prefix("k") == 20

    run(scenario)
    if store == "sets":  # in a store of values, the client gives up on n2 while it lists the locks
        assert "may leave keys of store 'sets' that only n2 has" in caplog.text


async def test_listings_with_different_pages_are_joined_by_key():
    async def listing(*pages):
        for page in pages:
            yield [(key, b"") for key in page]

    joined = node_listings.aligned([listing("ab", "", "cf"), listing(), listing("bcde", "g")])
    ranges = [["".join(key for key, _ in rows) for rows in each] async for each in joined]
    assert ranges == [["ab", "", "b"], ["c", "", "cde"], ["f", "", ""], ["", "", "g"]]


async def strong_scans_after_another_clients_transaction(kv, sim):
    strong = kv.store("default", consistency="strong")
    async with kvclient.connect(sim.address) as writer:
        await writer.transact(dict.fromkeys(KEYS, Put(1)))
        assert await strong.count("k") == 20
        await writer.transact(dict.fromkeys(KEYS, Put(2)))
        assert await values(strong) == dict.fromkeys(KEYS, 2)
        await writer.transact(dict.fromkeys(KEYS[:15], Delete()))
        assert await keys(strong, limit=3) == KEYS[15:18]


@pytest.mark.slow
def test_a_scan_or_count_of_a_strong_store_is_complete():
    run(strong_scans_after_another_clients_transaction)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["dead", "cut off"])
@pytest.mark.parametrize(
    "options", [{"consistency": "strong"}, {"consistency": "session"}, {"consistency": "quorum"}, {"r": 2}], ids=str
)
def test_a_listing_without_the_replicas_of_its_level_fails_unless_complete_is_false(fault, options):
    async def scenario(kv, sim):
        await kv.put_many(dict.fromkeys(KEYS, 1), raise_errors=True)
        await asyncio.sleep(1)
        sim.faults.kill("n1", "n2") if fault == "dead" else sim.faults.partition("n1/n2/n3")
        await asyncio.sleep(8)
        assert (await keys(kv, complete=False), await kv.count("k", complete=False)) == (KEYS, 20)
        for call in (
            values,
            keys,
            lambda kv: kv.count("k"),
            lambda kv: kv.count(match="k*"),
            lambda kv: anext(kv.ls()),
        ):
            with pytest.raises(QuorumUnreachable):
                await call(kv)

    run(scenario, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "value", "w"), [("default", 1, None), ("default", 1, 2), ("sets", ["a"], None), ("counters", 1, 1)]
)
def test_delete_prefix_fails_if_it_can_list_only_a_replica_that_lacks_the_keys(store, value, w):
    async def scenario(kv, sim):
        sim.faults.kill("n3")
        await kv.store(store).put_many(dict.fromkeys(KEYS, value), raise_errors=True)
        sim.faults.kill("n1", "n2")
        sim.faults.restart("n3")
        await asyncio.sleep(10)
        with pytest.raises(QuorumUnreachable):
            await kv.store(store).delete_prefix("k")

    run(scenario)


@pytest.mark.slow
def test_delete_prefix_with_one_copy_needs_one_replica():
    async def scenario(kv, sim):
        await kv.put_many(dict.fromkeys(KEYS, 1), w=3, raise_errors=True)
        sim.faults.kill("n1", "n2")
        await asyncio.sleep(8)
        assert await kv.delete_prefix("k", w=1) == 20

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [({"limit": 50}, range(50)), ({"reverse": True, "after": "k0009", "before": "k0058"}, range(57, 9, -1))],
)
def test_a_strong_scan_that_loses_a_replica_returns_each_key_once(options, expected):
    many = [f"k{number:04}" for number in range(60)]

    async def scenario(kv, sim):
        await kv.put_many(dict.fromkeys(many, bytes(200_000)), raise_errors=True)  # several pages from each node
        await asyncio.sleep(1)
        found = []
        async for item in kv.scan("k", **options):
            if not found:
                sim.faults.kill("n1")
            found.append(item.key)
        assert found == [many[number] for number in expected]

    run(scenario, consistency="strong")


@pytest.mark.slow
def test_a_strong_scan_that_loses_its_quorum_fails():
    async def scenario(kv, sim):
        await kv.put_many({f"k{number:04}": bytes(200_000) for number in range(60)}, raise_errors=True)
        scan = kv.scan("k")
        await anext(scan)
        sim.faults.kill("n1", "n2")
        await asyncio.sleep(0.1)
        with pytest.raises(QuorumUnreachable):
            _ = [item async for item in scan]

    run(scenario, consistency="strong")


@pytest.mark.slow
def test_an_eventual_scan_keeps_working_while_an_intent_cannot_be_resolved():
    async def scenario(kv, sim):
        await kv.put_many(dict.fromkeys(KEYS, 1), consistency="strong", raise_errors=True)
        async with kvclient.connect(sim.address) as other:
            await kv.transact(dict.fromkeys(KEYS, Put(2)))
            sim.faults.partition("n1/n2/n3")
            began = sim.now
            assert (await keys(other), await other.count("k")) == (KEYS, 20)
            assert sim.now - began < 0.5, "a client that has not used the keys does not wait"
        assert (await keys(kv), await kv.count("k")) == (KEYS, 20)

    run(scenario)


def test_a_client_that_asks_for_no_marks_gets_none():
    """A client of release 0.4 could not decode them."""

    async def scenario(kv, sim):
        await kv.transact(dict.fromkeys(KEYS, Put(1)))
        pool = kv._pool
        for link in pool.router.others():
            partitions = list(range(pool.table.partitions))
            count, scan = (
                m.Scan(0, "default", "k", partitions, "", 20, each) for each in (m.SCAN_COUNT, m.SCAN_VALUES)
            )
            counted, page = await asyncio.gather(
                *(link.send_request(each, pool.loop.time() + 5) for each in (count, scan))
            )
            assert type(counted) is m.Counted
            assert not any(body.startswith(m.UNDECIDED_MARK) for _, body in page.rows)

    run(scenario)


def nodes_ignore_marks(monkeypatch):
    """Make the nodes treat scans as those of release 0.4 do."""
    monkeypatch.setattr(m, "SCAN_MARKS", 0)


def client_accepts_outdated_rows(monkeypatch):
    monkeypatch.setattr(OwnWrites, "is_outdated", lambda *_: False)


def strong_store_scans_eventually(monkeypatch):
    monkeypatch.setattr(PrefixCalls, "_listing_plan", lambda _, complete: READ_QUORUM if complete else ONE_REPLICA)


def delete_prefix_trusts_its_scan(monkeypatch):
    monkeypatch.setattr(delete_listing, "holdings", lambda *_: {})


def delete_prefix_trusts_a_strong_read(monkeypatch):
    monkeypatch.setattr(delete_listing, "_newest", lambda _: b"")


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("scenario", [delete_after_a_transaction, delete_after_writes_to_a_cut_off_node])
def test_delete_prefix_does_not_depend_on_marks(monkeypatch, scenario):
    nodes_ignore_marks(monkeypatch)
    run(scenario)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutate", "scenario"),
    [
        (nodes_ignore_marks, scans_after_transactions),
        (nodes_ignore_marks, counts_after_transactions),
        (client_accepts_outdated_rows, scan_after_writes_to_a_cut_off_node),
        (strong_store_scans_eventually, strong_scans_after_another_clients_transaction),
        (delete_prefix_trusts_its_scan, weak_delete_after_a_transaction),
        (delete_prefix_trusts_its_scan, delete_after_writes_to_a_cut_off_node),
        (delete_prefix_trusts_a_strong_read, delete_after_writes_to_a_cut_off_node),
    ],
)
def test_mutant_is_caught(monkeypatch, mutate, scenario):
    mutate(monkeypatch)
    with pytest.raises(AssertionError):
        run(scenario)


@pytest.mark.slow
@pytest.mark.reaches("count-declines-large-values")
def test_a_count_of_large_values_lists_them_instead():
    async def scenario(kv, sim):
        await kv.put_many(dict.fromkeys(KEYS[:8], bytes(600_000)))
        await asyncio.sleep(3)  # a row gets its header when its commit is written
        await kv.delete(KEYS[0])
        assert await kv.count("k") == 7

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("call", [keys, lambda kv: kv.count("k"), lambda kv: kv.delete_prefix("k")])
def test_without_a_quorum_a_strong_listing_fails_as_soon_as_a_strong_get(call):
    async def scenario(kv, sim):
        sim.faults.kill("n1", "n2")
        await asyncio.sleep(2)
        began_s = sim.now
        with pytest.raises(QuorumUnreachable):
            await call(kv)
        assert sim.now - began_s < 0.3

    run(scenario, consistency="strong")


@pytest.mark.slow
def test_a_strong_listing_works_as_soon_as_a_strong_get_works_again():
    """The surviving node still calls itself degraded, and the client has yet to connect to the restarted one."""

    async def scenario(kv, sim):
        sim.faults.kill("n1", "n2")
        await asyncio.sleep(5)
        sim.faults.restart("n2")
        while isinstance((await kv.get_many(["k"], raise_errors=False))["k"], QuorumUnreachable):
            pass
        assert await keys(kv) == []

    run(scenario, consistency="strong")


@pytest.mark.slow
def test_a_strong_scan_that_has_begun_waits_for_its_quorum_to_return():
    async def scenario(kv, sim):
        await kv.put_many({f"k{number:04}": bytes(200_000) for number in range(60)})
        scan = kv.scan("k", timeout=10)
        await anext(scan)
        sim.faults.kill("n1", "n2")
        await asyncio.sleep(2)
        asyncio.get_running_loop().call_later(2, sim.faults.restart, "n1", "n2")
        assert len([item async for item in scan]) == 59

    run(scenario, consistency="strong")
