"""Translates the arguments and the result of each call of a store into the checker's operations.

`observer` intercepts the calls, and looks up their functions in the tables `ONE_KEY` and `OTHERS` at the end of this
module. docs/development/formats.md describes the operations.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from inspect import signature
from math import ceil
from typing import Any, Final

from kvclient import EtagMismatch, Item, KvError, Lease, Store
from kvclient.internal import item_content
from kvclient.operation_ids import parse_operation_id
from kvclient.ops.transactions.transact import KeySteps
from kvclient.options import parse_max_age_s
from kvclient.wire.client_messages import (
    ADD,
    CHECK_ABSENT,
    CHECK_ETAG,
    CHECK_NONE,
    CHECK_PRESENT,
    DELETE,
    KEEP,
    PUT_KEEP_TTL,
)
from kvnode.testing.checker.operation import ANY_ETAG, KEEP_TTL, Function
from kvnode.testing.history.recording import callers
from kvnode.testing.history.recording.recorder import CRDTS, Pending, Recorder
from kvnode.testing.history.recording.records import ANY_TTL_MS, Origin, Reason
from kvnode.testing.history.recording.values import short_value

Run = Callable[[], Awaitable[Any]]
"""Makes the call that a wrapper has intercepted."""
Arguments = Mapping[str, Any]

_PUTS: Final[dict[int, Function]] = {
    CHECK_NONE: "write",
    CHECK_PRESENT: "write",
    CHECK_ETAG: "cas",
    CHECK_ABSENT: "create",
}
_NOT_PUTS: Final[dict[int, Function]] = {KEEP: "exists", DELETE: "delete"}
"""The operations for the other actions of a transaction's step."""
_NAMED_UPDATE: Final = Reason("operation_ids", "the result of an update with operation_id= is not checked")
_STEPS: Final = Reason("steps", "a transaction with Add or several steps on one key is not checked")
_KEEP_ALIVE: Final = Reason("keep_alive", "the keys of keep_alive are not checked")


Begin = Callable[[Recorder, Store, str, bytes, Any, Arguments, Origin], Pending | None]
"""Records the beginning of a call on one key, unless the call will refuse its arguments.

It gets the method, the key's name, the second argument, the keyword arguments and the origin.
"""


def begin_call(
    begin: Begin,
    recorder: Recorder,
    store: Store,
    method: str,
    key: Any,
    operand: Any,
    given: Arguments,
    origin: Origin,
) -> Pending | None:
    """Call `begin`, unless the key is invalid, or is one that the client uses for itself."""
    try:
        if store._is_internal(key):
            return None
        return begin(recorder, store, method, store._defaults.row_name(key), operand, given, origin)
    except KvError:  # the call itself reports an invalid argument, and sends nothing
        return None


def _session(recorder: Recorder, store: Store, given: Arguments) -> str:
    is_session = store._defaults.plans.level(given.get("consistency")) == "session"
    return recorder.session(store._seen) if is_session else ""


def operation_ttl_ms(ttl_ms: int, is_kept: bool) -> int:
    """Return the TTL of an operation. A kept expiry with a default for new keys can be any."""
    if not is_kept:
        return ttl_ms
    return ANY_TTL_MS if ttl_ms else KEEP_TTL


def _read(
    recorder: Recorder, store: Store, method: str, name: bytes, _: Any, given: Arguments, origin: Origin
) -> Pending:
    defaults = store._defaults
    plan = defaults.read_plan(method, given)
    max_age_s = defaults.max_age_s if given.get("max_age") is None else parse_max_age_s(given["max_age"])
    max_age_ms = ceil(max_age_s * 1000) if max_age_s and method == "get" and not given.get("explain") else 0
    entry = recorder.entry(method, "read" if method == "get" else "exists", name, origin)
    entry.session = _session(recorder, store, given)
    if not plan.strong:  # a cached answer may come from no replica
        entry.mode = "eventual"
        entry.copies = 0 if max_age_ms else plan.r
    elif max_age_ms or plan.is_session:
        entry.mode = "eventual"
        entry.max_age_ms = max_age_ms
    return recorder.add(entry, name)


