"""Retry and failover policy for requests whose first attempt did not succeed (R21-R25).

- **Next node**: the reachable replica with the fewest failures, in preference order. If no replica is reachable, any
  serving node; if there is none, wait for a connection until the deadline or `fail_fast_after`. The first attempt
  on a node is immediate, and later ones wait 50 to 100 ms.
- **Giving up early**: once every reachable replica has failed `REFUSALS_MAX` times, the last error is raised without
  waiting for the deadline. If all nodes report that there is no quorum, the client trusts them.
- **Overloaded** is retried on the same node, which is the best one for the key, up to `OVERLOADS_MAX` times with
  exponential backoff. This absorbs bursts. It is raised at once if the node recently rejected most requests, because
  retries would add to the load, or if the connection's `SendQueue` is full. The excess writes of a hot key do not back
  off: `ops.write` makes them wait in `HotKeys`, and resends them under new operation ids.
- **An operation that may have been applied** is retried with the same id until its outcome is definite or the deadline
  passes, regardless of rejections. It then raises OutcomeUnknown, never a definite failure. Retrying stops early if a
  node reports that the outcome can no longer be determined.
- **An eventual write that meets a strong one** is refused, and is *converted*: sent as a strong write. If that is not
  applied, it is sent once more as an eventual write. It keeps its version if another attempt may be stored (R224).
- **A request that crashes nodes** must not spread. It is abandoned once `DEATHS_MAX` connections have broken without a
  GOODBYE while it was pending. After the first, the others are checked, because a firewall may reset them all (R195).

An attempt ends when it gets a reply, its connection closes, or its node is suspected of having failed. A later reply is
dropped.

An attempt that is merely overdue does not end, but is *hedged* (R104): the next attempt goes to another replica, and
both are awaited. If the hedge fails, the earlier attempts are still awaited. A node has at most one attempt of a
request at a time. Only a rejection of the latest attempt can decide the request (R23). A write counts as possibly
applied until all of its earlier attempts have been rejected too (R21).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, NamedTuple, TypeVar, cast

from kvclient import runtime, tasks
from kvclient.errors import (
    BY_CODE,
    AccessDenied,
    ClockSkew,
    DeadlineExceeded,
    InternalError,
    InvalidRequest,
    KvError,
    NotConnected,
    OutcomeUnknown,
    Overloaded,
    QuorumUnreachable,
    StoreFull,
)
from kvclient.net.connection import NodeConnection
from kvclient.net.replies import EXPIRED, LOST, UNSENT, Late, Reply
from kvclient.ops import connection_checks, read_check
from kvclient.ops.call import RawWrite, as_strong, can_get_timestamp, send, send_write
from kvclient.ops.context import ClientContext
from kvclient.ops.mutation import reads_value
from kvclient.state.series import Series
from kvclient.wire.client_messages import (
    ADD,
    ATOMIC,
    CONVERTED_SEQUENCE,
    PUT,
    Applied,
    Committed,
    Failed,
    Get,
    ItemReply,
    Merge,
    Message,
    Mutate,
    TimestampReply,
    Write,
)
from kvclient.wire.status import NO_QUORUM
from kvclient.wire.values import Version, stamp_final, stamp_is_replaceable

REFUSALS_MAX = 2
OVERLOADS_MAX = 5
DEATHS_MAX = 2
PAUSE_S = 0.1
OVERLOAD_PAUSE_S = 0.01
OVERLOAD_PAUSE_S_MAX = 1.0
_BYTES_PER_PAUSE = 64 * 1024
"""The backoff grows with the size of a write, because a node must receive the whole value to reject it."""

T = TypeVar("T")
Kind = TypeVar("Kind", bound=Message)
AnyRequest = TypeVar("AnyRequest", Get, Mutate | Write | Merge)


def make_error(link: NodeConnection | None, reply: Reply) -> KvError:
    """Convert an unsuccessful reply, or the lack of a reply, into an exception."""
    if isinstance(reply, Failed):
        error = BY_CODE.get(reply.code, KvError)(reply.text)
        error.outcome = reply.outcome
        error._is_rejection = reply.outcome == "not applied"
        may_be_late = isinstance(error, DeadlineExceeded | Overloaded)  # a `SendQueue` reports its timeout as overload
        return link.stalls.explain(error) if link is not None and may_be_late else error
    if link is None:
        return NotConnected("not connected to any node: check that the cluster is running")
    if reply is EXPIRED:
        return link.stalls.explain(DeadlineExceeded(f"{link.name} did not reply in time"))
    when = "before the request was sent" if reply is UNSENT else "while waiting for the reply"
    return NotConnected(f"the connection to {link.name} was lost {when}")


_log = logging.getLogger(__name__)


class Failover:
    """Chooses the node for each retry of one request, and decides when to give up."""

    def __init__(self, context: ClientContext, name: bytes, deadline_s: float, size_bytes: int = 0) -> None:
        self._context = context
        self._pause_s = OVERLOAD_PAUSE_S * (1 + size_bytes // _BYTES_PER_PAUSE)
        self._name = name
        self._deadline_s = deadline_s
        self._refusals: dict[str, int] = {}
        self._overloads = 0
        self._deaths: list[str] = []
        """Nodes whose connection broke while the request was pending."""
        self._was_lost = False
        self._again: NodeConnection | None = None
        self._last: KvError | None = None
        self.overdue: dict[NodeConnection, Late] = {}
        """Maps connections to their overdue attempts, which are still awaited after a retry on another node."""
        self.retry_until_deadline = False
        """If True, retry until the deadline even if the nodes keep rejecting the request."""
        self.refusals_max = REFUSALS_MAX
        """How often each node may fail the request. With 1, the client never pauses to ask a node again."""

    def note(self, link: NodeConnection | None, reply: Reply) -> KvError:
        """Record a failed attempt and return it as an exception."""
        error = self._timeout(link) if link is not None and reply is EXPIRED else make_error(link, reply)
        # A node that is cut off reports all the others as missing, so another node's report says more.
        is_cut_off = link is not None and link.health.degraded == NO_QUORUM
        if not (is_cut_off and isinstance(error, QuorumUnreachable) and isinstance(self._last, QuorumUnreachable)):
            self._last = error
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("a request for %r did not succeed: %r", self._name.replace(b"\0", b"/").decode(), str(error))
        self._again, self._was_lost = None, reply is LOST
        if link is not None:
            if isinstance(error, Overloaded):
                self._overloads += 1
                link.health.overloads += 1
                link.hedges.policy.note_overload()
                self._again = link
            else:
                self._refusals[link.name] = self._refusals.get(link.name, 0) + 1
            if reply is LOST and link.has_died:
                self._deaths.append(link.name)
            if isinstance(reply, Failed) and isinstance(error, NotConnected):
                link.note_serving(False)
            if isinstance(reply, Failed) and isinstance(error, DeadlineExceeded | ClockSkew):
                link.resync_clock()  # the deadline has not passed locally, so the node's clock may have jumped
        return error

    def _timeout(self, link: NodeConnection) -> KvError:
        """Return the error for a timeout at `link`, whose node may be healthy and waiting for another replica."""
        if isinstance(self._last, QuorumUnreachable):  # that report may name `link` before this client suspects it
            return DeadlineExceeded(f"the request timed out at {link.name}, after an attempt failed with: {self._last}")
        suspects = self.suspects()
        if not suspects and (stall := link.stalls.describe()):  # nothing points to a node
            return DeadlineExceeded(f"the request timed out; {stall}")
        candidates = suspects or self._context.router.table.replica_names(self._name)
        others = [name for name in candidates if name != link.name]
        if link.name in suspects or not others:
            return make_error(link, EXPIRED)
        return DeadlineExceeded(f"the request timed out at {link.name}, which may be waiting for {' or '.join(others)}")

    def suspects(self) -> list[str]:
        """Return the replicas of the key that this client cannot reach, or that report a problem."""
        healthy = {link.name for link in self._context.router.replicas(self._name) if not link.health.degraded}
        return [name for name in self._context.router.table.replica_names(self._name) if name not in healthy]

    async def next(self) -> NodeConnection:
        """Wait for any backoff, and return the connection for the next attempt. Raises KvError to end the retries."""
        context = self._context
        if len(self._deaths) >= DEATHS_MAX:
            raise InternalError(
                f"the connections to {' and '.join(self._deaths)} broke while this request was pending, so it is not "
                "retried on another node: it may be crashing them; see their logs"
            )
        if self._was_lost:
            await connection_checks.check_all(context.pool, self._deadline_s)
        paused = False
        while True:
            left_s = self._deadline_s - context.loop.time()
            if context.pool.is_closed:
                raise NotConnected("the client is closed: connect again")
            if left_s <= 0:
                raise context.pool.stalls.explain(self._deadline_error())
            if (again := self._overloaded()) is not None:
                await self._back_off(left_s)
                self._again = None
                if again.is_usable:
                    return again
                continue
            link, refusals = self._best()
            if link is None:
                await context.pool.wait_for_node(min(left_s, PAUSE_S) if self.overdue else left_s)
            elif refusals == 0 or paused:
                return link
            elif refusals >= self.refusals_max and not self.retry_until_deadline and self._last is not None:
                raise self._last
            else:
                await asyncio.sleep(min(left_s, PAUSE_S * (0.5 + runtime.fraction() / 2)))
                paused = True

    async def _back_off(self, left_s: float) -> None:
        """Pause after a rejection for overload. Raises it if a retry that late would risk an unknown outcome."""
        pause_s = min(OVERLOAD_PAUSE_S_MAX, self._pause_s * 4 ** min(self._overloads, OVERLOADS_MAX))
        pause_s *= 0.5 + runtime.fraction()
        has_time = 2 * pause_s <= left_s
        if has_time or self.retry_until_deadline:
            await asyncio.sleep(min(left_s, pause_s))  # meanwhile, an overdue attempt may be rejected too
        if not (has_time or self.retry_until_deadline) and self._last is not None:
            raise self._last

    def _overloaded(self) -> NodeConnection | None:
        again = self._again
        if again is None or self.retry_until_deadline or self._last is None:
            return again
        if self._overloads > OVERLOADS_MAX or again.health.is_overloaded(again.requests.count):
            raise self._last
        return self._again

    def _best(self) -> tuple[NodeConnection | None, int]:
        router = self._context.router
        links = router.owners(router.table.partition(self._name)) or router.others()
        links = [link for link in links if link not in self.overdue or self.overdue[link].reply.done()]
        if not links:
            return None, 0
        link = min(links, key=lambda link: self._refusals.get(link.name, 0))
        return link, self._refusals.get(link.name, 0)

    def _deadline_error(self) -> KvError:
        pool = self._context.pool
        if self._last is None or (isinstance(self._last, NotConnected) and pool.outage.failures and not pool.links):
            return pool.outage.timeout_error()
        if isinstance(self._last, NotConnected | DeadlineExceeded):
            return self._last
        error = DeadlineExceeded(f"timed out; the last error was: {self._last}")
        error.__cause__ = self._last
        return error

    # -- hedging

    def hedge(
        self, link: NodeConnection, late: Late, attempt: Callable[[NodeConnection], Awaitable[Reply]]
    ) -> tuple[NodeConnection, Awaitable[Reply]]:
        """Send a second attempt to another replica, because the attempt on `link` is overdue.

        The callback `attempt` does the sending. Return a tuple of the new attempt's connection and an awaitable for its
        reply. If no other replica is suitable, return that tuple for the overdue attempt.
        """
        for other in () if late.reply.done() else self._context.router.replicas(self._name):
            if other is link or other in self.overdue or other.name in self._refusals or other.is_avoided:
                continue
            if other.has_waiting:  # the hedge would only join its queue
                continue
            with suppress(Overloaded, NotConnected):  # the client is at a limit or is closing, so nothing was sent
                sending = attempt(other)
                self.overdue[link] = late
                return other, sending
        late.renew()
        return link, late.reply

    async def race(self, work: Awaitable[T], on_earlier: Callable[[Reply], bool]) -> T | Won:
        """Await `work` and return its result, unless an earlier, overdue attempt succeeds first.

        The callback `on_earlier` decides whether the reply to such an attempt is a success. If it is, return that
        attempt as a `Won`.
        """
        if not self.overdue:
            return await work
        latest = tasks.as_future(work)
        try:
            while True:
                if (won := self._collect(on_earlier)) is not None:
                    return won
                if latest.done():
                    return latest.result()
                await asyncio.wait([latest, *self._awaited()], return_when=asyncio.FIRST_COMPLETED)
        finally:
            discard(latest)

    async def wait_for_earlier(self, on_earlier: Callable[[Reply], bool]) -> Won | None:
        """Wait for the earlier attempts of this request that are still pending on other nodes.

        The callback `on_earlier` decides whether a reply is a success. Return the first successful attempt, or None if
        all fail.
        """
        while (won := self._collect(on_earlier)) is None and (awaited := self._awaited()):
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        return won

    async def pause_for_earlier(self) -> None:
        """Give the earlier attempts that are still pending a moment to end."""
        if awaited := self._awaited():
            await asyncio.wait(awaited, timeout=min(PAUSE_S, (self._deadline_s - self._context.loop.time()) / 2))

    def _collect(self, on_earlier: Callable[[Reply], bool]) -> Won | None:
        for link, late in list(self.overdue.items()):
            if late.reply.done() and not late.reply.cancelled():
                del self.overdue[link]
                if on_earlier(late.reply.result()):
                    return Won(link, late.reply.result())
        return None

    def _awaited(self) -> list[asyncio.Future[Any]]:
        return [late.reply for late in self.overdue.values() if not late.reply.done()]

    def note_answer(self) -> None:
        """Record that the latest attempt has succeeded.

        Each node that has not yet answered an earlier attempt is noted as slow, which may make routing avoid it.
        """
        context = self._context
        for link, late in self.overdue.items():
            if not late.is_answered and context.router.note_overtaken(link, context.loop.time()):
                _log.info("avoiding %s, because other nodes answer the same requests sooner", link.name)
                context.pool.on_change()


class Won(NamedTuple):
    """The first successful attempt of a request that was sent to several nodes: its connection and its reply."""

    link: NodeConnection
    reply: Reply


def discard(future: asyncio.Future[Any]) -> None:
    """Stop waiting for a future, without leaving its exception unretrieved."""
    if not future.cancel() and not future.cancelled():
        future.exception()


async def get(context: ClientContext, message: Get, deadline_s: float) -> ItemReply:
    """Read a key from its preferred node, and fail over to others if necessary."""
    link, seen = context.router.pick(message.name), context.seen.version(message.name)
    reply = UNSENT if link is None else await send(context, link, message, deadline_s)
    return await read(context, message, deadline_s, link, reply, seen)


async def read(
    context: ClientContext, message: Get, deadline_s: float, link: NodeConnection | None, reply: Reply, seen: Version
) -> ItemReply:
    """Complete a read whose first attempt ended with `reply`, retrying on other nodes if necessary.

    `seen` is the highest version of the key that the client had observed before the call; an older reply causes further
    reads (R112).
    """
    if not isinstance(reply, ItemReply):
        await context.pool.enter_loop()
        failover = Failover(context, message.name, deadline_s)

        def attempt(link: NodeConnection) -> Awaitable[Reply]:
            size = context.large_values.size(message.name)
            return send(context, link, copy_for_retry(message, context, deadline_s), deadline_s, size)

        try:
            link, reply = await _first_item(failover, link, reply, attempt)
        except KvError:
            if (won := await failover.wait_for_earlier(_is_item)) is None:
                raise
            link, reply = won
    assert link is not None
    return await read_check.checked(context, message, deadline_s, read_check.Answer(link, cast(ItemReply, reply)), seen)


async def fold_own_write(context: ClientContext, name: bytes, action: int, check: int, deadline_s: float) -> None:
    """Before a strong write, make sure that a quorum has this client's last eventual write of the key `name` (R111).

    The function makes a strong read of the key, and raises the errors of that read. It skips the read if a quorum is
    already known to have the eventual write. It also skips the read if the strong write does not depend on the key's
    value, as determined from the write's `action` and `check`.
    """
    if reads_value(action, check) and context.seen.holder(name):
        timeout_ms = max(1, int((deadline_s - context.loop.time()) * 1000))
        await get(context, Get(0, name, 1, 0, timeout_ms, 0), deadline_s)


async def _first_item(
    failover: Failover, link: NodeConnection | None, reply: Reply, attempt: Callable[[NodeConnection], Awaitable[Reply]]
) -> Won:
    while link is None or not isinstance(reply, ItemReply):
        if link is not None and isinstance(reply, Late):
            link, sending = failover.hedge(link, reply, attempt)
        else:
            error = failover.note(link, reply)
            if isinstance(error, InvalidRequest):
                raise error
            chosen = await failover.race(failover.next(), _is_item)
            if isinstance(chosen, Won):
                return chosen
            link, sending = chosen, attempt(chosen)
        result = await failover.race(sending, _is_item)
        if isinstance(result, Won):
            return result
        reply = result
    failover.note_answer()
    return Won(link, reply)


def _is_item(reply: Reply) -> bool:
    return isinstance(reply, ItemReply)


def copy_for_retry(message: AnyRequest, context: ClientContext, deadline_s: float) -> AnyRequest:
    """Copy a request for a retry and update its timeout. The original may still be in a send queue."""
    message = copy(message)
    if not isinstance(message, Mutate):
        message.timeout_ms = max(1, int((deadline_s - context.loop.time()) * 1000))
    return message


@dataclass
class WriteRetryLoop:
    """Retries one write until its outcome is definite or the deadline passes."""

    context: ClientContext
    message: Mutate | Write | Merge
    """The request message of the latest attempt."""
    deadline_s: float
    _: KW_ONLY
    may_repeat: bool
    """Whether the write can safely be sent again. It can if all attempts share one operation id or one timestamp."""
    operation_id: str = ""
    series: Series | None = None
    is_named: bool = False
    """Whether the caller supplied the operation id, and an earlier call may already have sent it."""
    run_call: Callable[[RawWrite], Awaitable[Reply]] | None = None
    """Runs the strong write into which an eventual one is converted."""
    converted: RawWrite | None = field(default=None, init=False)
    """That strong write, once it has been applied."""
    maybe_applied: bool = field(default=False, init=False)
    """Whether any attempt that has ended may have been applied."""
    answered_by: NodeConnection | None = field(default=None, init=False)

    async def run(self, link: NodeConnection | None, reply: Reply, *expected: type[Kind]) -> Kind:
        """Retry until the reply has one of the `expected` types, and return it.

        Raises OutcomeUnknown, or another KvError if the write was definitely not applied.
        """
        if isinstance(reply, expected):
            self.answered_by = link
            return reply
        await self.context.pool.enter_loop()
        failover = self._failover
        while not isinstance(reply, expected):
            offer = self._offered_stamp(reply)
            if offer is None and not isinstance(reply, Late):
                self._classify_failure(reply, failover.note(link, reply))
            try:
                if link is not None and isinstance(reply, Late):
                    link, sending = self._hedge(link, reply)
                else:
                    if link is not None and offer is not None:
                        chosen = await self._on_refusal(link, offer)
                    else:
                        chosen = await failover.race(self._next_link(reply), self._on_earlier)
                    if isinstance(chosen, Won):
                        return cast(Kind, self._answered(*chosen))
                    link, sending = chosen, self._send(chosen, is_same_attempt=self._was_only_shed(reply))
                result = await failover.race(sending, self._on_earlier)
            except KvError as error:
                if (won := await failover.wait_for_earlier(self._on_earlier)) is not None:
                    return cast(Kind, self._answered(*won))
                if self._is_in_doubt or self.is_named:
                    raise self.unknown(error) from error
                raise
            if isinstance(result, Won):
                return cast(Kind, self._answered(*result))
            reply = result
        failover.note_answer()
        return cast(Kind, self._answered(link, reply))

    def _answered(self, link: NodeConnection | None, reply: Reply) -> Reply:
        """Record that `link` has answered the write, and return `reply`.

        If the write is eventual, requests for its key then go to `link` for a short time, so the next read sees it.
        """
        router, name, self.answered_by = self.context.router, self.message.name, link
        if link is not None and not isinstance(self.message, Mutate) and router.pick(name) is not link:
            router.pin(name, link)
        return reply

    def __post_init__(self) -> None:
        self._failover = Failover(self.context, self.message.name, self.deadline_s, len(self.message.content))
        if isinstance(self.message, Mutate) and self.message.first_incomplete > CONVERTED_SEQUENCE:
            self._failover.refusals_max = 1  # a pause could use up the time that the eventual write needs (R224)

    @property
    def _is_in_doubt(self) -> bool:
        """Whether an attempt may have been applied, or is overdue and may still be (R21)."""
        return self.maybe_applied or any(not late.reply.cancelled() for late in self._failover.overdue.values())

    async def _next_link(self, reply: Reply) -> NodeConnection:
        self._failover.retry_until_deadline = self._is_in_doubt
        if isinstance(reply, Failed) and self._is_in_doubt:
            await asyncio.sleep(PAUSE_S / 5 * runtime.fraction())
        while isinstance(message := self.message, Mutate):
            try:
                await fold_own_write(self.context, message.name, message.action, message.check, self.deadline_s)
                break
            except KvError:
                if not self._is_in_doubt or self.context.pool.is_closed or self.context.loop.time() >= self.deadline_s:
                    raise
                await asyncio.sleep(min(PAUSE_S, self.deadline_s - self.context.loop.time()))
        return await self._failover.next()

    def _offered_stamp(self, reply: Reply) -> bytes | None:
        """Return the new stamp with which `reply` refuses an eventual write (R224), or None if it is no refusal.

        The stamp is empty if the node asks for a strong write.
        """
        message = self.message
        if isinstance(message, Mutate) or not isinstance(reply, TimestampReply):
            return None
        is_replaceable = isinstance(message, Write) and stamp_is_replaceable(message.stamp)
        return reply.stamp if (is_replaceable if reply.stamp else message.number < 0) else None

    async def _on_refusal(self, link: NodeConnection, offer: bytes) -> NodeConnection | Won:
        """Complete an eventual write that `link` has refused, or prepare its next attempt and choose the node."""
        failover = self._failover
        # A hedged attempt is probably being refused too, and only then may the write change.
        if won := await failover.race(failover.pause_for_earlier(), self._on_earlier):
            return won
        self.message = message = copy(cast("Write | Merge", self.message))
        if isinstance(message, Write) and self._is_in_doubt:
            # A strong write may have seen another attempt, and any other version would apply the write again (R25).
            message.stamp, message.number = stamp_final(message.stamp), 0
            return link
        if isinstance(message, Write):
            message.stamp = offer  # it is not replaceable, so the write takes only one offer
        if offer:
            return link
        assert self.run_call is not None
        try:
            reply = await self.run_call(strong := as_strong(self.context, message, self.deadline_s))
        except KvError as error:
            if error.outcome != "not applied":
                error.retryable = isinstance(message, Write)  # as for the eventual call
                raise
            if self.context.loop.time() >= self.deadline_s:
                raise
            message.number = 0  # it is no longer convertible
            return link if link.is_usable else await failover.next()
        self.converted = strong
        return Won(self.context.router.pick(message.name) or link, reply)

    def _was_only_shed(self, reply: Reply) -> bool:
        """Return whether `reply` rejects a first attempt for overload, so that the retry is a first attempt too (R23).

        A hot key can then reject the retry as not applied, although it has evicted outcomes. A transaction is excluded,
        because a late rollback of the first attempt would discard the intents of the retry.
        """
        message = self.message
        if not isinstance(message, Mutate) or message.action == ATOMIC or message.attempt > 1 or self._is_in_doubt:
            return False
        return isinstance(reply, Failed) and reply.code == Overloaded.code

    def _send(self, link: NodeConnection, *, is_same_attempt: bool = False) -> Awaitable[Reply]:
        """Send the next attempt to `link`. If that raises Overloaded, `message` still holds the previous attempt."""
        message, may_repeat = copy_for_retry(self.message, self.context, self.deadline_s), self.may_repeat
        if isinstance(message, Mutate):
            message.attempt += 0 if is_same_attempt else 1
            if self.series is not None:
                message.first_incomplete = self.series.first_incomplete(message.name)
        elif self._lacks_timestamp():
            may_repeat = can_get_timestamp(self.context, message.name, message.w)
        sending = send_write(self.context, link, message, self.deadline_s, may_repeat)
        self.message, self.may_repeat = message, may_repeat
        return sending

    def _hedge(self, link: NodeConnection, late: Late) -> tuple[NodeConnection, Awaitable[Reply]]:
        message = self.message
        is_dependent = isinstance(message, Mutate) and reads_value(message.action, message.check)
        if is_dependent and self.context.seen.holder(message.name) == link.name:
            late.renew()  # the other replicas may lack the client's own eventual write (R111)
            return link, late.reply
        if self._needs_all_replicas():
            # A second coordinator would wait for the same replica, and preempt the first (R104). The wait is not
            # renewed, because each further `Late` would be charged to the hedging budget.
            return link, late.reply
        lacks_timestamp = self._lacks_timestamp()
        latest, sending = self._failover.hedge(link, late, self._send)
        if lacks_timestamp and latest is not link:
            late.reply.cancel()  # the write must not also be sent with the timestamp that is overdue (R25)
        return latest, sending

    def _needs_all_replicas(self) -> bool:
        message = self.message
        return isinstance(message, Mutate) and message.w >= self.context.router.table.copies(message.name)

    def _on_earlier(self, reply: Reply) -> bool:
        """Handle the reply to an earlier attempt while a later one is pending. Return whether it is final (R104).

        A reply is final only if the nodes have recorded its outcome. Without that record, the later attempt could still
        take effect. Nodes may keep no record of a first attempt that changed nothing, such as a failed condition (R23).
        """
        message = self.message
        if isinstance(reply, Applied) and isinstance(message, Mutate):
            if message.action in (PUT, ADD) and self.context.router.table.store_type(message.name) == "value":
                return True
        elif isinstance(reply, Applied | Committed):
            return True
        is_rejected = reply is UNSENT or (isinstance(reply, Failed) and reply.outcome == "not applied")
        is_refused = isinstance(message, Write) and isinstance(reply, TimestampReply)
        self.maybe_applied = self.maybe_applied or not (is_rejected or is_refused)
        self._failover.retry_until_deadline = self._is_in_doubt
        return False

    def _classify_failure(self, reply: Reply, error: KvError) -> None:
        """Raise if this failure is final. Otherwise record whether the attempt may have been applied."""
        is_failed = isinstance(reply, Failed)
        is_unknown = not self._lacks_timestamp() and (
            error.outcome != "not applied" if is_failed else reply is not UNSENT
        )
        is_invalid = isinstance(error, InvalidRequest | StoreFull)
        # A node validates a request against its own limits, so another node may have applied it all the same.
        is_final = (
            isinstance(reply, Failed) and reply.is_final and not (is_invalid and (self._is_in_doubt or self.is_named))
        )
        if is_final:  # the outcome covers all attempts
            if is_unknown:
                raise self._permanently_unknown(error) from error
            raise error
        self.maybe_applied = self.maybe_applied or is_unknown
        if self.maybe_applied and not self.may_repeat:
            raise self.unknown(error) from error
        if is_invalid and not self._is_in_doubt:
            if self.is_named:
                raise self.unknown(error) from error
            raise error

    def _lacks_timestamp(self) -> bool:
        """Return whether this is an eventual write that has only requested its timestamp, and so has had no effect."""
        return self.may_repeat and isinstance(self.message, Write) and not self.message.stamp

    @property
    def attempt(self) -> int:
        """The latest attempt number of a strong write; 1 for other writes."""
        return self.message.attempt if isinstance(self.message, Mutate) else 1

    def _permanently_unknown(self, error: KvError) -> OutcomeUnknown:
        text = f"the write may or may not have been applied, and the nodes no longer know which ({error})"
        return OutcomeUnknown(f"{text}: read the key to check", self.operation_id, retryable=False)

    def unknown(self, error: KvError) -> OutcomeUnknown:
        """Build the OutcomeUnknown to raise when `error` ends a write that may have been applied."""
        remedy = "retry with its operation id" if self.operation_id else "read the key to check"
        is_once = isinstance(self.message, Merge)  # a repeated CRDT operation would be applied twice
        suspects = ", ".join(self._failover.suspects())
        cause = _cause_of_doubt(error) + (f"; unreachable or degraded: {suspects}" if suspects else "")
        reason = f"the write may or may not be applied ({cause})"
        unknown = OutcomeUnknown(f"{reason}: {remedy}", self.operation_id, retryable=not is_once)
        if self.operation_id:
            unknown.reason = reason
        return self.context.pool.stalls.explain(unknown)


def _cause_of_doubt(error: KvError) -> str:
    """Describe the error that ended a write whose outcome is unknown.

    The text of a node's rejection is left out. It says that the write was not applied, but that is true only of the
    rejected attempt.
    """
    if isinstance(error, DeadlineExceeded) and isinstance(error.__cause__, KvError):
        return f"timed out; {_cause_of_doubt(error.__cause__)}"
    if isinstance(error, QuorumUnreachable):
        return "no quorum to check on an earlier attempt"
    if error._is_rejection and not isinstance(error, InvalidRequest | AccessDenied | StoreFull):
        return f"a node rejected the last attempt: {error.code}"
    return str(error)
