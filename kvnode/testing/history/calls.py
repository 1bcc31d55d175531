"""Translates each call of a store into the checker's operations.

As with tracing, a store's methods are replaced by wrappers, so other clients run no code of this module. The blocking
and lazy clients call the same methods. Batches keep their fast path, so that the history also checks it.

Where a call runs the program's function, the wrapper goes around the step that writes, because only there are the
values known. docs/development/formats.md describes the operations.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial, wraps
from inspect import iscoroutinefunction, signature
from math import ceil
from typing import Any, Final

from kvclient import EtagMismatch, Item, KvError, Lease, Store, tasks
from kvclient.internal import item_from_body
from kvclient.ops.mutation import Mutation
from kvclient.ops.transact import KeySteps
from kvclient.ops.update import Update
from kvclient.options import SESSION_READ, parse_max_age_s
from kvclient.wire.client_messages import ADD, CHECK_ABSENT, CHECK_ETAG, CHECK_NONE, DELETE, KEEP, PUT_KEEP_TTL
from kvnode.testing.checker.operation import ANY_ETAG, KEEP_TTL, Function
from kvnode.testing.history import callers
from kvnode.testing.history.origins import ANY_TTL_MS
from kvnode.testing.history.recorder import CRDTS, Pending, Recorder
from kvnode.testing.history.records import Reason
from kvnode.testing.history.values import short_value

Run = Callable[[], Awaitable[Any]]
"""Makes the call that a wrapper has intercepted."""
Arguments = Mapping[str, Any]

_PUTS: Final[dict[int, Function]] = {CHECK_NONE: "write", CHECK_ETAG: "cas", CHECK_ABSENT: "create"}
_NAMED_UPDATE: Final = Reason("operation_ids", "the result of an update with operation_id= is not checked")
_STEPS: Final = Reason("steps", "a transaction with Add or several steps on one key is not checked")
_KEEP_ALIVE: Final = Reason("keep_alive", "the keys of keep_alive are not checked")


class Wrappers:
    """Wraps each store that it is called with. `recorder` changes if another history takes over the client."""

    def __init__(self, recorder: Recorder, first: Store) -> None:
        self.recorder = recorder
        take = first._updates.take
        vars(first._updates)["take"] = lambda update: _queued_update(self.recorder, update, partial(take, update))

    def __call__(self, store: Store) -> None:
        """Replace the methods of `store`."""
        batched = [each.__name__ for each in (Store.get, Store.put, Store.delete) if store._is_inherited(each)]
        for method, translate in TRANSLATIONS.items():
            setattr(store, method, self._wrapped(store, method, translate))
        store._recorded = tuple(getattr(store, method) for method in batched)

    def _wrapped(self, store: Store, method: str, translate: Callable[..., Any]) -> Callable[..., Any]:
        real = getattr(store, method)

        def call(*arguments: Any, **options: Any) -> Any:
            run = partial(real, *arguments, **options)
            given = _PARAMETERS[method] | dict(zip(_PARAMETERS[method], arguments, strict=False)) | options
            try:
                if store._is_internal(given.get("key")):
                    work = run
                else:
                    work = translate(self.recorder, store, method, given, run)
            except KvError:  # the call itself reports an invalid argument, and sends nothing
                work = run
            return work()

        async def call_later(*arguments: Any, **options: Any) -> Any:
            return await call(*arguments, **options)

        return wraps(real)(call_later if iscoroutinefunction(real) else call)


def _ending(pending: Pending, run: Run, end: Callable[[Any], None]) -> Run:
    """Return a function that makes a call on one key, and passes its result to `end`."""

    async def work() -> Any:
        with pending:
            result = await run()
        end(result)
        return result

    return work


def _session(recorder: Recorder, store: Store, given: Arguments) -> str:
    is_session = store._defaults.plans.level(given.get("consistency")) == "session"
    return recorder.session(store._seen) if is_session else ""


def _ttl_ms(ttl_ms: int, is_kept: bool) -> int:
    """Return the TTL of an operation. A kept expiry with a default for new keys can be any."""
    if not is_kept:
        return ttl_ms
    return ANY_TTL_MS if ttl_ms else KEEP_TTL


def _read(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    defaults = store._defaults
    name = defaults.row_name(given["key"])
    plan = defaults.plans.for_read(given.get("consistency"), given.get("r"))
    max_age_s = defaults.max_age_s if given.get("max_age") is None else parse_max_age_s(given["max_age"])
    max_age_ms = 0 if method == "exists" or given.get("explain") else ceil(max_age_s * 1000)
    level: dict[str, Any] = {"session": _session(recorder, store, given)}
    if not plan.strong:  # a cached answer may come from no replica
        level |= {"mode": "eventual", "copies": 0 if max_age_ms else plan.r}
    elif max_age_ms or plan == SESSION_READ:
        level |= {"mode": "eventual", "max_age_ms": max_age_ms}
    pending = recorder.begin(method, "read" if method == "get" else "exists", name, None, given.get("origin"), **level)
    if method == "exists":
        return _ending(pending, run, lambda exists: pending.end(saw=int(exists)))
    return _ending(pending, run, lambda item: pending.end(found=item))


def _write(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    defaults = store._defaults
    name, plan = defaults.row_name(given["key"]), defaults.write_plan(given)
    f = _PUTS[plan.check] if method == "put" else "delete"
    etag = given.get("etag")
    if not isinstance(etag, str | None):  # the call refuses it
        return run
    fields: dict[str, Any] = {"etag": etag, "session": _session(recorder, store, given)}
    if method == "put" and store.type == "value":
        fields["value"] = short_value(defaults.encode(given["value"]))
        fields["ttl_ms"] = _ttl_ms(*defaults.put_ttl(given.get("ttl")))
    if not plan.strong:
        fields |= {"mode": "eventual", "copies": plan.w}
    elif (f == "create" or fields["etag"]) and 1 < defaults.settings.w <= plan.checked_w:
        fields["copies"] = defaults.settings.w  # of the strong writes, only conditions promise this to readers (R215)
    pending = recorder.begin(method, f, name, given.get("operation_id"), given.get("origin"), **fields)
    return _ending(pending, run, lambda item: pending.end(wrote=item))


def _batch(recorder: Recorder, store: Store, method: str, given: Arguments, run: partial[Any]) -> Run:
    """Record each key of a batch as a call that begins when it is sent, and ends with the batch."""
    single, keys = given["method"], given["keys"]
    options = {**given["options"], "origin": callers.origin()}  # later keys are sent from callbacks
    endings: dict[str, Run] = {}
    results: dict[str, Any] = {}

    def prepare(key: str) -> Any:
        if key not in endings and not store._is_internal(key):  # an overloaded call is prepared again
            arguments = {**options, "key": key, "value": keys[key] if single == "put" else None}
            endings[key] = TRANSLATIONS[single](recorder, store, single, arguments, partial(result, key))
        return given["prepare"](key)

    async def result(key: str) -> Any:
        if isinstance(results[key], KvError):
            raise results[key]
        return None if single == "delete" else results[key]

    async def work() -> Any:
        results.update(await run.func(**{**given, "prepare": prepare}))
        for end in endings.values():
            with suppress(KvError):
                await end()
        return results

    return work


def _increment(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    name, amount = store._defaults.row_name(given["key"]), given.get("amount")
    if store.type != "value":
        return run if method == "incr" else _unchecked(recorder, method, name, run)  # `incr` calls `add`
    if method == "remove" or type(amount) is not int:  # the call refuses these
        return run
    etag = None if given.get("create", True) else ANY_ETAG
    ttl_ms, _ = store._defaults.put_ttl(given.get("ttl"))
    pending = recorder.begin(method, "incr", name, given.get("operation_id"), value=amount, etag=etag, ttl_ms=ttl_ms)
    return _ending(pending, run, lambda item: pending.end(wrote=item, saw=item.value))


def _unchecked(recorder: Recorder, method: str, name: bytes, run: Run) -> Run:
    """Record a change of a CRDT, of which only the errors and the duration matter."""
    pending = recorder.begin(method, "write", name, excluded=CRDTS)
    return _ending(pending, run, lambda _: pending.end())


def _touch(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    name, (ttl_ms, _) = store._defaults.row_name(given["key"]), store._defaults.put_ttl(given["ttl"])
    pending = recorder.begin(method, "touch", name, given.get("operation_id"), ttl_ms=ttl_ms)
    return _ending(pending, run, lambda exists: pending.end(result=exists))


def _pop(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    pending = recorder.begin(method, "pop", store._defaults.row_name(given["key"]))
    return _ending(pending, run, lambda item: pending.end(found=item, result=item is not None))


def _update(recorder: Recorder, store: Store, method: str, given: Arguments, run: partial[Any]) -> Run:
    """Record the updates that bypass `_queued_update`. A store with a model passes its own on to a plain store."""
    defaults = store._defaults
    name, ttl_ms = defaults.row_name(given["key"]), _ttl_ms(*defaults.put_ttl(given["ttl"]))
    if store.type != "value":
        return _unchecked(recorder, method, name, run)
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

    recorder.log.skip(_NAMED_UPDATE)
    return partial(run.func, **{**given, "function": function})


async def _queued_update(recorder: Recorder, update: Update, run: Run) -> Item:
    pending = recorder.begin("update", "update", update.name, ttl_ms=_ttl_ms(update.ttl_ms, update.keeps_ttl))
    apply, replaced = update.apply, dict[str, Any]()

    def apply_and_record(base: Item | None, earlier: bytes = b"") -> bytes:
        nonlocal replaced
        made = apply(base, earlier)
        replaced = {"saw": short_value(earlier)} if earlier else {"found": base}
        pending.amend(value=short_value(made))
        return made

    vars(update)["apply"] = apply_and_record
    try:
        item: Item = await run()
    except (Exception, CancelledError) as error:
        if error is update.raised:
            pending.discard()
        else:
            pending.fail(error)
        raise
    pending.end(wrote=item, **replaced)
    return item


def _compute(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    """Record the write of `get_or_compute`. It begins with the program's function, because a later delete voids it."""

    async def work() -> Any:
        lease = await run()
        if isinstance(lease, Item):
            return lease
        fill, call_ns = lease.fill, recorder.log.faults.now_ns()

        async def fill_and_record(key: str, create: Mutation, timeout_s: float) -> Any:
            fields: dict[str, Any] = {"value": short_value(create.content), "ttl_ms": create.ttl_ms}
            with recorder.begin("get_or_compute", "compute", create.name, call_ns=call_ns, **fields) as pending:
                item = await fill(key, create, timeout_s)
            if item is None:
                pending.discard()
            else:
                pending.end(wrote=item)
            return item

        lease.fill = fill_and_record
        return lease

    return work


