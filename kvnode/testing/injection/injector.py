"""Intercepts a client's calls for `kvnode.faults.call_faults`, and knows which faults each call can have.

The injector wraps the recorder, so a history has what really happened: a refused call is missing, and a write whose
reply was lost has succeeded. Only the program's own call is disturbed, never those that the client makes for it.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence, Sized
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import partial, wraps
from inspect import signature
from pathlib import Path
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from kvclient import EtagMismatch, Item, Kv, KvError, Lease, NotConnected, OperationId, OutcomeUnknown, Store, tasks
from kvclient.call_kinds import CALLS, Shape
from kvclient.operation_ids import parse_operation_id
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests import results
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.strong_write import mutate
from kvclient.ops.transactions.transact import KeySteps
from kvclient.ops.updates.update import LAST_PART, Update
from kvclient.options import parse_max_age_s
from kvclient.recording import Step, TransactionObserver
from kvclient.tasks import carried
from kvclient.wire.client_messages import Applied
from kvnode.faults import call_faults
from kvnode.faults.call_faults import CallFaults
from kvnode.faults.injections import Kind
from kvnode.faults.sites import Site, SiteCall
from kvnode.testing.history.recording import callers
from kvnode.testing.history.recording.calls import Arguments
from kvnode.testing.history.recording.log import Log
from kvnode.testing.history.recording.observer import CallObserver, ObserverWrapper
from kvnode.testing.history.recording.recorder import Recorder
from kvnode.testing.history.recording.records import Origin
from kvnode.testing.injection.disturbance import UNKNOWN_REASON, Disturbance, unknown
from kvnode.util import current_request

copy_context = callers.context_with_origin
"""`kvclient.recording` looks up this name and `join` in the module that injects the faults."""

_READ: Final[tuple[Kind, ...]] = ("delay", "refusal")
_REPEATED_WRITE: Final[tuple[Kind, ...]] = ("delay", "lost request", "lost reply")
_WRITE: Final[tuple[Kind, ...]] = (*_REPEATED_WRITE, "refusal")
_EXPIRED_ID_TIMEOUT_S: Final = 0.001


@dataclass
class _ProgramCall:
    """A call of the program, as the calls that the client makes for it see it."""

    method: str
    origin: Origin
    keys_until_fault: int = 0
    """In a batch, the number of keys up to the only one that may get a fault."""
    hidden_update: tuple[Disturbance, OperationId] | None = None
    """The fault that hides the outcome of an `update`, and the id for its write."""


@dataclass
class _Request:
    """A request to the gateway. It counts as one call at each of its sites, and gets at most one fault."""

    sites: set[tuple[Site, str]] = field(default_factory=set)
    """Each has the `variant` of its call."""
    has_fault: bool = False


_requests: Final[WeakKeyDictionary[current_request.Request, _Request]] = WeakKeyDictionary()
_program_call: Final[ContextVar[_ProgramCall | None]] = carried(ContextVar("the program's call", default=None))
_held_locks: Final[dict[Holder, tuple[int, CallFaults]]] = {}
"""The locks of this process, each with the thread or task that holds it."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_held_locks.clear)  # the parent renews them, so a child cannot take them away


def join(client: Store, directory: Path) -> None:
    """Disturb a client's calls if it belongs to the cluster of the faults in `directory`. `kvclient` calls this."""
    attach(client, call_faults.opened(directory), Injector)


def attach(client: Store, faults: CallFaults, kind: type[Injector]) -> None:
    """Give a client an injector of this kind, if it belongs to the cluster of `faults`."""
    context = client._context
    if not _belongs(context, faults):
        return
    observer = context.hook.observer
    if isinstance(observer, Injector):
        observer.blocks = [*(each for each in observer.blocks if each.is_active), faults]
        return
    if not isinstance(observer, CallObserver):  # it records nothing until a history takes it over
        context.hook.attach(observer := CallObserver(Recorder(context, Log(0))))
    injector = kind(context, observer, faults)
    context.hook.observer = injector
    for store in context.hook.stores():
        injector.wrap(store)


