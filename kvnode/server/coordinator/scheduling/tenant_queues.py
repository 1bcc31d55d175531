"""Fair queueing (Nagle, RFC 970): one queue of requests for each tenant, served round-robin (R135).

A tenant is a user, or a connection without one. Each tenant's requests keep their arrival order. The queues have no
limit of their own, because `admission` limits the number of requests in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import cast

from kvclient.wire import codes
from kvnode.server.cluster.peers import ClientLink, Link
from kvnode.server.coordinator.request import ForwardLink, Request


class _Queue[T]:
    """One tenant's requests in arrival order."""

    def __init__(self, tenant: object) -> None:
        self.tenant = tenant
        self.waiting: deque[tuple[Request, T]] = deque()


class TenantQueues[T]:
    """A round-robin queue of requests, with one FIFO queue per tenant (a user, or a connection without one).

    Each request is stored with a value of type `T`, which the caller needs to start it.
    """

    def __init__(self) -> None:
        self.count = 0
        """Number of waiting requests of all tenants."""
        self._queues: dict[object, _Queue[T]] = {}
        """The queues by tenant. None of them is empty."""
        self._turns: deque[_Queue[T]] = deque()
        """The non-empty queues of all tenants, in the round-robin order in which they will be served."""
        self._longest: _Queue[T] = _Queue(None)
        """The longest queue, approximately.

        It is updated only when a request arrives, which avoids searching all queues.
        """

    def add(self, request: Request, start: T) -> None:
        """Append a request to the queue of its tenant."""
        tenant = tenant_of(request.link)
        queue = self._queues.get(tenant)
        if queue is None:
            queue = self._queues[tenant] = _Queue(tenant)
            self._turns.append(queue)
        queue.waiting.append((request, start))
        self.count += 1
        if queue is not self._longest and len(queue.waiting) > len(self._longest.waiting):
            self._longest = queue

    def take(self) -> tuple[Request, T] | None:
        """Remove and return the first request of the next tenant, or None if no request is left.

        The requests of disconnected clients fail when their turn comes, and are skipped.
        """
        while self.count:
            queue = self._turns.popleft()
            request, start = queue.waiting.popleft()
            self.count -= 1
            if queue.waiting:
                self._turns.append(queue)
            else:
                del self._queues[queue.tenant]
            if request.link.is_open:
                return request, start
            request.fail(codes.NOT_CONNECTED, "the client has disconnected")
        return None

    def reject(self, matches: Callable[[T], bool], text: str) -> None:
        """Reject the requests whose values match, as overloaded. The others keep their turns."""
        removed: list[Request] = []
        for queue in self._turns:
            if found := [request for request, start in queue.waiting if matches(start)]:
                removed += found
                queue.waiting = deque([each for each in queue.waiting if not matches(each[1])])
                if not queue.waiting:
                    del self._queues[queue.tenant]
        self._turns = deque([queue for queue in self._turns if queue.waiting])
        self.count -= len(removed)
        for request in removed:
            request.fail(codes.OVERLOADED, text)

    def starts_ahead(self, link: Link) -> int:
        """Return an upper bound on how many queued requests would start before a new request on `link`.

        The queues are served round-robin. If the new request would be at position n of its queue, at most n requests
        from each queue start before it.
        """
        queue = self._queues.get(tenant_of(link))
        turns = 1 if queue is None else len(queue.waiting) + 1
        return min(self.count, turns * len(self._queues))

    def displace(self, link: Link, text: str) -> bool:
        """Reject the newest request of the longest queue as overloaded, to make room for a new request on `link`.

        Return False if the removal would be unfair to the tenant with the longest queue. It is unfair if that queue
        would end up shorter than the queue that the new request joins. It is also unfair if that queue would end up
        shorter than the number of requests in flight on `link`, including scans and started requests. Both comparisons
        count the new request.
        """
        own = self._queues.get(tenant_of(link))
        queued = 0 if own is None else len(own.waiting)
        if own is not None and queued > len(self._longest.waiting):
            self._longest = own
        longest = self._longest.waiting
        if len(longest) <= max(queued + 1, link.requests):
            return False
        self.count -= 1
        request, _ = longest.pop()
        request.fail(codes.OVERLOADED, text)
        return True

    def waited_s(self, now_s: float) -> float:
        """Return an estimate of the longest time that any queued request has waited so far.

        Only two requests are examined: the first of the queue that is served next, and the first of the longest queue.
        """
        if not self.count:
            return 0.0
        first = self._turns[0].waiting
        return now_s - min(first[0][0].started_s, (self._longest.waiting or first)[0][0].started_s)


def tenant_of(link: Link) -> object:
    """Return the key under which a request on `link` is queued: its user's name, or else its connection.

    A forwarded request does not name its user, so its connection is the one from the forwarding node.
    """
    if isinstance(link, ForwardLink):
        return link.peer
    user = cast(ClientLink, link).user
    return link if user is None else user.name
