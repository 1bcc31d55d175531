"""A workload that mixes levels, TTLs, `touch`, `incr`, `pop`, conditions and deletes on one key.

It records each call for `checkers.promises`. The simulator, the chaos script and the upgrade test share it, so it must
also run with the client of the previous release.

A client runs *patterns*: short sequences of calls on one key, which is its own, a shared one or a new one. A harness
that cannot see purges, after which versions start anew (R38), replaces the keys before then, with `lifetime_s`.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from kvclient import EtagMismatch, InvalidRequest, Item, Kv, KvError, OperationRefused, OutcomeUnknown, Store
from kvclient.operation_ids import parse_operation_id
from kvclient.wire.values import NO_VERSION, Version
from scripts.harness.checkers.promise_history import DEPENDENT, Call, Found, Function, Level

PREFIX: Final = "p"
"""The usual start of the workload's keys."""
SHARED_KEYS: Final = 2
SHORT_TTLS_S: Final = (0.03, 0.1)
TTLS_S: Final = (0.0, 0.0, 0.0, *SHORT_TTLS_S, 3.0, 30 * 86_400.0)
"""Choices for a TTL. The longest outlasts every run and every clock error."""
WRITE_LEVELS: Final[tuple[Level, ...]] = (
    "default", "default", "default", "default", "once", "any", "two", "all", "quorum", "session", "strong", "strong",
)  # fmt: skip
READ_LEVELS: Final[tuple[Level, ...]] = ("default", "default", "default", "default", "quorum", "session", "strong")
HANDED_OVER_MAX: Final = 64
"""The number of keys that wait for the pattern "take over". Beyond it, the oldest are forgotten."""


class Step(NamedTuple):
    """One call of a pattern, and the pause before it."""

    f: Function
    level: Level = "strong"
    ttl_s: float = 0.0
    pause_s: float = 0.0
    timeout_s: float = inf
    """Used if it is shorter than the client's timeout."""


Pattern = Callable[[random.Random], Sequence[Step]]
_GET: Final = Step("get", "default")


def _put(rng: random.Random) -> Step:
    return Step("put", rng.choice(WRITE_LEVELS), rng.choice(TTLS_S))


def _write(rng: random.Random) -> Step:
    return _put(rng) if rng.random() < 0.7 else Step("delete", rng.choice(WRITE_LEVELS))


def _dependent(rng: random.Random) -> Step:
    f = rng.choice(DEPENDENT)
    return Step(f, ttl_s=0.0 if f in ("pop", "keep", "drop") else rng.choice(TTLS_S))


def _refill(rng: random.Random) -> Sequence[Step]:
    """Store a new value at about the time when the old one expires, as a cache does."""
    ttl_s = rng.choice(SHORT_TTLS_S)
    again = Step("put", rng.choice(WRITE_LEVELS), pause_s=ttl_s * rng.uniform(0.8, 1.3))
    return Step("put", rng.choice(WRITE_LEVELS), ttl_s), again, _GET._replace(pause_s=0.02)


def _abandon(rng: random.Random) -> Sequence[Step]:
    """Give up on a strong put before it is hedged, and delete the key to be sure.

    The first two calls leave an absent key and a cached promise, with which the put is proposed at once (R19). After
    the long pause, the client sends the delete straight to another node if the put's coordinator is cut off.
    """
    hasty = Step("put", pause_s=rng.uniform(0.05, 0.3), timeout_s=rng.choice((0.005, 0.015)))
    return Step("put"), Step("delete"), hasty, Step("delete", pause_s=rng.choice((0.03, 2.2))), _GET


