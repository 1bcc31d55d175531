"""Limit the total memory that client links use for unsent replies and incomplete frames.

When the total exceeds `clients_bytes_max`, the client that uses the most is disconnected. Links between nodes have
their own limits and are not counted. A client that is the only consumer stays connected, so that a value as large as
the limit can be read. `connection` limits each single link.

A link is measured whenever it buffers a large reply or frame, and once per second. Many links that each buffer less
than `BATCH_BYTES` can therefore exceed the limit until the next measurement.
"""

from __future__ import annotations

from kvclient.wire import codes
from kvnode.server.net.connection import SocketLink


class BufferBudget:
    """Tracks the buffered bytes of all client links against a shared limit."""

    def __init__(self, bytes_max: int) -> None:
        self.total_bytes = 0
        self._bytes_max = bytes_max
        self._links: dict[SocketLink, int] = {}

    def update(self, link: SocketLink) -> None:
        """Record a link's buffered bytes, then disconnect the largest consumers while the total exceeds the limit."""
        self._measure(link)
        if self.total_bytes > self._bytes_max:
            for other in list(self._links):  # their clients may have read the replies since
                self._measure(other)
        while self.total_bytes > self._bytes_max and len(self._links) > 1:
            largest = max(self._links, key=self._links.__getitem__)
            self.total_bytes -= self._links.pop(largest)
            largest.abort(codes.OVERLOADED, f"client buffers on this node exceed clients_bytes_max = {self._bytes_max}")

    def update_all(self, links: list[SocketLink]) -> None:
        """Call `update` for `links`, and for every link that had bytes buffered when it was last measured."""
        for link in (*self._links, *links):
            self.update(link)

    def _measure(self, link: SocketLink) -> None:
        buffered_bytes = link.held_bytes if link.is_open else 0
        self.total_bytes += buffered_bytes - self._links.pop(link, 0)
        if buffered_bytes:
            self._links[link] = buffered_bytes
