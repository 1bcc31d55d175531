"""A program that makes the calls of an ordinary application, as a workload for `kvnode.History`.

Unlike the other workloads, it does nothing to help the checker: it repeats values, mixes types and levels, and starts
on keys that exist.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import kvclient
import kvnode
from kvnode.testing.simulated import Simulation

LEVELS: Final[dict[str, dict[str, Any]]] = {
    "default": {},
    "one": {"w": 1},
    "any": {"w": "any", "r": 3},
    "all": {"w": 3},
    "quorum": {"consistency": "quorum"},
    "session": {"consistency": "session"},
    "strong": {"consistency": "strong"},
    "cached": {"consistency": "strong", "max_age": 0.05},
}
_VALUES: Final = (0, 1, 2, "tea", b"tea", None, {"count": 1}, ["tea"] * 20)


@dataclass
class Cart:
    """A model."""

    count: int


async def _retried(call: Callable[..., Awaitable[object]]) -> None:
    try:
        await call()
    except kvclient.OutcomeUnknown as unknown:
        await call(operation_id=unknown.operation_id or None)


class Calls:
    """The kinds of call that the program makes, on one key of one handle."""

    def __init__(self, kv: kvclient.Kv, level: str, key: str, other: str) -> None:
        self._kv, self._key, self._other = kv, key, other
        self._store, self._value = kv.store("default", **LEVELS[level]), random.choice(_VALUES)

    async def make(self, kind: str) -> None:
        """Make a call of one of `KINDS`."""
        with suppress(kvclient.KvError):
            await getattr(self, f"_{kind}")()

    async def _get(self) -> None:
        await self._store.get(self._key)

    async def _exists(self) -> None:
        await self._store.exists(self._key)

    async def _put(self) -> None:
        await _retried(partial(self._store.put, self._key, self._value))

    async def _expire(self) -> None:
        await self._store.put(self._key, self._value, ttl=random.choice((0.1, 3, "keep")))

    async def _touch(self) -> None:
        await self._store.touch(self._key, 3)

    async def _delete(self) -> None:
        await self._store.delete(self._key)

    async def _pop(self) -> None:
        await self._store.pop(self._key)

    async def _swap(self) -> None:
        item = await self._store.get(self._key)
        await self._store.put(self._key, self._value, etag=item.etag if item else None, create=not item)

    async def _incr(self) -> None:
        amount, create = random.choice((1, 1, -1)), random.random() < 0.8
        await _retried(partial(self._store.incr, self._key, amount, create=create))

    async def _update(self) -> None:
        await _retried(partial(self._store.update, self._key, lambda old: old + 1 if type(old) is int else self._value))

    async def _model(self) -> None:
        carts = self._kv.store(self._store, model=Cart)
        await carts.put(self._key, Cart(1))
        await carts.update(self._key, lambda cart: Cart(cart.count + 1), default=Cart(0))

    async def _batch(self) -> None:
        await self._store.put_many({self._key: self._value, self._other: 1}, raise_errors=False)
        await self._store.get_many([self._key, self._other], raise_errors=False)

    async def _compute(self) -> None:
        await self._store.get_or_compute(self._key, lambda: self._value, wait=2)

    async def _transact(self) -> None:
        item = await self._store.get(self._other)
        check = kvclient.Check(item.etag if item else None)
        await _retried(partial(self._store.transact, {self._other: check, self._key: kvclient.Put(self._value)}))

    async def _atomically(self) -> None:
        async def move(tx: kvclient.Transaction) -> None:
            if item := await tx.get(self._other):
                tx.delete(self._other)
                tx.put(self._key, item.value)

        await self._store.atomically(move)

    async def _snapshot(self) -> None:
        await self._store.snapshot([self._key, self._other])

    async def _transfer(self) -> None:
        await self._store.transact({key: kvclient.Put(random.randrange(1000)) for key in (self._key, self._other)})

    async def _lock(self) -> None:
        async with self._store.lock(f"locks/{self._other}", ttl=2, wait=3) as lease:
            await asyncio.sleep(random.choice((0, 0.1, 3)))
            await self._store.transact(self._key, kvclient.Put(lease.token), lease=lease)


KINDS: Final = tuple(name[1:] for name in vars(Calls) if name[0] == "_" and name[1] != "_")


@dataclass(frozen=True)
class Program:
    """Three clients with two tasks each. It draws from `random`, which a simulation seeds."""

    kinds: Sequence[str] = KINDS
    levels: Sequence[str] = tuple(LEVELS)
    keys: int = 3
    calls: int = 300
    """The program ends once the history has this many calls."""
    pause_s: float = 0.5
    has_chaos: bool = True

    @classmethod
    def drawn(cls) -> Program:
        """Return a program with some of the kinds and levels, because all together hide each other's effects."""
        return cls(
            ("get", *random.sample(KINDS, random.randint(1, 6))), random.sample(list(LEVELS), random.randint(1, 3))
        )

    async def run(self, sim: Simulation) -> kvnode.History:
        """Run the program, and return its history."""
        history, keys = kvnode.History(calls_max=self.calls + 1000), [f"key-{number}" for number in range(self.keys)]
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(kvclient.connect(sim.address, timeout=2)) for _ in range(3)]
            for key in keys[1:]:
                await clients[0].put(key, random.choice(_VALUES), ttl=random.choice((None, None, 2)))
            if self.has_chaos:
                await stack.enter_async_context(sim.chaos())
            await asyncio.gather(*(self._work(history, history.record(kv), keys) for kv in clients * 2))
        return history

    async def _work(self, history: kvnode.History, kv: kvclient.Kv, keys: Sequence[str]) -> None:
        while history._log.calls < self.calls:
            await Calls(kv, random.choice(self.levels), *random.choices(keys, k=2)).make(random.choice(self.kinds))
            await asyncio.sleep(random.choice((0, 0, random.random() * self.pause_s)))
