"""The table of the client's calls: how a scenario makes each, and records it for the checker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from operator import itemgetter
from typing import Any, Final, NamedTuple

import kvclient
from kvclient import Item, KvError
from kvclient.transaction import Operation
from kvnode.testing.checker.history import Recorder
from kvnode.testing.checker.operation import ANY_ETAG, KEEP_TTL, Function, Value
from kvnode.testing.checker.operation import Operation as Recorded
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from scripts.harness.majority_writes import in_majority_store
from scripts.harness.search.arguments import BOUND, MAX_AGE_S, parameters, split_arguments
from scripts.harness.search.cluster import Cluster
from scripts.harness.search.script import STORE_TYPES, Part, Step, StoreType
from scripts.harness.search.values import recorded, stored
from scripts.harness.simulator.lock_check import LockChecker
from scripts.harness.simulator.violation import fail_check

FENCED: Final = "fenced"
"""The `req` of a write under the lock."""
_LONG_TTL_S: Final = 3600
_WITHOUT_TTL: Final = ("read", "exists", "delete", "pop")
"""The operations that store no value, so that the TTL of their call does not apply to them."""
_LOCK: Final = "lock"
_VALUE_STEP: Final = 31
"""The difference between the values of one step's transactions. It keeps them apart from those of other steps."""


