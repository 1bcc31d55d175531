"""An example of every public call of the async client, for the tests of what must hold for all of them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import kvclient
from kvclient import Put

KEYS = [f"many/{number}" for number in range(6)]


async def drain(items: Any) -> None:
    try:
        async for _ in items:
            pass
    finally:
        await items.aclose()


async def hold(context: Any) -> None:
    async with context:
        await asyncio.sleep(0.005)


async def contend(kv: kvclient.Kv) -> None:
    async with kv.lock("lock", ttl=60, wait=0):
        await hold(kv.lock("lock", ttl=60, wait=60))


async def transfer(tx: kvclient.Transaction) -> None:
    found = await tx.get_many(["left", "right"])
    tx.put("left", found["left"].value + 1)
    tx.put("right", found["right"].value + 1)


async def reconnect(kv: kvclient.Kv, **options: Any) -> None:
    async with kvclient.connect([str(address) for address in kv._pool.table.addresses], **options) as other:
        await other.get("k")


def both(value: int) -> dict[str, Put]:
    return {"left": Put(value), "right": Put(value)}


CALLS: dict[str, Callable[[Any], Any]] = {
    "get": lambda kv: kv.get("k"),
    "get, cached": lambda kv: kv.get("k", max_age=0.001),
    "get, in a session": lambda kv: kv.session().get("k"),
    "get_many": lambda kv: kv.get_many(KEYS),
    "get_many, cached": lambda kv: kv.get_many(KEYS, max_age=0.001),
    "exists": lambda kv: kv.exists("k"),
    "explain": lambda kv: kv.explain("k"),
    "put": lambda kv: kv.put("k", 1),
    "put, eventual": lambda kv: kv.put("k", 1, consistency="eventual"),
    "put, large": lambda kv: kv.put("large", bytes(300_000)),
    "put_many": lambda kv: kv.put_many(dict.fromkeys(KEYS, 1)),
    "put_many, eventual": lambda kv: kv.put_many(dict.fromkeys(KEYS, 1), consistency="eventual"),
    "delete": lambda kv: kv.delete("k"),
    "delete_many": lambda kv: kv.delete_many(KEYS),
    "delete_prefix": lambda kv: kv.delete_prefix("many/"),
    "pop": lambda kv: kv.pop("k"),
    "touch": lambda kv: kv.touch("k", 3600),
    "incr": lambda kv: kv.incr("n"),
    "add": lambda kv: kv.add("n", 1),
    "add, with an id": lambda kv: kv.add("n", 1, operation_id=kv.new_operation_id()),
    "add, to a counter": lambda kv: kv.store("counters").add("k", 1),
    "remove": lambda kv: kv.store("sets").remove("k", "a"),
    "update": lambda kv: kv.update("n", lambda number: number + 1),
    "transact": lambda kv: kv.transact(both(random.randrange(1000))),
    "atomically": lambda kv: kv.atomically(transfer),
    "snapshot": lambda kv: kv.snapshot(KEYS),
    "scan": lambda kv: drain(kv.scan(complete=True)),
    "ls": lambda kv: drain(kv.ls()),
    "count": lambda kv: kv.count(),
    "watch": lambda kv: drain(kv.watch("k")),
    "watch_prefix": lambda kv: drain(kv.watch_prefix("many/")),
    "lock": lambda kv: hold(kv.lock("lock", ttl=60)),
    "lock, contended": contend,
    "keep_alive": lambda kv: hold(kv.keep_alive("alive", 1, 60)),
    "get_or_compute": lambda kv: kv.get_or_compute("computed", lambda: asyncio.sleep(0.001), ttl=0.001, lock_ttl=60),
    "stores": lambda kv: kv.stores(),
    "status": lambda kv: kv.status(),
    "usage": lambda kv: kv.usage(),
    "health": lambda kv: kv.health(),
    "close": reconnect,
    "close, lazy": lambda kv: reconnect(kv, lazy=True),
}
