"""A workload that mixes levels, TTLs, `touch`, `incr`, `pop`, conditions and deletes on one key.

The simulator, the chaos script and the upgrade test share it, so it must also run with the previous release's client.

A client runs *patterns*: short sequences of calls on one key, which is its own, a shared one or a new one. A long run
replaces the keys after `lifetime_s`, which keeps their histories short.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from typing import Any, Final, Literal, NamedTuple, cast

from kvclient import Kv, KvError, OutcomeUnknown
from kvclient.operation_ids import parse_operation_id
from kvnode.testing.checker.keyed import by_key, value_after
from kvnode.testing.checker.operation import ANY_ETAG, KEEP_TTL, Function, Operation, Value
from scripts.harness.call_log import CallLog, Level

Call = Literal[
    "get",
    "put",
    "delete",
    "touch",
    "incr",
    "pop",
    "keep",
    "cas",
    "create",
    "drop",
    "exists",
    "count",
    "list",
    "incr existing",
    "update",
    "delete prefix",
]
"""The kinds of call. "keep" and "update" write with `ttl="keep"`, and "drop" is a delete on condition of an ETag."""
DEPENDENT: Final[tuple[Call, ...]] = ("touch", "incr", "pop", "keep", "cas", "create", "drop")
_RECORDED_AS: Final = {
    "get": "read",
    "put": "write",
    "keep": "write",
    "drop": "delete",
    "count": "exists",
    "list": "exists",
    "incr existing": "incr",
    "update": "write",
    "delete prefix": "delete",
}
PREFIX: Final = "p"
"""The usual start of the workload's keys."""
SHARED_KEYS: Final = 2
SHORT_TTLS_S: Final = (0.03, 0.1)
TTLS_S: Final = (0.0, 0.0, 0.0, *SHORT_TTLS_S, 3.0, 30 * 86_400.0)
"""Choices for a TTL. The longest outlasts every run and every clock error."""
WRITE_LEVELS: Final[tuple[Level, ...]] = (
    "default", "default", "default", "default", "once", "any", "two", "all", "quorum", "session", "strong", "strong",
)  # fmt: skip
READ_LEVELS: Final[tuple[Level, ...]] = ("default", "default", "eventual", "eventual", "quorum", "session", "strong")
RENEWED_TTL_S: Final = 1.3
"""The TTL in the pattern "renew". The purge first looks at a key after a second."""
HANDED_OVER_MAX: Final = 64
"""The number of keys that wait for the pattern "take over". Beyond it, the oldest are forgotten."""


class Step(NamedTuple):
    """One call of a pattern, and the pause before it."""

    f: Call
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


def _renew(rng: random.Random) -> Sequence[Step]:
    """Extend a TTL shortly before it ends, as the holder of a session does, and read the key after the old end."""
    put = Step("put", rng.choice(("default", "default", "quorum", "strong")), RENEWED_TTL_S)
    touch = Step("touch", ttl_s=_LONG_TTLS_S[0], pause_s=RENEWED_TTL_S - rng.uniform(0.13, 0.22))
    return put, touch, Step("get", rng.choice(("quorum", "strong")), pause_s=rng.choice((0.0, 0.3, 0.7)))


