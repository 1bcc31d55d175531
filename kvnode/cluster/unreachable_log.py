"""Log a warning about unreachable nodes, repeated at doubling intervals for as long as they stay unreachable.

Nothing is logged during the first seconds, so that a normal cluster start is quiet. `kvnode.net.dialer` makes the
connection attempts and supplies their errors.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from itertools import islice
from typing import Final

from kvnode.cluster.view import View

FIRST_S: Final = 3.0
"""Delay before the first warning. Nodes that are started together connect sooner than this."""
PAUSE_S_MAX: Final = 600.0

_log: Final = logging.getLogger("kvnode")

Unreachable = tuple[str, float, str]
"""Details of an unreachable node: its address, the monotonic time since which it has been unreachable, and the error of
the last connection attempt.
"""

_NAMED_MAX: Final = 8
"""Maximum number of nodes named in one log line; a whole host or most of a large cluster may be down."""


class UnreachableLog:
    """Logs which nodes this node cannot connect to."""

    def __init__(self, view: View, absence: Callable[[int], Unreachable | None]) -> None:
        """Create the log. `get_unreachable` takes a node index and returns the details, or None if the node is
        connected.
        """
        self._view, self._absence = view, absence
        self._pause_s = FIRST_S
        self._said_s = 0.0

    def tick(self, now_s: float, *, serves: bool) -> None:
        """Log the unreachable nodes if the next warning is due. `serves` is whether this node is serving
        clients yet.
        """
        away = {
            self._view.names[index]: absence
            for index in self._view.others
            if (absence := self._absence(index)) is not None
        }
        if not away:
            self._pause_s = FIRST_S
            return
        if now_s - max(self._said_s, min(since_s for _, since_s, _ in away.values())) < self._pause_s:
            return
        self._said_s, self._pause_s = now_s, min(2 * self._pause_s, PAUSE_S_MAX)
        who = "; ".join(
            f"{name} at {address} for {now_s - since_s:.0f} s ({complaint or 'no answer yet'})"
            for name, (address, since_s, complaint) in islice(away.items(), _NAMED_MAX)
        ) + (f"; and {len(away) - _NAMED_MAX} more" if len(away) > _NAMED_MAX else "")
        _log.warning("%s: %s", "cannot reach" if serves else "this node does not serve yet; it waits for", who)
