"""Settles a client's unknown writes of a key before that client reads the key from a majority (R281).

Suppose that an `incr` times out after only one replica has accepted it. A read of the other two shows the old sum, but
a later round can still choose the increment. A caller that trusted the read and repeated the call would count twice.
So the read first sends a write under the same operation id, whose outcome is final (R23):

    If the caller              the read    by sending
    can retry with the id      repeats     the same write, which that retry then finds applied
    cannot                     cancels     a delete whose condition never holds, which uses up the id

The id of a call that has timed out has expired, so repeating it applies nothing new. Full disks accept a
delete but no value (R68), so a read then cancels every write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from kvclient import runtime
from kvclient.errors import (
    AccessDenied,
    DeadlineExceeded,
    InvalidRequest,
    KvError,
    NotConnected,
    OutcomeUnknown,
    Overloaded,
    QuorumUnreachable,
    StoreFull,
)
from kvclient.operation_ids import SERIES_BYTES, OperationId
from kvclient.ops.requests import strong_write
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.mutation import Mutation, cancellation
from kvclient.ops.requests.retry import Failover, left_ms
from kvclient.ops.requests.write_attempts import cause_of_doubt
from kvclient.state.unknown_writes import UnknownWrite
from kvclient.wire.status import DISK_FULL


async def settle(context: ClientContext, writes: Sequence[UnknownWrite], deadline_s: float) -> None:
    """Return once each of `writes` is applied, or never will be. Otherwise raise the error of a failed read."""
    await context.pool.enter_loop()
    for outcome in (await each(writes, partial(_settle_once, context, deadline_s))).values():
        if outcome is not None:
            raise outcome


async def _settle_once(context: ClientContext, deadline_s: float, write: UnknownWrite) -> None:
    """Settle a write, or wait for the read that is doing so."""
    while write.settling is not None:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                await write.settling.wait()
                continue
        raise _read_error(context, write, DeadlineExceeded("timed out"))
    if write not in context.unknown_writes:
        return
    write.settling = ended = asyncio.Event()
    try:
        await _settle(context, write, deadline_s)
        context.unknown_writes.remove(write.operation)
    except KvError as error:
        cause = error.__cause__ if isinstance(error.__cause__, KvError) and error.outcome == "unknown" else error
        raise _read_error(context, write, cause) from cause
    finally:
        write.settling = None
        ended.set()


async def _settle(context: ClientContext, write: UnknownWrite, deadline_s: float) -> None:
    cancel = cancellation(write.names[0])
    # A write that has no room would fail every read of its key, even the listing of a delete that frees space.
    may_repeat = write.change is not None and not any(_lacks_room(context, name) for name in write.names)
    if may_repeat and await _is_decided(context, write.change, write.operation, deadline_s):
        return
    if await _is_decided(context, cancel, write.operation, deadline_s):
        return
    # The nodes no longer run this id, but a replica may hold its proposal. Any chosen record supersedes that (R17).
    link = await Failover(context, cancel.name, deadline_s).next()
    now_ms = link.clock.time_ms(context.loop.time())
    fresh = OperationId(runtime.random_bytes(SERIES_BYTES), 1, now_ms, now_ms + left_ms(context, deadline_s))
    await _is_decided(context, cancel, fresh, deadline_s)  # if even this is forbidden, reads must still work


def _lacks_room(context: ClientContext, name: bytes) -> bool:
    """Return whether full disks leave too few replicas of the key `name` to store a value."""
    links = context.router.replicas(name)
    full = sum(link.health.degraded == DISK_FULL for link in links)
    return full > 0 and len(links) - full < context.router.table.settings_for(name).majority


async def _is_decided(context: ClientContext, change: Mutation, operation: OperationId, deadline_s: float) -> bool:
    """Send `change` under an id, and return False if it can never tell the outcome. Raises OutcomeUnknown."""
    try:
        await strong_write.repeat(context, change, operation, deadline_s)
    except OutcomeUnknown as error:
        cause = error.__cause__
        is_forgotten = isinstance(cause, OutcomeUnknown) and not error.retryable and not context.pool.is_closed
        if is_forgotten or (isinstance(cause, AccessDenied | InvalidRequest | StoreFull) and cause._is_rejection):
            return False
        raise
    except KvError:  # under an id that was sent before, "not applied" covers all attempts (R21)
        return True
    return True


def _read_error(context: ClientContext, write: UnknownWrite, cause: KvError) -> KvError:
    key = write.names[0].partition(b"\0")[2].decode()
    kind = type(cause) if isinstance(cause, QuorumUnreachable | Overloaded | NotConnected) else DeadlineExceeded
    error = kind(
        f"an earlier write of {key!r:.80} by this client has an unknown outcome, and the read could not settle it"
        f" ({cause_of_doubt(cause)}): read again later"
    )
    error.retryable = cause.retryable or not isinstance(cause, NotConnected)
    return context.pool.stalls.explain(error) if kind is DeadlineExceeded else error
