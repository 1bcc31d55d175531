"""Retry and failover policy for requests whose first attempt did not succeed (R21-R25).

- **Next node**: the reachable replica with the fewest failures, in preference order. If no replica is reachable, any
  serving node; if there is none, wait for a connection until the deadline. The first attempt on a node is immediate,
  and later ones wait 50 to 100 ms.
- **Giving up early**: once every reachable replica has failed `REFUSALS_MAX` times, the last error is raised without
  waiting for the deadline. If all nodes report that there is no quorum, the client trusts them.
- **Overloaded** is retried on the same node, which is the best one for the key, up to `OVERLOADS_MAX` times with
  exponential backoff. This absorbs bursts. It is raised at once if the node recently rejected most requests, because
  retries would add to the load, or if one of the client's own limits is reached.
- **An operation that may have been applied** is retried with the same id until its outcome is definite or the deadline
  passes, regardless of rejections. It then raises OutcomeUnknown, never a definite failure. Retrying stops early if a
  node reports that the outcome can no longer be determined.
- **A request that crashes nodes** must not spread. It is abandoned once `DEATHS_MAX` connections have broken without a
  GOODBYE while it was pending.

Only one attempt is in flight at a time. The next is sent after the previous one got a reply or its connection was
closed or suspected, and late replies are dropped. Every reply handled here therefore belongs to the latest attempt
(R23).
"""

from __future__ import annotations

import asyncio
import logging
from copy import copy
from dataclasses import KW_ONLY, dataclass, field
from typing import TypeVar

from kvclient import runtime
from kvclient.errors import (
    BY_CODE,
    ClockSkew,
    DeadlineExceeded,
    InternalError,
    InvalidRequest,
    KvError,
    NotConnected,
    OutcomeUnknown,
    Overloaded,
    QuorumUnreachable,
)
from kvclient.net.connection import EXPIRED, LOST, UNSENT, NodeConnection, Reply
from kvclient.net.pool import ConnectionPool
from kvclient.operation_ids import Series
from kvclient.wire.messages import Failed, Get, GetTimestamp, ItemReply, Merge, Message, Mutate, Write

REFUSALS_MAX = 2
OVERLOADS_MAX = 5
DEATHS_MAX = 2
PAUSE_S = 0.1
OVERLOAD_PAUSE_S = 0.01
OVERLOAD_PAUSE_S_MAX = 1.0

Kind = TypeVar("Kind", bound=Message)
AnyRequest = TypeVar("AnyRequest", Get, Mutate | Write | Merge)


def make_error(link: NodeConnection | None, reply: Reply) -> KvError:
    """Convert an unsuccessful reply, or the lack of a reply, into an exception."""
    if isinstance(reply, Failed):
        error = BY_CODE.get(reply.code, KvError)(reply.text)
        error.outcome = reply.outcome
        return error
    if link is None:
        return NotConnected("not connected to any node: check that the cluster is running")
    if reply is EXPIRED:
        return DeadlineExceeded(f"{link.name} did not reply in time")
    when = "before the request was sent" if reply is UNSENT else "while waiting for the reply"
    return NotConnected(f"the connection to {link.name} was lost {when}")


_log = logging.getLogger(__name__)


