"""What strong and eventual writes share: the loop over their attempts, and whether one may have been applied (R21).

A write is *in doubt* while an attempt may have been applied, or is overdue and may still be. It is then retried until
its outcome is definite or the deadline passes, regardless of rejections. It raises OutcomeUnknown, never a definite
failure. Retrying stops early if a node reports that the outcome can no longer be determined.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from enum import Enum

from kvclient import runtime
from kvclient.errors import (
    MAY_STILL_APPLY,
    READ_TO_SETTLE,
    RETRY_WITH_ID,
    AccessDenied,
    DeadlineExceeded,
    InvalidRequest,
    KvError,
    OutcomeUnknown,
    QuorumUnreachable,
    StoreFull,
)
from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.replies import UNSENT, Reply
from kvclient.ops.requests import remedies
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.retry import PAUSE_S, Attempt, Failover, Won
from kvclient.wire.client_messages import CHECK_NONE, DELETE, PUT, REMOVE, Failed, Merge, Mutate, Write

_STRONG_BY_DEFAULT = {"counter": (), "set": (PUT, DELETE, REMOVE), "siblings": (DELETE,)}
"""The changes of each CRDT that are strong only because they wait for a majority (R280)."""


class WriteAttempts[Request: Mutate | Write | Merge, State: Enum](ABC):
    """The attempts of one write. A subclass says which state follows each reply, and what that state does."""

    operation_id = ""
    """The id with which the caller can retry the write, if it has one."""
    is_shared = False
    """Whether another call may have sent the same operation id, so that this call does not know all attempts."""
    is_retryable = True
    """Whether the caller may repeat the call after an unknown outcome."""

    def __init__(self, context: ClientContext, message: Request, deadline_s: float, *, may_repeat: bool) -> None:
        self.context = context
        self.message = message
        """The request of the latest attempt."""
        self.deadline_s = deadline_s
        self.may_repeat = may_repeat
        """Whether all attempts share one operation id or one version, and so take effect only once."""
        self.maybe_applied = False
        """Whether an attempt that has ended may have been applied."""
        self._failover = Failover(context, message.name, deadline_s, len(message.content))

    async def run(self, link: NodeConnection | None, reply: Reply) -> Won:
        """Continue after the first attempt has ended with `reply`, and return the attempt that has the answer.

        Raises OutcomeUnknown, or another KvError if the write was definitely not applied.
        """
        try:
            return await self._until_answered(link, reply)
        except (QuorumUnreachable, OutcomeUnknown) as error:
            if self._would_succeed_with_one_copy():
                remedies.add(error, remedies.FOR_WRITE)
            raise

    async def _until_answered(self, link: NodeConnection | None, reply: Reply) -> Won:
        while link is None or not self._is_answer(reply):
            state = self._next_state(link, reply)
            try:
                step = await self._advance(state, link, reply)
                if isinstance(step, Won):
                    return step
                result = await self._failover.race(step.reply, self._on_earlier)
            except KvError as error:
                return await self._give_up(error)
            if isinstance(result, Won):
                return result
            link = step.link
            reply = result
        self._failover.note_answer()
        return Won(link, reply)

    @abstractmethod
    def _is_answer(self, reply: Reply) -> bool:
        """Return whether the reply to the latest attempt ends the write."""

    @abstractmethod
    def _next_state(self, link: NodeConnection | None, reply: Reply) -> State:
        """Return the state that follows any other reply. Raises KvError if the write has failed for good."""

    @abstractmethod
    async def _advance(self, state: State, link: NodeConnection | None, reply: Reply) -> Attempt | Won:
        """Run `state`, and return the next attempt, or the answer if that has arrived meanwhile."""

    @abstractmethod
    def _on_earlier(self, reply: Reply) -> bool:
        """Handle the reply to an overdue attempt while a later one is pending. Return whether it is final (R104)."""

    @property
    def _is_in_doubt(self) -> bool:
        return self.maybe_applied or any(not late.reply.cancelled() for late in self._failover.overdue.values())

    def _note_end(self, *, may_be_applied: bool) -> None:
        """Record that an attempt has ended without the answer."""
        self.maybe_applied = self.maybe_applied or may_be_applied
        self._failover.retry_until_deadline = self._is_in_doubt

    def _note_failure(self, link: NodeConnection | None, reply: Reply, *, may_be_applied: bool) -> KvError:
        """Record that the latest attempt has failed, and return its error. Raises KvError if no other may follow."""
        error = self._failover.note(link, reply)
        is_invalid = isinstance(error, InvalidRequest | StoreFull)
        # A node validates a request against its own limits, so another node may have applied it all the same.
        may_be_valid_elsewhere = is_invalid and (self._is_in_doubt or self.is_shared)
        if isinstance(reply, Failed) and reply.is_final and not may_be_valid_elsewhere:
            if may_be_applied:
                raise self._permanently_unknown(error) from error
            raise error
        self._note_end(may_be_applied=may_be_applied)
        if self.maybe_applied and not self.may_repeat:  # a further attempt could apply the write twice
            raise self.unknown(error) from error
        if is_invalid and not self._is_in_doubt:
            if self.is_shared:
                raise self.unknown(error) from error
            raise error
        return error

    async def _pause_if_in_doubt(self, reply: Reply) -> None:
        """Pause briefly after a node's error, so that the retries of several clients do not collide again."""
        if isinstance(reply, Failed) and self._is_in_doubt:
            await asyncio.sleep(PAUSE_S / 5 * runtime.fraction())

    async def _give_up(self, error: KvError) -> Won:
        """Raise the call's error, unless an overdue attempt still succeeds."""
        if (won := await self._failover.wait_for_earlier(self._on_earlier)) is not None:
            return won
        if self._is_in_doubt or self.is_shared:
            raise self.unknown(error) from error
        raise error

    def _would_succeed_with_one_copy(self) -> bool:
        """Return whether this write needs a majority only because that is its store's W (R256)."""
        message = self.message
        settings = self.context.router.table.settings_for(message.name)
        if not (settings.w_is_majority and settings.consistency == "eventual" and message.w == settings.w > 1):
            return False
        if not isinstance(message, Mutate):
            return True
        is_unconditional = message.action in (PUT, DELETE) and message.check == CHECK_NONE
        has_callers_id = not message.first_incomplete
        if settings.type == "value":
            return is_unconditional and not has_callers_id
        is_default_removal = message.action in _STRONG_BY_DEFAULT[settings.type] and message.check == CHECK_NONE
        return is_default_removal and not has_callers_id

    def _permanently_unknown(self, error: KvError) -> OutcomeUnknown:
        text = f"the write may or may not have been applied, and the nodes no longer know which ({error})"
        remedy = READ_TO_SETTLE if isinstance(self.message, Mutate) else MAY_STILL_APPLY
        unknown = OutcomeUnknown(f"{text}: {remedy}", self.operation_id, retryable=False)
        unknown.reason = text
        return unknown

    def unknown(self, error: KvError) -> OutcomeUnknown:
        """Build the OutcomeUnknown to raise when `error` ends a write that may have been applied."""
        suspects = ", ".join(self._failover.suspects())
        cause = cause_of_doubt(error) + (f"; unreachable or degraded: {suspects}" if suspects else "")
        return unknown_outcome(self.context, cause, self.operation_id, retryable=self.is_retryable)


