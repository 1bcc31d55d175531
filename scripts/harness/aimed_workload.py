"""A workload that aims calls at the steps of background protocols, for `checkers.single_writer`.

Each *episode* has its own prefix and one writer. It puts a key into the state that starts a protocol, waits for a step
of that protocol, and then makes a few calls on the key. The harness decides how to wait: the simulator sees the step's
message, and the chaos script estimates its time.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, Final, Literal

from kvclient import EtagMismatch, InvalidRequest, Kv, KvError, Put, Store
from scripts.harness.checkers.promise_history import Level
from scripts.harness.checkers.single_writer import Function, KeyCall
from scripts.harness.promise_workload import READ_LEVELS, WRITE_LEVELS, level_options

Start = Literal["deleted", "expiring", "stored"]
"""The state in which an episode leaves its key before it waits."""

TTL_S: Final = 0.4
SPREAD_S: Final = 1.0
"""The time within which a write must reach other clients and watches on a healthy cluster."""
_FIRST_CALLS: Final = (*["put"] * 6, "create", "create", "delete", "get", "transact", "delete_prefix")
_LATER_CALLS: Final = (*["put"] * 4, "delete", "delete", "get", "create", "transact", "delete_prefix", "observe")
_PAUSES_S: Final = (0.0, 0.0, 0.02, 0.3, 1.5)
_WATCHED_FRACTION: Final = 0.3


class AimedWorkload:
    """Makes and records the calls of all episodes."""

    def __init__(
        self, clock_s: Callable[[], float], rng: random.Random, replicas: int, timeout_s: float, *, has_stand_ins: bool
    ) -> None:
        """`has_stand_ins` excludes `w="any"`, whose only copy may then be a hint that is lost (R114)."""
        self.calls: list[KeyCall] = []
        self._clock_s, self._rng, self._timeout_s = clock_s, rng, timeout_s
        self._options = level_options(replicas)
        self._levels = [level for level in WRITE_LEVELS if level != "any" or not has_stand_ins]
        self._numbers = count(1)

    @property
    def keys(self) -> list[tuple[str, str]]:
        """The store and the name of each key that was used."""
        return sorted({(call.store, call.key) for call in self.calls})

    async def run_episode(
        self, store: Store, observer: Store, start: Start, wait_for_step: Callable[[str], Awaitable[float]]
    ) -> None:
        """Run one episode. `observer` is the same store through another client.

        `wait_for_step` gets the key. If a fault begins at the step, it returns the time that clients need to notice it,
        and otherwise 0. The episode then writes once before they do, and once after.
        """
        rng, key = self._rng, f"{store.name}:{next(self._numbers)}/a"
        await self._write(store, key, "put", rng.choice(("default", "strong")), has_ttl=start == "expiring")
        watched: list[int | None] = []
        is_watched = rng.random() < _WATCHED_FRACTION
        watching = asyncio.create_task(self._watch(observer, key, watched)) if is_watched else None
        try:
            if start == "deleted":
                await self._write(store, key, "delete", rng.choice(("default", "strong")))
            if notice_s := await wait_for_step(key):
                await self._write(store, key, "put", "default")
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
            (await self._read(kv.store(name), key, "strong", timeout_s)).is_final = True

    async def _call(self, store: Store, key: str, f: str) -> None:
        rng = self._rng
        if f == "get":
            await self._read(store, key, rng.choice(READ_LEVELS), self._timeout_s)
        elif f == "create":
            await self._write(store, key, "create", "strong")
        elif f in ("put", "delete"):
            await self._write(store, key, "put" if f == "put" else "delete", rng.choice(self._levels))
        else:
            if f == "transact":
                await self._transact(store, key)
            if f == "delete_prefix" or rng.random() < 0.5:
                await self._delete_prefix(store, key, rng.choice(("default", "strong")))

    async def _observe(self, observer: Store, key: str, watched: list[int | None]) -> None:
        """Record what another client's watch and default read show, once the last write has had time to spread."""
        await asyncio.sleep(SPREAD_S)
        if watched:
            now_s = self._clock_s()
            self.calls.append(
                KeyCall(observer.name, key, "watch", "default", now_s, now_s, "applied", None, watched[-1])
            )
        await self._read(observer, key, "default", self._timeout_s)

    async def _watch(self, observer: Store, key: str, watched: list[int | None]) -> None:
        """Keep the latest state that a watch has delivered as the only element of `watched`."""
        while True:
            with suppress(KvError):
                async for item in observer.watch(key, timeout=self._timeout_s):
                    watched[:] = [None if item is None else item.value]
            await asyncio.sleep(0.1)

    async def _read(self, store: Store, key: str, level: Level, timeout_s: float) -> KeyCall:
        with self._recorded(store, [key], "get", level) as (call,):
            item = await store.get(key, timeout=timeout_s, **self._options[level])
            call.found = None if item is None else item.value
        return call

    async def _write(self, store: Store, key: str, f: Function, level: Level, *, has_ttl: bool = False) -> None:
        options: dict[str, Any] = {**self._options[level], "timeout": self._timeout_s}
        with self._recorded(store, [key], f, level) as (call,):
            if f == "delete":
                await store.delete(key, **options)
                return
            call.value, call.has_ttl = next(self._numbers), has_ttl
            if f == "create":
                options["create"] = True
            call.version = (await store.put(key, call.value, ttl=TTL_S if has_ttl else None, **options)).version

    async def _transact(self, store: Store, key: str) -> None:
        with self._recorded(store, _under_prefix(key), "transact", "strong") as calls:
            for call in calls:
                call.value = next(self._numbers)
            steps = {call.key: Put(call.value, create=False) for call in calls}
            items = await store.transact(steps, timeout=self._timeout_s)
            for call in calls:
                if (item := items[call.key]) is not None:
                    call.version = item.version

    async def _delete_prefix(self, store: Store, key: str, level: Level) -> None:
        with self._recorded(store, _under_prefix(key), "delete_prefix", level):
            await store.delete_prefix(key[:-1], timeout=self._timeout_s, **self._options[level])

    @contextmanager
    def _recorded(self, store: Store, keys: list[str], f: Function, level: Level) -> Iterator[list[KeyCall]]:
        """Record the call that the block makes, and turn its error into an outcome."""
        calls = [KeyCall(store.name, key, f, level, self._clock_s()) for key in keys]
        self.calls += calls
        try:
            yield calls
        except EtagMismatch as refusal:
            calls[0].outcome, calls[0].found = "refused", None if refusal.current is None else refusal.current.value
        except KvError as error:
            for call in calls:
                call.error, call.is_invalid = str(error), isinstance(error, InvalidRequest)
                # an error of delete_prefix describes only its last request
                call.outcome = "not applied" if error.outcome == "not applied" and f != "delete_prefix" else "unknown"
        else:
            for call in calls:
                call.outcome = "applied"
        for call in calls:
            call.ended_s = self._clock_s()


def _under_prefix(key: str) -> list[str]:
    """Return an episode's key, and the second key that its transactions write."""
    return [key, key[:-1] + "b"]