class Call:
    """One call in progress, which is one operation of the history for each of its keys."""

    def __init__(
        self,
        step: Step,
        cluster: Cluster,
        client: kvclient.Session,
        session: str,
        recorder: Recorder,
        locks: LockChecker,
    ) -> None:
        self.step, self.key, self._session, self._recorder = step, step.keys[0], session, recorder
        self._cluster, self._start, self.type, self._locks = cluster, cluster.start, cluster.start.type, locks
        self.value = stored(self.type, step.value)
        defaults, self._arguments = split_arguments(step)
        if (step.name, self.type) == ("update", "siblings"):
            defaults["merge"] = itemgetter(-1)  # without one, several siblings would refuse the call
        self._client, self._store = client, client.store(cluster.store, **defaults)
        self.operation_id: kvclient.OperationId | str | None = None
        """The id that the call passes, or else the one that its error has reported."""
        self.attempts = [self]
        """The calls that share this id."""
        self.expected = {key: self._expected(key) for key in step.keys}
        self.indexes: list[int] = []
        """The call's operations in the history."""
        self.number = 0
        """The call's place among those of its step."""
        self.has_ended = False
        self.outage: KvError | None = None
        """An error of the call or of one of its keys that says that the cluster could not serve it."""
        self._open: dict[str, list[int]] = {key: [] for key in step.keys}
        """For each key, the operations without a result. A result belongs to the last of them."""

    def is_secondary(self, key: str) -> bool:
        """Return whether the call is a transaction whose primary, its least key, may be another key than `key`."""
        return self.step.name in TRANSACTIONS and (key > min(self.step.keys) or self.is_fenced)

    @property
    def is_fenced(self) -> bool:
        """Whether the call takes the lock, and writes with its lease."""
        return self.step.name == "lock" or "lease" in self.step.also

    @property
    def waits_for_majority(self) -> bool:
        """Whether the call's W, or else the store's, is at least a majority."""
        w = self.step.w or self._start.w
        return w == "majority" or (isinstance(w, int) and w > self._cluster.replicas_max // 2)

    def retry(self, earlier: Call) -> None:
        """Make this call another attempt of `earlier`, with the same id and conditions."""
        self.operation_id, self.expected, self.attempts = str(earlier.operation_id), earlier.expected, earlier.attempts
        self.attempts.append(self)

    async def run(self) -> None:
        """Make the call and record its outcome. Raises the errors that no fault explains."""
        try:
            async with AsyncExitStack() as stack:
                if self.is_fenced:
                    lock = self._client.lock(_LOCK, ttl=1, wait=3, value=self.step.by)
                    self._arguments["lease"] = lease = await stack.enter_async_context(lock)
                    self._locks.enter(_LOCK, self.step.by, lease)
                await CALLS[self.step.name].make(self)
        except KvError as error:
            for key in filter(self._open.get, self._open):
                self.end(key, error)
            if isinstance(error, kvclient.OutcomeUnknown) and "operation_id" in parameters(self.step.name):
                self.operation_id = self.operation_id or error.operation_id
        self.has_ended = True

    def send(self, *arguments: Any, **keywords: Any) -> Any:
        """Call the step's method with these arguments and the step's optional ones."""
        if self.operation_id:
            keywords["operation_id"] = self.operation_id
        method = "transact" if self.step.name == "lock" else self.step.name
        return getattr(self._store, method)(*arguments, **self._arguments | keywords)

    def _expected(self, key: str) -> tuple[Value, str | None]:
        """Return the value that the step expects, by default the last one seen, and its ETag; or None twice."""
        expected = self.step.expect if key == self.key else None
        if expected == 0:
            return None, None
        for each in reversed(self._recorder.operations):
            value = each.value if each.may_change and each.f != "incr" and self.type == "value" else each.saw
            if each.key == key and each.saw_etag and expected in (None, value):
                return value, each.saw_etag
        return None, None

    def begin(self, f: Function, key: str, value: Value = None, **fields: Any) -> None:
        """Record the start of an operation, which is strong unless `fields` say otherwise."""
        step = self.step
        ttl = None if f in _WITHOUT_TTL else step.ttl
        ttl_ms = KEEP_TTL if ttl == "keep" else 1000 * (ttl or 0)
        if f == "write" and ttl == "keep":
            fields["etag"] = ANY_ETAG  # the key must exist (R106)
        fields = {"client": step.by, "session": self._session, "ttl_ms": ttl_ms, **fields}
        self.indexes.append(self._recorder.invoke(f=f, key=key, value=value, **fields))
        self._open[key].append(self.indexes[-1])

    def _read_level(self) -> kvclient.Consistency:
        """Return the level that the step's reads promise (R265). Asking the client would excuse a wrong plan."""
        step = self.step
        if step.level or step.r or self._start.r != "majority" or not self.waits_for_majority:
            return step.level or "eventual"
        if self.type == "value":
            return "strong"
        return "quorum" if self._start.n > 1 else "eventual"

    def begin_read(self, f: Function, key: str) -> None:
        """Record the start of a read at the step's level."""
        level = self._read_level()
        copies = self.step.r or self._start.read_copies if level == "eventual" else None
        if "max_age" not in self.step.also:
            self.begin(f, key, mode="eventual" if level == "session" else level, copies=copies)
        elif level in ("strong", "session"):
            self.begin(f, key, mode="eventual", max_age_ms=1000 * MAX_AGE_S)
        else:  # the cached item may already have been stale when it was read
            self.begin(f, key, mode="eventual", copies=0)

    def begin_write(self, f: Function, key: str, value: Value = None, etag: str | None = None) -> None:
        """Record the start of a write at the step's level."""
        step = self.step
        sets_counter = self.type == "counter" and f != "incr"
        is_strong = step.ttl == "keep" or self.operation_id or sets_counter  # R87, R215
        level = "strong" if is_strong else step.level or "eventual"
        w = 0 if step.w == "any" else step.w or self._start.write_copies
        copies = w if level == "eventual" else None
        if (etag or f == "create") and (step.w or copies == 1):
            copies = None  # of the writes that need consensus, only conditions promise the store's W to readers
        mode = "strong" if level == "session" else level
        is_plain = self.type == "value" and f in ("write", "delete") and not etag
        if self._start.w == "majority" and is_plain and mode != "strong":
            mode, copies = in_majority_store(mode, None if step.w is None else w, self._cluster.replicas_max)
        self.begin(f, key, value, etag=etag, mode=mode, copies=copies)

    def begin_listing(self, f: Function, *, complete: bool) -> bool | None:
        """Record the start of a listing, and return its argument `complete`."""
        level, r = self._read_level(), self.step.r or self._start.read_copies
        least = (
            (self._start.n + 1) // 2 if complete or level in ("session", "strong") else 1
        )  # meets every majority (R71)
        copies = None if level == "quorum" else max(least, r if level == "eventual" else 1)
        self.begin(f, self.key, client="", session="", mode="eventual" if copies else "quorum", copies=copies)
        return complete or None

    def end(self, key: str, result: Item | KvError | None = None) -> None:
        """Record the item that an operation read or wrote, or its error."""
        if isinstance(result, kvclient.InvalidRequest) or type(result) is KvError:  # the latter wraps a client's bug
            raise result
        if isinstance(result, KvError) and (result.retryable or result.outcome == "unknown"):
            self.outage = result
        is_partial = not CALLS[self.step.name].reports_outcome or "raise_errors" in self.step.also
        if not isinstance(result, KvError):
            index = self._open[key].pop()
            is_read = self._recorder.operations[index].is_read
            if result is not None and self.type == "value":
                self._check_rows(self._recorder.operations[index], result)
            self._recorder.ok(index, *_value_and_etag(result), expires_ns=expiry_ns(result) if is_read else None)
        elif isinstance(result, kvclient.OperationRefused) or (
            isinstance(result, kvclient.EtagMismatch) and result.key == key
        ):
            self.end_with(key, *_value_and_etag(result.current), result=False)
        elif result.outcome == "unknown" or is_partial:
            self._recorder.info(self._open[key].pop(), type(result).__name__)
        else:
            self.discard(key)

    def _check_rows(self, operation: Recorded, item: Item) -> None:
        """Check that the disks allow the item that a get or a put has returned."""
        oracle, key = self._cluster.oracle, self._cluster.row_keys[operation.key]
        if self.step.name in ("get", "get_many"):
            oracle.check_read(key, item.version, is_strong=operation.is_strong or None)
        elif self.step.name in ("put", "put_many") and operation.is_strong:
            oracle.check_strong_write(key, item.version)
        elif self.step.name in ("put", "put_many") and operation.copies is not None:
            oracle.check_eventual_write(key, item.version, operation.copies)

    def end_with(self, key: str, saw: Value, etag: str | None = None, *, result: bool = True) -> None:
        """Record a result, as `Recorder.ok` does."""
        self._recorder.ok(self._open[key].pop(), saw, etag, result=result)

    def discard(self, key: str) -> None:
        """Record that an operation had no effect."""
        self._recorder.fail(self._open[key].pop())


def _value_and_etag(item: Item | None) -> tuple[Value, str | None]:
    return (None, None) if item is None else (recorded(item), item.etag or None)


def expiry_ns(item: Item | None) -> int | None:
    """Return when an item expires on the history's clock, or 0 for never."""
    if item is None:
        return None
    return round(item.expires_at.timestamp() * 1000 - WALL_EPOCH_MS) * 10**6 if item.expires_at else 0


async def _get(call: Call) -> None:
    call.begin_read("read", call.key)
    call.end(call.key, await call.send(call.key))


async def _exists(call: Call) -> None:
    call.begin_read("exists", call.key)
    call.end_with(call.key, int(await call.send(call.key)))


async def _get_many(call: Call) -> None:
    for key in call.step.keys:
        call.begin_read("read", key)
    for key, result in (await call.send(call.step.keys)).items():
        call.end(key, result)


async def _snapshot(call: Call) -> None:
    for key in call.step.keys:
        call.begin("read", key)
    for key, item in (await call.send(call.step.keys)).items():
        call.end(key, item)


async def _scan(call: Call) -> None:
    has_values = "values" not in call.step.also
    complete = call.begin_listing("read" if has_values else "exists", complete=call.step.complete)
    items = [item async for item in call.send(call.key, complete=complete)]
    if has_values:
        call.end(call.key, *items)
    else:
        call.end_with(call.key, len(items))


async def _count(call: Call) -> None:
    complete = call.begin_listing("exists", complete=call.step.complete)
    call.end_with(call.key, await call.send(call.key, complete=complete))


async def _put(call: Call) -> None:
    step, key = call.step, call.key
    etag = call.expected[key][1] if step.expect else None
    create = step.expect is not None and etag is None
    if "beside" in step.also:
        etag, create = None, False  # such a put refuses a condition
        call.begin_write("incr", key, step.value)
    else:
        must_be_absent = create or "concurrency" in step.also
        call.begin_write("cas" if etag else "create" if must_be_absent else "write", key, step.value, etag)
    call.end(key, await call.send(key, call.value, etag=etag, create=create))


async def _put_many(call: Call) -> None:
    step, create = call.step, call.step.expect == 0
    for key in step.keys:
        call.begin_write("create" if create or "concurrency" in step.also else "write", key, step.value)
    for key, result in (await call.send(dict.fromkeys(step.keys, call.value), create=create)).items():
        call.end(key, result)


async def _delete(call: Call) -> None:
    etag = call.expected[call.key][1] if call.step.expect or "concurrency" in call.step.also else None
    call.begin_write("delete", call.key, etag=etag)
    await (call.send(call.key, etag=etag) if etag else call.send(call.key, concurrency=None))
    call.end(call.key)


async def _remove(call: Call) -> None:
    call.begin_write("delete", call.key, call.step.value)
    call.end(call.key, await call.send(call.key, call.value))


async def _delete_many(call: Call) -> None:
    for key in call.step.keys:
        call.begin_write("delete", key)
    await call.send(call.step.keys)
    for key in call.step.keys:
        call.end(key)


async def _delete_prefix(call: Call) -> None:
    call.begin_listing("exists", complete=call.step.level not in (None, "eventual") or call.waits_for_majority)
    call.begin_write("delete", call.key)
    if await call.send(call.key):
        call.end(call.key)
    else:
        call.discard(call.key)
        call.end_with(call.key, 0)


async def _incr(call: Call) -> None:
    step = call.step
    if call.type == "value" or step.name == "incr":
        call.begin("incr", call.key, step.value, etag=ANY_ETAG if "create" in step.also else None)
    else:
        call.begin_write("incr", call.key, step.value)
    item = await call.send(call.key, call.value)
    call.end(call.key, item)
    if ("max" in step.also and item.value > BOUND) or ({"min", "least"} & {*step.also} and item.value < BOUND):
        fail_check("bound", f"{step.name} returns {item.value}, beyond its bound of {BOUND}")


def _required_ttl_s(step: Step) -> int:
    return step.ttl if isinstance(step.ttl, int) else _LONG_TTL_S


async def _touch(call: Call) -> None:
    ttl_s = _required_ttl_s(call.step)
    call.begin("touch", call.key, ttl_ms=1000 * ttl_s)
    call.end_with(call.key, None, result=await call.send(call.key, ttl=ttl_s))


async def _pop(call: Call) -> None:
    delete_absent = call._store._delete_absent

    async def recorded_delete(*arguments: Any) -> Item | None:
        """Record the tombstone that discards a computation (R205)."""
        call.begin("delete", call.key)
        try:
            found = await delete_absent(*arguments)
        except KvError as error:
            call.end(call.key, error)
            raise
        (call.end if found is None else call.discard)(call.key)
        return found

    setattr(call._store, "_delete_absent", recorded_delete)  # noqa: B010
    call.begin("pop", call.key)
    item = await call.send(call.key)
    call.end_with(call.key, _value_and_etag(item)[0], result=item is not None)


async def _update(call: Call) -> None:
    found: list[Any] = [None]

    def replace(value: Any) -> Any:
        found.append(value)
        return call.value

    (call.begin_write if call.type == "siblings" else call.begin)("update", call.key, call.step.value)
    item = await call.send(call.key, replace, ttl=call.step.ttl or "never")
    if call.type == "value":
        # With an id, the call returns the current item, which may be that of a later write.
        call.end_with(call.key, int(found[-1] or 0) or None, None if call.operation_id else item.etag)
    else:
        call.end(call.key)


async def _transact(call: Call) -> None:
    parts = {key: _begin_part(call, key, part) for key, part in zip(call.step.keys, call.step.parts, strict=True)}
    items = await call.send(parts) if len(parts) > 1 else {call.key: await call.send(call.key, parts[call.key])}
    for key, part in parts.items():
        if isinstance(part, kvclient.Check):
            call.end_with(key, *call.expected[key])
        else:
            call.end(key, items[key] if call.type == "value" else None)


def _begin_part(call: Call, key: str, part: Part) -> Operation:
    value, ttl = call.step.value, call.step.ttl
    etag = call.expected[key][1] if part in ("check", "swap", "take") else None
    if part == "check":
        call.begin("read", key)
        return kvclient.Check(etag)
    if part in ("delete", "take"):
        call.begin("delete", key, etag=etag)
        return kvclient.Delete(etag)
    if part == "add":
        call.begin("incr", key, value)
        return kvclient.Add(value, least=0, ttl=None if ttl == "keep" else ttl)
    call.begin("write" if part == "put" else "cas" if etag else "create", key, value, etag=etag)
    return kvclient.Put(call.value, etag, create=part == "swap" and not etag, ttl=ttl)


class _Regret(Exception):
    """Ends a transaction function that has written. Its argument has the items that the function has read."""


async def _atomically(call: Call) -> None:
    async def replace_first(tx: kvclient.Transaction) -> dict[str, Item | None]:
        items = await tx.get_many(call.step.keys)
        if deletes:
            tx.delete(call.key)
        else:
            tx.put(call.key, stored(call.type, value))
        if regrets:
            raise _Regret(items)
        return items

    value = call.step.value + _VALUE_STEP * call.number
    deletes = call.step.parts == ("delete",)
    if regrets := call.number == 2:
        await asyncio.sleep(0.001)  # until the others have made the key busy, or it would not join their batch
        call.begin("read", call.key)
    elif deletes:
        call.begin("delete", call.key)
    else:
        call.begin("update", call.key, value)
    for key in call.step.keys[1:]:
        call.begin("read", key)
    try:
        items = await call.send(replace_first)
    except _Regret as regret:
        items = regret.args[0]
    for key, item in items.items():
        call.end_with(key, _value_and_etag(item)[0])


async def _get_or_compute(call: Call) -> None:
    def compute() -> int:
        call.discard(call.key)
        call.begin("compute", call.key, call.step.value)
        return call.step.value

    call.begin_read("read", call.key)
    item = await call.send(call.key, compute, wait=2)
    if len(call.indexes) == 1 or (item.etag and item.value == call.step.value):
        call.end(call.key, item)
    else:
        call.discard(call.key)


async def _keep_alive(call: Call) -> None:
    """Record no refresh, so the step's TTL must be much longer than the scenario."""
    ttl_s = _required_ttl_s(call.step)
    call.begin("write", call.key, call.step.value, ttl_ms=1000 * ttl_s)
    async with call.send(call.key, call.step.value, ttl=ttl_s):
        call.end(call.key)
        call.begin("pop", call.key)  # the block does not report the outcome of its delete


async def _lock(call: Call) -> None:
    await asyncio.sleep(0.01)  # another client may ask for the lock meanwhile
    call.begin("write", call.key, call.step.value, req=FENCED)
    call.end(call.key, (await call.send({call.key: kvclient.Put(call.value)}))[call.key])


class Kind(NamedTuple):
    """A row of the table of calls."""

    make: Callable[[Call], Awaitable[None]]
    weight: int
    """How often the search draws the call."""
    fields: tuple[str, ...] = ()
    """The fields of `Step` that the call uses. "amount" is a small `value`, and "element" an earlier one."""
    keys: int = 1
    reports_outcome: bool = True
    """False if an error may concern only a part of the call."""
    types: tuple[StoreType, ...] = STORE_TYPES


CALLS: Final = {
    "get": Kind(_get, 6, ("level", "r")),
    "exists": Kind(_exists, 1, ("level", "r")),
    "get_many": Kind(_get_many, 2, ("level", "r"), keys=2),
    "snapshot": Kind(_snapshot, 1, keys=2),
    "scan": Kind(_scan, 1, ("level", "r", "complete")),
    "count": Kind(_count, 1, ("level", "r", "complete")),
    "put": Kind(_put, 28, ("value", "level", "w", "expect", "ttl", "exactly_once")),
    "put_many": Kind(_put_many, 5, ("value", "level", "w", "expect", "ttl", "exactly_once"), keys=2),
    "delete": Kind(_delete, 7, ("level", "w", "expect", "exactly_once")),
    "delete_many": Kind(_delete_many, 1, ("level", "w"), keys=2, reports_outcome=False),
    "delete_prefix": Kind(_delete_prefix, 1, ("level", "w"), reports_outcome=False),
    "incr": Kind(_incr, 3, ("amount", "level", "ttl"), types=("value", "counter")),
    "add": Kind(_incr, 1, ("amount", "level", "w", "ttl"), types=("value", "counter", "set")),
    "remove": Kind(_remove, 15, ("element", "level", "w"), types=("set",)),
    "touch": Kind(_touch, 3, ("ttl",), types=("value",)),
    "pop": Kind(_pop, 2, types=("value",)),
    "update": Kind(_update, 2, ("value", "level", "ttl")),
    "transact": Kind(_transact, 10, ("value", "parts", "expect", "ttl"), keys=2),
    "atomically": Kind(_atomically, 2, ("value",), keys=2),
    "get_or_compute": Kind(_get_or_compute, 5, ("value", "ttl"), reports_outcome=False, types=("value",)),
    "keep_alive": Kind(_keep_alive, 1, ("value",), types=("value",)),
    "lock": Kind(_lock, 2, ("value",), types=("value",)),
}
"""Every method of `kvclient.Store` that reads or writes values, by its name."""
KEEPS_TTL: Final = ("put", "put_many", "update", "transact")
"""The calls that accept `ttl="keep"` on plain values."""
TRANSACTIONS: Final = ("transact", "atomically", "lock")
LISTINGS: Final = ("scan", "count", "delete_prefix")
"""The calls in which the client itself contacts the replicas, so that it must reach several nodes."""
