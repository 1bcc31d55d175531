"""Sends writes, on the strong and the eventual path, and waits for their definite outcome.

This module fills in the operation id, times, session token and timestamp, and marks the operation as complete in its
series. A call that ends without a definite reply, including a cancelled one, leaves its operation incomplete (see
`operation_ids`). Failures are handled in `retry`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import msgpack  # type: ignore[import-untyped]

from kvclient.errors import InvalidRequest, KvError, OutcomeUnknown
from kvclient.net.connection import UNSENT
from kvclient.net.pool import ConnectionPool
from kvclient.operation_ids import OperationId, parse_operation_id
from kvclient.ops import retry
from kvclient.options import ReadPlan
from kvclient.wire.messages import (
    DELETE,
    PUT,
    Applied,
    Committed,
    Conflict,
    ConflictAt,
    ItemReply,
    Merge,
    Message,
    Mutate,
    Write,
)
from kvclient.wire.values import body_pack, version_stamp_ms

Kind = TypeVar("Kind", bound=Message)


class Mutation(NamedTuple):
    """The parameters of a strong write."""

    name: bytes
    action: int
    check: int
    etag: str
    content: bytes
    ttl_ms: int
    w: int = 0
    """Number of acknowledgements to wait for, if more than the quorum (R27)."""
    version: int = 1
    """Minimum node version (`messages.VERSION`) that supports this write."""
    parts: Sequence[tuple[bytes, bytes]] = ()
    """For ATOMIC, replaces `content`: each wire name with its encoded steps, starting with `name`."""
    since_s: float = 0.0
    """For a multi-key (ATOMIC) write, the loop time of the transaction's first try; 0 if this is the first try."""

    @property
    def names(self) -> Sequence[bytes]:
        """The wire names of all keys that the write may change."""
        return [name for name, _ in self.parts] if self.parts else (self.name,)


async def mutate(
    cluster: ConnectionPool,
    change: Mutation,
    timeout_s: float,
    operation_id: str | OperationId | None = None,
    *,
    named: Callable[[OperationId], None] | None = None,
) -> tuple[Applied | Conflict, int]:
    """Run one strong write. Return its reply and its issue time in server milliseconds.

    With `operation_id`, run that operation, or fetch its outcome if it has already run. Otherwise a new id is generated
    and passed to the callback `named` before the request is sent.
    """
    began_s, body = cluster.loop.time(), b""
    reply: Applied | Conflict
    try:
        reply, issued_at_ms = await _mutate(cluster, change, timeout_s, operation_id, named, Applied, Conflict)
        is_plain = change.action in (PUT, DELETE) and operation_id is None
        if is_plain and change.name in cluster.cache and cluster.table.store_type(change.name) == "value":
            body = _written_body(reply, change.content, issued_at_ms, change.ttl_ms)
        return reply, issued_at_ms
    finally:
        cluster.cache.on_written(change.name, began_s, ReadPlan(1, 0), body)


async def commit(
    cluster: ConnectionPool, change: Mutation, timeout_s: float, operation_id: str | OperationId | None = None
) -> tuple[Committed | ConflictAt, int]:
    """Run one multi-key (ATOMIC) write. Return its reply and its issue time in server milliseconds."""
    began_s = cluster.loop.time()
    try:
        return await _mutate(cluster, change, timeout_s, operation_id, None, Committed, ConflictAt)
    finally:
        for name in change.names:
            cluster.cache.on_written(name, began_s, ReadPlan(1, 0), b"")


def _written_body(reply: Applied | Conflict, content: bytes, created_ms: int, ttl_ms: int) -> bytes:
    """Rebuild the body (version, times and value) that a write stored; empty if the reply does not determine it."""
    if isinstance(reply, Conflict) or reply.superseded or not reply.version:
        return b""
    return body_pack(reply.version, created_ms + ttl_ms if ttl_ms else 0, created_ms, content)


async def _mutate(
    cluster: ConnectionPool,
    change: Mutation,
    timeout_s: float,
    operation_id: str | OperationId | None,
    named: Callable[[OperationId], None] | None,
    *expected: type[Kind],
) -> tuple[Kind, int]:
    operation = None if operation_id is None else parse_operation_id(operation_id)
    deadline_s = cluster.loop.time() + timeout_s
    if operation is not None:
        is_text = isinstance(operation_id, str)
        reply = await _mutate_named(cluster, change, deadline_s, operation, *expected, is_text=is_text)
        return reply, operation.issued_at_ms
    name, action, check, etag, content, ttl_ms, w, version, *_ = change
    cluster.router.check_version(version)
    link = cluster.router.pick(name) or await retry.Failover(cluster, name, deadline_s).next()
    now_s = cluster.loop.time()
    series = cluster.series
    names = change.names
    sequence = series.begin(*names)
    if change.parts:
        content = _parts_packed(
            change, series.first_incomplete, link.server_ms(change.since_s) if change.since_s else 0
        )
    issued_at_ms = link.server_ms(now_s)
    deadline_ms = issued_at_ms + max(1, round((deadline_s - now_s) * 1000))
    message = Mutate(
        0, name, series.id, sequence, 1, series.first_incomplete(name), issued_at_ms, deadline_ms,
        action, check, etag, content, ttl_ms, w,
    )  # fmt: skip
    if named is not None:
        named(OperationId(series.id, sequence, issued_at_ms, deadline_ms))
    try:
        first = await link.send_request(message, deadline_s, len(content))
        if isinstance(first, expected):
            reply = first
        else:
            text = str(OperationId(series.id, sequence, issued_at_ms, deadline_ms))
            again = retry.WriteRetryLoop(
                cluster, message, deadline_s, may_repeat=True, operation_id=text, series=series
            )
            reply = await again.run(link, first, *expected)
    except BaseException as error:
        if isinstance(error, KvError) and error.outcome == "not applied":
            series.end(sequence, *names)
        else:
            cluster.retire(series)
        raise
    # in a retired series another caller may still query this operation (see `update_queue`)
    if series is cluster.series:
        series.end(sequence, *names)
    return reply, issued_at_ms


