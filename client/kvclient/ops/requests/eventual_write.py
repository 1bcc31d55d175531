"""An eventual put, delete or CRDT operation at its client (R25, R224). The node's side is in `lww.py`.

A put first obtains a *stamp*, which holds its version, and then sends the value with it. Attempts with the same version
are the same write. So there is one rule: **a write changes its version, or becomes a strong write, only if no attempt
can have been stored.**

    After the reply            State          Does
    is overdue                 HEDGE          also sends the write to another replica
    is an error, or is lost    FAIL_OVER      sends the write to the next node
    offers a newer version     TAKE_VERSION   sends the write with that version
    asks for a strong write    CONVERT        makes the same change through `strong_write`
    -- these follow from other states
    (the write is in doubt)    KEEP_VERSION   resends the version, which the node must take; no TAKE_VERSION or CONVERT
    (CONVERT is not applied)   FALL_BACK      resends the eventual write, which the node must take

The first attempt is `EventualWrite.start` in the compiled module `call`, and nearly always succeeds. A CRDT operation
and a put with `exactly_once=False` get no stamp in advance. They are never hedged, and a lost reply ends them with
OutcomeUnknown.
"""

from __future__ import annotations

from abc import abstractmethod
from copy import copy
from enum import Enum, auto
from typing import Final, TypeVar, cast

from kvclient.consistency import ReadPlan
from kvclient.errors import KvError
from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.replies import UNSENT, Late, Reply
from kvclient.ops.requests import connection_checks, strong_write
from kvclient.ops.requests.call import EventualWrite, RawWrite, can_get_stamp, send_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.mutation import NO_ETAG, Mutation
from kvclient.ops.requests.retry import Attempt, Won, left_ms, with_time_left
from kvclient.ops.requests.write_attempts import WriteAttempts, is_rejected
from kvclient.wire.client_messages import (
    CHECK_NONE,
    DELETE,
    PUT,
    Applied,
    Conflict,
    ItemReply,
    Merge,
    TimestampReply,
    Write,
)
from kvclient.wire.write_flags import (
    NOT_CONVERTIBLE,
    asks_for_strong_write,
    is_convertible,
    stamp_final,
    stamp_is_replaceable,
)

Request = TypeVar("Request", bound=Write | Merge)
_UNKNOWN_BODY: Final = b""


class State(Enum):
    """What a write does next. The module's docstring describes each state."""

    HEDGE = auto()
    FAIL_OVER = auto()
    TAKE_VERSION = auto()
    CONVERT = auto()
    KEEP_VERSION = auto()
    FALL_BACK = auto()


async def resume(call: EventualWrite, reply: Reply) -> Reply:
    """Continue a put or delete whose first attempt was not sent or not acknowledged, and return its final reply."""
    context = call.context
    link = call.link
    deadline_s = call.deadline_s
    # A firewall may have dropped an idle connection, and this write cannot be repeated (R196).
    if reply is UNSENT and link is not None and not call.may_repeat:
        link = await connection_checks.confirmed(context.pool, call.name, deadline_s)
        if link is not None:
            call.message = with_time_left(call.message, context, deadline_s)
            reply = await send_write(context, link, call.message, deadline_s, may_repeat=False)
    if not call.is_answer(reply):
        attempts = PutAttempts(context, call.message, deadline_s, may_repeat=call.may_repeat)
        link, reply = await attempts.run(link, reply)
        call.converted = attempts.converted
    call.link = link
    return reply


