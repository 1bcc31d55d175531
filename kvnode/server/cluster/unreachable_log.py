"""Log a warning about unreachable nodes, repeated at doubling intervals for as long as they stay unreachable.

Nothing is logged during the first seconds, so that a normal cluster start is quiet. `kvnode.server.net.dialer` makes
the connection attempts and supplies their errors.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from itertools import islice
from typing import Final

from kvnode.server.cluster.view import View

FIRST_S: Final = 3.0
"""Delay before the first warning about unreachable nodes.

Nodes that are started together connect sooner than this, so a normal start logs no warning.
"""
PAUSE_S_MAX: Final = 600.0
_LEAVING: Final = (
    "this node is leaving, and waits to hand over its hints, but cannot reach: %s; start any node that is down, or"
    " remove a lost one with `kvnode leave --dead`"
)

_log: Final = logging.getLogger("kvnode")

Unreachable = tuple[str, float, str]
"""A tuple that describes an unreachable node.

It holds the node's address, the monotonic time at which it became unreachable, and the last connection error.
"""

_NAMED_MAX: Final = 8
"""Maximum number of nodes named in one log line; a whole host or most of a large cluster may be down."""


class UnreachableLog:
    """Logs which nodes this node cannot connect to."""

    def __init__(self, view: View, get_unreachable: Callable[[int], Unreachable | None]) -> None:
        """Create the log.

        `get_unreachable` takes a node index and returns the details, or None if the node is connected.
        """
        self._view = view
        self._get_unreachable = get_unreachable
        self._pause_s = FIRST_S
        self._logged_s = 0.0

    def tick(self, now_s: float, *, serves: bool, waits_to_leave: bool = False) -> None:
        """Log the unreachable nodes if the next warning is due.

        `serves` is whether this node is serving clients yet. `waits_to_leave` is whether it has left the ring, but
        still has hints to deliver (R43).
        """
        unreachable = {
            self._view.names[index]: info
            for index in self._view.others
            if (info := self._get_unreachable(index)) is not None
        }
        if not unreachable:
            self._pause_s = FIRST_S
            return
        first_lost_s = min([since_s for _, since_s, _ in unreachable.values()])
        if now_s - max(self._logged_s, first_lost_s) < self._pause_s:
            return
        self._logged_s = now_s
        self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)
        details = "; ".join(
            f"{name} at {address} for {now_s - since_s:.0f} s ({error or 'no reply yet'})"
            for name, (address, since_s, error) in islice(unreachable.items(), _NAMED_MAX)
        )
        if len(unreachable) > _NAMED_MAX:
            details += f"; and {len(unreachable) - _NAMED_MAX} more"
        subject = "cannot reach" if serves else "not serving yet, waiting for"
        _log.warning(_LEAVING if waits_to_leave else f"{subject}: %s", details)
