"""The table of the client's calls on values: how a scenario makes each, and records it for the checker."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

import kvclient
from kvclient import Item, KvError
from kvclient.transaction import Operation
from kvnode.testing.checker.history import Recorder
from kvnode.testing.checker.operation import KEEP_TTL, Function, Value
from scripts.harness.search.script import Start, Step

_LONG_TTL_S: Final = 3600
_LISTING: Final[ContextVar[Call]] = ContextVar("listing")
"""The running task's listing, if that may continue with fewer replicas."""


def note_warning(record: object) -> bool:
    """A logging filter that attributes a warning to the listing that logs it."""
    if (call := _LISTING.get(None)) is not None:
        call.has_warned = True
    return False


class Call:
    """One call in progress, which is one operation of the history for each of its keys."""

    def __init__(self, step: Step, start: Start, client: kvclient.Session, recorder: Recorder) -> None:
        self.step, self.key, self._start, self._recorder = step, step.keys[0], start, recorder
        self.store = client.store("default", consistency=step.level, w=step.w, r=step.r, exactly_once=step.exactly_once)
        self.indexes: list[int] = []
        """The call's operations in the history."""
        self.has_warned = False
        """Whether a listing has told its caller that it may miss writes (R215)."""
        self._open: dict[str, list[int]] = {key: [] for key in step.keys}
        """For each key, the operations without a result. A result belongs to the last of them."""

    async def run(self) -> None:
        """Make the call and record its outcome. Raises the errors that no fault explains."""
        try:
            await CALLS[self.step.name].make(self)
        except KvError as error:
            for key in filter(self._open.get, self._open):
                self.end(key, error)

    def expected(self, key: str) -> tuple[Value, str | None]:
        """Return the value that the step expects, by default the last one seen, and its ETag; or None twice."""
        expected = self.step.expect if key == self.key else None
        for each in reversed(self._recorder.operations):
            value = each.value if each.may_change and each.f != "incr" else each.saw
            if each.key == key and each.saw_etag and expected in (None, value):
                return value, each.saw_etag
        return None, None

    def begin(self, f: Function, key: str, value: Value = None, **fields: Any) -> None:
        """Record the start of an operation, which is strong unless `fields` say otherwise."""
        step = self.step
        ttl_ms = KEEP_TTL if step.ttl == "keep" else 1000 * (step.ttl or 0)
        fields = {"client": step.by, "session": step.by if step.level == "session" else "", "ttl_ms": ttl_ms, **fields}
        self.indexes.append(self._recorder.invoke(f=f, key=key, value=value, **fields))
        self._open[key].append(self.indexes[-1])

    def begin_read(self, f: Function, key: str) -> None:
        """Record the start of a read at the step's level."""
        level = self.step.level or "eventual"
        copies = self.step.r or self._start.r if level == "eventual" else None
        self.begin(f, key, mode="eventual" if level == "session" else level, copies=copies)

    def begin_write(self, f: Function, key: str, value: Value = None, etag: str | None = None) -> None:
        """Record the start of a put or delete at the step's level."""
        step = self.step
        level = "strong" if step.ttl == "keep" else step.level or "eventual"  # R215
        copies = step.w or self._start.w if level == "eventual" else None
        if (etag or f == "create") and (step.w or copies == 1):
            copies = None  # of the writes that need consensus, only conditions promise the store's W to readers
        self.begin(f, key, value, etag=etag, mode="strong" if level == "session" else level, copies=copies)

    def begin_listing(self, f: Function, *, complete: bool) -> bool | None:
        """Record the start of a listing, and return its argument `complete`."""
        level, r = self.step.level or "eventual", self.step.r or self._start.r
        least = (self._start.n + 1) // 2 if complete or level == "strong" else 1  # meets every majority (R71)
        copies = None if level == "quorum" else max(least, r if level == "eventual" else 1)
        self.begin(f, self.key, client="", session="", mode="eventual" if copies else "quorum", copies=copies)
        if not complete:
            _LISTING.set(self)
        return complete or None

    def end(self, key: str, result: Item | KvError | None = None) -> None:
        """Record the item that an operation read or wrote, or its error."""
        if isinstance(result, kvclient.InvalidRequest) or type(result) is KvError:  # the latter wraps a client's bug
            raise result
        if isinstance(result, kvclient.EtagMismatch) and result.key == key:
            self.end_with(key, *_value_and_etag(result.current), result=False)
        elif not isinstance(result, KvError):
            self.end_with(key, *_value_and_etag(result))
        elif result.outcome == "unknown" or not CALLS[self.step.name].reports_outcome:
            self._recorder.info(self._open[key].pop(), type(result).__name__)
        else:
            self.discard(key)

    def end_with(self, key: str, saw: Value, etag: str | None = None, *, result: bool = True) -> None:
        """Record a result, as `Recorder.ok` does."""
        self._recorder.ok(self._open[key].pop(), saw, etag, result=result)

    def discard(self, key: str) -> None:
        """Record that an operation had no effect."""
        self._recorder.fail(self._open[key].pop())