PATTERNS: Final[dict[str, Pattern]] = {
    "read": lambda rng: [Step("get", rng.choice(READ_LEVELS))],
    "write and read": lambda rng: [_write(rng), _GET],
    "write twice": lambda rng: [_write(rng), _write(rng), _GET],
    "write and depend": lambda rng: [Step("put", "default", rng.choice(TTLS_S)), _dependent(rng), _GET],
    "depend": lambda rng: [_dependent(rng)],
    "slide": lambda rng: [Step("touch", ttl_s=rng.choice(TTLS_S)), Step("get")],
    "log out": lambda rng: [_put(rng), Step("delete", rng.choice(("strong", "session"))), _GET],
    "undo": lambda rng: [Step("put", "default"), Step("delete"), _GET],
    "abandon": _abandon,
    "refill": _refill,
    "hand over": lambda rng: [Step("put", rng.choice(("default", "strong")))],
    "take over": lambda rng: rng.choice(([_GET], [Step("delete", "default"), _GET])),
}
"""The patterns by name. "take over" is the first use of a key that another client wrote in "hand over"."""
_MAJORITY_LEVELS: Final[tuple[Level, ...]] = ("two", "quorum", "quorum", "quorum once", "strong", "strong")
_NAMED_PATTERNS: Final[dict[str, Pattern]] = {
    **PATTERNS,
    "overwrite": lambda rng: [_write(rng)._replace(level=rng.choice(_MAJORITY_LEVELS))],
    "read majority": lambda rng: [Step("get", "quorum")],
}
"""Also the patterns that run only on request. "overwrite" reads nothing, so the client's token does not order it."""
_ON_NEW_KEYS: Final = ("undo", "abandon", "hand over")


def level_options(replicas: int) -> dict[Level, dict[str, Any]]:
    """Return the arguments of a call at each level. `replicas` is the R and W of the level "all"."""
    return {
        "default": {},
        "once": {"exactly_once": False},
        "any": {"w": "any"},
        "two": {"r": 2, "w": 2},
        "all": {"r": replicas, "w": replicas},
        "quorum": {"consistency": "quorum"},
        "quorum once": {"consistency": "quorum", "exactly_once": False},
        "session": {"consistency": "session"},
        "strong": {"consistency": "strong"},
    }


