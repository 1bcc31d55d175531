"""Every public member works on every kind of store and handle, and shows items as that store does.

A new member fails these tests until it has an entry in `USES` or `CLIENT_USES`, and every handle has it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from support.scripted_cluster import ScriptedCluster

import kvclient
import kvclient.sync
from kvclient import Check, EtagMismatch, InvalidRequest, Item, Put


@dataclass
class Cart:
    product: str


def union(carts: list[list[str]]) -> list[str]:
    return sorted({product for cart in carts for product in cart})


@dataclass
class Kind:
    """A kind of store. Before each use, the key has `value`, if necessary as the merge of `siblings`."""

    store: str
    options: dict[str, Any]
    value: Any
    refuses: set[str]
    siblings: tuple[Any, ...] = ()


ORDERED = {"touch", "pop", "lock", "keep_alive", "get_or_compute"}
IN_PLACE = {"add", "incr", "remove"}
KINDS = {
    "value": Kind("default", {}, "tea", {"remove"}),
    "model": Kind("default", {"model": Cart}, Cart("tea"), {"remove"}),
    "counter": Kind("counter", {}, 7, ORDERED | {"remove"}),
    "set": Kind("set", {}, ["tea"], ORDERED | {"incr"}),
    "siblings": Kind("siblings", {}, ["tea"], ORDERED | IN_PLACE),
    "merge": Kind("siblings", {"merge": union}, ["milk", "tea"], ORDERED | IN_PLACE, (["tea"], ["milk"])),
}
HANDLES = [
    "async", "lazy", "session", "lazy session", "blocking", "blocking lazy", "blocking session",
    pytest.param("traced", marks=pytest.mark.extras), pytest.param("blocking traced", marks=pytest.mark.extras),
]  # fmt: skip


async def done(result: Any) -> Any:
    """Return the result of an async or a blocking call; of an iterator, its first element."""
    if isinstance(result, AsyncIterator):
        first = await anext(result)
        await result.aclose()
        return first
    if isinstance(result, Iterator):
        return next(result)
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entered(context: Any) -> AsyncIterator[Any]:
    if hasattr(context, "__aenter__"):
        async with context as value:
            yield value
    else:
        with context as value:
            yield value


async def exists_within(store: Any, key: str, context: Any) -> bool:
    async with entered(context):
        return await done(store.exists(key, consistency="strong"))


async def has_value(result: Any, value: Any) -> bool:
    return (await done(result)).value == value


async def is_gone(store: Any, key: str, result: Any) -> bool:
    await done(result)
    return not await done(store.exists(key, consistency="strong"))


async def has_field(result: Any, name: str) -> bool:
    return name in await done(result)


USES: dict[str, list[Callable[[Any, str, Any], Any]]] = {
    "name": [lambda s, k, v: s.name in {kind.store for kind in KINDS.values()}],
    "type": [lambda s, k, v: s.type == s.name.replace("default", "value")],
    "is_configured": [lambda s, k, v: s.is_configured],
    "timeout_max": [lambda s, k, v: s.timeout_max > 1],
    "value_bytes_max": [lambda s, k, v: s.value_bytes_max > 1],
    "get": [lambda s, k, v: s.get(k), lambda s, k, v: s.get(k, max_age=9)],
    "get_many": [lambda s, k, v: s.get_many([k])],
    "get_or_compute": [lambda s, k, v: s.get_or_compute(k, list), lambda s, k, v: s.get_or_compute(f"{k}+", lambda: v)],
    "exists": [lambda s, k, v: s.exists(k)],
    "explain": [lambda s, k, v: has_field(s.explain(k), "replicas")],
    "scan": [
        lambda s, k, v: s.scan(k),
        lambda s, k, v: s.scan(k, after=None, before=None, complete=True, internal=True),
    ],
    "ls": [lambda s, k, v: s.ls(k), lambda s, k, v: s.ls(k, after=None)],
    "count": [lambda s, k, v: s.count(k), lambda s, k, v: s.count(match=f"{k}*")],
    "watch": [lambda s, k, v: s.watch(k)],
    "watch_prefix": [lambda s, k, v: s.watch_prefix(k)],
    "put": [lambda s, k, v: s.put(k, v, create=True), lambda s, k, v: s.put(k, v)],
    "put_many": [lambda s, k, v: s.put_many({k: v}, create=True), lambda s, k, v: s.put_many({k: v})],
    "delete": [lambda s, k, v: s.delete(k, etag="other"), lambda s, k, v: is_gone(s, k, s.delete(k, w=3))],
    "delete_many": [lambda s, k, v: is_gone(s, k, s.delete_many([k], w=3))],
    "delete_prefix": [lambda s, k, v: s.delete_prefix(k)],
    "pop": [lambda s, k, v: s.pop(k)],
    "touch": [lambda s, k, v: s.touch(k, 60)],
    "add": [lambda s, k, v: s.add(k, v) if s.type == "set" else has_value(s.add(f"{k}+", 2), 2)],
    "incr": [lambda s, k, v: has_value(s.incr(f"{k}+"), 1)],
    "remove": [lambda s, k, v: s.remove(k, "jam")],
    "update": [lambda s, k, v: s.update(k, lambda value: value)],
    "snapshot": [lambda s, k, v: s.snapshot([k]), lambda s, k, v: s.snapshot([(s, k)])],
    "transact": [lambda s, k, v: s.transact({k: Check()}), lambda s, k, v: s.transact(k, Put(v))],
    "atomically": [
        lambda s, k, v: s.atomically(lambda tx: tx.get(k)),
        lambda s, k, v: s.atomically(lambda tx: tx.store(s).get_many([k])),
    ],
    "lock": [lambda s, k, v: exists_within(s, f"{k}+", s.lock(f"{k}+", ttl=60))],
    "keep_alive": [lambda s, k, v: exists_within(s, f"{k}+", s.keep_alive(f"{k}+", v, 60))],
}
"""Uses of each member, given the store, a key and its value. Each gives True, 1, or one item that has the value."""
CLIENT_USES: dict[str, Callable[[Any], Any]] = {
    "store": lambda kv: kv.store("set").name == "set",
    "session": lambda kv: isinstance(kv.session().token, str),
    "token": lambda kv: isinstance(kv.token, str),
    "new_operation_id": lambda kv: isinstance(kv.new_operation_id(), kvclient.OperationId),
    "stores": lambda kv: has_field(kv.stores(), "set"),
    "status": lambda kv: kv.status(),
    "usage": lambda kv: has_field(kv.usage(), "stores"),
    "health": lambda kv: kv.health(),
    "close": lambda kv: kv.close(),
}


def shown(result: Any) -> Any:
    """Return the one item in a call's result or error, or else the result."""
    if isinstance(result, EtagMismatch):
        return result.current
    if isinstance(result, dict):
        (only,) = result.values()
        return shown(only)
    if isinstance(result, kvclient.Entry):
        return not result.is_folder
    return result.item if isinstance(result, kvclient.KeyChange) else result