def _transact(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    key = given["key"]
    steps = key.items() if isinstance(key, Mapping) else [(key, given["operations"])]
    parts = [store._part(*each) for each in steps]

    async def work() -> Any:
        with _transaction(recorder, method, parts, given.get("lease"), given.get("operation_id")) as begun:
            result = await run()
        items = result if isinstance(key, Mapping) else {key: result}
        for part, pending in begun.items():
            _end_part(part, pending, items)
        return result

    return work


def _atomically(recorder: Recorder, store: Store, method: str, given: Arguments, run: Callable[[], Any]) -> Any:
    """Record each read of `atomically` or `snapshot` as a strong get, and each commit as a `transact`."""
    loop = run()
    fetch, commit, began_ns = loop._fetch, loop.commit, recorder.log.faults.now_ns()

    async def fetch_and_record(name: bytes) -> Any:
        with recorder.begin("tx.get", "read", name) as pending:
            body = await fetch(name)
        pending.end(found=item_from_body("", body))
        return body

    async def commit_and_record() -> Any:
        parts = [touched.sent for touched in loop._run.values() if touched.is_checked or touched.part.steps]
        if all(part.last_write is None for part in parts):  # such a commit only repeats its reads
            is_consistent = await commit()
            if is_consistent and len(parts) > 1:
                _snapshot(recorder, {part.name: loop._run[part.name].body for part in parts}, began_ns)
            return is_consistent
        with _transaction(recorder, "atomically", parts, given.get("lease")) as begun:
            is_committed = await commit()
        for part, pending in begun.items():
            if not is_committed:
                pending.discard()
            else:
                _end_part(part, pending, loop.written)
        return is_committed

    loop._fetch, loop.commit = fetch_and_record, commit_and_record
    return lambda: loop


def _snapshot(recorder: Recorder, bodies: Mapping[bytes, bytes], began_ns: int) -> None:
    """Record that the keys had these values at one moment since `began_ns`."""
    fields: dict[str, Any] = {"call_ns": began_ns, "transaction": recorder.new_transaction(), "is_extra": True}
    for name, body in bodies.items():
        recorder.begin("snapshot", "read", name, **fields).end(found=item_from_body("", body))


def _end_part(part: KeySteps, pending: Pending, items: Mapping[Any, Item | None]) -> None:
    if part.last_write is None:
        pending.end(saw=int(part.steps[0][1] == CHECK_ETAG))
    else:
        pending.end(wrote=items[part.label])


@contextmanager
def _transaction(
    recorder: Recorder, method: str, parts: Sequence[KeySteps], lease: object, operation_id: object = None
) -> Iterator[dict[KeySteps, Pending]]:
    """A context manager that begins one operation for each key of a transaction, and records the block's error."""
    shared: dict[str, Any] = {"origin": callers.origin()}
    if len(parts) > 1 or lease is not None:  # the lock is a key of the transaction too
        shared |= {"transaction": recorder.new_transaction(), "may_be_intent": True}
    if isinstance(lease, Lease):
        shared["lease"] = f"{lease._store.name}\0{lease._key}", lease.token
    begun: dict[KeySteps, Pending] = {}
    for part in parts:
        if len(part.steps) != 1 or part.steps[0][0] == ADD:
            begun[part] = recorder.begin(method, "write", part.name, excluded=_STEPS, **shared)
            continue
        action, check, etag, content, ttl_ms = part.steps[0]
        f = "exists" if action == KEEP else "delete" if action == DELETE else _PUTS[check]
        ttl_ms = _ttl_ms(ttl_ms, action == PUT_KEEP_TTL)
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


def _lock(recorder: Recorder, store: Store, method: str, given: Arguments, run: Callable[[], Any]) -> Any:
    """Record the time for which a lock is held. The writes of its key are recorded like any others."""
    name, origin = store._defaults.row_name(given["key"]), callers.origin()

    @tasks.context_manager
    async def holding() -> AsyncIterator[Lease]:
        asked_ns = recorder.log.faults.now_ns()
        async with AsyncExitStack() as stack:
            outer = callers.inherited.get()
            callers.inherited.set(origin._replace(is_lock=True))  # the task that renews the lease gets a copy
            try:
                lease = await stack.enter_async_context(run())
            finally:
                callers.inherited.set(outer)
            if (hold := recorder.hold(name, lease, origin, asked_ns)) is not None:
                stack.callback(recorder.leave, hold)
            yield lease

    return holding


def _keep_alive(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    recorder.begin(method, "write", store._defaults.row_name(given["key"]), excluded=_KEEP_ALIVE, is_extra=True)
    return run


def _listing(recorder: Recorder, store: Store, method: str, given: Arguments, run: Run) -> Run:
    origin = callers.inherited.get()
    if origin is None or not origin.is_lock:  # a lock's own watch only tells it when to try again
        text = f"what {method}() finds is not checked"
        recorder.log.skip(Reason("watches" if method.startswith("watch") else "listings", text))
    return run


def _defaults(method: str) -> dict[str, Any]:
    """Return the parameters of a method of `Store` in order, each with its default."""
    _, *parameters = signature(getattr(Store, method)).parameters.values()
    return {each.name: each.default for each in parameters}


TRANSLATIONS: Final[dict[str, Callable[..., Any]]] = {
    **dict.fromkeys(("get", "exists"), _read),
    **dict.fromkeys(("put", "delete"), _write),
    **dict.fromkeys(("incr", "add", "remove"), _increment),
    **dict.fromkeys(("scan", "ls", "count", "delete_prefix", "watch", "watch_prefix"), _listing),
    "_lock": _lock,
    "keep_alive": _keep_alive,
    "touch": _touch,
    "pop": _pop,
    "update": _update,
    "transact": _transact,
    "_pipeline": _batch,
    "_txn_retry_loop": _atomically,
    "_begin_computing": _compute,
}
"""For each wrapped method, a function that records the beginning of a call, and returns a function that makes it."""
_PARAMETERS: Final = {method: _defaults(method) for method in TRANSLATIONS}