class PromiseWorkload:
    """Makes and records the calls of all clients."""

    def __init__(
        self,
        clock_s: Callable[[], float],
        epoch_s: float,
        rng: random.Random,
        replicas: int,
        lifetime_s: float = inf,
        prefix: str = PREFIX,
    ) -> None:
        """`epoch_s` is the Unix time at which `clock_s` was 0, and `replicas` is the R and W of the level "all"."""
        self.calls: list[Call] = []
        self._clock_s, self._epoch_s, self._rng, self._lifetime_s = clock_s, epoch_s, rng, lifetime_s
        self._prefix = prefix
        self._options = level_options(replicas)
        self._items: dict[tuple[str, str], Item] = {}
        """An item that each client has received for each key, which supplies the ETag of its conditions."""
        self._handed_over: deque[tuple[str, str, int]] = deque(maxlen=HANDED_OVER_MAX)

    @property
    def keys(self) -> list[str]:
        """All keys that were used."""
        return sorted({call.key for call in self.calls})

    async def operate(self, kv: Kv, client: str, pattern: str, timeout_s: float) -> None:
        """Make the calls of one of `PATTERNS`."""
        key, generation = self._choose_key(client, pattern)
        for step in _NAMED_PATTERNS[pattern](self._rng):
            if step.pause_s:
                await asyncio.sleep(step.pause_s)
            if generation != self._generation():
                return
            await self.call(kv, client, key, step, timeout_s)
        if pattern == "hand over":
            self._handed_over.append((client, key, generation))

    def _generation(self) -> int:
        return int(self._clock_s() // self._lifetime_s)

    def _choose_key(self, client: str, pattern: str) -> tuple[str, int]:
        generation = self._generation()
        if pattern == "take over" and (waiting := [each for each in self._handed_over if each[0] != client]):
            self._handed_over.remove(chosen := self._rng.choice(waiting))
            return chosen[1:]
        if pattern in _ON_NEW_KEYS:
            return f"{self._prefix}{generation}/{client}/{len(self.calls)}", generation
        name = client if self._rng.random() < 0.4 else self._rng.randrange(SHARED_KEYS)
        return f"{self._prefix}{generation}/{name}", generation

    async def read_finally(self, kv: Kv, key: str, timeout_s: float, level: Level = "strong") -> Call:
        """Read a key's final state. Unless `level` is "all", the replicas must have converged."""
        call = await self.call(kv, "final", key, Step("get", level), timeout_s)
        call.is_final = call.outcome == "applied"
        return call

    async def call(self, kv: Kv, client: str, key: str, step: Step, timeout_s: float) -> Call:
        """Make one call and record it."""
        held = self._items.get((client, key))
        f = "create" if held is None and step.f in ("cas", "drop") else step.f
        call = Call(client, key, f, step.level, self._clock_s(), ttl_s=step.ttl_s)
        if f in ("put", "keep", "cas", "create"):
            call.value = self._new_number()
        self.calls.append(call)
        # The API does not return the version of a tombstone or of a touch. A session for this call alone records it,
        # and passes it on to the client's own table, which is the one that eventual calls use (R50).
        session = kv.session()
        store = session.store("default", consistency="eventual")
        options = {**self._options[step.level], "timeout": min(timeout_s, step.timeout_s)}
        try:
            item = await self._send(store, call, held, options)
        except (EtagMismatch, OperationRefused) as refusal:
            item, call.outcome = refusal.current, "refused"
        except KvError as error:
            self._record_error(call, error)
            return call
        call.ended_s, version = self._clock_s(), _real(session._seen.version(f"default\0{key}".encode()))
        if call.f == "get" or call.outcome == "refused":
            call.found = Found(None if item is None else item.value, version)
        else:
            call.version = version
        if item is not None and (held is None or self._rng.random() < 0.7):  # some conditions use an outdated ETag
            self._items[client, key] = item
        return call

    def _new_number(self) -> int:
        """Return a number so large that neither it nor a sum with it occurs twice."""
        return self._rng.randrange(1, 1 << 48)

    async def _send(self, store: Store, call: Call, held: Item | None, options: dict[str, Any]) -> Item | None:
        """Make the call, set its outcome and what it acted on, and return the key's item if the reply has one."""
        key, ttl, timeout = call.key, call.ttl_s or None, options["timeout"]
        item, is_applied = None, True
        match call.f:
            case "get":
                item = await store.get(key, **{name: each for name, each in options.items() if name != "w"})
            case "put":
                item = await store.put(key, call.value, ttl=ttl, **options)
            case "delete":
                await store.delete(key, **options)
            case "touch":
                is_applied = await store.touch(key, ttl or "never", timeout=timeout)
            case "keep":
                item = await store.put(key, call.value, ttl="keep", timeout=timeout)
            case "incr":
                item = await store.incr(key, amount := self._new_number(), ttl=ttl, timeout=timeout)
                call.value, call.found = item.value, Found(item.value - amount or None, None)
            case "pop":
                popped = await store.pop(key, timeout=timeout)
                is_applied = popped is not None
                call.found = None if popped is None else Found(popped.value, popped.version)
            case "create":
                item = await store.put(key, call.value, create=True, ttl=ttl, timeout=timeout)
                call.found = Found(None, None)
            case "cas" | "drop":
                assert held is not None
                if call.f == "cas":
                    item = await store.put(key, call.value, etag=held.etag, ttl=ttl, timeout=timeout)
                else:
                    await store.delete(key, etag=held.etag, timeout=timeout)
                call.found = Found(held.value, held.version)
        call.outcome = "applied" if is_applied else "refused"
        return item

    def _record_error(self, call: Call, error: KvError) -> None:
        call.ended_s, call.error, call.is_invalid = self._clock_s(), str(error), isinstance(error, InvalidRequest)
        call.outcome = "not applied" if error.outcome == "not applied" or call.f == "get" else "unknown"
        if isinstance(error, OutcomeUnknown) and error.operation_id:
            call.deadline_s = parse_operation_id(error.operation_id).deadline_ms / 1000 - self._epoch_s + 0.001


def _real(version: Version) -> Version:
    """Return `version`, or none for the zeros of a record that only holds a deduplication table (R23)."""
    return version if any(version) else NO_VERSION


def patterns(rng: random.Random) -> Iterator[str]:
    """Yield names of patterns without end, from a random subset in which some are frequent (swarm testing)."""
    weights = [rng.choice((0, 1, 1, 4)) for _ in PATTERNS]
    while True:
        yield rng.choices(list(PATTERNS), weights if any(weights) else None)[0]