def _value_and_etag(item: Item | None) -> tuple[Value, str | None]:
    return (None, None) if item is None else (item.value, item.etag or None)


async def _get(call: Call) -> None:
    call.begin_read("read", call.key)
    call.end(call.key, await call.store.get(call.key))


async def _exists(call: Call) -> None:
    call.begin_read("exists", call.key)
    call.end_with(call.key, int(await call.store.exists(call.key)))


async def _get_many(call: Call) -> None:
    for key in call.step.keys:
        call.begin_read("read", key)
    for key, result in (await call.store.get_many(call.step.keys)).items():
        call.end(key, result)


async def _snapshot(call: Call) -> None:
    for key in call.step.keys:
        call.begin("read", key)
    for key, item in (await call.store.snapshot(call.step.keys)).items():
        call.end(key, item)


async def _scan(call: Call) -> None:
    complete = call.begin_listing("read", complete=call.step.complete)
    call.end(call.key, *[item async for item in call.store.scan(call.key, complete=complete)])


async def _count(call: Call) -> None:
    complete = call.begin_listing("exists", complete=call.step.complete)
    call.end_with(call.key, await call.store.count(call.key, complete=complete))


async def _put(call: Call) -> None:
    step, key = call.step, call.key
    etag = call.expected(key)[1] if step.expect else None
    create = step.expect is not None and etag is None
    call.begin_write("create" if create else "cas" if etag else "write", key, step.value, etag)
    call.end(key, await call.store.put(key, step.value, etag=etag, create=create, ttl=step.ttl))


async def _put_many(call: Call) -> None:
    for key in call.step.keys:
        call.begin_write("write", key, call.step.value)
    for key, result in (await call.store.put_many(dict.fromkeys(call.step.keys, call.step.value))).items():
        call.end(key, result)


async def _delete(call: Call) -> None:
    etag = call.expected(call.key)[1] if call.step.expect else None
    call.begin_write("delete", call.key, etag=etag)
    await call.store.delete(call.key, etag=etag)
    call.end(call.key)


async def _delete_many(call: Call) -> None:
    for key in call.step.keys:
        call.begin_write("delete", key)
    await call.store.delete_many(call.step.keys)
    for key in call.step.keys:
        call.end(key)


async def _delete_prefix(call: Call) -> None:
    call.begin_listing("exists", complete=call.step.level not in (None, "eventual"))
    call.begin_write("delete", call.key)
    if await call.store.delete_prefix(call.key):
        call.end(call.key)
    else:
        call.discard(call.key)
        call.end_with(call.key, 0)


async def _incr(call: Call) -> None:
    call.begin("incr", call.key, call.step.value)
    call.end(call.key, await getattr(call.store, call.step.name)(call.key, call.step.value))


async def _touch(call: Call) -> None:
    ttl_s = call.step.ttl if isinstance(call.step.ttl, int) else _LONG_TTL_S
    call.begin("touch", call.key, ttl_ms=1000 * ttl_s)
    call.end_with(call.key, None, result=await call.store.touch(call.key, ttl_s))


async def _pop(call: Call) -> None:
    call.begin("pop", call.key)
    item = await call.store.pop(call.key)
    call.end_with(call.key, _value_and_etag(item)[0], result=item is not None)


async def _update(call: Call) -> None:
    found: list[Value] = []

    def replace(value: Value) -> int:
        found.append(value)
        return call.step.value

    call.begin("update", call.key, call.step.value)
    item = await call.store.update(call.key, replace, ttl=call.step.ttl)
    call.end_with(call.key, found[-1], item.etag)