class Failover:
    """Chooses the node for each retry of one request, and decides when to give up."""

    def __init__(self, cluster: ConnectionPool, name: bytes, deadline_s: float) -> None:
        self._cluster = cluster
        self._name = name
        self._deadline_s = deadline_s
        self._refusals: dict[str, int] = {}
        self._overloads = 0
        self._deaths: list[str] = []
        """Nodes whose connection broke while the request was pending."""
        self._again: NodeConnection | None = None
        self._last: KvError | None = None
        self.retry_until_deadline = False
        """If True, keep retrying until the deadline regardless of rejections."""

    def note(self, link: NodeConnection | None, reply: Reply) -> KvError:
        """Record a failed attempt and return it as an exception."""
        self._last = error = make_error(link, reply)
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("a request for %r did not succeed: %r", self._name.replace(b"\0", b"/").decode(), str(error))
        self._again = None
        if link is not None:
            if isinstance(error, Overloaded):
                self._overloads += 1
                link.overloads += 1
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

    async def next(self) -> NodeConnection:
        """Return the connection for the next attempt, after any backoff. Raises the reason for giving up."""
        cluster = self._cluster
        if len(self._deaths) >= DEATHS_MAX:
            raise InternalError(
                f"the connections to {' and '.join(self._deaths)} broke while this request was pending, so it is not "
                "retried on another node: it may be crashing them; see their logs"
            )
        paused = False
        while True:
            left_s = self._deadline_s - cluster.loop.time()
            if cluster.is_closed:
                raise NotConnected("the client is closed: connect again")
            if left_s <= 0:
                raise self._deadline_error()
            if (again := self._overloaded()) is not None:
                pause_s = min(OVERLOAD_PAUSE_S_MAX, OVERLOAD_PAUSE_S * 4 ** min(self._overloads, OVERLOADS_MAX))
                pause_s *= 0.5 + runtime.fraction()
                if 2 * pause_s > left_s and not self.retry_until_deadline and self._last is not None:
                    raise self._last  # a retry this close to the deadline would risk an unknown outcome
                await asyncio.sleep(min(left_s, pause_s))
                self._again = None
                if again.is_usable:
                    return again
                continue
            link, refusals = self._best()
            if link is None:
                await cluster.wait_for_change(left_s)
            elif refusals == 0 or paused:
                return link
            elif refusals >= REFUSALS_MAX and not self.retry_until_deadline and self._last is not None:
                raise self._last
            else:
                await asyncio.sleep(min(left_s, PAUSE_S * (0.5 + runtime.fraction() / 2)))
                paused = True

    def _overloaded(self) -> NodeConnection | None:
        again = self._again
        if again is None or self.retry_until_deadline or self._last is None:
            return again
        if self._overloads > OVERLOADS_MAX or again.is_overloaded:
            raise self._last
        return self._again

    def _best(self) -> tuple[NodeConnection | None, int]:
        router = self._cluster.router
        links = router.owners(router.table.partition(self._name)) or router.others()
        if not links:
            return None, 0
        link = min(links, key=lambda link: self._refusals.get(link.name, 0))
        return link, self._refusals.get(link.name, 0)

    def _deadline_error(self) -> KvError:
        if self._last is None:
            return make_error(None, UNSENT)
        if isinstance(self._last, NotConnected | DeadlineExceeded):
            return self._last
        error = DeadlineExceeded(f"timed out; the last error was: {self._last}")
        error.__cause__ = self._last
        return error


async def get(cluster: ConnectionPool, message: Get, deadline_s: float) -> ItemReply:
    """Read a key from its preferred node, and fail over to others if necessary."""
    link = cluster.router.pick(message.name)
    reply = UNSENT if link is None else await link.send_request(message, deadline_s)
    return reply if isinstance(reply, ItemReply) else await read(cluster, message, deadline_s, link, reply)


async def read(
    cluster: ConnectionPool, message: Get, deadline_s: float, link: NodeConnection | None, reply: Reply
) -> ItemReply:
    """Retry a read whose first attempt ended with `reply`, until a node returns an item."""
    failover = Failover(cluster, message.name, deadline_s)
    while not isinstance(reply, ItemReply):
        error = failover.note(link, reply)
        if isinstance(error, InvalidRequest):
            raise error
        link = await failover.next()
        message = copy_for_retry(message, cluster, deadline_s)
        reply = await link.send_request(message, deadline_s)
    return reply


def copy_for_retry(message: AnyRequest, cluster: ConnectionPool, deadline_s: float) -> AnyRequest:
    """Copy a request for a retry and update its timeout. The original may still be in a send queue."""
    message = copy(message)
    if not isinstance(message, Mutate):
        message.timeout_ms = max(1, int((deadline_s - cluster.loop.time()) * 1000))
    return message


def can_get_timestamp(cluster: ConnectionPool, name: bytes, w: int) -> bool:
    """Return whether an eventual write can obtain its timestamp first; only replicas of the key assign one.

    With w="any" (0) and no reachable replica, the write is sent once without a timestamp.
    """
    return w > 0 or cluster.router.has_owner(name)


