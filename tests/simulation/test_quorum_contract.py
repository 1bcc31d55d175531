"""Every call needs as many replicas as its level, W and R ask for, wherever they are set (R215).

That holds in both kinds of store: with the default, `w = "majority"`, and with a number for `w` (R256).
"""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import replace
from itertools import product

import pytest

import kvclient
from kvclient import Delete, Put
from kvclient.call_kinds import CALLS, Quorum
from kvclient.testing import Simulator
from kvclient.wire.stores import MAJORITY
from kvnode.config import StoreConfig, local
from kvnode.dapr import locks
from kvnode.dapr.errors import StateError
from kvnode.dapr.options import Delete as DeleteState
from kvnode.dapr.options import Save
from kvnode.dapr.settings import DaprStore
from kvnode.dapr.state import StateStore
from scripts.harness.simulator.mutants import majority_writes as mutants

VALUES = {"value": 1, "counter": 1, "set": ["a"], "siblings": 1}
ALL = tuple(VALUES)


async def listed(items):
    return [item.key async for item in items]


async def entered(manager):
    async with manager:
        pass


async def put_in_transaction(transaction, key, value):
    await transaction.get(key)
    transaction.put(key, value)


# The method, what it needs, the store types, and a function of the method, an existing item and a value.
# "round" is a write through Paxos without a version check, and "atomic" a write that is always strong.
USES = [
    ("get", "read", ALL, lambda call, item, value: call(item.key)),
    ("exists", "read", ALL, lambda call, item, value: call(item.key)),
    ("get_many", "read", ALL, lambda call, item, value: call([item.key, "other"], raise_errors=True)),
    ("explain", "one", ALL, lambda call, item, value: call(item.key)),
    ("scan", "listing", ALL, lambda call, item, value: listed(call(item.key))),
    ("scan", "complete", ALL, lambda call, item, value: listed(call(item.key, complete=True))),
    ("scan", "one", ALL, lambda call, item, value: listed(call(item.key, complete=False))),
    ("ls", "listing", ALL, lambda call, item, value: listed(call(item.key))),
    ("ls", "complete", ["value"], lambda call, item, value: listed(call(item.key, complete=True))),
    ("count", "listing", ALL, lambda call, item, value: call(item.key)),
    ("count", "complete", ALL, lambda call, item, value: call(item.key, complete=True)),
    ("count", "one", ALL, lambda call, item, value: call(item.key, complete=False)),
    ("put", "write", ALL, lambda call, item, value: call(item.key, value)),
    ("put", "write", ["siblings"], lambda call, item, value: call(item.key, value, beside=True)),
    ("put", "both", ALL, lambda call, item, value: call(item.key, value, etag=item.etag)),
    ("put", "both", ALL, lambda call, item, value: call(item.key + "new", value, concurrency="first-write")),
    ("put", "round", ALL, lambda call, item, value: call(item.key, value, operation_id=NEW_ID)),
    ("put", "atomic", ["value"], lambda call, item, value: call(item.key, value, ttl="keep")),
    ("put_many", "write", ALL, lambda call, item, value: call({item.key: value}, raise_errors=True)),
    ("put_many", "both", ALL, lambda call, item, value: call({item.key + "+": value}, create=True, raise_errors=True)),
    ("delete", "write", ALL, lambda call, item, value: call(item.key)),
    ("delete", "both", ALL, lambda call, item, value: call(item.key, etag=item.etag)),
    ("delete_many", "write", ALL, lambda call, item, value: call([item.key])),
    ("delete_prefix", "write", ALL, lambda call, item, value: call(item.key)),
    ("add", "write", ["counter", "set"], lambda call, item, value: call(item.key, value)),
    ("add", "atomic", ["value"], lambda call, item, value: call(item.key, value)),
    ("incr", "atomic", ["value", "counter"], lambda call, item, value: call(item.key)),
    ("remove", "write", ["set"], lambda call, item, value: call(item.key, value)),
    ("touch", "atomic", ["value"], lambda call, item, value: call(item.key, 600)),
    ("pop", "atomic, with r", ["value"], lambda call, item, value: call(item.key)),
    ("update", "atomic, with r", ["value"], lambda call, item, value: call(item.key, lambda old: value)),
    ("update", "both", ALL[1:], lambda call, item, value: call(item.key, lambda old: value)),
    ("transact", "atomic", ALL, lambda call, item, value: call(item.key, Put(value))),
    ("transact", "atomic", ALL, lambda call, item, value: call({item.key: Put(value), item.key + "+": Delete()})),
    ("atomically", "atomic", ALL, lambda call, item, value: call(lambda tx: put_in_transaction(tx, item.key, value))),
    ("snapshot", "majority", ALL, lambda call, item, value: call([item.key, "other"])),
    ("get_or_compute", "read, then atomic", ["value"], lambda call, item, value: call(item.key + "+", lambda: value)),
    ("lock", "atomic", ["value"], lambda call, item, value: entered(call(item.key + "+", ttl=5, wait=0))),
    ("keep_alive", "atomic", ["value"], lambda call, item, value: entered(call(item.key, value, 5))),
    ("watch", "majority", ALL, lambda call, item, value: anext(call(item.key))),
    ("watch_prefix", "majority", ALL, lambda call, item, value: anext(aiter(call(item.key)))),
]
NEW_ID = object()
# Each setting, with the number of replicas that are up while it is tried.
SETTINGS = [
    ({"w": 1}, 1),
    ({"w": 3}, 2),
    ({"r": 3}, 2),
    ({"consistency": "quorum"}, 1),
    ({"consistency": "strong"}, 1),
    ({"w": 3, "r": 3}, 3),
]
OVERLAPPING = [(3, 2, 2), (3, 3, 1), (3, 1, 3), (4, 2, 3), (5, 4, 2)]  # N, W and R


