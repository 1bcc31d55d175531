"""Translates each call of a store into the checker's operations, as the observer of `kvclient.recording`.

The public methods of a store are wrapped, and the blocking and lazy clients call the same methods. Batches keep their
fast path, so that the history also checks it. Where a call runs the program's function, the client reports the step
that writes, because only there are the values known. docs/development/formats.md describes the operations.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager, suppress
from functools import partial, wraps
from inspect import iscoroutinefunction, signature
from math import ceil
from typing import Any, Final

from kvclient import EtagMismatch, Item, KvError, Lease, Store, tasks
from kvclient.internal import item_content, item_from_body
from kvclient.operation_ids import parse_operation_id
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests.batch import pipeline
from kvclient.ops.requests.mutation import Mutation
from kvclient.ops.transactions.buffered import BufferedWrite
from kvclient.ops.transactions.run_state import Found
from kvclient.ops.transactions.transact import KeySteps
from kvclient.ops.updates.update import Update
from kvclient.options import parse_max_age_s
from kvclient.recording import Step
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
_NAMED_UPDATE: Final = Reason("operation_ids", "the result of an update with operation_id= is not checked")
_STEPS: Final = Reason("steps", "a transaction with Add or several steps on one key is not checked")
_KEEP_ALIVE: Final = Reason("keep_alive", "the keys of keep_alive are not checked")


class CallObserver:
    """The `kvclient.recording.Observer` of one client. `recorder` changes if another history takes over the client."""

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder

    copy_context = staticmethod(partial(callers.context_with_origin, callers.origin))  # only faults need the full one

    def instrument(self, store: Store) -> None:
        """Replace the public methods of `store`."""
        batched = [each.__name__ for each in (Store.get, Store.put, Store.delete) if store._is_inherited(each)]
        for method in ONE_KEY:
            setattr(store, method, self._wrap_one_key(store, method))
        for method in OTHERS:
            setattr(store, method, self._wrap_other(store, method))
        setattr(store, "_delete_absent", partial(self._delete_absent, store._delete_absent))  # noqa: B010
        store._recorded = tuple(getattr(store, method) for method in batched)

    def _wrap_one_key(self, store: Store, method: str) -> Callable[..., Any]:
        """Wrap one of the frequent calls. `scripts/bench.py recording` measures this path."""
        real = getattr(store, method)
        begin, end = ONE_KEY[method]
        operand_name = list(_PARAMETERS[method])[1]  # such as "value" or "amount"

        @wraps(real)
        async def call(*arguments: Any, **options: Any) -> Any:
            key = arguments[0] if arguments else options.get("key")
            operand = arguments[1] if len(arguments) > 1 else options.get(operand_name)
            pending = _begun(begin, self.recorder, store, method, key, operand, options, callers.origin())
            if pending is None:
                return await real(*arguments, **options)
            try:
                result = await real(*arguments, **options)
            except BaseException as error:
                pending.raised(error)
                raise
            end(pending, result)
            return result

        return call

    def _wrap_other(self, store: Store, method: str) -> Callable[..., Any]:
        real = getattr(store, method)
        translate = OTHERS[method]
        parameters = _PARAMETERS[method]

        def call(*arguments: Any, **options: Any) -> Any:
            work = run = partial(real, *arguments, **options)
            given = parameters | dict(zip(parameters, arguments, strict=False)) | options
            with suppress(KvError):  # the call itself reports an invalid argument, and sends nothing
                if not store._is_internal(given.get("key")):
                    work = translate(self.recorder, store, method, given, run)
            return work()

        async def call_later(*arguments: Any, **options: Any) -> Any:
            return await call(*arguments, **options)

        return wraps(real)(call_later if iscoroutinefunction(real) else call)

    async def batch(
        self, store: Store, keys: Any, prepare: Callable[[str], Any], method: str, options: Arguments
    ) -> dict[str, Any]:
        """Record each key of a batch as a call that begins when it is sent, and ends with the batch."""
        begin, end = ONE_KEY[method]
        origin = callers.origin()  # later keys are sent from callbacks
        begun: dict[str, Pending | None] = {}

        def begin_and_prepare(key: str) -> Any:
            if key not in begun:  # an overloaded call is prepared again
                value = keys[key] if method == "put" else None
                begun[key] = _begun(begin, self.recorder, store, method, key, value, options, origin)
            return prepare(key)

        results: dict[str, Any] = await pipeline(keys, begin_and_prepare)
        for key, pending in begun.items():
            if pending is None:
                continue
            if isinstance(results[key], KvError):
                pending.raised(results[key])
            else:
                end(pending, None if method == "delete" else results[key])
        return results

    async def update(self, submit: Callable[[Any], Awaitable[Any]], call: Update) -> Any:
        """Record an update without an operation id, with the value of the last run of its function."""
        pending = self.recorder.begin("update", "update", call.name, ttl_ms=_ttl_ms(call.ttl_ms, call.keeps_ttl))
        replaced: dict[str, Any] = {}

        def on_applied(base: Item | None, earlier: bytes) -> None:
            nonlocal replaced
            replaced = {"saw": short_value(earlier)} if earlier else {"found": base}
            pending.amend(value=short_value(call.made))

        call.on_applied = on_applied
        try:
            item = await submit(call)
        except (Exception, CancelledError) as error:
            if error is call.raised:
                pending.discard()
            else:
                pending.fail(error)
            raise
        pending.end(wrote=item, **replaced)
        return item

    @tasks.context_manager
    async def lock(
        self, name: bytes, hold: AbstractAsyncContextManager[Holder], *, may_fail: bool
    ) -> AsyncIterator[Holder]:
        """Record the time for which a lock is held. The writes of its key are recorded like any others."""
        recorder = self.recorder
        origin = callers.origin()
        asked_ns = recorder.log.now_ns()
        async with AsyncExitStack() as stack:
            outer = callers.inherited.get()
            callers.inherited.set(origin._replace(is_lock=True))  # the task that renews the lease gets a copy
            try:
                holder = await stack.enter_async_context(hold)
            finally:
                callers.inherited.set(outer)
            if (record := recorder.hold(name, holder, origin, asked_ns)) is not None:
                stack.callback(recorder.leave, record)
            yield holder

    async def _delete_absent(
        self, real: Callable[..., Awaitable[Item | None]], key: str, name: bytes, deadline_s: float
    ) -> Item | None:
        """Record the tombstone with which a `pop` discards a computation, because it can hide an eventual put."""
        with self.recorder.begin("pop", "delete", name) as pending:
            found = await real(key, name, deadline_s)
        if found is None:
            pending.end()
        else:
            pending.discard()
        return found

    def computation(self) -> Callable[[Mutation, Step[Item | None]], Awaitable[Item | None]]:
        """Record the write of `get_or_compute`. It begins with the function, because a later delete voids it."""
        recorder = self.recorder
        call_ns = recorder.log.now_ns()

        async def fill(create: Mutation, step: Step[Item | None]) -> Item | None:
            fields: dict[str, Any] = {"value": short_value(create.content), "ttl_ms": create.ttl_ms}
            with recorder.begin("get_or_compute", "compute", create.name, call_ns=call_ns, **fields) as pending:
                item = await step()
            if item is None:
                pending.discard()
            else:
                pending.end(wrote=item)
            return item

        return fill

    def transaction(self, lease: Lease | None, timeout_s: float) -> _Transaction:
        """Record an `atomically` or a `snapshot`."""
        return _Transaction(self.recorder, lease)


class ObserverWrapper:
    """An observer that sees each call first, and passes it on to the one that records it. The fault injector is one."""

    inner: CallObserver


class _Transaction:
    """Records each read of `atomically` or `snapshot` as a strong get, and each commit as a `transact`.

    The calls that share a commit are recorded as one transaction each, with the values that it has found and left.
    """

    def __init__(self, recorder: Recorder, lease: Lease | None) -> None:
        self._recorder = recorder
        self._lease = lease
        self._began_ns = recorder.log.now_ns()

    async def read(self, name: bytes, step: Step[bytes]) -> bytes:
        with self._recorder.begin("tx.get", "read", name) as pending:
            body = await step()
        pending.end(found=item_from_body("", body))
        return body

    async def commit(self, bodies: Mapping[KeySteps, Found | None], step: Step[Any]) -> Any:
        if all(part.last_write is None for part in bodies):  # such a commit only repeats its reads
            written = await step()
            is_unrecorded = any(
                isinstance(found, BufferedWrite) for found in bodies.values()
            )  # it was no read at a node
            if written is not None and (len(bodies) > 1 or is_unrecorded):
                self._snapshot(bodies)
            return written
        with _transaction(self._recorder, "atomically", list(bodies), self._lease) as begun:
            written = await step()
        for part, pending in begun.items():
            if written is None:
                pending.discard()
            else:
                if isinstance(found := bodies[part], BufferedWrite) and found.stored is not None:
                    pending.amend(etag=found.stored.etag)  # only the commit has given the earlier call's write an ETag
                _end_part(part, pending, written)
        return written

    def _snapshot(self, bodies: Mapping[KeySteps, Found | None]) -> None:
        """Record that the keys had these values at one moment since the call began."""
        number = self._recorder.new_transaction()
        fields: dict[str, Any] = {"call_ns": self._began_ns, "transaction": number, "is_extra": True}
        for part, found in bodies.items():
            item = found.stored if isinstance(found, BufferedWrite) else item_from_body("", found or b"")
            self._recorder.begin("snapshot", "read", part.name, **fields).end(found=item)


Begin = Callable[[Recorder, Store, str, bytes, Any, Arguments, Origin], Pending | None]
"""Records the beginning of a call on one key, unless the call will refuse its arguments.