def _outlive(rng: random.Random) -> Sequence[Step]:
    """List a key that has expired, before the purge first looks at it."""
    ttl_s = rng.choice(SHORT_TTLS_S)
    return Step("put", rng.choice(("default", "quorum")), ttl_s), Step("list", pause_s=ttl_s * rng.uniform(0.8, 1.5))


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
_EVERYDAY: Final[tuple[Call, ...]] = (
    "put", "put", "get", "get", "get", "touch", "touch", "keep", "update", "incr existing", "pop", "exists", "count",
    "delete prefix",
)  # fmt: skip
_LONG_TTLS_S: Final = tuple(days * 86_400.0 for days in (30, 60, 90, 120))
"""These are so far apart that an expiry shows its TTL, whatever the clocks do."""
_NAMED_PATTERNS: Final[dict[str, Pattern]] = {
    **PATTERNS,
    "everyday": lambda rng: [Step(rng.choice(_EVERYDAY), ttl_s=rng.choice((0.0, 0.1, *_LONG_TTLS_S)))],
    "renew": _renew,
    "outlive": _outlive,
}
"""Also the patterns that run only on request."""
_ON_NEW_KEYS: Final = ("undo", "abandon", "hand over", "renew", "outlive")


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
        *,
        w_is_majority: bool = False,
    ) -> None:
        """`epoch_s` is the Unix time at which `clock_s` was 0, and `replicas` is the R and W of the level "all"."""
        self.log = CallLog(clock_s, replicas, w_is_majority=w_is_majority)
        self._clock_s, self._epoch_s, self._rng, self._lifetime_s = clock_s, epoch_s, rng, lifetime_s
        self._prefix = prefix
        self._etags: dict[tuple[str, str], str] = {}
        """An ETag that each client has received for each key, which it uses in conditions."""
        self._handed_over: deque[tuple[str, str, int]] = deque(maxlen=HANDED_OVER_MAX)

    @property
    def keys(self) -> list[str]:
        """All keys that were used."""
        return sorted({call.key for call in self.log.operations})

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
        if pattern == "everyday":
            return f"{self._prefix}{generation}/everyday", generation
        if pattern in _ON_NEW_KEYS:
            return f"{self._prefix}{generation}/{client}/{len(self.log)}", generation
        name = client if self._rng.random() < 0.4 else self._rng.randrange(SHARED_KEYS)
        return f"{self._prefix}{generation}/{name}", generation

    @property
    def deadlines_s(self) -> dict[Value, float]:
        """For the value of each strong write with an unknown outcome, when nodes stop proposing it (R24)."""
        return {
            call.value: parse_operation_id(error.operation_id).deadline_ms / 1000 - self._epoch_s + 0.001
            for call, _, _, error in self.log.failures
            if call.is_strong and call.value and isinstance(error, OutcomeUnknown) and error.operation_id
        }

    async def read_finally(self, kv: Kv, key: str, timeout_s: float, level: Level = "strong") -> Operation:
        """Read a key's final state. Unless `level` is "all", the replicas must have converged."""
        return await self.call(kv, "final", key, Step("get", level), timeout_s, is_final=True)

    async def call(
        self, kv: Kv, client: str, key: str, step: Step, timeout_s: float, *, is_final: bool = False
    ) -> Operation:
        """Make one call and record it."""
        held = self._etags.get((client, key))
        name = "create" if held is None and step.f in ("cas", "drop") else step.f
        f = cast(Function, _RECORDED_AS.get(name, name))
        # The numbers are so large that neither a value nor a sum occurs twice.
        value = self._rng.randrange(1, 1 << 48) if f in ("write", "cas", "create", "incr") else None
        ttl_ms = KEEP_TTL if name in ("keep", "update") else round(step.ttl_s * 1000) if value or f == "touch" else 0
        etag = {"cas": held, "drop": held, "incr existing": ANY_ETAG, "keep": ANY_ETAG}.get(name)
        by, fields = client, {"etag": etag, "ttl_ms": ttl_ms, "is_final": is_final}
        if name in ("count", "list", "delete prefix"):  # these read a quorum without a round, and return no version
            by, fields["mode"] = "", "quorum"
        with self.log.calling(by, f, {key: value}, step.level, **fields) as (index,):
            await self._send(kv, name, self.log[index], self.log.options[step.level], min(timeout_s, step.timeout_s))
        call = self.log[index]
        if call.saw_etag and (held is None or self._rng.random() < 0.7):  # some conditions use an outdated ETag
            self._etags[client, key] = call.saw_etag
        return call

    async def _send(self, kv: Kv, name: Call, call: Operation, options: dict[str, Any], timeout_s: float) -> None:
        log, index, key = self.log, call.index, call.key
        ttl: Any = "keep" if call.ttl_ms == KEEP_TTL else call.ttl_ms / 1000 or None
        if call.is_dependent:
            options = {"create": True} if call.f == "create" else {"etag": None if name == "keep" else call.etag}
        match name:
            case "get":
                item = await kv.get(key, timeout=timeout_s, **{each: options[each] for each in options if each != "w"})
                expires_s = item.expires_at.timestamp() - self._epoch_s if item and item.expires_at else 0
                log.returned(index, item, expires_ns=None if item is None else round(expires_s * 1e9))
            case "exists":
                log.ok(index, int(await kv.exists(key, timeout=timeout_s, **options)))
            case "count" | "list":
                log.ok(index, await _times_listed(kv, name, key, timeout_s))
            case "delete prefix":
                try:
                    log.ok(index, result=await kv.delete_prefix(key, timeout=timeout_s, **options) > 0)
                except KvError as error:  # it describes only the last request
                    log.info(index, str(error))
            case "update":
                log.returned(index, await kv.update(key, lambda _: call.value, ttl=ttl, timeout=timeout_s))
            case "delete" | "drop":
                await kv.delete(key, timeout=timeout_s, **options)
                log.ok(index)
            case "touch":
                log.ok(index, result=await kv.touch(key, ttl or "never", timeout=timeout_s))
            case "incr" | "incr existing":
                log.returned(
                    index, await kv.incr(key, cast(int, call.value), create=name == "incr", ttl=ttl, timeout=timeout_s)
                )
            case "pop":
                popped = await kv.pop(key, timeout=timeout_s)
                log.ok(index, None if popped is None else popped.value, result=popped is not None)
            case _:
                log.returned(index, await kv.put(key, call.value, ttl=ttl, timeout=timeout_s, **options))


async def _times_listed(kv: Kv, name: Call, key: str, timeout_s: float) -> int:
    """Return how often a count, or a scan without values, finds `key`."""
    if name == "count":
        return await kv.count(key, complete=True, timeout=timeout_s)
    return [item.key async for item in kv.scan(key, values=False, complete=True, timeout=timeout_s)].count(key)


def count_write_results(operations: Sequence[Operation]) -> Counter[str]:
    """Count the outcomes of acknowledged writes, as far as calls and times show them. The names appear in `--json`."""
    return Counter(
        _write_result(write, history.changes, final.saw)
        for history in by_key(operations)
        for final in [call for call in history.operations if call.is_final and call.is_ok][-1:]
        for write in history.changes
        if write.is_ok
    )


def _write_result(write: Operation, changes: Sequence[Operation], final: Value) -> str:
    winners = [each for each in changes if value_after(each) == final]
    if winners[-1:] == [write]:
        return "survived"
    if any(each.call_s > write.return_s and (each.is_ok or each in winners) for each in reversed(changes)):
        return "replaced by a later write"
    if any(each.return_s > write.call_s for each in winners):
        return "lost to an overlapping write"
    return "expired" if final is None and write.ttl_ms > 0 else "lost or removed otherwise"


def describe_write_results(write_results: Mapping[str, int]) -> str:
    """Format the result of `count_write_results` as one line."""
    counts = "".join(f", {count} {result}" for result, count in Counter(write_results).most_common())
    return f"{sum(write_results.values())} acknowledged writes{counts}"


def patterns(rng: random.Random) -> Iterator[str]:
    """Yield names of patterns without end, from a random subset in which some are frequent (swarm testing)."""
    weights = [rng.choice((0, 1, 1, 4)) for _ in PATTERNS]
    while True:
        yield rng.choices(list(PATTERNS), weights if any(weights) else None)[0]