def unknown_outcome(context: ClientContext, cause: str, operation_id: str, *, retryable: bool = True) -> OutcomeUnknown:
    """Build the error of a write that may have been applied. `operation_id` is empty if it has none."""
    reason = f"the write may or may not be applied ({cause})"
    remedy = RETRY_WITH_ID if operation_id else MAY_STILL_APPLY
    unknown = OutcomeUnknown(f"{reason}: {remedy}", operation_id, retryable=retryable and not context.pool.is_closed)
    if operation_id:
        unknown.reason = reason
    return context.pool.stalls.explain(context.pool.outage.mark_if_denied(unknown))


def is_rejected(reply: Reply) -> bool:
    """Return whether a failed attempt has certainly had no effect."""
    return reply is UNSENT or (isinstance(reply, Failed) and reply.outcome == "not applied")


def cause_of_doubt(error: KvError) -> str:
    """Describe the error that ended a write whose outcome is unknown.

    The text of a node's rejection is left out. It says that the write was not applied, but that is true only of the
    rejected attempt.
    """
    if isinstance(error, DeadlineExceeded) and isinstance(error.__cause__, KvError):
        return f"timed out; {cause_of_doubt(error.__cause__)}"
    if isinstance(error, QuorumUnreachable):
        return "no quorum to check on an earlier attempt"
    if error._is_rejection and not isinstance(error, InvalidRequest | AccessDenied | StoreFull):
        return f"a node rejected the last attempt: {error.code}"
    return str(error)