def _belongs(context: ClientContext, faults: CallFaults) -> bool:
    addresses = list(map(str, context.router.table.addresses))
    is_other_simulation = ".invalid:" in addresses[0] and context.loop is not faults.loop
    return not (context.pool.is_closed or is_other_simulation or faults.addresses.isdisjoint(addresses))


@contextmanager
def _inside(outer: _ProgramCall) -> Iterator[None]:
    """Mark the calls of the block as parts of `outer`. They keep its line if a blocking call changes its thread."""
    outer_token = _program_call.set(outer)
    origin_token = callers.inherited.set(outer.origin)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector closes a coroutine in any context
            _program_call.reset(outer_token)
            callers.inherited.reset(origin_token)


class Injector(ObserverWrapper):
    """The `kvclient.recording.Observer` of a client whose calls get faults."""

    disturbance = Disturbance

    def __init__(self, context: ClientContext, inner: CallObserver, faults: CallFaults) -> None:
        self._context = context
        self.inner = inner
        self.blocks = [faults]
        """The faults of each `chaos` block that the client is in, of which the innermost counts."""
        self.copy_context: Callable[[], Context] = copy_context
        self.batch = inner.batch
        self.computation = inner.computation

    def instrument(self, store: Store) -> None:
        """Replace the public methods of a new store."""
        self.inner.instrument(store)
        self.wrap(store)

    def wrap(self, store: Store) -> None:
        """Wrap the recorder's methods. From then on, a batch calls them for each of its keys."""
        for method, kind in CALLS.items():
            if kind.shape in (Shape.SINGLE, Shape.BATCH):
                setattr(store, method, self._wrap_call(store, method))
            elif kind.shape is Shape.ITERATOR:
                setattr(store, method, self._wrap_listing(store, method))

    def _faults(self) -> CallFaults | None:
        """Return the faults of the innermost `chaos` block that has not ended."""
        while len(self.blocks) > 1 and not self.blocks[-1].is_active:
            self.blocks = self.blocks[:-1]
        faults = self.blocks[-1]
        return faults if faults.is_active and _belongs(self._context, faults) else None

    def draw(self, method: str, origin: Origin, possible: Sequence[Kind], key: object = None) -> Disturbance | None:
        """Return the fault of a call, if one is due. A write can also lose its caller's lock."""
        faults = self._faults()
        if faults is None or origin.is_lock or not origin.site:
            return None
        holder = _lock_held_by(origin, faults)
        if holder is not None and "lost reply" in possible:
            possible = (*possible, "lost lock")
        call = self._site_call(faults, method, origin, key)
        served = current_request.served.get()
        request = _Request() if served is None else _requests.setdefault(served, _Request())
        if request.has_fault or (call.site, call.variant) in request.sites:
            return None
        kind = faults.draw(call, possible)
        request.sites.add((call.site, call.variant))
        request.has_fault = kind is not None
        return kind and self.disturbance(faults, self._context, kind, call, holder)

    def _site_call(self, faults: CallFaults, method: str, origin: Origin, key: object) -> SiteCall:
        if isinstance(key, Mapping):  # a transaction
            key = min(map(str, key), default="")
        name = key if isinstance(key, str) else ""
        line = origin.site
        if origin.is_anonymous and name:
            line += f" ({faults.family(line, name)})"
        return SiteCall(Site(line, method, origin.called_from), name, origin.callers, origin.library_line)

    def _wrap_call(self, store: Store, method: str) -> Callable[..., Any]:
        real = getattr(store, method)

        @wraps(real)
        async def call(*arguments: Any, **options: Any) -> Any:
            run = partial(real, *arguments, **options)
            outer = _program_call.get()
            key = arguments[0] if arguments else options.get("key")
            if (faults := self._faults()) is None or store._is_internal(key):
                return await run()
            if outer is None:
                own = _ProgramCall(method, callers.full_origin())
                if method == "get_many" and own.origin.is_anonymous and current_request.served.get() is not None:
                    return await run()  # the gateway reports an error for each key, so each is a call of its own
            else:  # the client makes this call for the program's, as for one key of a batch
                if method == "get" and _is_cached(store, key, options):
                    return await run()  # the fault of a batch goes to a key that reaches the cluster
                outer.keys_until_fault -= 1
                if outer.keys_until_fault:
                    return await run()
                own = _ProgramCall(outer.method, outer.origin)
            with _inside(own):
                if CALLS[method].shape is Shape.SINGLE:
                    return await self._call(store, method, own, key, run)
                own.keys_until_fault = faults.rng.randint(1, _keys_sent(store, method, key, options) or 1)
                return await run()

        return call

    async def _call(self, store: Store, method: str, outer: _ProgramCall, key: Any, run: partial[Any]) -> Any:
        """Make a single call, with its fault if one is due."""
        options = run.keywords
        try:
            is_strong = store._level(method, options) == "strong"
            timeout_s = store._defaults.timeout(options.get("timeout"))
        except KvError:  # the call itself reports an invalid argument
            return await run()
        possible = await self._possible(store, method, key, options)
        fault = self.draw(outer.method, outer.origin, possible, key) if possible else None
        if fault is None:
            return await run()
        if not _is_valid(store, method, run):
            fault.put_back()
            return await run()
        needs_quorum = store._defaults.settings.replicas > 1 and (is_strong or _waits_for_peers(store, method, options))
        if not CALLS[method].writes:
            return await fault.read(run, timeout_s, needs_quorum=needs_quorum)
        operation_id = options.get("operation_id")
        if fault.hides_outcome and is_strong and operation_id is None:
            return await self._hide_outcome(store, method, fault, key, run, timeout_s)
        if fault.kind == "lost request" and isinstance(operation_id, OperationId):
            self._context.issued.claim(operation_id)  # a real client would have sent it
        # An eventual change of a CRDT would be applied twice if it were repeated.
        error = unknown(operation_id, retryable=is_strong or store.type == "value")
        return await fault.write(run, timeout_s, error, needs_quorum=needs_quorum)

    async def _possible(self, store: Store, method: str, key: object, options: Arguments) -> Sequence[Kind]:
        if not CALLS[method].writes:
            return () if method == "get" and _is_cached(store, key, options) else _READ
        operation_id = options.get("operation_id")
        if isinstance(lease := options.get("lease"), Lease) and lease.lost._is_over:
            return ()  # the client reports the loss, whatever else goes wrong
        # "Not applied" would speak for all calls under the id, so it needs an id that was certainly never sent.
        if isinstance(operation_id, OperationId) and method != "update":
            await self._context.pool.enter_loop()
            return _WRITE if self._context.issued.is_unsent(operation_id) else _REPEATED_WRITE
        return _WRITE if operation_id is None else _REPEATED_WRITE

    async def _hide_outcome(
        self, store: Store, method: str, fault: Disturbance, key: Any, run: partial[Any], timeout_s: float
    ) -> Any:
        """Lose the request or reply of a strong write. It gets an id, with which the program can learn its outcome."""
        await self._context.pool.enter_loop()
        # A real call usually gives up at the deadline of its id, so that a retry can no longer apply the write.
        is_expired = fault.kind == "lost request" and fault.faults.rng.random() < 0.5
        try:
            operation_id = Kv.new_operation_id(
                cast(Kv, store), timeout=_EXPIRED_ID_TIMEOUT_S if is_expired else timeout_s
            )
        except NotConnected:
            fault.put_back()
            return await run()
        hide = partial(fault.write, timeout_s=timeout_s, error=unknown(operation_id), needs_quorum=False)
        if method == "update":
            cast(_ProgramCall, _program_call.get()).hidden_update = fault, operation_id
            return await run()
        if CALLS[method].takes_operation_id:
            return await hide(partial(run, operation_id=operation_id))
        if method != "pop":  # without an id, the program can neither learn the outcome nor safely repeat the call
            return await hide(run, error=unknown(None, retryable=False))
        # Only a pop that finds the key writes, and its error has the id of that delete.
        if (item := await store.get(key, consistency="strong", max_age=0, timeout=timeout_s)) is not None:
            error = unknown(operation_id)
            error.item = item
            delete = partial(store.delete, key, etag=item.etag, timeout=timeout_s, operation_id=operation_id)
            with suppress(EtagMismatch):
                await hide(delete, error=error)
        fault.put_back()
        return await run()

    async def update(self, submit: Callable[[Any], Awaitable[Any]], call: Update) -> Any:
        """Submit an update. One whose outcome is to be hidden bypasses the queue, which lets nodes forget outcomes."""
        outer = _program_call.get()
        if outer is None or outer.hidden_update is None:
            return await self.inner.update(submit, call)
        fault, operation_id = outer.hidden_update
        error = unknown(operation_id._replace(part=LAST_PART))
        is_hidden = False

        async def submit_alone(call: Update) -> Any:
            nonlocal is_hidden
            base = await call.read(call.r, call.left_s())
            if _has_result(call, base):
                if fault.kind == "lost request":
                    call.raised = error  # tells the recorder that nothing was written
                    raise fault.noted(error)
                if (item := await self._write_update(call, base, operation_id)) is not None:
                    is_hidden = True
                    return item
            fault.put_back()
            return await submit(call)

        item = await self.inner.update(submit_alone, call)
        if is_hidden:
            raise fault.noted(error)
        return item

    async def _write_update(self, call: Update, base: Item | None, operation_id: OperationId) -> Item | None:
        """Write an update's result as the queue writes a batch of one. Return None after a conflict."""
        change = call.change(base)
        try:
            reply, issued_at_ms = await mutate(self._context, change, call.left_s(), operation_id)
        except OutcomeUnknown as error:
            error.operation_id = str(operation_id._replace(part=LAST_PART))
            raise
        if not isinstance(reply, Applied):
            return None
        return results.item_applied(self._context.seen, call.key, change, reply, issued_at_ms)

    def _wrap_listing(self, store: Store, method: str) -> Callable[..., Any]:
        real = getattr(store, method)

        @wraps(real)
        def call(*arguments: Any, **options: Any) -> Any:
            run = partial(real, *arguments, **options)
            listing = run()  # validates the arguments
            return listing if _program_call.get() else self._list(store, method, run, listing)

        return call

    def _list(self, store: Store, method: str, run: partial[Any], listing: AsyncIterator[Any]) -> AsyncIterator[Any]:
        fault = self.draw(method, callers.full_origin(), ["refusal"])
        return listing if fault is None else refused(fault)

    @tasks.context_manager
    async def lock(
        self, name: bytes, hold: AbstractAsyncContextManager[Holder], *, may_fail: bool
    ) -> AsyncIterator[Holder]:
        """Hold a lock, which its holder's writes may lose."""
        origin = callers.full_origin()
        if may_fail and (fault := self.draw("lock", origin, ["refusal"])):
            raise fault.refusal(needs_quorum=False)
        async with self.inner.lock(name, hold, may_fail=may_fail) as holder:
            _held_locks[holder] = origin.callers[0], self.blocks[-1]
            try:
                yield holder
            finally:
                _held_locks.pop(holder, None)

    def transaction(self, lease: Lease | None, timeout_s: float) -> TransactionObserver:
        """Disturb an `atomically` or a `snapshot`."""
        return _Transaction(self, self.inner.transaction(lease, timeout_s), lease, timeout_s)


