"""Extends the injector of random faults for a sweep. It finds out which further faults a call can have.

It also tells the run's trace what each call has written, and when an error reaches the program. The error for a single
key of a batch may never do that.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, Final, TypeVar, cast

from kvclient import Item, KvError, Lease, Store, tasks
from kvclient.operation_ids import parse_operation_id
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.updates.update import Update
from kvclient.recording import Step, TransactionObserver
from kvclient.wire.client_messages import CHECK_ABSENT
from kvnode.faults.call_faults import CallFaults
from kvnode.faults.injections import Kind
from kvnode.faults.sites import SiteCall
from kvnode.testing.history.recording import callers, connections
from kvnode.testing.history.recording.calls import Arguments
from kvnode.testing.history.recording.observer import CallObserver
from kvnode.testing.history.recording.recorder import CRDTS
from kvnode.testing.history.recording.records import Entry, Origin
from kvnode.testing.injection.aimed import handling, key_states
from kvnode.testing.injection.aimed.aimed_faults import AimedFaults, Details, details
from kvnode.testing.injection.aimed.disturbance import SweepDisturbance
from kvnode.testing.injection.aimed.trace import CURRENT, Answer
from kvnode.testing.injection.injector import Injector, attach, refused
from kvnode.util import current_request

copy_context = handling.copy_context

_DELETES: Final = ("delete", "delete_many", "delete_prefix")
_PREFIX_CALLS: Final = ("count", "delete_prefix")
_BULK_GETS: Final = ("POST /v1.0/state", "PUT /v1.0/state", "gRPC GetBulkState")
"""The requests whose reply is successful even if a `get` fails."""
T = TypeVar("T")


def join(client: Store, directory: Path) -> None:
    """Let a client of the temporary cluster take part in the sweep of `directory`. `kvclient` calls this."""
    if (directory / CURRENT).is_symlink():  # a client from before the first run belongs to the sweep's own process
        attach(client, _opened(directory, os.getpid()), SweepInjector)


@cache
def _opened(directory: Path, process: int) -> AimedFaults:
    """Return what a process's clients share. A forked child needs its own, because a lock in it may be held."""
    return AimedFaults(directory)


async def _expire(store: Store, key: str) -> bool:
    """Delete a key from every replica, and return True, unless the key is gone or has lost its TTL."""
    with suppress(KvError):  # such as a conflict with another caller, whose value may be permanent
        item = await store.get(key, consistency="strong", max_age=0)
        if item is not None and item.expires_at is not None:
            etag = item.etag if store.type == "value" else None  # a CRDT takes no condition
            replicas = store._defaults.settings.replicas
            await store.delete(key, etag=etag, consistency="strong", concurrency="last-write", w=replicas)
            return True
    return False


def _has_condition(operations: object) -> bool:
    """Return whether any step of a transaction on several keys has an ETag or creates its key."""
    values = operations.values() if isinstance(operations, Mapping) else ()
    steps = (step for value in values for step in (value if isinstance(value, list) else [value]))
    return any(getattr(step, "etag", None) or getattr(step, "create", None) for step in steps)