def send(
    link: NodeConnection, message: Mutate | Write | Merge, deadline_s: float, *, may_repeat: bool
) -> asyncio.Future[Reply]:
    """Send one attempt of a write.

    A retryable `Write` without a timestamp requests one first. Until the timestamp is filled in, the write cannot have
    had any effect, even if the connection fails (R25).
    """
    size = len(message.content)
    if may_repeat and isinstance(message, Write) and not message.stamp:
        stamp = GetTimestamp(0, message.name, message.timeout_ms, message.token)
        return link.send_request(stamp, deadline_s, size, write=message)
    return link.send_request(message, deadline_s, size, wait_for_reply=not may_repeat)


@dataclass
class WriteRetryLoop:
    """Retries one write until its outcome is definite or the deadline passes."""

    cluster: ConnectionPool
    message: Mutate | Write | Merge
    """The latest attempt."""
    deadline_s: float
    _: KW_ONLY
    may_repeat: bool
    """Whether resending is safe, because all attempts share one operation id or one timestamp assigned in advance."""
    operation_id: str = ""
    series: Series | None = None
    is_named: bool = False
    """Whether earlier calls may have sent the same operation id."""
    maybe_applied: bool = field(default=False, init=False)
    """Whether any attempt may have been applied."""

    async def run(self, link: NodeConnection | None, reply: Reply, *expected: type[Kind]) -> Kind:
        """Retry until the reply has one of the `expected` types, and return it.

        Raises OutcomeUnknown, or another KvError if the write was definitely not applied.
        """
        failover = Failover(self.cluster, self.message.name, self.deadline_s)
        while not isinstance(reply, expected):
            error = failover.note(link, reply)
            self._classify_failure(reply, error)
            failover.retry_until_deadline = self.maybe_applied
            try:
                if isinstance(reply, Failed) and self.maybe_applied:
                    await asyncio.sleep(PAUSE_S / 5 * runtime.fraction())
                link = await failover.next()
                message = self._next_attempt()
                reply = await send(link, message, self.deadline_s, may_repeat=self.may_repeat)
            except KvError as error:
                if self.maybe_applied or self.is_named:
                    raise self.unknown(error) from error
                raise
        return reply

    def _classify_failure(self, reply: Reply, error: KvError) -> None:
        """Raise if this failure is final. Otherwise record whether the attempt may have been applied."""
        is_failed = isinstance(reply, Failed)
        is_unknown = not self._lacks_timestamp() and (
            error.outcome != "not applied" if is_failed else reply is not UNSENT
        )
        is_invalid = isinstance(error, InvalidRequest)
        # A node validates a request against its own limits, so another node may have applied it all the same.
        is_final = (
            isinstance(reply, Failed) and reply.is_final and not (is_invalid and (self.maybe_applied or self.is_named))
        )
        if is_final:  # the outcome covers all attempts
            if is_unknown:
                raise self._permanently_unknown(error) from error
            raise error
        self.maybe_applied = self.maybe_applied or is_unknown
        if self.maybe_applied and not self.may_repeat:
            raise self.unknown(error) from error
        if is_invalid and not self.maybe_applied:
            if self.is_named:
                raise self.unknown(error) from error
            raise error

    def _next_attempt(self) -> Mutate | Write | Merge:
        self.message = message = copy_for_retry(self.message, self.cluster, self.deadline_s)
        if isinstance(message, Mutate):
            message.attempt += 1
            if self.series is not None:
                message.first_incomplete = self.series.first_incomplete(message.name)
        elif self._lacks_timestamp():
            self.may_repeat = can_get_timestamp(self.cluster, message.name, message.w)
        return message

    def _lacks_timestamp(self) -> bool:
        """Return whether the latest attempt got no further than requesting a timestamp."""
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
        # A node's no-quorum message says "not applied", which is true only of the attempt that the node rejected.
        cause = "no quorum to check on an earlier attempt" if isinstance(error, QuorumUnreachable) else error
        reason = f"the write may or may not be applied ({cause})"
        unknown = OutcomeUnknown(f"{reason}: {remedy}", self.operation_id, retryable=not is_once)
        if self.operation_id:
            unknown.reason = reason
        return unknown