def _parts_packed(change: Mutation, first_incomplete: Callable[[bytes], int], since_ms: int) -> bytes:
    """Encode the keys and steps of a multi-key (ATOMIC) write.

    Retries resend the result unchanged, so a key's `first_incomplete` sequence number may be outdated. That is
    harmless: the node only keeps the outcomes of earlier operations for longer.
    """
    packed: bytes = msgpack.packb([since_ms, [(name, first_incomplete(name), steps) for name, steps in change.parts]])
    return packed


async def _mutate_named(
    cluster: ConnectionPool,
    change: Mutation,
    deadline_s: float,
    operation: OperationId,
    *expected: type[Kind],
    is_text: bool,
) -> Kind:
    """Run an operation with a caller-supplied id, or fetch its outcome.

    Unless this client issued the id and knows that it is unused (`IssuedIds`), any client may have sent it before. The
    call then starts as a second attempt, whose rejection is recorded (R23), and a rejection of this call alone is never
    reported as "not applied". In both cases `first_incomplete` is 0, so the nodes discard no earlier outcomes.
    """
    if operation.part:
        raise InvalidRequest(f"the operation id {operation} belongs to an update: only update() accepts it")
    await _wait_for_first_call(cluster, operation, deadline_s)
    attempt = cluster.issued.begin(operation, is_text=is_text)
    name, action, check, etag, content, ttl_ms, w, version, *_ = change
    if change.parts:
        content = _parts_packed(change, lambda name: 0, 0)
    message = Mutate(
        0, name, operation.series, operation.sequence, attempt or 2, 0, *operation.times,
        action, check, etag, content, ttl_ms, w,
    )  # fmt: skip
    again = retry.WriteRetryLoop(
        cluster, message, deadline_s, may_repeat=True, operation_id=str(operation), is_named=not attempt
    )
    next_attempt = 0
    try:
        try:
            cluster.router.check_version(version)
            link = cluster.router.pick(name) or await retry.Failover(cluster, name, deadline_s).next()
            reply = await link.send_request(message, deadline_s, len(content))
        except KvError as error:
            if attempt:
                raise
            raise again.unknown(error) from error
        return await again.run(link, reply, *expected)
    except KvError as error:
        if error.outcome == "not applied":
            next_attempt = again.attempt + 1
        raise
    finally:
        if attempt:
            cluster.issued.end(operation, next_attempt)


async def _wait_for_first_call(cluster: ConnectionPool, operation: OperationId, deadline_s: float) -> None:
    """If another call of this client is the sole sender of this operation id, wait until that call ends.

    Raises OutcomeUnknown at the deadline.
    """
    while (ending := cluster.issued.in_flight(operation)) is not None:
        await asyncio.wait((ending,), timeout=max(0.0, deadline_s - cluster.loop.time()))
        if not ending.done():
            raise OutcomeUnknown(
                f"another call with the operation id {operation} is still in progress: retry later", str(operation)
            )


async def merge(cluster: ConnectionPool, message: Merge, timeout_s: float) -> ItemReply | Conflict:
    """Run one eventual CRDT operation. It is never resent, so a lost reply raises OutcomeUnknown."""
    began_s = cluster.loop.time()
    deadline_s = began_s + timeout_s
    link = cluster.router.pick(message.name)
    try:
        reply = UNSENT if link is None else await retry.send(link, message, deadline_s, may_repeat=False)
        return await retry.WriteRetryLoop(cluster, message, deadline_s, may_repeat=False).run(
            link, reply, ItemReply, Conflict
        )
    finally:  # the new value includes concurrent operations, so drop the cache entry
        cluster.cache.on_written(message.name, began_s, ReadPlan(0, message.w), b"")


async def write(
    cluster: ConnectionPool, name: bytes, w: int, content: bytes, ttl_ms: int, timeout_s: float, *, exactly_once: bool
) -> Applied:
    """Run one eventual write; empty content deletes the key.

    With `exactly_once`, a node first assigns a timestamp, which every attempt reuses (R25). Otherwise the write is sent
    once, and a lost reply raises OutcomeUnknown.
    """
    began_s, body = cluster.loop.time(), b""
    try:
        reply = await _write(cluster, name, w, content, ttl_ms, began_s + timeout_s, exactly_once=exactly_once)
        if name in cluster.cache:
            body = _written_body(reply, content, version_stamp_ms(reply.version), ttl_ms)
        return reply
    finally:
        cluster.cache.on_written(name, began_s, ReadPlan(0, w), body)


async def _write(
    cluster: ConnectionPool, name: bytes, w: int, content: bytes, ttl_ms: int, deadline_s: float, *, exactly_once: bool
) -> Applied:
    may_repeat = exactly_once and retry.can_get_timestamp(cluster, name, w)
    timeout_ms = max(1, int((deadline_s - cluster.loop.time()) * 1000))
    message = Write(0, name, w, timeout_ms, content, ttl_ms, cluster.seen.version(name), b"")
    link = cluster.router.pick(name)
    reply = UNSENT if link is None else await retry.send(link, message, deadline_s, may_repeat=may_repeat)
    if isinstance(reply, Applied):
        return reply
    again = retry.WriteRetryLoop(cluster, message, deadline_s, may_repeat=may_repeat)
    return await again.run(link, reply, Applied)
