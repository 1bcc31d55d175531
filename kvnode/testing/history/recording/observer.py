"""Intercepts the calls of one client for a history, as the observer of `kvclient.recording`. `calls` translates them.

The public methods of a store are wrapped, and the blocking and lazy clients call the same methods. Batches keep their
fast path, so that the history also checks it. Where a call runs the program's function, the client reports the step
that writes, because only there are the values known.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any

from kvclient import Item, KvError, Lease, Store, tasks
from kvclient.internal import item_from_body
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests.batch import pipeline
from kvclient.ops.requests.mutation import Mutation
from kvclient.ops.transactions.buffered import BufferedWrite
from kvclient.ops.transactions.run_state import Found
from kvclient.ops.transactions.transact import KeySteps
from kvclient.ops.updates.update import Update
from kvclient.recording import Step
from kvnode.testing.history.recording import callers
from kvnode.testing.history.recording.calls import (
    ONE_KEY,
    OTHERS,
    PARAMETERS,
    Arguments,
    begin_call,
    end_part,
    operation_ttl_ms,
    transaction_operations,
)
from kvnode.testing.history.recording.recorder import Pending, Recorder
from kvnode.testing.history.recording.values import short_value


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
        operand_name = list(PARAMETERS[method])[1]  # such as "value" or "amount"

        @wraps(real)
        async def call(*arguments: Any, **options: Any) -> Any:
            key = arguments[0] if arguments else options.get("key")
            operand = arguments[1] if len(arguments) > 1 else options.get(operand_name)
            pending = begin_call(begin, self.recorder, store, method, key, operand, options, callers.origin())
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
        parameters = PARAMETERS[method]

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
                begun[key] = begin_call(begin, self.recorder, store, method, key, value, options, origin)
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
        pending = self.recorder.begin(
            "update", "update", call.name, ttl_ms=operation_ttl_ms(call.ttl_ms, call.keeps_ttl)
        )
        replaced: dict[str, Any] = {}

        def on_applied(base: Item | None, earlier: bytes) -> None:
            nonlocal replaced
            replaced = {"saw": short_value(earlier)} if earlier else {"found": base}
            pending.amend(value=short_value(call.content))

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
            # A value from an earlier call of the same commit was not read at a node, so no entry has it yet.
            has_unrecorded_read = any(isinstance(found, BufferedWrite) for found in bodies.values())
            if written is not None and (len(bodies) > 1 or has_unrecorded_read):
                self._snapshot(bodies)
            return written
        with transaction_operations(self._recorder, "atomically", list(bodies), self._lease) as begun:
            written = await step()
        for part, pending in begun.items():
            if written is None:
                pending.discard()
            else:
                if isinstance(found := bodies[part], BufferedWrite) and found.stored is not None:
                    pending.amend(etag=found.stored.etag)  # only the commit has given the earlier call's write an ETag
                end_part(part, pending, written)
        return written

    def _snapshot(self, bodies: Mapping[KeySteps, Found | None]) -> None:
        """Record that the keys had these values at one moment since the call began."""
        number = self._recorder.new_transaction()
        fields: dict[str, Any] = {"call_ns": self._began_ns, "transaction": number, "is_extra": True}
        for part, found in bodies.items():
            item = found.stored if isinstance(found, BufferedWrite) else item_from_body("", found or b"")
            self._recorder.begin("snapshot", "read", part.name, **fields).end(found=item)
