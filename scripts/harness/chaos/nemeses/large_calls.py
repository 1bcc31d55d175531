"""A nemesis that loads the cluster with every kind of call, on large values and in large batches.

Such calls reach the nodes' backpressure, which the small values of the ordinary workload never do. They may be refused
or time out, but no node may exit or report an internal error, and no value may be damaged.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, Final, cast

import kvclient
from kvclient import Consistency, InternalError, InvalidRequest, Item, Kv, KvError, Put, Transaction
from scripts.harness.chaos.nemeses.base import NOTHING_LOST, FaultContext, nemesis

SHAPES: Final = ((24, 1 << 20), (100, 40_000), (500, 50))
"""The number of keys and the size of their values, for each group of keys."""
_LEVELS: Final[tuple[Consistency, ...]] = ("eventual", "quorum", "strong")
_TRANSACTION_BYTES: Final = 2 << 20
_TIMEOUT_S: Final = 10.0

Calls = dict[str, Callable[[], Awaitable[object]]]


class KeyGroup:
    """Keys under one prefix, which only ever hold one value, and the calls on them."""

    def __init__(self, kv: Kv, rng: random.Random, count: int, size_bytes: int) -> None:
        self._kv, self._rng = kv, rng
        self._prefix = f"large/{rng.getrandbits(32):08x}/"
        self._keys = [f"{self._prefix}{number}" for number in range(count)]
        self._value = rng.randbytes(size_bytes)

    def calls(self) -> Calls:
        """Return each kind of call by its name, at a random level and on a random key."""
        level, prefix, keys, value = self._rng.choice(_LEVELS), self._prefix, self._keys, self._value
        store, sets = self._kv.store("default", consistency=level), self._kv.store("sets", consistency=level)
        key, several = self._rng.choice(keys), keys[: _TRANSACTION_BYTES // len(value)]

        async def rewrite(transaction: Transaction) -> None:
            self._check([await transaction.get(key)])
            transaction.put(key, value)

        return {
            "put_many": lambda: store.put_many(dict.fromkeys(keys, value), raise_errors=True),
            "put": lambda: store.put(key, value),
            "get": lambda: self._read(store.get(key)),
            "get_many": lambda: self._read(store.get_many(keys, raise_errors=True)),
            "exists": lambda: store.exists(key),
            "explain": lambda: store.explain(key),
            "scan": lambda: self._read_all(store.scan(prefix)),
            "ls": lambda: _count(store.ls(prefix)),
            "count": lambda: store.count(prefix),
            "touch": lambda: store.touch(key, 600),
            "update": lambda: store.update(key, lambda _: value),
            "get_or_compute": lambda: self._read(store.get_or_compute(f"{key}/computed", lambda: value, ttl=600)),
            "transact": lambda: store.transact({each: Put(value) for each in several}),
            "snapshot": lambda: self._read(store.snapshot(several)),
            "atomically": lambda: store.atomically(rewrite),
            "watch": lambda: self._read(_first(store.watch(key))),
            "watch_prefix": lambda: _first(aiter(store.watch_prefix(prefix))),
            "lock": lambda: _enter(store.lock(f"lock/{key}", ttl=_TIMEOUT_S)),
            "keep_alive": lambda: _enter(store.keep_alive(f"{key}/alive", value, ttl=_TIMEOUT_S)),
            "incr": lambda: store.incr(f"count/{prefix}"),
            "add": lambda: sets.add(prefix, keys),
            "remove": lambda: sets.remove(prefix, keys),
            "pop": lambda: self._read(store.pop(key)),
            "delete": lambda: store.delete(key),
            "delete_many": lambda: store.delete_many(keys[::2]),
            "delete_prefix": lambda: store.delete_prefix(prefix),
        }

    async def run(self, seconds: float, outcomes: Counter[str]) -> None:
        """Write the keys, make the other calls in a random order for at most `seconds`, and delete the keys."""
        first, *middle, last = self.calls()
        self._rng.shuffle(middle)
        outcomes[await self._call(first)] += 1
        loop = asyncio.get_running_loop()
        until_s = loop.time() + seconds
        while middle and loop.time() < until_s:
            outcomes[await self._call(middle.pop())] += 1
        outcomes[await self._call(last)] += 1

    async def _call(self, name: str) -> str:
        try:
            await asyncio.wait_for(self.calls()[name](), 2 * _TIMEOUT_S)  # a watch has no deadline
        except InternalError, InvalidRequest:
            raise
        except (KvError, TimeoutError) as error:
            return f"{name}: {type(error).__name__}"
        return "ok"

    async def _read(self, call: Awaitable[Item | dict[Any, Item | None] | None]) -> None:
        result = await call
        self._check(result.values() if isinstance(result, dict) else [result])

    async def _read_all(self, items: AsyncIterator[Item]) -> None:
        self._check([item async for item in items])

    def _check(self, items: Iterable[Item | None]) -> None:
        for item in items:
            if item is not None and item.value != self._value:
                raise AssertionError(f"{item.key} has a value that was never written")


async def _first(changes: AsyncIterator[Any]) -> Any:
    try:
        return await anext(changes)
    finally:
        await cast(Any, changes).aclose()


async def _enter(context: Any) -> None:
    async with context:
        pass


@nemesis(NOTHING_LOST + " Calls may be refused, but no node exits and no value is damaged.")
async def large_calls(ctx: FaultContext) -> None:
    """Make every kind of call, with values of up to 1 MiB and batches of up to 500 keys."""
    outcomes: Counter[str] = Counter()
    connecting = kvclient.connect(ctx.cluster.addresses, timeout=_TIMEOUT_S, connect_timeout=6 * _TIMEOUT_S)
    async with await connecting as kv, asyncio.TaskGroup() as tasks:
        for count, size_bytes in SHAPES:
            group = KeyGroup(kv, random.Random(ctx.rng.getrandbits(64)), count, size_bytes)
            tasks.create_task(group.run(2 * ctx.seconds, outcomes))
    ctx.log("large calls: " + ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common()))
    if ctx.is_alone and not outcomes["ok"]:
        raise AssertionError("no large call succeeded on a healthy cluster")


async def _count(entries: AsyncIterator[object]) -> int:
    return len([entry async for entry in entries])