def contract_cases():
    """Return the store's `w`, a setting, the replicas that are up, and where the setting is given."""
    cases = [(store_w, {}, alive, "store") for store_w, alive in product((MAJORITY, 1), (1, 2))]
    for store_w, (setting, alive), source in product((MAJORITY, 1), SETTINGS, ("store", "client", "handle", "call")):
        replaces_majority = store_w == MAJORITY and source == "store" and "w" in setting
        if not replaces_majority and setting != {"w": store_w}:
            cases.append((store_w, setting, alive, source))
    return cases


def expected(name, need, kind, store_w, setting, source, alive):
    """Return what the contract says of a call on three replicas, of which `alive` are up."""
    level = 2 if "consistency" in setting else 1
    w = setting.get("w", 2 if store_w == MAJORITY else level)
    r = setting.get("r", 2 if store_w == MAJORITY and w > 1 else level)  # R265
    own_w, own_r = (2, 2) if source == "store" else (max(w, 2), max(r, 2))
    if kind == "counter" and need == "write" and name.startswith(("put", "delete")):
        need = "round"
    if kind == "siblings" and name == "update":
        need = "read, then write"  # it merges, and needs no version check (R88)
    replicas = {
        "one": 1,
        "listing": r,
        "majority": 2,
        "read": r,
        "write": w,
        "complete": max(r, 2),
        "read, then write": max(r, w),
        "round": max(w, 2),
        "both": max(w, r, 2),
        "atomic": own_w,
        "atomic, with r": max(own_w, own_r),
        "read, then atomic": max(own_w, r),
    }
    needed = max(replicas[need], r) if name == "delete_prefix" else replicas[need]
    return "fails" if needed > alive else "works"


def simulate(scenario, *stores: StoreConfig, nodes: int = 3) -> None:
    config = replace(local(nodes), partitions=4)
    Simulator(replace(config, stores={**config.stores, **{each.name: each for each in stores}}))(scenario, seeds=1)


def test_every_public_call_is_declared_and_tried():
    public = {name for name, _ in inspect.getmembers(kvclient.MergingStore, inspect.isfunction) if name[0] != "_"}
    assert public == set(CALLS) == {name for name, *_ in USES}, "edit kvclient/call_kinds.py, and USES above"
    for name, need, kinds, _ in USES:
        assert CALLS[name].writes == (need not in ("one", "listing", "majority", "read", "complete"))
        if "value" in kinds and name != "put":
            assert (CALLS[name].quorum is Quorum.STRONG) == ("atomic" in need or need == "majority")