async def merge(context: ClientContext, message: Merge, timeout_s: float) -> ItemReply | Applied | Conflict:
    """Run one eventual CRDT operation.

    If a counter changes frequently, its adds may be sent to any of its replicas. This is safe because adds commute.
    """
    began_s = context.loop.time()
    deadline_s = began_s + timeout_s
    router = context.router
    name = message.name
    link = router.pick_for_add(name) if router.table.store_type(name) == "counter" else router.pick(name)
    # A firewall may have dropped an idle connection, and this write cannot be repeated (R196).
    if link is not None and connection_checks.is_due(link, began_s):
        link = await connection_checks.confirmed(context.pool, name, deadline_s)
        message.timeout_ms = left_ms(context, deadline_s)
    try:
        reply = UNSENT if link is None else await send_write(context, link, message, deadline_s, may_repeat=False)
        if link is not None and type(reply) is ItemReply:
            link.confirmed_s = began_s
        elif not isinstance(reply, Conflict):
            await context.pool.enter_loop()
            _, reply = await MergeAttempts(context, message, deadline_s, may_repeat=False).run(link, reply)
        return cast("ItemReply | Applied | Conflict", reply)
    finally:
        # The new value includes concurrent operations, so the client does not know it, and the cache drops its
        # entry. The plan only labels a body that is kept: a write to W replicas is as good as a read of that many.
        context.cache.on_written(name, began_s, ReadPlan(strong=0, r=message.w), _UNKNOWN_BODY)


class _EventualAttempts(WriteAttempts[Request, State]):
    """The states that puts and CRDT operations share: FAIL_OVER, CONVERT and FALL_BACK."""

    converted: RawWrite | None = None
    """The strong write that has been applied in this one's place, if any."""

    async def run(self, link: NodeConnection | None, reply: Reply) -> Won:
        won = await super().run(link, reply)
        router = self.context.router
        name = self.message.name
        if router.pick(name) is not won.link:
            router.pin(name, won.link)  # the client's next read must see the write, which others may still lack
        return won

    def _next_state(self, link: NodeConnection | None, reply: Reply) -> State:
        is_refused = isinstance(reply, TimestampReply) and asks_for_strong_write(reply.stamp)
        if is_refused and is_convertible(self.message.number):
            return State.CONVERT
        self._note_failure(link, reply, may_be_applied=self._has_sent_value() and not is_rejected(reply))
        return State.FAIL_OVER

    async def _advance(self, state: State, link: NodeConnection | None, reply: Reply) -> Attempt | Won:
        if state is State.FAIL_OVER:
            # Either no attempt is stored, or this one has the same version. Otherwise `_note_failure` has raised.
            chosen = await self._failover.race(self._next_link(reply), self._on_earlier)
            return chosen if isinstance(chosen, Won) else self._send(chosen)

        assert link is not None
        if state is State.CONVERT:
            # No eventual attempt is stored, and the operation id applies the strong write at most once.
            assert not self._is_in_doubt
            strong = self._as_strong(link)
            if won := await self._convert(strong):
                return won
            state = State.FALL_BACK
            link = strong.link or link

        # The strong write is certainly not applied. If it were in doubt, `_convert` would have raised.
        assert state is State.FALL_BACK
        self.message = copy(self.message)
        self.message.number = NOT_CONVERTIBLE  # until it is sent, the number holds this flag (see `write_flags`)
        return self._send(link if link.is_usable else await self._failover.next())

    async def _next_link(self, reply: Reply) -> NodeConnection:
        await self._pause_if_in_doubt(reply)
        return await self._failover.next()

    def _as_strong(self, link: NodeConnection) -> RawWrite:
        context = self.context
        message = self.message
        change = Mutation(message.name, self._action(), CHECK_NONE, NO_ETAG, message.content, message.ttl_ms, message.w)
        strong = RawWrite(context, change, self.deadline_s - context.loop.time(), operation_id=None)
        strong.is_converted = True
        if link.is_usable:  # it has just replied, whereas the key's usual node may be silent
            strong.link = link
        return strong

    async def _convert(self, strong: RawWrite) -> Won | None:
        """Send the write strongly. Return None if that is not applied, and there is time to fall back."""
        try:
            reply = await strong_write.run(strong)
        except KvError as error:
            if error.outcome != "not applied":
                error.retryable = self.is_retryable and not self.context.pool.is_closed
                self.context.pool.outage.mark_if_denied(error)
                raise
            if self.context.loop.time() >= self.deadline_s:
                raise
            return None
        self.converted = strong
        assert strong.link is not None
        return Won(strong.link, reply)  # only its coordinator shows the write at once

    def _on_earlier(self, reply: Reply) -> bool:
        if self._is_answer(reply):
            return True
        has_stored_nothing = is_rejected(reply) or isinstance(reply, TimestampReply)
        self._note_end(may_be_applied=not has_stored_nothing)
        return False

    def _send(self, link: NodeConnection) -> Attempt:
        """Send the next attempt. If that raises Overloaded, `message` still holds the previous one."""
        context = self.context
        may_repeat = self.may_repeat
        message = with_time_left(self.message, context, self.deadline_s)
        if not self._has_sent_value():  # with w="any", the last replica may have gone meanwhile
            may_repeat = can_get_stamp(context, message.name, message.w)
        sending = send_write(context, link, message, self.deadline_s, may_repeat)
        self.message = message
        self.may_repeat = may_repeat
        return Attempt(link, sending)

    @abstractmethod
    def _has_sent_value(self) -> bool:
        """Return False if the latest attempt has only asked for a stamp, and so has had no effect."""

    @abstractmethod
    def _action(self) -> int:
        """Return the action of the strong write that makes the same change."""