def _lock_held_by(origin: Origin, faults: CallFaults) -> Holder | None:
    """Return a lock that the caller holds, and that it has taken under these faults."""
    for holder, (caller, taken_under) in _held_locks.copy().items():
        if taken_under is faults and caller in origin.callers and holder.is_in_use:
            return holder
    return None


def _keys_sent(store: Store, method: str, keys: object, options: Arguments) -> int:
    """Return how many keys of a batch reach the cluster."""
    count = len(keys) if isinstance(keys, Sized) and not isinstance(keys, str) else 1
    if method == "get_many" and isinstance(keys, Collection) and not isinstance(keys, str):
        count -= sum(_is_cached(store, key, options) for key in keys)
    return count


def _is_cached(store: Store, key: object, options: Arguments) -> bool:
    """Return whether the client's cache has the answer to a `get`, which then cannot fail."""
    defaults = store._defaults
    try:
        max_age_s = defaults.max_age_s if options.get("max_age") is None else parse_max_age_s(options["max_age"])
        if not max_age_s or options.get("explain"):
            return False
        name = defaults.row_name(key)
        plan = defaults.read_plan("get", options)
    except KvError:  # the call itself reports an invalid argument
        return False
    return store._context.cache.hit(name, plan, store._seen.version(name), max_age_s) is not None