It gets the method, the key's name, the second argument, the keyword arguments and the origin.
"""


def _begun(
    begin: Begin, recorder: Recorder, store: Store, method: str, key: Any, operand: Any, given: Arguments, by: Origin
) -> Pending | None:
    try:
        if store._is_internal(key):
            return None
        return begin(recorder, store, method, store._defaults.row_name(key), operand, given, by)
    except KvError:  # the call itself reports an invalid argument, and sends nothing
        return None


def _session(recorder: Recorder, store: Store, given: Arguments) -> str:
    is_session = store._defaults.plans.level(given.get("consistency")) == "session"
    return recorder.session(store._seen) if is_session else ""


def _ttl_ms(ttl_ms: int, is_kept: bool) -> int:
    """Return the TTL of an operation. A kept expiry with a default for new keys can be any."""
    if not is_kept:
        return ttl_ms
    return ANY_TTL_MS if ttl_ms else KEEP_TTL


def _read(recorder: Recorder, store: Store, method: str, name: bytes, _: Any, given: Arguments, by: Origin) -> Pending:
    defaults = store._defaults
    plan = defaults.read_plan(method, given)
    max_age_s = defaults.max_age_s if given.get("max_age") is None else parse_max_age_s(given["max_age"])
    max_age_ms = ceil(max_age_s * 1000) if max_age_s and method == "get" and not given.get("explain") else 0
    entry = recorder.entry(method, "read" if method == "get" else "exists", name, by)
    entry.session = _session(recorder, store, given)
    if not plan.strong:  # a cached answer may come from no replica
        entry.mode = "eventual"
        entry.copies = 0 if max_age_ms else plan.r
    elif max_age_ms or plan.is_session:
        entry.mode = "eventual"
        entry.max_age_ms = max_age_ms
    return recorder.add(entry, name)


def _write(
    recorder: Recorder, store: Store, method: str, name: bytes, value: Any, given: Arguments, by: Origin
) -> Pending | None:
    defaults = store._defaults
    etag = given.get("etag")
    plan = defaults.write_plan(given) if given else defaults.plans.write
    if etag is not None and not isinstance(etag, str):
        return None
    entry = recorder.entry(method, _PUTS[plan.check] if method == "put" else "delete", name, by)
    entry.etag = etag
    entry.session = _session(recorder, store, given)
    if method == "put" and defaults.settings.type == "value":
        entry.value = short_value(defaults.encode(value))
        entry.ttl_ms = _ttl_ms(*defaults.put_ttl(given["ttl"])) if "ttl" in given else defaults.ttl_ms
    if not plan.strong:
        entry.mode = "eventual"
        entry.copies = plan.w
    elif (entry.f == "create" or etag) and 1 < defaults.settings.w <= plan.checked_w:
        entry.copies = defaults.settings.w  # a condition promises this to readers (R215)
    elif defaults.settings.w_is_majority and plan.w > 1 and given.get("ttl") != "keep":
        entry.copies = plan.w  # so does a put or delete that is strong because it waits for a majority (R243)
    return recorder.add(entry, name, given.get("operation_id"))


def _increment(
    recorder: Recorder, store: Store, method: str, name: bytes, amount: Any, given: Arguments, by: Origin
) -> Pending | None:
    if store.type != "value":  # of a CRDT, only the errors and the duration matter; `incr` calls `add`
        return None if method == "incr" else recorder.begin(method, "write", name, origin=by, excluded=CRDTS)
    if amount is None and method == "incr":
        amount = 1
    if method == "remove" or type(amount) is not int:
        return None
    entry = recorder.entry(method, "incr", name, by)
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
    recorder: Recorder, store: Store, method: str, name: bytes, ttl: Any, given: Arguments, by: Origin
) -> Pending:
    ttl_ms, _ = store._defaults.put_ttl(ttl)
    return recorder.begin(method, "touch", name, given.get("operation_id"), by, ttl_ms=ttl_ms)


def _pop(recorder: Recorder, store: Store, method: str, name: bytes, _: Any, given: Arguments, by: Origin) -> Pending:
    return recorder.begin(method, "pop", name, origin=by)


async def _update_crdt(pending: Pending, run: Run) -> Any:
    with pending:
        item = await run()
    pending.end()
    return item


def _update(recorder: Recorder, store: Store, method: str, given: Arguments, run: partial[Any]) -> Run:
    """Record the updates that bypass the queue. A store with a model passes its own on to a plain store."""
    defaults = store._defaults
    name = defaults.row_name(given["key"])
    ttl_ms = _ttl_ms(*defaults.put_ttl(given["ttl"]))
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
        with _transaction(recorder, method, parts, given.get("lease"), given.get("operation_id")) as begun:
            result = await run()
        items = result if isinstance(key, Mapping) else {key: result}
        for part, pending in begun.items():
            _end_part(part, pending, items)
        return result

    return work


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
        shared["lease"] = f"{lease._holder.store.name}\0{lease._holder.key}", lease.token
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
_PARAMETERS: Final = {method: _defaults(method) for method in (*ONE_KEY, *OTHERS)}