def _write(
    recorder: Recorder, store: Store, method: str, name: bytes, value: Any, given: Arguments, origin: Origin
) -> Pending | None:
    defaults = store._defaults
    etag = given.get("etag")
    plan = defaults.write_plan(given) if given else defaults.plans.write
    if etag is not None and not isinstance(etag, str):
        return None
    entry = recorder.entry(method, _PUTS[plan.check] if method == "put" else "delete", name, origin)
    entry.etag = etag
    entry.session = _session(recorder, store, given)
    if method == "put" and defaults.settings.type == "value":
        entry.value = short_value(defaults.encode(value))
        entry.ttl_ms = operation_ttl_ms(*defaults.put_ttl(given["ttl"])) if "ttl" in given else defaults.ttl_ms
    if not plan.strong:
        entry.mode = "eventual"
        entry.copies = plan.w
    elif (entry.f == "create" or etag) and 1 < defaults.settings.w <= plan.checked_w:
        entry.copies = defaults.settings.w  # a condition promises this to readers (R215)
    elif defaults.settings.w_is_majority and plan.w > 1 and given.get("ttl") != "keep":
        entry.copies = plan.w  # so does a put or delete that is strong because it waits for a majority (R243)
    return recorder.add(entry, name, given.get("operation_id"))


def _increment(
    recorder: Recorder, store: Store, method: str, name: bytes, amount: Any, given: Arguments, origin: Origin
) -> Pending | None:
    if store.type != "value":  # of a CRDT, only the errors and the duration matter; `incr` calls `add`
        return None if method == "incr" else recorder.begin(method, "write", name, origin=origin, excluded=CRDTS)
    if amount is None and method == "incr":
        amount = 1
    if method == "remove" or type(amount) is not int:
        return None
    entry = recorder.entry(method, "incr", name, origin)
    entry.value = amount
    entry.etag = None if given.get("create", True) else ANY_ETAG
    entry.ttl_ms, _ = store._defaults.put_ttl(given.get("ttl"))
    return recorder.add(entry, name, given.get("operation_id"))


def _end_increment(pending: Pending, item: Item) -> None:
    if item.state:
        pending.end()
    else:
        pending.end(wrote=item, saw=short_value(item_content(item)))


def _touch(
    recorder: Recorder, store: Store, method: str, name: bytes, ttl: Any, given: Arguments, origin: Origin
) -> Pending:
    ttl_ms, _ = store._defaults.put_ttl(ttl)
    return recorder.begin(method, "touch", name, given.get("operation_id"), origin, ttl_ms=ttl_ms)


def _pop(
    recorder: Recorder, store: Store, method: str, name: bytes, _: Any, given: Arguments, origin: Origin
) -> Pending:
    return recorder.begin(method, "pop", name, origin=origin)


async def _update_crdt(pending: Pending, run: Run) -> Any:
    with pending:
        item = await run()
    pending.end()
    return item


def _update(recorder: Recorder, store: Store, method: str, given: Arguments, run: partial[Any]) -> Run:
    """Record the updates that bypass the queue. A store with a model passes its own on to a plain store."""
    defaults = store._defaults
    name = defaults.row_name(given["key"])
    ttl_ms = operation_ttl_ms(*defaults.put_ttl(given["ttl"]))
    if store.type != "value":
        return partial(_update_crdt, recorder.begin(method, "write", name, excluded=CRDTS), run)
    if given["operation_id"] is None or defaults.to_json is not None:
        return run

    origin = callers.origin()

    def function(old: object) -> object:
        new = given["function"](old)
        with suppress(KvError):  # the update refuses such a result too
            # The reply does not say which run of which attempt was stored, so the outcome of each stays unknown.
            value = short_value(defaults.encode(new))
            recorder.begin(method, "update", name, origin=origin, value=value, ttl_ms=ttl_ms, is_extra=True)
        return new

    named = partial(run.func, **{**given, "function": function})
    if not parse_operation_id(given["operation_id"]).part:  # any other id is from the error of a recorded update
        recorder.log.skip(_NAMED_UPDATE)
    return named