def _waits_for_peers(store: Store, method: str, options: Arguments) -> bool:
    """Return whether the call is a write with a W above 1, as the default change of a CRDT is."""
    level = {name: options.get(name) for name in ("consistency", "w")}
    return CALLS[method].writes and store._defaults.write_plan(level).w > 1


def _is_valid(store: Store, method: str, run: partial[Any]) -> bool:
    """Check a call's signature, key, value and operation id. A call with a wrong one never reaches a cluster."""
    try:
        given = signature(run.func).bind(*run.args, **run.keywords).arguments
        if "key" in given and not isinstance(given["key"], Mapping):
            store._defaults.row_name(given["key"])
        if method == "put" and store.type == "value" and "value" in given:
            store._defaults.encode(given["value"])
        if (operation_id := run.keywords.get("operation_id")) is not None:
            parse_operation_id(operation_id)
    except KvError, TypeError:
        return False
    return True


def _has_result(call: Update, base: Item | None) -> bool:
    try:
        call.apply(base)
    except Exception:  # the queue runs the function again, and delivers its exception
        return False
    return True


async def refused(fault: Disturbance) -> AsyncIterator[Any]:
    """Return a listing that fails."""
    raise fault.refusal(needs_quorum=False)
    yield  # type: ignore[unreachable]  # a listing fails when it is iterated


