"""Runs a single-key read or write (a `Call`) until it has a definite outcome.

This module also runs writes with a caller-supplied operation id, and eventual CRDT operations. The module `retry`
handles failures.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar, cast

from kvclient.errors import InvalidRequest, KvError, OutcomeUnknown, Overloaded
from kvclient.net.replies import UNSENT, Reply
from kvclient.operation_ids import BackdatedId, OperationId, parse_operation_id
from kvclient.ops import connection_checks, retry, ttls
from kvclient.ops.call import Call, EventualWrite, RawWrite, Read, StrongKeyWrite, StrongWrite, send_write
from kvclient.ops.context import ClientContext
from kvclient.ops.mutation import Mutation as Mutation  # noqa: PLC0414
from kvclient.ops.mutation import parts_packed
from kvclient.options import ReadPlan
from kvclient.state.hot_keys import IN_FLIGHT_MAX, IN_FLIGHT_MIN
from kvclient.wire.client_messages import (
    Applied,
    Committed,
    Conflict,
    ConflictAt,
    Failed,
    ItemReply,
    Merge,
    Mutate,
    Write,
)

T = TypeVar("T")


async def run(call: Call[T], reply: Reply | None = None) -> T:
    """Run a call and return its result. If the caller has already sent it, `reply` is the reply to that attempt."""
    try:
        if reply is None:
            sending = call.start()
            reply = UNSENT if sending is None else await sending
        if not call.is_answer(reply):
            reply = await _retry(call, reply)
    except BaseException as error:
        call.abandon(error)
        raise
    return call.finish(reply)


async def _retry(call: Call[Any], reply: Reply) -> Reply:
    """Retry a read or write until it has a final reply, and return that reply.

    `reply` is the result of the first attempt, which either was not sent or gave no final answer.
    """
    context, link, deadline_s = call.context, call.link, call.deadline_s
    await context.pool.enter_loop()
    if isinstance(call, Read):
        return await retry.read(context, call.message, deadline_s, link, reply, call.version)
    if isinstance(call, EventualWrite):
        if reply is UNSENT and link is not None and not call.may_repeat:  # R196
            link = await connection_checks.confirmed(context.pool, call.name, deadline_s)
            if link is not None:
                call.message = cast(Write, retry.copy_for_retry(call.message, context, deadline_s))
                reply = await send_write(context, link, call.message, deadline_s, may_repeat=False)
        again = retry.WriteRetryLoop(context, call.message, deadline_s, may_repeat=call.may_repeat, run_call=run)
        applied = await again.run(link, reply, Applied)
        call.link, call.converted = again.answered_by, again.converted
        return applied
    assert isinstance(call, StrongWrite)
    expected: tuple[type[Any], ...] = (Committed, ConflictAt) if call.change.parts else (Applied, Conflict)
    if call.operation_id is not None:
        return await _run_named(call, expected)
    if _is_excess(call, reply) or (call.message is None and context.is_hot(call.name)):
        return await _write_hot_key(call, reply, expected)
    return await _retry_strong(call, reply, expected)


async def _run_named(call: StrongWrite[Any], expected: tuple[type[Any], ...]) -> Reply:
    """Run a write under its caller's operation id, and give `call` the times from which it builds its result."""
    operation = parse_operation_id(cast("str | OperationId", call.operation_id))
    call.issued_at_ms = operation.issued_at_ms
    reply = await _mutate_named(call, operation, expected)
    if isinstance(call, StrongKeyWrite) and isinstance(reply, Applied) and not isinstance(operation, BackdatedId):
        call.change = await ttls.as_stored(call.context, call.change, reply.version, call.issued_at_ms, call.deadline_s)
    return reply


def _is_excess(call: StrongWrite[Any], reply: Reply) -> bool:
    """Return whether `reply` rejects a write's only attempt for overload, beside many others of the same key."""
    if not (isinstance(reply, Failed) and reply.code == Overloaded.code and reply.outcome == "not applied"):
        return False
    may_change_id = call.named is None and not call.change.parts
    return may_change_id and call.context.series.count_incomplete(call.name) > IN_FLIGHT_MIN


async def _write_hot_key(call: StrongWrite[Any], reply: Reply, expected: tuple[type[Any], ...]) -> Reply:
    """Run an unsent or excess write within its key's window, for which it waits at most half of its timeout."""
    context, name, until_s = call.context, call.name, (call.began_s + call.deadline_s) / 2
    while True:
        limit, rejection = IN_FLIGHT_MAX, ""
        if call.message is not None:
            rejection = cast(Failed, reply).text
            call.abandon(retry.make_error(call.link, reply))
            call.message, limit = None, max(IN_FLIGHT_MIN, context.series.count_incomplete(name))
        try:
            await context.hot_keys.enter(name, until_s, limit, rejection)
        except Overloaded as late:
            context.pool.stalls.explain(late)
            raise
        try:
            reply = await _send_first(call)
            if call.is_answer(reply):
                return reply
            if not _is_excess(call, reply) or context.loop.time() >= until_s:
                return await _retry_strong(call, reply, expected)
        finally:
            context.hot_keys.leave(name)


async def _send_first(call: StrongWrite[Any]) -> Reply:
    """Choose a node, and send a write under a new operation id."""
    context = call.context
    await retry.fold_own_write(context, call.name, call.change.action, call.change.check, call.deadline_s)
    call.link = link = await retry.Failover(context, call.name, call.deadline_s).next()
    return await call.send_first(link, context.loop.time())


