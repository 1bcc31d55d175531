"""Repeats outdated reads, to provide monotonic reads and read-your-writes outside a session (R111, R112).

A reply is outdated if its version is below one that the client had written or read before the call. The extra reads
never make a call fail: the last resort is an outdated reply.

- After an outdated eventual read, the client asks the other reachable replicas, and returns the first reply that is
  recent enough. If none is, it tries one strong read. That read can find a write that Paxos chose but whose commit
  notification was lost. As a last resort, the client returns the newest reply. If the missing version is that of a
  strong write, the strong read starts at once, because only a silent coordinator may know that it is chosen.
- A strong read may miss the client's own eventual write, if the read's quorum lacks it. The read is then repeated at a
  replica that has the write, because a Paxos round always includes its coordinator's copy. If that read fails, the
  client reads once more at the original node.
- If a strong read is older than a strong write that the client has seen, the key's tombstone was removed or a backup
  was restored. The other replicas are then asked only so that the client can forget that version.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple, cast

from kvclient.errors import KvError
from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.hedging import NEVER
from kvclient.net.connections.replies import Reply
from kvclient.ops.requests.call import send
from kvclient.ops.requests.context import ClientContext
from kvclient.wire.client_messages import Get, ItemReply
from kvclient.wire.status import NO_QUORUM
from kvclient.wire.values import Version, body_version, version_timestamp_ms

STRONG_READ_S: Final = 2.0
"""Time limit of the strong read that follows an outdated reply.

The node that coordinates the read may have just lost its quorum, and must not delay the call for long.
"""
RECENT_MS: Final = 10_000
"""The age in milliseconds at which the client may forget a version that it has seen but no replica has.

A younger version is remembered, because hinted handoff may still deliver the write (R28).
"""


class Answer(NamedTuple):
    """A node's reply to a read, with the connection on which it arrived."""

    link: NodeConnection
    reply: ItemReply

    @property
    def version(self) -> Version:
        """The version in the reply; empty if the node has no record of the key."""
        return body_version(self.reply.body)


async def checked(context: ClientContext, message: Get, deadline_s: float, first: Answer, seen: Version) -> ItemReply:
    """Return the reply in `first` if it is recent enough, and otherwise repeat the read.

    A reply is recent enough if it is not older than `seen`, the highest version that the client has observed.
    """
    name = message.name
    result = first
    if first.version < seen and context.router.table.store_type(name) == "value":  # CRDT versions are not ordered
        await context.pool.enter_loop()
        if not message.strong:
            result = await _repeat_eventual(context, message, deadline_s, first, seen)
        elif context.seen.holder(name) or not version_timestamp_ms(seen):
            result = await _repeat_strong(context, message, deadline_s, first, seen)
    if message.strong:
        context.seen.on_strong_result(name, result.version)
    return result.reply


async def _repeat_eventual(
    context: ClientContext, message: Get, deadline_s: float, first: Answer, seen: Version
) -> Answer:
    """Repeat an eventual read at the other replicas, because its answer `first` was older than the version `seen`.

    If none of them has that version, also try a strong read. Return the newest answer.
    """
    others = _others(context, message, first)
    is_strong_version = not version_timestamp_ms(seen)
    shortcut = first.link if is_strong_version and _has_quorum(first.link) else None
    answers = [first, *await _ask(context, message, others, deadline_s, seen, strong=0, strongly_at=shortcut)]
    if _newest(answers).version >= seen:
        return _newest(answers)
    confirmed = await _read_strongly(context, message, answers, deadline_s, seen)
    if confirmed and confirmed[0].version < seen:
        _forget_if_gone(context, message.name, seen, answers)
    return _newest(answers + confirmed)