@pytest.mark.slow
@pytest.mark.parametrize(("store_w", "setting", "alive", "source"), contract_cases(), ids=str)
def test_each_call_needs_the_replicas_of_the_contract(store_w, setting, alive, source):
    wrong = []

    def given(where):
        return setting if source == where else {}

    async def outcome(kv, name, kind, use, item):
        def call(*arguments, **options):
            if options.get("operation_id") is NEW_ID:
                options["operation_id"] = kv.new_operation_id()
            return getattr(kv.store(kind, **given("handle")), name)(*arguments, **options, **given("call"))

        try:
            await use(call, item, VALUES[kind])
        except kvclient.QuorumUnreachable, kvclient.DeadlineExceeded:
            return "fails"
        return "works"

    async def scenario(sim):
        tries = [
            (name, need, kind, use)
            for name, need, kinds, use in USES
            for kind in kinds
            if given("call").keys() <= inspect.signature(getattr(kvclient.Store, name)).parameters.keys()
        ]
        async with kvclient.connect(sim.address, consistency="strong") as setup:
            puts = [setup.store(kind).put(f"{at}/", VALUES[kind]) for at, (_, _, kind, _) in enumerate(tries)]
            items = await asyncio.gather(*puts)
        async with kvclient.connect(sim.address, timeout=0.3, **given("client")) as kv:
            await asyncio.sleep(1)
            for node in sim.nodes[alive:]:
                sim.faults.kill(node)
            await asyncio.sleep(2)
            for (name, need, kind, use), item in zip(tries, items, strict=True):
                found = await outcome(kv, name, kind, use, item)
                if found != expected(name, need, kind, store_w, setting, source, alive):
                    wrong.append(f"{name} ({need}) of a {kind} {found}")

    simulate(scenario, *(StoreConfig(kind, type=kind, **{"w": store_w, **given("store")}) for kind in ALL))
    assert not wrong, wrong


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("mutant", [mutants.version_check_drops_w_and_r, mutants.listing_ignores_r])
def test_a_call_that_ignores_r_is_noticed(mutant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="of a value works"):
        test_each_call_needs_the_replicas_of_the_contract(1, {"r": 3}, 2, "store")


@pytest.mark.slow
@pytest.mark.parametrize(("sizes", "is_majority_store"), [*product(OVERLAPPING, (False, True)), ((2, 2, 1), True)])
def test_with_overlapping_quorums_every_read_finds_another_clients_write(sizes, is_majority_store):
    """In a store with `w = "majority"`, the writer chooses W."""
    n, w, r = sizes

    async def scenario(sim):
        own_w = w if is_majority_store else None
        async with kvclient.connect(sim.address, w=own_w) as writer, kvclient.connect(sim.address) as reader:
            sim.faults.slow(*sim.nodes, delay=0.001)
            await asyncio.sleep(1)
            reads = reader.count, reader.delete_prefix, lambda key: listed(reader.scan(key)), reader.get
            for number, (create, read) in enumerate(product((False, True), reads)):
                key = f"{number}/"
                primary = (await writer.explain(key))["preference"][0]
                await writer.put(key, 1, create=create)
                if r < n and read != reader.delete_prefix:
                    sim.faults.kill(primary)  # before its commit notification
                assert await read(key), (create, read)
                sim.faults.heal()
                await asyncio.sleep(3)

    simulate(scenario, StoreConfig("default", replicas=n, w=MAJORITY if is_majority_store else w, r=r), nodes=n)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ALL)
@pytest.mark.parametrize("level", ["eventual", "quorum", "strong"])
def test_delete_prefix_does_not_count_what_the_clients_transaction_has_deleted(kind, level):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            store, keys = kv.store(kind), [f"order/{line}" for line in range(6)]
            await store.put_many(dict.fromkeys(keys, VALUES[kind]), w=3, raise_errors=True)
            sim.faults.slow(*sim.nodes, delay=0.005)
            await store.transact({key: Delete() for key in keys[1:]})
            assert await store.delete_prefix("order/", consistency=level) == 1

    simulate(scenario, StoreConfig(kind, type=kind))


@pytest.mark.slow
def test_a_dead_node_stops_the_gateways_conditional_writes_but_no_lock():
    async def scenario(sim):
        async with kvclient.connect(sim.address, timeout=1) as kv, kvclient.connect(sim.address) as other:
            sim.faults.kill("n3")
            await asyncio.sleep(2)
            state = StateStore(kv, DaprStore("state", "default"))
            with pytest.raises(StateError, match="3 needed"):
                await state.save(Save("k", b"1", concurrency="first-write"))
            with pytest.raises(StateError, match="3 needed"):
                await state.delete(DeleteState("k", concurrency="first-write"))
            assert await locks.try_lock(state, "job", "ada", 5)
            assert await locks.unlock(state, "job", "ada") is locks.Unlocked.SUCCESS
            async with kv.lock("queued", ttl=5):
                waiter = asyncio.ensure_future(entered(other.lock("queued", ttl=5, wait=3)))
                await asyncio.sleep(2)
            await waiter

    simulate(scenario, StoreConfig("default", w=3, r=3))