class PutAttempts(_EventualAttempts[Write]):
    """A put or delete, which also has the states that need a version: HEDGE, TAKE_VERSION and KEEP_VERSION."""

    def _is_answer(self, reply: Reply) -> bool:
        return isinstance(reply, Applied)

    def _next_state(self, link: NodeConnection | None, reply: Reply) -> State:
        if isinstance(reply, Late):
            return State.HEDGE
        offers_version = isinstance(reply, TimestampReply) and not asks_for_strong_write(reply.stamp)
        if offers_version and stamp_is_replaceable(self.message.stamp):
            return State.TAKE_VERSION
        return super()._next_state(link, reply)

    async def _advance(self, state: State, link: NodeConnection | None, reply: Reply) -> Attempt | Won:
        if state is State.FAIL_OVER:
            return await super()._advance(state, link, reply)

        assert link is not None
        if state is State.HEDGE:
            return self._hedge(link, cast(Late, reply))

        # The other states change the write, which is forbidden while an overdue attempt may still be stored. That
        # attempt is probably being refused too, so wait briefly for its reply.
        if won := await self._failover.race(self._failover.pause_for_earlier(), self._on_earlier):
            return won
        if self._is_in_doubt:
            state = State.KEEP_VERSION
        self.message = message = copy(self.message)

        if state is State.KEEP_VERSION:
            # A strong write may have seen another attempt, and any other version would apply the write again (R25).
            message.stamp = stamp_final(message.stamp)
            message.number = NOT_CONVERTIBLE  # a flag, as in FALL_BACK
            return self._send(link)

        if state is State.TAKE_VERSION:
            # No attempt has stored the old version. The new one is not replaceable, so this happens only once.
            message.stamp = cast(TimestampReply, reply).stamp
            return self._send(link)

        assert state is State.CONVERT
        message.stamp = b""  # the old version would be outdated at FALL_BACK
        return await super()._advance(state, link, reply)

    def _hedge(self, link: NodeConnection, late: Late) -> Attempt:
        has_stamp = self._has_sent_value()  # if so, the hedge has the same one
        attempt = self._failover.hedge(link, late, self._send)
        if not has_stamp and attempt.link is not link:
            late.reply.cancel()  # the hedge gets its own version, so the value must not follow the overdue one (R25)
        return attempt

    def _has_sent_value(self) -> bool:
        # A write that may not be repeated asks for no stamp, so its first message already has the value.
        return bool(self.message.stamp) or not self.may_repeat

    def _action(self) -> int:
        return PUT if self.message.content else DELETE


class MergeAttempts(_EventualAttempts[Merge]):
    """A CRDT operation. Each attempt that is stored counts, so another follows only one that has stored nothing."""

    is_retryable = False

    def _is_answer(self, reply: Reply) -> bool:
        return isinstance(reply, ItemReply | Conflict)

    def _has_sent_value(self) -> bool:
        return True

    def _action(self) -> int:
        return self.message.action