def members(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")}


@pytest.fixture
async def cluster() -> AsyncIterator[ScriptedCluster]:
    scripted = ScriptedCluster(merging=("counter", "set", "siblings"))
    await scripted.start()
    yield scripted
    await scripted.close()


async def with_client(cluster: Any, handle: str, program: Callable[[Any], Any]) -> None:
    """Run `program` with a client, on a thread that it may block."""
    if "traced" in handle:
        pytest.importorskip("opentelemetry.trace")
    connect = kvclient.sync.connect if "blocking" in handle else kvclient.connect

    async def run() -> None:
        async with entered(connect(cluster.nodes[0].address, lazy="lazy" in handle, tracing="traced" in handle)) as kv:
            await done(kv.get("connect"))
            await program(kv)

    await asyncio.to_thread(asyncio.run, run())


def test_every_member_has_a_use_and_a_blocking_form() -> None:
    assert members(kvclient.Store) == members(kvclient.MergingStore) == USES.keys()
    assert members(kvclient.Kv) == USES.keys() | CLIENT_USES.keys()
    for name in ("Store", "Session", "Kv", "Transaction", "Lock"):
        assert members(getattr(kvclient, name)) == members(getattr(kvclient.sync, name))


@pytest.mark.extras
async def test_every_call_of_a_traced_store_has_a_span(cluster: Any) -> None:
    async def program(kv: Any) -> None:
        calls = {name for name in USES if callable(getattr(kvclient.Store, name))}
        endless, with_spans_inside = {"watch", "watch_prefix", "keep_alive"}, {"lock", "get_or_compute"}
        assert calls - vars(kv).keys() == endless | with_spans_inside

    await with_client(cluster, "traced", program)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("handle", HANDLES)
@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
async def test_every_member_of_a_store_shows_its_items_alike(cluster: Any, kind: Kind, handle: str) -> None:
    async def program(kv: Any) -> None:
        store = (kv.session() if "session" in handle else kv).store(kind.store, **kind.options)
        for name, uses in USES.items():
            key = f"{name}/"
            for sibling in kind.siblings:
                await done(store.put(key, sibling, beside=True, w=3))
            if not kind.siblings:
                await done(store.put(key, kind.value, w=3))
            for use in uses:
                try:
                    result = shown(await done(use(store, key, kind.value)))
                except (EtagMismatch, InvalidRequest) as error:
                    result = shown(error)
                if name in kind.refuses:
                    assert isinstance(result, InvalidRequest), name
                else:
                    assert result.value == kind.value if isinstance(result, Item) else result == 1, (name, result)

    await with_client(cluster, handle, program)


@pytest.mark.parametrize("handle", ["async", "lazy", "blocking", "blocking lazy"])
async def test_every_member_of_a_client_works(cluster: Any, handle: str) -> None:
    async def program(kv: Any) -> None:
        for name, use in CLIENT_USES.items():
            assert await done(use(kv)) is not False, name

    await with_client(cluster, handle, program)


async def test_a_strong_update_merges_the_siblings_that_it_meets_in_a_conflict(kv: kvclient.Kv) -> None:
    carts = kv.store("siblings", merge=union, consistency="strong")
    await carts.update("k", lambda cart: [*cart, "tea"], default=[])  # the next update starts from this result
    await carts.put("k", ["milk"], beside=True, w=3)
    assert (await carts.update("k", lambda cart: [*cart, "jam"])).value == ["milk", "tea", "jam"]


async def test_the_error_of_a_merge_function_reaches_the_caller_of_a_strong_update(kv: kvclient.Kv) -> None:
    for sibling in (1, 2):
        await kv.store("siblings").put("k", sibling, beside=True, w=3)
    with pytest.raises(TypeError, match="not iterable"):
        await kv.store("siblings", merge=union, consistency="strong").update("k", list)


async def test_a_put_beside_never_replaces_siblings(kv: kvclient.Kv) -> None:
    carts = kv.store("siblings", concurrency="first-write")
    await carts.put("k", 1, beside=True, w=3)
    assert (await carts.put("k", 3, beside=True)).siblings == [1, 3]


async def test_a_put_beside_with_an_operation_id_adds_its_sibling_once(kv: kvclient.Kv) -> None:
    carts, first, second = kv.store("siblings"), kv.new_operation_id(), kv.new_operation_id()
    await carts.put("k", 1, beside=True, w=3)
    assert (await carts.put("k", 2, beside=True, operation_id=first)).siblings == [1, 2]
    assert (await carts.put("k", 3, beside=True, operation_id=second, ttl=600)).expires_at is not None
    assert (await carts.put("k", 2, beside=True, operation_id=str(first))).siblings == [1, 2, 3]
    await carts.delete("k", consistency="strong")
    await carts.put("k", 2, beside=True, operation_id=first)
    assert await carts.get("k", consistency="strong") is None
    with pytest.raises(InvalidRequest, match="invalid operation for store 'set'"):
        await kv.store("set").put("k", ["tea"], beside=True, operation_id=kv.new_operation_id())


async def test_a_put_beside_refuses_conditions(kv: kvclient.Kv) -> None:
    carts = kv.store("siblings")
    first = await carts.put("k", 1, beside=True, w=3)
    for condition in ({"create": True}, {"etag": first.etag}):
        with pytest.raises(InvalidRequest, match="has no version check"):
            await carts.put("k", 2, beside=True, **condition)
    assert (await carts.get("k")).siblings == [1]
