"""Runs an `Update` so that it takes effect exactly once, however often it is retried (R69, R70).

Calls without an operation id (idempotency key) are batched into shared writes by `update_queue`. A caller can pass two
kinds of id:

- An id from `new_operation_id()` identifies the call itself. The first conditional write uses that id. After each
  conflict, the write uses the next id of a deterministic chain (`OperationId.next`). A retry from any process follows
  the same chain. It either finds the write that was applied or performs that write, so the function takes effect once.
- An id from OutcomeUnknown identifies an earlier shared write. It also gives the call's position in that write's batch
  (`OperationId.part`). If the write was applied, the update is done. Otherwise the client cancels the write, and
  applies the function again, under a chain of ids that it derives from the caller's (`id_chain`).

A call returns the result of the run of the function that was stored, or an item without a value if it cannot know that
result (R283).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from kvclient import content as contents
from kvclient import runtime
from kvclient.errors import (
    EtagMismatch,
    KvError,
    OutcomeUnknown,
)
from kvclient.item import Item, ValuelessItem, item_expires_ms
from kvclient.operation_ids import OperationId, parse_operation_id
from kvclient.ops.requests import results, strong_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.write_attempts import cause_of_doubt
from kvclient.ops.updates.id_chain import IdChain, cancel_ids
from kvclient.ops.updates.update import LAST_PART, RACE_PAUSE_S, Update
from kvclient.state.key_turns import KeyTurns
from kvclient.state.unknown_writes import UnknownWrite
from kvclient.wire.client_messages import (
    Applied,
)
from kvclient.wire.values import NO_VERSION, Version, version_before

_CONCURRENT_MAX: Final = 2
"""How many of a client's updates of one key run at once if each has its own operation id. The others wait.

Only one wins each round, and the nodes must remember the outcome of every conflict. Too many would therefore fill the
key's deduplication table. With only one, the key would be idle while the next update reads it.
"""
RERUN_MS: Final = 60_000
"""How long after a shared write's deadline its updates can run again. Nodes keep its outcome for as long (R24).

Clients of different releases must compute the same deadline, so this must never change.
"""


class _Stored(NamedTuple):
    """The outcome of a conditional write that was applied."""

    version: Version
    own: Item | None
    """The item with this call's result, or None if another call with the same id may have stored its own instead."""


async def run(
    context: ClientContext,
    submit: Callable[[Update], Awaitable[Item]],
    call: Update,
    operation_id: str | OperationId | None,
) -> Item:
    """Run an update and return the resulting item."""
    if operation_id is None:
        observer = context.hook.observer
        try:
            return await (submit(call) if observer is None else observer.update(submit, call))
        except (OutcomeUnknown, asyncio.CancelledError) as error:
            if call.operation_id is not None:  # the write may still be in flight, for the other calls of its batch
                context.unknown_writes.add(UnknownWrite(call.operation_id._replace(part=0), [call.name]))
            if isinstance(error, OutcomeUnknown) and error is not call.raised:
                context.issued.keep_result(error.operation_id, call.content)
            raise
    operation = parse_operation_id(operation_id)
    try:
        if operation.part:
            return await _retry_shared(context, call, operation)
        is_new = not isinstance(operation_id, str) and context.issued.claim(operation)
        turns = context.locks.update_turns.setdefault(call.name, KeyTurns(_CONCURRENT_MAX))
        if not await turns.take(call.deadline_s, call.timeout_s):
            raise _too_late(call, operation, is_new=is_new)
        try:
            version, own = await _run_with_id(context, call, operation, turns, is_new=is_new)
        finally:
            turns.give_back()
        return await _result_item(call, operation, version, own)
    except OutcomeUnknown as error:
        if error.operation_id == str(operation):
            raise
        raise _outcome_unknown(operation, error) from error  # a retry with a derived id could follow another chain


async def _retry_shared(context: ClientContext, call: Update, operation: OperationId) -> Item:
    """Cancel the shared write of `operation`, and run the update again unless that write was applied."""
    if applied := await cancel_ids(context, call.name, [operation._replace(part=0)], call.w, call.left_s()):
        return await _shared_item(context, call, operation, applied[1])
    # The calls of a batch fail together and are retried together, so they would all conflict with each other.
    turns = context.locks.rerun_turns.setdefault(call.name, KeyTurns())
    if not await turns.take(call.deadline_s, call.timeout_s):
        raise _outcome_unknown(operation, call.timeout_error())
    try:
        return await _rerun(context, call, operation)
    finally:
        turns.give_back()


async def _shared_item(context: ClientContext, call: Update, operation: OperationId, version: Version) -> Item:
    """Return the item of one call of a batch, whose shared write has produced `version`."""
    is_stored = operation.part == LAST_PART
    if not is_stored:  # its ETag must not match the result of the later calls
        version = version_before(version, max(1, LAST_PART - operation.part))
    content = context.issued.kept_result(str(operation))
    own = Item(call.key, version, content, expires_ms=0, created_ms=operation.issued_at_ms) if content else None
    return await _result_item(call, operation, version, own) if is_stored else own or _valueless(call, version)


