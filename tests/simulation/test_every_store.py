"""What the tutorials promise holds in every store of a new cluster, or the call is refused or warns."""

from __future__ import annotations

import asyncio
import re
from contextlib import nullcontext
from dataclasses import replace

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from scripts.harness.simulator.mutants.crdt import quorum_of_one_replica_is_eventual

pytestmark = pytest.mark.slow

NEW_CLUSTER = replace(local(3), partitions=8)
ONE_REPLICA = replace(
    NEW_CLUSTER,
    stores={name: replace(store, replicas=1, q1=1, q2=1, w=1) for name, store in NEW_CLUSTER.stores.items()},
)
every_store = pytest.mark.parametrize("name", [*NEW_CLUSTER.stores, "undeclared"])


def run(scenario, name, config=NEW_CLUSTER, **options):
    """Call `scenario` with the simulation, and the store `name` of each of two clients."""

    async def connected(sim):
        async with kvclient.connect(sim.address, **options) as ada, kvclient.connect(sim.address, **options) as bob:
            await scenario(sim, ada.store(name), bob.store(name))

    Simulator(config)(connected, seeds=1)


def value(store, number):
    return [str(number)] if store.type == "set" else number


@every_store
@pytest.mark.parametrize("level", ["eventual", "quorum", "session", "strong"])
def test_a_put_replaces_the_ttl_and_an_update_keeps_it(name, level):
    async def scenario(sim, ada, bob):
        one = value(ada, 1)
        await ada.put_many(dict.fromkeys(["left", "put", "updated"], one), ttl=1, raise_errors=True)
        await ada.put("put", one)
        await ada.update("updated", lambda current: value(ada, 2))
        await asyncio.sleep(0.5)
        assert (await bob.get("updated")).value == value(ada, 2)
        await asyncio.sleep(1)
        assert await bob.get("left") is None
        assert (await bob.get("put")).value == one
        assert await bob.get("updated") is None

    run(scenario, name, consistency=level)


@every_store
def test_touch_extends_a_ttl_or_is_refused(name):
    async def scenario(sim, ada, bob):
        await ada.put("k", value(ada, 1), ttl=1)
        with nullcontext() if ada.type == "value" else pytest.raises(kvclient.InvalidRequest, match="'value' store"):
            await ada.touch("k", "never")
            assert (await ada.get("k")).expires_at is None

    run(scenario, name)


@every_store
def test_a_condition_fails_with_the_item_of_the_client_that_wrote_first(name):
    async def scenario(sim, ada, bob):
        first = await ada.put("k", value(ada, 1), create=True)
        await bob.put("k", value(bob, 2), etag=first.etag)
        for condition in ({"create": True}, {"etag": first.etag}):
            with pytest.raises(kvclient.EtagMismatch) as conflict:
                await ada.put("k", value(ada, 3), **condition)
            assert conflict.value.current.value == value(bob, 2)

    run(scenario, name)


@every_store
@pytest.mark.parametrize("config", [NEW_CLUSTER, ONE_REPLICA], ids=["three replicas", "one replica"])
def test_concurrent_updates_are_applied_in_turn_or_kept_as_siblings(name, config):
    async def scenario(sim, ada, bob):
        def increment(current):
            return value(ada, 1 + int(current[0] if ada.type == "set" else current))

        await ada.put("k", value(ada, 1))
        sim.faults.slow(*sim.nodes, delay=0.02)
        await asyncio.gather(ada.update("k", increment), ada.update("k", increment))
        assert (await bob.get("k")).siblings == ([2, 2] if is_merged else [value(ada, 3)])

    is_merged = name == "siblings" and config is ONE_REPLICA  # which has a number for `w`
    run(scenario, name, config, consistency="quorum")


@every_store
@pytest.mark.parametrize("level", ["eventual", "quorum", "strong"])
def test_incr_returns_unique_sums_or_is_refused(name, level):
    async def scenario(sim, ada, bob):
        if ada.type in ("set", "siblings"):
            with pytest.raises(kvclient.InvalidRequest):
                await ada.incr("k")
            return
        items = await asyncio.gather(*(store.incr("k") for store in (ada, bob) * 20))
        assert sorted(item.value for item in items) == list(range(1, 41))

    run(scenario, name, consistency=level)


@pytest.mark.parametrize("name", ["default", "counters"])
def test_a_retried_incr_returns_its_original_sum(name):
    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency="strong") as kv:
            store, saved = kv.store(name), kv.new_operation_id()
            await store.incr("k", 100, operation_id=saved)
            await store.incr("k")
            assert (await store.incr("k", 100, operation_id=saved)).value == 100
            assert (await store.get("k")).value == 101

    Simulator(NEW_CLUSTER)(scenario, seeds=1)


@pytest.mark.parametrize("name", ["default", "counters", "sets"])
@pytest.mark.parametrize("level", ["eventual", "strong"])
def test_an_item_has_the_time_of_its_latest_add(name, level):
    async def scenario(sim, ada, bob):
        first = await ada.add("k", value(ada, 1))
        await asyncio.sleep(2)
        await ada.add("k", value(ada, 2))
        assert ((await ada.get("k")).created_at - first.created_at).total_seconds() == pytest.approx(2, abs=0.2)

    run(scenario, name, consistency=level)


def test_explain_shows_the_time_of_the_latest_add():
    async def scenario(sim, ada, bob):
        await ada.add("k", 1)
        await asyncio.sleep(2)
        item = await ada.add("k", 1, w=3)
        shown = re.findall(r"'created_ms': (\d+)", str(await ada.explain("k")))
        assert set(map(int, shown)) == {round(item.created_at.timestamp() * 1000)}

    run(scenario, "counters")


@every_store
def test_quorum_calls_follow_each_other_while_the_nodes_fail_in_turn(name):
    async def scenario(sim, ada, bob):
        for number, node in enumerate(sim.nodes, 1):
            sim.faults.kill(node)
            await asyncio.sleep(1)
            await ada.put("k", value(ada, number))
            assert (await bob.get("k")).siblings == [value(ada, number)]
            sim.faults.heal()
        await asyncio.sleep(1)
        await bob.delete("k")
        assert not await ada.exists("k")

    run(scenario, name, consistency="quorum")


@every_store
@pytest.mark.parametrize("call", ["get", "put", "delete"])
def test_a_quorum_call_on_one_replica_fails_while_a_transactions_outcome_is_unreachable(name, call):
    """R215."""

    async def scenario(sim, ada, bob):
        keys = {(await ada.explain(key))["preference"][0]: key for key in "abcdefghijklmnop"}
        (node, primary), (_, secondary) = sorted(keys.items(), key=lambda pair: pair[1])[:2]
        sim.faults.slow(node, delay=0.02)
        await ada.transact(dict.fromkeys([primary, secondary], kvclient.Put(value(ada, 1))))
        sim.faults.partition(node)
        sim.faults.kill(node)
        arguments = [secondary, value(bob, 2)] if call == "put" else [secondary]
        (result,) = await asyncio.gather(getattr(bob, call)(*arguments), return_exceptions=True)
        assert isinstance(result, kvclient.KvError), "the call passed the transaction"
        assert await bob.get(secondary, consistency="eventual") is None

    run(scenario, name, ONE_REPLICA, consistency="quorum")


@pytest.mark.patches
def test_the_call_passes_the_transaction_if_it_is_sent_as_an_eventual_one(monkeypatch):
    quorum_of_one_replica_is_eventual(monkeypatch)
    with pytest.raises(AssertionError, match="passed the transaction"):
        test_a_quorum_call_on_one_replica_fails_while_a_transactions_outcome_is_unreachable("default", "put")
