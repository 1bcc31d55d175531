"""The counters of one connection, which the request path increments and `kvnode.server.top` collects."""

from __future__ import annotations

from typing import Any


class Meter:
    """What a connection has carried since it was last collected."""

    __slots__ = ("calls", "received_bytes", "record", "sent_bytes", "slow_s")

    def __init__(self) -> None:
        self.calls = 0
        self.received_bytes = 0
        self.sent_bytes = 0
        self.record: Any = None
        """The collector's record of the calls, or None if the connection has made none since it was collected."""
        self.slow_s = 0.0
        """While there is a record, the duration above which a call is among the connection's slowest."""