async def _repeat_strong(
    context: ClientContext, message: Get, deadline_s: float, first: Answer, seen: Version
) -> Answer:
    """Repeat a strong read at a replica that has the version `seen`, because the answer `first` was older.

    If that read fails, read once more at the node of `first`, which may have received the version meanwhile. Return
    the new answer, or `first` if there is none.
    """
    links = [link for link in _others(context, message, first) if _has_quorum(link)]
    answers = await _ask(context, message, links, deadline_s, seen, strong=0)
    recent = [answer for answer in answers if answer.version >= seen]
    repeated = await _read_strongly(context, message, recent, deadline_s, seen)
    if not recent or (repeated and repeated[0].version < seen):
        _forget_if_gone(context, message.name, seen, [first, *answers])
    elif not repeated:
        repeated = await _read_strongly(context, message, [first], deadline_s, seen)
    return repeated[0] if repeated else first


def _forget_if_gone(context: ClientContext, name: bytes, seen: Version, answers: list[Answer]) -> None:
    """Make the client forget that it has seen the version `seen` of a key, if that version no longer exists.

    Call this after a strong read has not found the version. The version is forgotten only if it is at least `RECENT_MS`
    old and all replicas have replied in `answers`. A version can disappear when a tombstone is removed, a backup is
    restored, or a disk is lost.
    """
    router = context.router
    link = answers[0].link
    replicas = {answer.link for answer in answers}.intersection(router.replicas(name))  # other nodes only forward
    age_ms = link.clock.time_ms(link.loop.time()) - version_timestamp_ms(seen)
    remaining = len(router.table.replica_names(name))  # without those that are declared dead
    if len(replicas) >= remaining and age_ms >= RECENT_MS:
        context.seen.forget(name, seen)


async def _read_strongly(
    context: ClientContext, message: Get, answers: list[Answer], deadline_s: float, seen: Version
) -> list[Answer]:
    """Read the key strongly through the first node in `answers` that can reach a quorum.

    Return a list with that node's answer, or an empty list if there is no such node or the read fails.
    """
    links = [answer.link for answer in answers if _has_quorum(answer.link)]
    until_s = min(deadline_s, context.loop.time() + STRONG_READ_S)
    return await _ask(context, message, links[:1], until_s, seen, strong=1)


async def _ask(
    context: ClientContext,
    message: Get,
    links: list[NodeConnection],
    deadline_s: float,
    seen: Version,
    *,
    strong: int,
    strongly_at: NodeConnection | None = None,
) -> list[Answer]:
    """Send the read to all `links` concurrently, and return the answers that have arrived.

    Stop waiting as soon as one answer has the version `seen` or a newer one. The node `strongly_at` also gets a strong
    read, which is awaited only as long as one of `links` is.
    """
    timeout_ms = int((deadline_s - context.loop.time()) * 1000)
    size = context.large_values.size(message.name)
    pending: dict[asyncio.Future[Reply], NodeConnection] = {}
    answers: list[Answer] = []
    try:
        levels = dict.fromkeys(links, strong)
        if links and strongly_at is not None:
            levels[strongly_at] = 1
        for link, level in levels.items() if timeout_ms > 0 else ():
            request = Get(
                number=0, name=message.name, strong=level, r=1, timeout_ms=timeout_ms, explain=message.explain
            )
            with suppress(KvError):  # the client is at a limit or is closing, so nothing was sent
                pending[cast("asyncio.Future[Reply]", send(context, link, request, deadline_s, size, NEVER))] = link
        while set(pending.values()) - {strongly_at} and not any(answer.version >= seen for answer in answers):
            await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for future in [each for each in pending if each.done()]:
                link = pending.pop(future)
                reply = future.result()
                if isinstance(reply, ItemReply):
                    answers.append(Answer(link, reply))
    finally:
        for future in pending:
            future.cancel()
    return answers


def _others(context: ClientContext, message: Get, first: Answer) -> list[NodeConnection]:
    return [link for link in context.router.replicas(message.name) if link is not first.link]


def _has_quorum(link: NodeConnection) -> bool:
    return link.health.degraded != NO_QUORUM


def _newest(answers: list[Answer]) -> Answer:
    return max(answers, key=lambda answer: answer.version)
