"""Tracks the health of one node, as a client sees it. The table shows how each kind of evidence affects routing.

evidence        source                                      routing
not serving     the node's WELCOME, or a rejection          skips the node
suspected       no reply to a PING (`liveness`)             skips the node
degraded        the node's own report (R101)                tries it last
ejected         others keep answering first (`hedging`)     tries it last
overloaded      the node rejects most requests              unchanged, but rejections are no longer retried
"""

from __future__ import annotations

from typing import Final

from kvclient.net.connections.hedging import READ, WRITE, Latency, Outlier

BURST: Final = 4096
"""Number of overload rejections that the client retries regardless of the rejection rate.

It is large enough to cover a burst in which a node rejects all requests in flight.
"""
OVERLOAD_PERIOD_TICKS: Final = 40


class NodeHealth:
    """The state, latency and overload rejections of one node, as seen over one connection."""

    def __init__(self) -> None:
        self.is_serving = False
        self._has_served = False
        self.is_suspect = False
        """True while the node is silent (see `liveness`)."""
        self.degraded = ""
        """The reason that the node gives for being degraded, or "" if it reports no problem (R101)."""
        self.outlier = Outlier()
        self.read_latency = Latency()
        self.write_latency = Latency()
        self.local_write_latency = Latency()
        self.overloads = 0
        """Number of requests that the node has rejected as overloaded in the current period."""
        self._requests_before_period = 0
        self._ticks = 0

    @property
    def is_usable(self) -> bool:
        """True if the node may be sent requests."""
        return self.is_serving and not self.is_suspect

    @property
    def is_avoided(self) -> bool:
        """True if requests should go to another node if there is one."""
        return bool(self.degraded) or self.outlier.is_ejected or self.is_suspect

    @property
    def is_joining(self) -> bool:
        """True if the node responds, but has not yet served on this connection."""
        return not self._has_served and not self.is_suspect

    def note_serving(self, is_serving: bool) -> None:
        """Record whether the node is serving."""
        self.is_serving = is_serving
        self._has_served = self._has_served or is_serving

    def note_latency(self, hedge: int, latency_s: float) -> None:
        """Record the latency of a request. `hedge` is the kind of the request: READ, WRITE or LOCAL_WRITE."""
        if hedge == READ:
            self.read_latency.note(latency_s)
        elif hedge == WRITE:
            self.write_latency.note(latency_s)
        else:
            self.local_write_latency.note(latency_s)

    def is_overloaded(self, requests: int) -> bool:
        """Return whether the node has recently rejected so many requests as overloaded that retries should stop.

        The threshold is `BURST` plus half of the requests in the current period of `OVERLOAD_PERIOD_TICKS`. `requests`
        is the total number of requests on the connection so far.
        """
        return self.overloads > BURST + (requests - self._requests_before_period) // 2

    def tick(self, requests: int) -> None:
        """Do the periodic update: restart the count of overload rejections when due, and update the slow-node detector.

        `requests` is the total number of requests on the connection so far.
        """
        self._ticks += 1
        if self._ticks % OVERLOAD_PERIOD_TICKS == 0:
            self.overloads = 0
            self._requests_before_period = requests
        self.outlier.tick()