def _transact(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    key = given["key"]
    steps = key.items() if isinstance(key, Mapping) else [(key, given["operations"])]
    parts = [store._part(*each) for each in steps]

    async def work() -> Any:
        with transaction_operations(recorder, method, parts, given.get("lease"), given.get("operation_id")) as begun:
            result = await run()
        items = result if isinstance(key, Mapping) else {key: result}
        for part, pending in begun.items():
            end_part(part, pending, items)
        return result

    return work


def end_part(part: KeySteps, pending: Pending, items: Mapping[Any, Item | None]) -> None:
    """Record the result for one key of a committed transaction. A mere check counts as an `exists`."""
    if part.last_write is None:
        _, check, *_ = part.steps[0]
        pending.end(saw=int(check == CHECK_ETAG))
    else:
        pending.end(wrote=items[part.label])


@contextmanager
def transaction_operations(
    recorder: Recorder, method: str, parts: Sequence[KeySteps], lease: object, operation_id: object = None
) -> Iterator[dict[KeySteps, Pending]]:
    """A context manager that begins one operation for each key of a transaction, and records the block's error."""
    shared: dict[str, Any] = {"origin": callers.origin()}
    if len(parts) > 1 or lease is not None:  # the lock is a key of the transaction too
        shared |= {"transaction": recorder.new_transaction(), "may_be_intent": True}
    if isinstance(lease, Lease):
        shared["lease"] = f"{lease._holder.store.name}\0{lease._holder.key}", lease.token
    begun: dict[KeySteps, Pending] = {}
    for part in parts:
        if len(part.steps) != 1 or part.steps[0][0] == ADD:
            begun[part] = recorder.begin(method, "write", part.name, excluded=_STEPS, **shared)
            continue
        action, check, etag, content, ttl_ms = part.steps[0]
        f = _NOT_PUTS.get(action) or _PUTS[check]
        ttl_ms = operation_ttl_ms(ttl_ms, action == PUT_KEEP_TTL)
        fields: dict[str, Any] = {
            "value": short_value(content),
            "etag": etag if check == CHECK_ETAG else None,
            "ttl_ms": ttl_ms,
        }
        begun[part] = recorder.begin(method, f, part.name, operation_id, **shared, **fields)
    try:
        yield begun
    except (KvError, CancelledError) as error:
        for part, pending in begun.items():
            if isinstance(error, EtagMismatch) and error.key == part.label:
                pending.end(found=error.current, result=False)
            else:
                pending.fail(error)
        raise


def _keep_alive(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    recorder.begin(method, "write", store._defaults.row_name(given["key"]), excluded=_KEEP_ALIVE, is_extra=True)
    return run


def _listing(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    origin = callers.inherited.get()
    if origin is None or not origin.is_lock:  # a lock's own watch only tells it when to try again
        text = f"what {method}() finds is not checked"
        recorder.log.skip(Reason("watches" if method.startswith("watch") else "listings", text))
    return run


def _parameters(method: str) -> dict[str, Any]:
    """Return the parameters of a method of `Store` in order, each with its default."""
    _, *parameters = signature(getattr(Store, method)).parameters.values()
    return {each.name: each.default for each in parameters}


ONE_KEY: Final[dict[str, tuple[Begin, Callable[[Pending, Any], None]]]] = {
    "get": (_read, Pending.end),
    "exists": (_read, lambda pending, exists: pending.end(saw=int(exists))),
    **dict.fromkeys(("put", "delete"), (_write, lambda pending, item: pending.end(None, item))),
    **dict.fromkeys(("incr", "add", "remove"), (_increment, _end_increment)),
    "touch": (_touch, lambda pending, exists: pending.end(result=exists)),
    "pop": (_pop, lambda pending, item: pending.end(item, result=item is not None)),
}
"""For each call that is one operation, the functions that record its beginning and its result."""
OTHERS: Final[dict[str, Callable[..., Any]]] = {
    **dict.fromkeys(("scan", "ls", "count", "delete_prefix", "watch", "watch_prefix"), _listing),
    "keep_alive": _keep_alive,
    "update": _update,
    "transact": _transact,
}
"""For each other wrapped method, a function that records its beginning, and returns a function that makes the call."""
PARAMETERS: Final = {method: _parameters(method) for method in (*ONE_KEY, *OTHERS)}
"""For each wrapped method, its parameters in order, with their defaults."""