def _rerun_id(context: ClientContext, operation: OperationId) -> OperationId:
    """Return the first id under which every retry of `operation` writes, once its shared write is cancelled."""
    # An unknown outcome is usually reported at the write's deadline, so this id needs a later one.
    longest_ms = int(context.router.table.timeout_s_max * 1000)
    deadline_ms = operation.deadline_ms + min(RERUN_MS, longest_ms)
    issued_at_ms = max(operation.issued_at_ms, deadline_ms - longest_ms)
    return operation.next()._replace(issued_at_ms=issued_at_ms, deadline_ms=deadline_ms, part=0)


async def _rerun(context: ClientContext, call: Update, operation: OperationId) -> Item:
    """Apply an update whose shared write is cancelled, unless another retry of `operation` has done so."""
    chain = IdChain(context, call.name, _rerun_id(context, operation), call.w, call.deadline_s)
    base = await _read(call, operation)
    while context.loop.time() < call.deadline_s:
        try:
            call.apply(base)
        except Exception:
            # The function may have rejected the result of an earlier retry, such as an account that is now empty.
            if applied := await chain.cancel():
                return await _result_item(call, operation, applied[1], None)
            raise
        outcome = await _write(context, call, base, chain.current)
        if not isinstance(outcome, EtagMismatch):
            return await _result_item(call, operation, *outcome)
        base = outcome.current
        await chain.advance()
    raise _outcome_unknown(operation, call.timeout_error())


async def _run_with_id(
    context: ClientContext, call: Update, operation: OperationId, turns: KeyTurns, *, is_new: bool
) -> _Stored:
    """Apply an update at most once under a caller-supplied operation id.

    `is_new` means that the id is certainly unused. If the id may have been used, an exception from the update function
    is reported as OutcomeUnknown, because the function may have seen the update's own result. For example, a repeated
    withdrawal may find the account already empty.
    """

    def has_time() -> bool:
        return call.deadline_s - context.loop.time() > turns.commit_needs_s(call.timeout_s)

    if not has_time():
        raise _too_late(call, operation, is_new=is_new)
    base = await _read(call, operation)
    write_id = operation
    while has_time():
        try:
            call.apply(base)
        except Exception as error:
            if is_new:
                raise
            raise _outcome_unknown(operation, error) from error
        began_s = context.loop.time()
        outcome = await _write(context, call, base, str(write_id), is_new=is_new)
        turns.commit_s = context.loop.time() - began_s
        if not isinstance(outcome, EtagMismatch):
            return outcome
        base = outcome.current
        write_id = write_id.next()
    raise _too_late(call, operation, is_new=is_new)


def _too_late(call: Update, operation: OperationId, *, is_new: bool) -> KvError:
    return call.timeout_error() if is_new else _outcome_unknown(operation, call.timeout_error())


async def _write(
    context: ClientContext, call: Update, base: Item | None, write_id: str, *, is_new: bool = False
) -> _Stored | EtagMismatch:
    """Write the function's result under `write_id`. It is a string, because other clients may have sent it."""
    change = call.change(base)
    seen_before = max(context.seen.version(call.name), base.version if base else NO_VERSION)
    try:
        reply, issued_at_ms = await strong_write.mutate(context, change, call.left_s(), write_id)
    except BaseException:
        # A retry goes on after a refusal, whereas its function may reject the result of a repeated write (R281).
        context.unknown_writes.prefer_cancelling(parse_operation_id(write_id))
        raise
    if isinstance(reply, Applied):
        # A node of release 0.13 does not flag a repeated outcome, but a write cannot precede what its call has read.
        # It can have that very version only if it has left an empty CRDT as it was.
        stays_empty = base is None and reply.version == seen_before and _is_empty_crdt(context, call)
        is_earlier = reply.is_repeated or (reply.version <= seen_before and not stays_empty)
        if is_earlier and not is_new:
            return _Stored(reply.version, None)
        expires_ms = call.expiry_after(None if base is None else item_expires_ms(base), issued_at_ms)
        return _Stored(reply.version, Item(call.key, reply.version, call.content, expires_ms, issued_at_ms))
    conflict = results.mismatch(context.seen, call.key, change, reply)
    call.note_conflict(conflict)
    await asyncio.sleep(runtime.fraction() * RACE_PAUSE_S / call.conflicts)
    return conflict


def _is_empty_crdt(context: ClientContext, call: Update) -> bool:
    """Return whether the function's result is a counter at 0 or an empty set."""
    return context.router.table.store_type(call.name) in ("counter", "set") and not contents.decode(call.content)


async def _read(call: Update, operation: OperationId) -> Item | None:
    try:
        return await call.read(call.r, call.left_s())
    except KvError as error:
        raise _outcome_unknown(operation, error) from error


async def _result_item(call: Update, operation: OperationId, version: Version, own: Item | None) -> Item:
    """Return the item with `version`. The key has its exact times, and `own` stands in once the key has changed."""
    try:
        current = await _read(call, operation)
    except OutcomeUnknown:
        if own is None:
            raise
        return own
    if current is not None and current.version == version:
        return current
    return own or _valueless(call, version)


def _valueless(call: Update, version: Version) -> Item:
    return ValuelessItem(call.key, version, content=b"", expires_ms=0, created_ms=0)


def _outcome_unknown(operation: OperationId, error: Exception) -> OutcomeUnknown:
    is_retryable = not isinstance(error, OutcomeUnknown) or error.retryable
    reason = cause_of_doubt(error) if isinstance(error, KvError) else f"the function raised {error!r}"
    text = f"the update {operation} may or may not have been applied: {reason}"
    return OutcomeUnknown(text, str(operation), retryable=is_retryable)
