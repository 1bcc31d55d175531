"""A workload that aims calls at the steps of background protocols.

Each *episode* has its own prefix and one writer. It puts a key into the state that starts a protocol, waits for a step
of that protocol, and then makes a few calls on the key. The harness decides how to wait: the simulator sees the step's
message, and the chaos script estimates its time.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import count
from typing import Any, Final, Literal

from kvclient import Kv, KvError, Put, Store
from kvnode.testing.checker.operation import Function, Operation
from scripts.harness.call_log import CallLog, Level
from scripts.harness.promise_workload import READ_LEVELS, WRITE_LEVELS

Start = Literal["deleted", "expiring", "stored"]
"""The state in which an episode leaves its key before it waits."""

TTL_S: Final = 0.4
SPREAD_S: Final = 1.0
"""The time within which a write must reach other clients and watches on a healthy cluster."""
_FIRST_CALLS: Final = (*["put"] * 6, "create", "create", "delete", "get", "transact", "delete_prefix")
_LATER_CALLS: Final = (*["put"] * 4, "delete", "delete", "get", "create", "transact", "delete_prefix", "observe")
_PAUSES_S: Final = (0.0, 0.0, 0.02, 0.3, 1.5)
_WRITER: Final = "writer"
_WATCHED_FRACTION: Final = 0.3


class AimedWorkload:
    """Makes and records the calls of all episodes."""

    def __init__(self, log: CallLog, rng: random.Random, timeout_s: float, *, has_stand_ins: bool) -> None:
        """`has_stand_ins` excludes `w="any"`, whose only copy may then be a hint that is lost (R114)."""
        self.log = log
        self._rng, self._timeout_s, self._options = rng, timeout_s, self.log.options
        self._by_prefix: set[int] = set()
        """The indexes of the deletes that `delete_prefix` made."""
        self._levels = [level for level in WRITE_LEVELS if level != "any" or not has_stand_ins]
        self._numbers = count(1)

    @property
    def keys(self) -> list[tuple[str, str]]:
        """The store and the name of each key that was used."""
        return sorted({(store_of(call.key), call.key) for call in self.log.operations})

    def history(self, must_list: Callable[[Operation, float], bool]) -> Iterator[Operation]:
        """Yield the operations. The result of `delete_prefix` does not name the keys, so its deletes are unknown.

        The exception is one that `must_list` every write that began at or after a given time.
        """
        written_s: dict[str, float] = {}
        for call in self.log.operations:
            if call.index in self._by_prefix:
                is_listed = call.is_ok and must_list(call, written_s.get(call.key, call.call_s))
                yield replace(call, mode="quorum" if call.is_strong else call.mode) if is_listed else call.as_unknown()
                continue
            if call.is_ok and call.may_change:
                written_s[call.key] = call.call_s
            yield call

    async def run_episode(
        self, store: Store, observer: Store, start: Start, wait_for_step: Callable[[str], Awaitable[float]]
    ) -> None:
        """Run one episode. `observer` is the same store through another client.

        `wait_for_step` gets the key. If a fault begins at the step, it returns the time that clients need to notice it,
        and otherwise 0. The episode then writes once before they do, and once after.
        """
        rng, key = self._rng, f"{store.name}:{next(self._numbers)}/a"
        await self._write(store, key, "write", rng.choice(("default", "strong")), has_ttl=start == "expiring")
        watched: list[int | None] = []
        is_watched = rng.random() < _WATCHED_FRACTION
        watching = asyncio.create_task(self._watch(observer, key, watched)) if is_watched else None
        try:
            if start == "deleted":
                await self._write(store, key, "delete", rng.choice(("default", "strong")))
            if notice_s := await wait_for_step(key):
                await self._write(store, key, "write", "default")
                await asyncio.sleep(notice_s)
            for position in range(1 if notice_s else rng.choice((1, 2, 2, 3))):
                if position:
                    await asyncio.sleep(rng.choice(_PAUSES_S))
                if (f := rng.choice(_LATER_CALLS if position else _FIRST_CALLS)) == "observe":
                    await self._observe(observer, key, watched)
                else:
                    await self._call(store, key, f)
            await self._observe(observer, key, watched)
        finally:
            if watching is not None:
                watching.cancel()

    async def read_finally(self, kv: Kv, timeout_s: float) -> None:
        """Read every key strongly, after a read of all its replicas has repaired them."""
        for name, key in self.keys:
            with suppress(KvError):
                await kv.store(name).get(key, r=self._options["all"]["r"], timeout=timeout_s)
            await self._read(kv.store(name), "final", key, "strong", timeout_s)

    async def _call(self, store: Store, key: str, f: str) -> None:
        rng = self._rng
        if f == "get":
            await self._read(store, _WRITER, key, rng.choice(READ_LEVELS), self._timeout_s)
        elif f == "create":
            await self._write(store, key, "create", "strong")
        elif f in ("put", "delete"):
            await self._write(store, key, "write" if f == "put" else "delete", rng.choice(self._levels))
        else:
            if f == "transact":
                await self._transact(store, key)
            if f == "delete_prefix" or rng.random() < 0.5:
                await self._delete_prefix(store, key, rng.choice(("default", "strong")))

    async def _observe(self, observer: Store, key: str, watched: list[int | None]) -> None:
        """Record what another client's watch and default read show, once the last write has had time to spread."""
        await asyncio.sleep(SPREAD_S)
        if watched:  # this asks no replica, so it need not follow a write with W = N while the watch's node is lost
            self.log.ok(self.log.invoke("watch", "read", key, mode="eventual", copies=0), watched[-1])
        await self._read(observer, "observer", key, "default", self._timeout_s)

    async def _watch(self, observer: Store, key: str, watched: list[int | None]) -> None:
        """Keep the latest state that a watch has delivered as the only element of `watched`."""
        while True:
            with suppress(KvError):
                async for item in observer.watch(key, timeout=self._timeout_s):
                    watched[:] = [None if item is None else item.value]
            await asyncio.sleep(0.1)

    async def _read(self, store: Store, client: str, key: str, level: Level, timeout_s: float) -> None:
        with self.log.calling(client, "read", {key: None}, level, is_final=client == "final") as (index,):
            self.log.returned(index, await store.get(key, timeout=timeout_s, **self._options[level]))

    async def _write(self, store: Store, key: str, f: Function, level: Level, *, has_ttl: bool = False) -> None:
        options: dict[str, Any] = {**self._options[level], "timeout": self._timeout_s}
        value, ttl_s = None if f == "delete" else next(self._numbers), TTL_S * has_ttl
        if f == "create":
            options["create"] = True
        with self.log.calling(_WRITER, f, {key: value}, level, ttl_ms=round(ttl_s * 1000)) as (index,):
            await (store.put(key, value, ttl=ttl_s or None, **options) if value else store.delete(key, **options))
            self.log.ok(index)

    async def _transact(self, store: Store, key: str) -> None:
        values = {each: next(self._numbers) for each in _under_prefix(key)}
        with self.log.calling(_WRITER, "write", values, "strong", may_be_intent=True) as indexes:
            await store.transact({each: Put(values[each], create=False) for each in values}, timeout=self._timeout_s)
            for index in indexes:
                self.log.ok(index)

    async def _delete_prefix(self, store: Store, key: str, level: Level) -> None:
        with self.log.calling(_WRITER, "delete", dict.fromkeys(_under_prefix(key)), level) as indexes:
            self._by_prefix.update(indexes)
            await store.delete_prefix(key[:-1], timeout=self._timeout_s, **self._options[level])
            for index in indexes:
                self.log.ok(index)


def store_of(key: str) -> str:
    """Return the store of an episode's key."""
    return key.partition(":")[0]


def _under_prefix(key: str) -> list[str]:
    """Return an episode's key, and the second key that its transactions write."""
    return [key, key[:-1] + "b"]
