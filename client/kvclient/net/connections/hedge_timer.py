"""Finds the overdue requests of one connection, and gives each the interim result `Late` (R104).

`hedging` decides when a request is overdue, and `ops.requests.retry` sends the hedge.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvclient.net.connections.framing import FLUSH_BYTES
from kvclient.net.connections.hedging import CHECK_S, READ, TRANSACTION, Hedging, Outlier
from kvclient.net.connections.replies import Late
from kvclient.net.connections.request_table import RequestTable
from kvclient.tasks import bare_context


class HedgeTimer:
    """A timer that finds the overdue requests of one connection, so that they can be hedged on another replica.

    It runs every `CHECK_S` seconds while a request that may be hedged is pending.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        requests: RequestTable,
        outlier: Outlier,
        is_avoided: Callable[[], bool],
        is_transferring: Callable[[], bool],
    ) -> None:
        """Create the timer that finds the overdue requests of one connection.

        The callback `is_transferring` returns True while the connection is transferring a large value. That time does
        not count towards making a request overdue.
        """
        self.policy = Hedging()
        """The client's policy for hedged requests, which sets their delay and limits their number.

        The connection pool replaces this object with one that all its connections share.
        """
        self.needs_sample = True
        """True if the latency of the next request should be measured. At most one is measured between two checks."""
        self._loop = loop
        self._requests = requests
        self._outlier = outlier
        self._is_avoided = is_avoided
        self._is_transferring = is_transferring
        self._is_running = False
        self._answered_at_late_batch = -1
        """How many of the connection's requests had been answered when a `GetMany` was last overdue."""

    def count(self) -> None:
        """Count one request, which earns hedging budget and helps to clear the node's record of slowness.

        This method is thread-safe.
        """
        self.policy.requests += 1
        self._outlier.requests += 1

    def watch(self) -> None:
        """Count a newly sent request, and start the timer that looks for overdue requests."""
        self.count()
        if not self._is_running:
            self._is_running = True
            self._loop.call_later(CHECK_S, self.check)

    def note_late_batch(self) -> None:
        """Hedge overdue reads without charging the budget, until the node answers a request (R201).

        The keys of an overdue `GetMany` are read singly. If the node is dead, they need more hedges than the budget
        holds, and they may fill the send buffer, which must not count as a transfer. This applies only while no other
        node is silent too, because several silent nodes suggest overload.
        """
        self._answered_at_late_batch = self._answered()
        self.policy.silent.add(self)

    def _answered(self) -> int:
        return self._requests.count - len(self._requests.pending) - self._requests.expired

    def check(self) -> None:
        """Give each overdue request the interim result `Late`, so that its caller can hedge it on another replica.

        Each hedge uses up part of the client's hedging budget. The budget is not charged if routing avoids this
        connection's node (R105) and has a better one. Such hedges stop by themselves, because new requests go there.
        """
        self._is_running = False
        self.needs_sample = True
        policy = self.policy
        requests = self._requests
        prefers_other_node = policy.has_healthy_node and self._is_avoided()
        if self._answered() != self._answered_at_late_batch:
            policy.silent.discard(self)
        is_transferring = self._is_transferring()
        is_only_silent = len(policy.silent) == 1 and self in policy.silent
        for number, entry in requests.pending.items():
            if not entry.hedge or entry.future.done():
                continue
            self._is_running = True
            is_free = is_only_silent and entry.hedge == READ
            if entry.is_reported or (is_transferring and not is_free):
                continue
            delay_s = policy.delays_s[entry.hedge]
            # A transaction's delay is so long that it could exceed the timeout. Once the wait equals the time that is
            # left, half of the timeout has passed.
            if entry.hedge == TRANSACTION:
                delay_s = min(delay_s, entry.deadline_s - self._loop.time())
            if entry.waited_s < delay_s:
                entry.waited_s += CHECK_S
            elif prefers_other_node or is_free or (self._is_cheap_to_repeat(number, entry.hedge) and policy.spend()):
                future = entry.future
                entry.future = self._loop.create_future()
                entry.is_reported = True
                future.set_result(Late(entry))
        if self._is_running:
            self._loop.call_later(CHECK_S, self.check, context=bare_context())
        else:
            policy.silent.discard(self)

    def _is_cheap_to_repeat(self, number: int, hedge: int) -> bool:
        """Return whether request `number`, of the kind `hedge`, may be hedged although its node seems healthy.

        There, a transaction or a large value is probably slow because of its own size or the load, to which a second
        copy would add (R104). "Large" means the same as for the connection, which allows such a value extra time.
        """
        return hedge != TRANSACTION and self._requests.large.get(number, 0) <= FLUSH_BYTES