class _Transaction:
    """Disturbs the first read and the commits of a transaction. With more, a large one would hardly ever succeed."""

    def __init__(self, injector: Injector, inner: TransactionObserver, lease: Lease | None, timeout_s: float) -> None:
        self._injector = injector
        self._inner = inner
        self._lease = lease
        self._timeout_s = timeout_s
        self._has_read = False

    def _draw(self, method: str, possible: Sequence[Kind]) -> Disturbance | None:
        if self._lease is not None and self._lease.lost._is_over:  # the client reports the loss in any case
            return None
        return self._injector.draw(method, callers.full_origin(), possible)

    async def read(self, name: bytes, step: Step[bytes]) -> bytes:
        run = partial(self._inner.read, name, step)
        fault = None if self._has_read else self._draw("tx.get", _READ)
        self._has_read = True
        return await (run() if fault is None else fault.read(run, self._timeout_s, needs_quorum=False))

    async def commit(self, bodies: Mapping[KeySteps, bytes | None], step: Step[Any]) -> Any:
        run = partial(self._inner.commit, bodies, step)
        error = unknown(None, retryable=False)
        error.reason = UNKNOWN_REASON
        writes = any(part.last_write is not None for part in bodies)
        if not writes or (fault := self._draw("atomically", _WRITE)) is None:
            return await run()
        if fault.kind != "lost reply":
            return await fault.write(run, self._timeout_s, error, needs_quorum=False)
        if await run() is not None:
            raise fault.noted(error)
        fault.put_back()
        return None  # the function runs again after this conflict