class SweepInjector(Injector):
    """The `kvclient.recording.Observer` of a client in a sweep."""

    disturbance = SweepDisturbance

    def __init__(self, context: ClientContext, inner: CallObserver, faults: AimedFaults) -> None:
        super().__init__(context, inner, faults)
        self.copy_context = copy_context
        self._aimed = faults
        self._run = faults.trace.directory

    def _follow_run(self) -> None:
        """Prepare for a call. For each run, the gateway forgets all keys and joins a new history."""
        self._aimed.follow()
        if self._run != self._aimed.trace.directory:
            connections.logs.pop((os.getpid(), self._run), None)
            self._run = self._aimed.trace.directory
            self._context.seen.clear()
            self._context.cache.clear()
            with suppress(OSError):  # the run has just ended
                connections.join(self._context.hook.stores()[0], self._run)
        self.inner.recorder.on_answer = self._note_answer

    def _note_answer(self, entry: Entry, wrote: Item | None) -> None:
        if not entry.origin.is_lock and entry.excluded != CRDTS:
            w = (details.get() or Details()).w
            self._aimed.trace.add(key_states.answer_of(entry, self._context.pool.client_id, wrote, w))

    def _wrap_call(self, store: Store, method: str) -> Callable[..., Any]:
        disturbed = super()._wrap_call(store, method)

        @wraps(disturbed)
        async def call(*arguments: Any, **options: Any) -> Any:
            self._follow_run()
            key = arguments[0] if arguments else options.get("key")
            given = self._details(store, method, key, options)
            result = await self.step(partial(disturbed, *arguments, **options), given)
            if (request := current_request.served.get()) and isinstance(key, str):
                self._aimed.dapr_locks.note(request.name, store, method, key, result)
            self._note_unrecorded_answer(store, options, given, result)
            return result

        return call

    def _note_unrecorded_answer(self, store: Store, options: Arguments, given: Details, result: Any) -> None:
        """Trace the results that no history records: those of an update with an operation id, and of a CRDT."""
        if store.type == "value":
            if given.method == "update" and options.get("operation_id") is not None:
                self._aimed.trace.add(key_states.answer_of_update(store, result, given.w))
        elif given.name and (given.is_delete or isinstance(result, Item)):
            presence = "absent" if given.is_delete else key_states.presence_of(result)
            self._aimed.trace.add(Answer(given.name, self._context.pool.client_id, presence=presence))

    def _site_call(self, faults: CallFaults, method: str, origin: Origin, key: object) -> SiteCall:
        call = super()._site_call(faults, method, origin, key)
        return call._replace(variant=(details.get() or Details()).variant) if origin.is_anonymous else call

    async def update(self, submit: Callable[[Any], Awaitable[Any]], call: Update) -> Any:
        """Submit an update, but not before an earlier one of this client and key that is held back."""
        held = self._aimed.held_update
        if held is not None and held.context is self._context and held.name == (details.get() or Details()).name:
            await self._context.pool.enter_loop()
            await held.released.wait()
        return await super().update(submit, call)

    def _wrap_listing(self, store: Store, method: str) -> Callable[..., Any]:
        disturbed = super()._wrap_listing(store, method)

        @wraps(disturbed)
        def call(*arguments: Any, **options: Any) -> Any:
            self._follow_run()
            return disturbed(*arguments, **options)

        return call

    def _list(self, store: Store, method: str, run: partial[Any], listing: AsyncIterator[Any]) -> AsyncIterator[Any]:
        options = run.keywords
        prefix = run.args[0] if run.args else options.get("prefix", "")
        stale = None
        if method == "scan":
            stale = self._aimed.keys.stale_in_listing(store, prefix, options, values=options.get("values", True))
        if stale is None:
            return super()._list(store, method, run, listing)
        fault = self.draw(method, callers.full_origin(), ["refusal", "stale read"])
        if fault is None:
            return listing
        if fault.kind == "refusal":
            return refused(fault)
        fault.note()
        return stale.scan(run)

    def _details(self, store: Store, method: str, key: object, options: Arguments) -> Details:
        w = options.get("w") or store._options.w
        name = f"{store.name}\0{key}" if isinstance(key, str) else ""
        given = Details(method, name, is_delete=method in _DELETES, w=w if isinstance(w, int) else 0)
        with suppress(KvError):  # the call itself reports an invalid argument
            if options.get("operation_id") is not None:
                operation_id = parse_operation_id(options["operation_id"])
                given.id_lifetime_s = (operation_id.deadline_ms - operation_id.issued_at_ms) / 1000
            if method == "put":
                given.is_create = store._defaults.write_plan(options).check == CHECK_ABSENT
            elif method == "count":
                prefix = str(key or options.get("prefix", ""))
                given.stale = self._aimed.keys.stale_in_listing(store, prefix, options, values=False)
            elif method in ("get", "exists") and isinstance(key, str) and not options.get("explain"):
                plan = store._defaults.read_plan(method, options)
                given.stale = self._aimed.keys.stale(store, key, plan)
        presence = self._aimed.keys.presence(name)
        if presence == "expiring" and method not in _PREFIX_CALLS:
            given.expire = partial(_expire, store, cast(str, key))
        # The gateway sees no lines. But a failed read matters most if the key exists, and a save without a condition
        # comes from other code than a save with one.
        if given.is_create or options.get("etag") or (method == "transact" and _has_condition(key)):
            given.variant = "with a condition"
        elif method == "get" and presence != "absent":
            given.variant = "of a key that exists"
        return given

    async def _possible(self, store: Store, method: str, key: object, options: Arguments) -> Sequence[Kind]:
        possible = await super()._possible(store, method, key, options)
        return (*possible, "stale read") if cast(Details, details.get()).stale else possible

    async def step(self, step: Step[T], given: Details) -> T:
        """Make a call, or a part of one."""
        is_outermost = details.get() is None
        details_token = details.set(given)
        stack_token = handling.inherited.set(handling.stack())  # a blocking call may change its thread
        try:
            return await step()
        except Exception as error:
            if is_outermost:
                await self._deliver(error)
            raise
        finally:
            with suppress(ValueError):  # the garbage collector closes a coroutine in any context
                details.reset(details_token)
                handling.inherited.reset(stack_token)

    async def _deliver(self, error: BaseException) -> None:
        """Note that the program is about to get `error`, if that is the effect of the run's fault."""
        hit = self._aimed.undelivered
        aim = self._aimed.trace.aim
        if hit is None or aim is None:
            return
        if hit.site.method == "get" and hit.site.line.startswith(_BULK_GETS):
            return
        if aim.kind == "lost lock" and not (callers.inherited.get() or callers.origin()).is_lock:
            handling.mark(error)
        if handling.is_injected(error):
            await self._aimed.deliver(self._context)

    @tasks.context_manager
    async def lock(
        self, name: bytes, hold: AbstractAsyncContextManager[Holder], *, may_fail: bool
    ) -> AsyncIterator[Holder]:
        """Hold a lock. Its block raises LockLost if the program has not noticed the loss."""
        if not may_fail:
            self.draw("lock", callers.full_origin(), possible=())  # the trace must show who waits
        try:
            async with super().lock(name, hold, may_fail=may_fail) as holder:
                yield holder
        except (Exception, SystemExit) as error:
            await self._deliver(error)
            raise

    def transaction(self, lease: Lease | None, timeout_s: float) -> TransactionObserver:
        """Disturb an `atomically` or a `snapshot`."""
        self._follow_run()
        return _Transaction(self, super().transaction(lease, timeout_s))


class _Transaction:
    def __init__(self, injector: SweepInjector, disturbed: TransactionObserver) -> None:
        self._injector = injector
        self._disturbed = disturbed

    async def read(self, name: bytes, step: Step[bytes]) -> bytes:
        return await self._injector.step(partial(self._disturbed.read, name, step), Details())

    async def commit(self, bodies: Mapping[Any, bytes | None], step: Step[Any]) -> Any:
        return await self._injector.step(partial(self._disturbed.commit, bodies, step), Details())
