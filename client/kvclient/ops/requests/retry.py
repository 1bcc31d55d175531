"""Retry and failover policy for requests whose first attempt did not succeed (R21-R25).

This module chooses when and where to send an attempt. `read`, `strong_write` and `eventual_write` decide what to send.

- **Next node**: the reachable replica with the fewest failures, in preference order. If no replica is reachable, any
  serving node; if there is none, wait for a connection until the deadline or `fail_fast_after`. The first attempt
  on a node is immediate, and later ones wait 50 to 100 ms.
- **Giving up early**: once every reachable replica has failed `REFUSALS_MAX` times, the last error is raised without
  waiting for the deadline. If all nodes report that there is no quorum, the client trusts them.
- **Overloaded** is retried on the same node, which is the best one for the key, up to `OVERLOADS_MAX` times with
  exponential backoff. This absorbs bursts. It is raised at once if the node recently rejected most requests, because
  retries would add to the load, or if the connection's `SendQueue` is full. The excess writes of a hot key do not back
  off: `strong_write` makes them wait in `HotKeys`, and resends them under new operation ids.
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
from typing import Any, NamedTuple, TypeVar

from kvclient import runtime, tasks
from kvclient.errors import (
    BY_CODE,
    ClockSkew,
    DeadlineExceeded,
    InternalError,
    KvError,
    NotConnected,
    Overloaded,
    QuorumUnreachable,
)
from kvclient.net.connections.connection import NodeConnection
from kvclient.net.connections.replies import EXPIRED, LOST, UNSENT, Late, Reply
from kvclient.ops.requests import connection_checks
from kvclient.ops.requests.call import Call
from kvclient.ops.requests.context import ClientContext
from kvclient.wire.client_messages import (
    Failed,
    Get,
    Merge,
    Write,
)
from kvclient.wire.status import NO_QUORUM

REFUSALS_MAX = 2
OVERLOADS_MAX = 5
DEATHS_MAX = 2
PAUSE_S = 0.1
OVERLOAD_PAUSE_S = 0.01
OVERLOAD_PAUSE_S_MAX = 1.0
_BYTES_PER_PAUSE = 64 * 1024
"""The backoff grows with the size of a write, because a node must receive the whole value to reject it."""

T = TypeVar("T")


async def run[T](call: Call[T], resume: Callable[[Any, Reply], Awaitable[Reply]], reply: Reply | None = None) -> T:
    """Run a call and return its result. `resume` continues it if the `reply` to its first attempt is no answer."""
    try:
        if reply is None:
            sending = call.start()
            reply = UNSENT if sending is None else await sending
        if not call.is_answer(reply):
            await call.context.pool.enter_loop()
            reply = await resume(call, reply)
    except BaseException as error:
        call.abandon(error)
        raise
    return call.finish(reply)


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
        self._overloaded_link: NodeConnection | None = None
        self._last_error: KvError | None = None
        self.overdue: dict[NodeConnection, Late] = {}
        """Maps connections to their overdue attempts, which are still awaited after a retry on another node."""
        self.retry_until_deadline = False
        """If True, retry until the deadline even if the nodes keep rejecting the request."""

    def note(self, link: NodeConnection | None, reply: Reply) -> KvError:
        """Record a failed attempt and return it as an exception."""
        error = self._timeout(link) if link is not None and reply is EXPIRED else make_error(link, reply)
        # A node that is cut off reports all the others as missing, so another node's report says more.
        is_cut_off = link is not None and link.health.degraded == NO_QUORUM
        if not (
            is_cut_off and isinstance(error, QuorumUnreachable) and isinstance(self._last_error, QuorumUnreachable)
        ):
            self._last_error = error
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("a request for %r did not succeed: %r", self._name.replace(b"\0", b"/").decode(), str(error))
        self._overloaded_link = None
        self._was_lost = reply is LOST
        if link is not None:
            if isinstance(error, Overloaded):
                self._overloads += 1
                link.health.overloads += 1
                link.hedges.policy.note_overload()
                self._overloaded_link = link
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
        if isinstance(
            self._last_error, QuorumUnreachable
        ):  # that report may name `link` before this client suspects it
            return DeadlineExceeded(
                f"the request timed out at {link.name}, after an attempt failed with: {self._last_error}"
            )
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
            await context.pool.check_open()
            left_s = self._deadline_s - context.loop.time()
            if left_s <= 0:
                raise context.pool.stalls.explain(self._deadline_error())
            if (overloaded := self._link_to_retry()) is not None:
                await self._back_off(left_s)
                self._overloaded_link = None
                if overloaded.is_usable:
                    return overloaded
                continue
            link, refusals = self._least_refusing()
            if link is None:
                await context.pool.wait_for_node(min(left_s, PAUSE_S) if self.overdue else left_s)
            elif refusals == 0 or paused:
                return link
            elif refusals >= REFUSALS_MAX and not self.retry_until_deadline and self._last_error is not None:
                raise self._last_error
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
        if not (has_time or self.retry_until_deadline) and self._last_error is not None:
            raise self._last_error

    def _link_to_retry(self) -> NodeConnection | None:
        """Return the connection that has just reported overload, if any. Raises that error if a retry is futile."""
        overloaded = self._overloaded_link
        if overloaded is None or self.retry_until_deadline or self._last_error is None:
            return overloaded
        if self._overloads > OVERLOADS_MAX or overloaded.health.is_overloaded(overloaded.requests.count):
            raise self._last_error
        return overloaded

    def _least_refusing(self) -> tuple[NodeConnection | None, int]:
        router = self._context.router
        links = router.owners(router.table.partition(self._name)) or router.others()
        links = [link for link in links if link not in self.overdue or self.overdue[link].reply.done()]
        if not links:
            return None, 0
        link = min(links, key=lambda link: self._refusals.get(link.name, 0))
        return link, self._refusals.get(link.name, 0)

    def _deadline_error(self) -> KvError:
        pool = self._context.pool
        if self._last_error is None or (
            isinstance(self._last_error, NotConnected) and pool.outage.failures and not pool.links
        ):
            return pool.outage.timeout_error()
        if isinstance(self._last_error, NotConnected | DeadlineExceeded):
            return self._last_error
        error = DeadlineExceeded(f"timed out; the last error was: {self._last_error}")
        error.__cause__ = self._last_error
        return error

    # -- hedging

    def hedge(self, link: NodeConnection, late: Late, attempt: Callable[[NodeConnection], Attempt]) -> Attempt:
        """Send a second attempt to another replica, because the attempt on `link` is overdue.

        The callback `attempt` does the sending. Return the new attempt, or the overdue one if no replica is suitable.
        """
        for other in () if late.reply.done() else self._context.router.replicas(self._name):
            if other is link or other in self.overdue or other.name in self._refusals or other.is_avoided:
                continue
            if other.has_waiting:  # the hedge would only join its queue
                continue
            with suppress(Overloaded, NotConnected):  # the client is at a limit or is closing, so nothing was sent
                sent = attempt(other)
                self.overdue[link] = late
                return sent
        late.renew()
        return Attempt(link, late.reply)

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
                if (won := self._find_winner(on_earlier)) is not None:
                    return won
                if latest.done():
                    return latest.result()
                await asyncio.wait([latest, *self._pending_replies()], return_when=asyncio.FIRST_COMPLETED)
        finally:
            discard(latest)

    async def wait_for_earlier(self, on_earlier: Callable[[Reply], bool]) -> Won | None:
        """Wait for the earlier attempts of this request that are still pending on other nodes.

        The callback `on_earlier` decides whether a reply is a success. Return the first successful attempt, or None if
        all fail.
        """
        while (won := self._find_winner(on_earlier)) is None and (pending := self._pending_replies()):
            await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        return won

    async def pause_for_earlier(self) -> None:
        """Give the earlier attempts that are still pending a moment to end."""
        if pending := self._pending_replies():
            await asyncio.wait(pending, timeout=min(PAUSE_S, (self._deadline_s - self._context.loop.time()) / 2))

    def _find_winner(self, on_earlier: Callable[[Reply], bool]) -> Won | None:
        for link, late in list(self.overdue.items()):
            if late.reply.done() and not late.reply.cancelled():
                del self.overdue[link]
                if on_earlier(late.reply.result()):
                    return Won(link, late.reply.result())
        return None

    def _pending_replies(self) -> list[asyncio.Future[Any]]:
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


class Attempt(NamedTuple):
    """A request that has been sent to one node."""

    link: NodeConnection
    reply: Awaitable[Reply]


class Won(NamedTuple):
    """The first successful attempt of a request that was sent to several nodes: its connection and its reply."""

    link: NodeConnection
    reply: Reply


def discard(future: asyncio.Future[Any]) -> None:
    """Stop waiting for a future, without leaving its exception unretrieved."""
    if not future.cancel() and not future.cancelled():
        future.exception()


def left_ms(context: ClientContext, deadline_s: float) -> int:
    """Return the timeout of a request that is sent now, which is at least 1 ms."""
    return max(1, int((deadline_s - context.loop.time()) * 1000))


def with_time_left[Timed: Get | Write | Merge](message: Timed, context: ClientContext, deadline_s: float) -> Timed:
    """Copy a request for a retry and update its timeout. The original may still be in a send queue."""
    message = copy(message)
    message.timeout_ms = left_ms(context, deadline_s)
    return message