async def _retry_strong(call: StrongWrite[Any], reply: Reply, expected: tuple[type[Any], ...]) -> Reply:
    """Send a strong write whose operation id the client generates, until it has a final reply."""
    context, deadline_s = call.context, call.deadline_s
    while True:
        if call.message is None:
            reply = await _send_first(call)
        message = call.message
        assert message is not None
        text = str(OperationId(message.series, message.sequence, message.issued_at_ms, message.deadline_ms))
        again = retry.WriteRetryLoop(context, message, deadline_s, may_repeat=True)
        if not call.is_converted:  # an eventual call has no id to retry with, and `series` lacks the converted numbers
            again.operation_id, again.series = text, call.series
        reply = cast(Reply, await again.run(call.link, reply, *expected))
        if call.is_answer(reply):
            return reply
        call.restart()


async def mutate(
    context: ClientContext,
    change: Mutation,
    timeout_s: float,
    operation_id: str | OperationId | None = None,
    *,
    named: Callable[[OperationId], None] | None = None,
) -> tuple[Applied | Conflict, int]:
    """Run one strong write, and return a tuple of its reply and its issue time in server milliseconds.

    If `operation_id` is given and that operation has already run, its outcome is fetched instead. If no id is given, a
    new one is generated and passed to the callback `named` before the request is sent.
    """
    call = RawWrite(context, change, timeout_s, operation_id)
    call.named = named
    return cast("Applied | Conflict", await run(call)), call.issued_at_ms


async def commit(
    context: ClientContext, change: Mutation, timeout_s: float, operation_id: str | OperationId | None = None
) -> tuple[Committed | ConflictAt, int]:
    """Run one multi-key (ATOMIC) write, and return a tuple of its reply and its issue time in server milliseconds."""
    return cast("tuple[Committed | ConflictAt, int]", await mutate(context, change, timeout_s, operation_id))


async def _mutate_named(call: StrongWrite[Any], operation: OperationId, expected: tuple[type[Any], ...]) -> Reply:
    """Run a strong write under a caller-supplied operation id, or fetch its outcome if it has already run.

    Another call may already have used the id, unless this client issued it and can rule that out (`IssuedIds`). A
    possibly used id is sent as attempt 2, because the nodes record the rejection of a retry (R23). The call then
    reports "not applied" only if the rejection also covers the attempts of other calls.

    The request's `first_incomplete` is always 0, so the nodes discard no earlier outcomes.
    """
    context, change, deadline_s = call.context, call.change, call.deadline_s
    if operation.part:
        raise InvalidRequest(f"the operation id {operation} belongs to an update: only update() accepts it")
    await _wait_for_first_call(context, operation, deadline_s)
    attempt = context.issued.begin(operation, is_text=isinstance(call.operation_id, str))
    name, action, check = change.name, change.action, change.check
    content = parts_packed(change.parts, lambda name: 0, 0) if change.parts else change.content
    message = Mutate(
        0, name, operation.series, operation.sequence, attempt or 2, 0, *operation.times,
        action, check, change.etag, content, change.ttl_ms, change.w,
    )  # fmt: skip
    again = retry.WriteRetryLoop(
        context, message, deadline_s, may_repeat=True, operation_id=str(operation), is_named=not attempt
    )
    next_attempt = 0
    try:
        try:
            context.router.check_version(change.version)
            link = context.router.pick(name)
            if link is None or context.may_lack_own_write(link, name):
                await retry.fold_own_write(context, name, action, check, deadline_s)
            link = context.router.pick(name) or await retry.Failover(context, name, deadline_s).next()
            now_ms = link.clock.time_ms(context.loop.time())
            message.content, message.ttl_ms = ttls.content_and_ttl(change, operation, now_ms, context.router.version)
            reply = await send_write(context, link, message, deadline_s, may_repeat=True)
        except KvError as error:
            if attempt:
                raise
            raise again.unknown(error) from error
        return cast(Reply, await again.run(link, reply, *expected))
    except KvError as error:
        if error.outcome == "not applied":
            next_attempt = again.attempt + 1
        raise
    finally:
        if attempt:
            context.issued.end(operation, next_attempt)


async def _wait_for_first_call(context: ClientContext, operation: OperationId, deadline_s: float) -> None:
    """Wait until no earlier call of this client is still sending the operation id `operation`.

    Without this wait, the earlier call could report "not applied" while the new call applies the same operation. Raises
    OutcomeUnknown at the deadline.
    """
    while (ending := context.issued.in_flight(operation)) is not None:
        await asyncio.wait((ending,), timeout=max(0.0, deadline_s - context.loop.time()))
        if not ending.done():
            raise OutcomeUnknown(
                f"another call with the operation id {operation} is still in progress: retry later", str(operation)
            )


async def merge(context: ClientContext, message: Merge, timeout_s: float) -> ItemReply | Applied | Conflict:
    """Run one eventual CRDT operation. It is never resent, so a lost reply raises OutcomeUnknown.

    If a counter changes frequently, its adds may be sent to any of its replicas. This is safe because adds commute.
    """
    began_s = context.loop.time()
    deadline_s = began_s + timeout_s
    router, name = context.router, message.name
    link = router.pick_for_add(name) if context.router.table.store_type(name) == "counter" else router.pick(name)
    if link is not None and connection_checks.is_due(link, began_s):  # R196
        link = await connection_checks.confirmed(context.pool, name, deadline_s)
        message.timeout_ms = max(1, int((deadline_s - context.loop.time()) * 1000))
    try:
        reply = UNSENT if link is None else await send_write(context, link, message, deadline_s, may_repeat=False)
        if link is not None and type(reply) is ItemReply:
            link.confirmed_s = began_s
        again = retry.WriteRetryLoop(context, message, deadline_s, may_repeat=False, run_call=run)
        return await again.run(link, reply, ItemReply, Conflict)
    finally:  # the new value includes concurrent operations, so drop the cache entry
        context.cache.on_written(message.name, began_s, ReadPlan(0, message.w), b"")
