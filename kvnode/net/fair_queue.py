"""Whose requests a node works on in this turn of its event loop, and whose wait.

Decides: that clients take `REQUESTS_A_TURN` of a turn at most, whatever came in; that who must wait gets his share of
each later turn, and is not read meanwhile; that a client whose answers fill its link is served no further until it
reads.  Leaves to others: what a request costs (`coordinator.questions` lets the costly ones take turns of their own),
and what nodes send to each other, which never waits.

The usual frame passes at once: it costs a subtraction and three comparisons.  What is left of a turn is only counted
anew when half of it is spent, be that in one turn or in a hundred.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvnode.net.connection import Link

REQUESTS_A_TURN: Final = 1024
"""Some 10 ms of eventual reads, or 80 ms of strong writes: peers give a node up after seconds."""
BYTES_A_REQUEST: Final = 4096
"""What is read counts, too: to decode so many bytes takes about as long as a small request."""
SHARE_MIN: Final = 32
"""Requests of one client that has waited: fewer would cost more than they are worth."""
WAITING_MAX: Final = 1 << 18
"""Requests that wait for a turn, `_REQUEST_BYTES` of memory each.  Beyond, who lets most of them wait is disconnected.
A link that waits is not read, so each adds what one read of its socket brought."""
_REQUEST_BYTES: Final = 300
_PIECE_BYTES: Final = 16 * 1024
"""Of what waits this much is decoded at a time: it may be 2,000 frames of one request."""
_HALF: Final = REQUESTS_A_TURN // 2

Batch = list[Any]


class _Wait:
    """What a client waits with: requests, then bytes of its stream that were not decoded yet."""

    __slots__ = ("batch", "data")

    def __init__(self) -> None:
        self.batch: Batch = []
        self.data = b""

    @property
    def count(self) -> int:
        """How much that is, in requests."""
        return len(self.batch) + len(self.data) // _REQUEST_BYTES


class Turns:
    """The requests of all clients of one listener."""

    def __init__(self, serve: Callable[[Link, Batch], int], call_soon: Callable[[Callable[[], None]], object]) -> None:
        """`serve` works on requests of a link and returns how many it has taken before the link was full."""
        self.count = 0
        """Requests that wait."""
        self._serve = serve
        self._call_soon = call_soon
        self._left = REQUESTS_A_TURN
        self._is_armed = False
        self._waiting: dict[Link, _Wait] = {}
        """Whose turn is next, first."""
        self._full: dict[Link, _Wait] = {}
        """Those who do not read their answers."""

    def may_read(self, link: Link, data: bytes) -> bool:
        """Return whether what has come over a link may be looked at now; else it is, in later turns."""
        if (self._left <= 0 or link.begins_small(data)) and not link.is_waiting:
            self._put_off(link, [], data)
            return False
        self._spend(len(data) // BYTES_A_REQUEST)
        return True

    def take(self, link: Link, batch: Batch) -> None:
        """Work on a frame of requests, or on as much of it as there is time for."""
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
            self._put_off(link, batch[done:])

    def _take_part(self, link: Link, batch: Batch) -> None:
        left = self._left
        if left > 0 and not link.is_waiting:
            self.take(link, batch[:left])
            self._put_off(link, batch[left:])
        else:
            self._put_off(link, batch)

    def on_room(self, link: Link) -> None:
        """Let a client go on that reads its answers again."""
        wait = self._full.pop(link, None)
        if wait is not None:
            self._waiting[link] = wait
            self._arm()

    def forget(self, link: Link) -> None:
        """Drop what a link that has ended had asked and not got."""
        for queue in (self._waiting, self._full):
            if (wait := queue.pop(link, None)) is not None:
                self.count -= wait.count

    def _spend(self, requests: int) -> None:
        self._left -= requests
        if self._left < _HALF:
            self._arm()

    def _put_off(self, link: Link, batch: Batch, data: bytes = b"") -> None:
        """Let a link wait with requests, or with bytes, behind those that it waits with already."""
        if not link.is_open:
            return
        queue = self._full if link.is_full else self._waiting
        wait = queue.get(link)
        if wait is None:
            wait = queue[link] = _Wait()
        self.count -= wait.count
        wait.batch += batch  # many small frames are as good as one
        wait.data += data
        self.count += wait.count
        if not link.is_waiting:
            link.wait(True)
        if queue is self._waiting:
            self._arm()
        if self.count > WAITING_MAX:
            self._send_away()

    def _send_away(self) -> None:
        waiting = self._waiting | self._full
        largest = max(waiting, key=lambda link: waiting[link].count)
        self.forget(largest)
        largest.abort("overloaded", f"{WAITING_MAX} requests of clients wait for their turn already")

    def _arm(self) -> None:
        if not self._is_armed:
            self._is_armed = True
            self._call_soon(self._next)

    def _next(self) -> None:
        """Begin a turn: those who wait come first, each with a share."""
        self._left = REQUESTS_A_TURN
        self._is_armed = False
        share = max(SHARE_MIN, REQUESTS_A_TURN // max(1, len(self._waiting)))
        for link in list(self._waiting):
            if self._left <= 0:
                break
            if link in self._waiting:
                link.guard(partial(self._go_on, link, min(share, self._left)))
        if self._waiting:
            self._arm()

    def _go_on(self, link: Link, share: int) -> None:
        """Work on up to `share` requests of a link that has waited; what is left of them waits behind the others."""
        wait = self._waiting.pop(link)
        self.count -= wait.count
        link.wait(False)
        if wait.batch:
            self.take(link, wait.batch[:share])
            rest, data = wait.batch[share:], wait.data
        else:
            self._spend(SHARE_MIN)
            link.receive(wait.data[:_PIECE_BYTES])
            rest, data = [], wait.data[_PIECE_BYTES:]
        if rest or data:
            self._put_off(link, rest, data)
