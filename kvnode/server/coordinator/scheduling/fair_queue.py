"""Fair queueing of client requests across event-loop iterations.

At most `REQUESTS_PER_ITERATION` client requests are handled per iteration. Clients with excess requests wait, and get
an equal share of each later iteration; their sockets are not read meanwhile. A client whose link is full of unread
replies is not served until it reads them. Traffic between nodes never waits.

In the common case, a frame of requests is within the limit, and the check costs one subtraction and three comparisons.
To save work, the count of handled requests is not reset in every iteration, but only once it has reached half of the
limit.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvclient.wire import codes
from kvnode.server.net.connection import SocketLink

REQUESTS_PER_ITERATION: Final = 1024
"""Maximum number of client requests handled per event-loop iteration.

This many eventual reads take about 10 ms, and this many strong writes about 80 ms. Both are far shorter than the
several seconds after which other nodes consider a silent node failed.
"""
BYTES_PER_REQUEST: Final = 4096
"""Decoding this many bytes takes about as long as a small request, and is charged as one."""
SHARE_MIN: Final = 32
"""Minimum number of requests served at a time from a waiting client; smaller shares are not worth their overhead."""
WAITING_MAX: Final = 1 << 18
"""Maximum number of queued requests, at about `_REQUEST_BYTES` of memory each.

Beyond it, the client with the most queued requests is disconnected. The node stops reading a client's socket while it
has queued requests, so each client queues at most the data of one socket read.
"""
_REQUEST_BYTES: Final = 300
_PIECE_BYTES: Final = 16 * 1024
"""Number of queued input bytes that are decoded at a time. That is enough for 2,000 frames of one request each."""
_HALF: Final = REQUESTS_PER_ITERATION // 2

Batch = list[Any]


class _Unserved:
    """One client's queued work: decoded requests, followed by bytes that are not decoded yet."""

    __slots__ = ("batch", "data")

    def __init__(self) -> None:
        self.batch: Batch = []
        self.data = b""

    @property
    def count(self) -> int:
        """The estimated number of queued requests."""
        return len(self.batch) + len(self.data) // _REQUEST_BYTES


class FairQueue:
    """Schedules the requests of all clients of one listener round-robin."""

    def __init__(
        self, serve: Callable[[SocketLink, Batch], int], call_soon: Callable[[Callable[[], None]], object]
    ) -> None:
        """Create an empty queue.

        The callback `serve` handles a batch of one client's requests, and returns how many it handled. It stops early
        if the client's link is full of unsent replies.
        """
        self.count = 0
        """Number of queued requests of all clients."""
        self._serve = serve
        self._call_soon = call_soon
        self._left = REQUESTS_PER_ITERATION
        self._is_armed = False
        self._waiting: dict[SocketLink, _Unserved] = {}
        """Clients with queued work, in the order in which they will be served."""
        self._full: dict[SocketLink, _Unserved] = {}
        """Clients that are blocked until they read their replies."""

    def may_read(self, link: SocketLink, data: bytes) -> bool:
        """Return whether `data` may be decoded now. If not, queue it for later iterations."""
        if (self._left <= 0 or link.begins_small(data)) and not link.is_waiting:
            self._enqueue(link, [], data)
            return False
        self._spend(len(data) // BYTES_PER_REQUEST)
        return True

    def take(self, link: SocketLink, batch: Batch) -> None:
        """Serve a frame's requests up to the limit for this event-loop iteration, and queue the rest."""
        count = len(batch)
        left = self._left - count
        if left < 0 or link.is_waiting:
            self._take_part(link, batch)
            return
        self._left = left
        if left < _HALF and not self._is_armed:
            self._arm()
        done = self._serve(link, batch)
        if done < count:
            self._enqueue(link, batch[done:])

    def _take_part(self, link: SocketLink, batch: Batch) -> None:
        left = self._left
        if left > 0 and not link.is_waiting:
            self.take(link, batch[:left])
            self._enqueue(link, batch[left:])
        else:
            self._enqueue(link, batch)

    def on_writable(self, link: SocketLink) -> None:
        """Unblock a client whose link is writable again."""
        unserved = self._full.pop(link, None)
        if unserved is not None:
            self._waiting[link] = unserved
            self._arm()

    def forget(self, link: SocketLink) -> None:
        """Drop the queued requests of a link that has ended."""
        for queue in (self._waiting, self._full):
            if (unserved := queue.pop(link, None)) is not None:
                self.count -= unserved.count

    def _spend(self, requests: int) -> None:
        self._left -= requests
        if self._left < _HALF:
            self._arm()

    def _enqueue(self, link: SocketLink, batch: Batch, data: bytes = b"") -> None:
        """Append requests or undecoded bytes to a link's queue."""
        if not link.is_open:
            return
        queue = self._full if link.is_full else self._waiting
        unserved = queue.get(link)
        if unserved is None:
            unserved = queue[link] = _Unserved()
        self.count -= unserved.count
        unserved.batch += batch  # frame boundaries do not matter here
        unserved.data += data
        self.count += unserved.count
        if not link.is_waiting:
            link.wait(True)
        if queue is self._waiting:
            self._arm()
        if self.count > WAITING_MAX:
            self._drop_largest()

    def _drop_largest(self) -> None:
        waiting = self._waiting | self._full
        largest = max(waiting, key=lambda link: waiting[link].count)
        self.forget(largest)
        largest.abort(codes.OVERLOADED, f"more than {WAITING_MAX} client requests are queued on this node")

    def _arm(self) -> None:
        if not self._is_armed:
            self._is_armed = True
            self._call_soon(self._next)

    def _next(self) -> None:
        """Reset the request limit for this event-loop iteration, and divide it equally among the waiting clients."""
        self._left = REQUESTS_PER_ITERATION
        self._is_armed = False
        share = max(SHARE_MIN, REQUESTS_PER_ITERATION // max(1, len(self._waiting)))
        for link in list(self._waiting):
            if self._left <= 0:
                break
            if link in self._waiting:
                link.guard(partial(self._resume, link, min(share, self._left)))
        if self._waiting:
            self._arm()

    def _resume(self, link: SocketLink, share: int) -> None:
        """Serve up to `share` requests of a waiting link, and move any remainder to the back of the queue."""
        unserved = self._waiting.pop(link)
        self.count -= unserved.count
        link.wait(False)
        if unserved.batch:
            self.take(link, unserved.batch[:share])
            rest = unserved.batch[share:]
            data = unserved.data
        else:
            self._spend(SHARE_MIN)
            link.receive(unserved.data[:_PIECE_BYTES])
            rest = []
            data = unserved.data[_PIECE_BYTES:]
        if rest or data:
            self._enqueue(link, rest, data)