async def _transact(call: Call) -> None:
    value, parts = call.step.value, dict[str, Operation]()
    for key, part in zip(call.step.keys, call.step.parts, strict=True):
        etag = call.expected(key)[1] if part in ("check", "swap") else None
        if part == "check":
            parts[key] = kvclient.Check(etag)
            call.begin("read", key)
        elif part == "delete":
            parts[key] = kvclient.Delete()
            call.begin("delete", key)
        else:
            parts[key] = kvclient.Put(value, etag, create=part == "swap" and not etag)
            call.begin("write" if part == "put" else "cas" if etag else "create", key, value, etag=etag)
    checked = {key: call.expected(key) for key, part in parts.items() if isinstance(part, kvclient.Check)}
    items = await call.store.transact(parts)
    for key in parts:
        call.end_with(key, *checked.get(key) or _value_and_etag(items[key]))


async def _atomically(call: Call) -> None:
    async def replace_first(tx: kvclient.Transaction) -> dict[str, Item | None]:
        items = await tx.get_many(call.step.keys)
        tx.put(call.key, call.step.value)
        return items

    call.begin("update", call.key, call.step.value)
    for key in call.step.keys[1:]:
        call.begin("read", key)
    for key, item in (await call.store.atomically(replace_first)).items():
        call.end_with(key, _value_and_etag(item)[0])


async def _get_or_compute(call: Call) -> None:
    def compute() -> int:
        call.discard(call.key)
        call.begin("compute", call.key, call.step.value)
        return call.step.value

    call.begin_read("read", call.key)
    item = await call.store.get_or_compute(call.key, compute, wait=2)
    if len(call.indexes) == 1 or (item.etag and item.value == call.step.value):
        call.end(call.key, item)
    else:
        call.discard(call.key)


async def _keep_alive(call: Call) -> None:
    call.begin("write", call.key, call.step.value)
    async with call.store.keep_alive(call.key, call.step.value, _LONG_TTL_S):
        call.end(call.key)
        call.begin("pop", call.key)  # the block does not report the outcome of its delete


class Kind(NamedTuple):
    """A row of the table of calls."""

    make: Callable[[Call], Awaitable[None]]
    weight: int
    """How often the search draws the call."""
    fields: tuple[str, ...] = ()
    """The fields of `Step` that the call uses. "amount" is a small `value`."""
    keys: int = 1
    reports_outcome: bool = True
    """False if an error may concern only a part of the call."""


CALLS: Final = {
    "get": Kind(_get, 6, ("level", "r")),
    "exists": Kind(_exists, 1, ("level", "r")),
    "get_many": Kind(_get_many, 2, ("level", "r"), keys=2),
    "snapshot": Kind(_snapshot, 1, keys=2),
    "scan": Kind(_scan, 1, ("level", "r", "complete")),
    "count": Kind(_count, 1, ("level", "r", "complete")),
    "put": Kind(_put, 28, ("value", "level", "w", "expect", "ttl", "exactly_once")),
    "put_many": Kind(_put_many, 2, ("value", "level", "w", "exactly_once"), keys=2),
    "delete": Kind(_delete, 7, ("level", "w", "expect", "exactly_once")),
    "delete_many": Kind(_delete_many, 1, ("level", "w"), keys=2, reports_outcome=False),
    "delete_prefix": Kind(_delete_prefix, 1, ("level",), reports_outcome=False),
    "incr": Kind(_incr, 3, ("amount",)),
    "add": Kind(_incr, 1, ("amount",)),
    "touch": Kind(_touch, 3, ("ttl",)),
    "pop": Kind(_pop, 2),
    "update": Kind(_update, 2, ("value", "ttl")),
    "transact": Kind(_transact, 10, ("value", "parts", "expect"), keys=2),
    "atomically": Kind(_atomically, 2, ("value",), keys=2),
    "get_or_compute": Kind(_get_or_compute, 5, ("value",), reports_outcome=False),
    "keep_alive": Kind(_keep_alive, 1, ("value",)),
}
"""Every method of `kvclient.Store` that reads or writes plain values, by its name."""
