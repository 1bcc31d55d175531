"""Whom this node cannot reach, said in the log for as long as that lasts.

Decides: when it is said: not while a cluster starts, then ever less often.  Leaves to others: dialling, and what an
attempt came to (`kvnode.net.dialer`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from itertools import islice
from typing import Final

from kvnode.cluster.view import View

FIRST_S: Final = 3.0
"""Nodes that are started together find each other sooner."""
PAUSE_S_MAX: Final = 600.0

_log: Final = logging.getLogger("kvnode")

Unreachable = tuple[str, float, str]
"""Why a node is not linked: where it is dialled, the monotonic time since which it is away, and what the last attempt
came to."""

_NAMED_MAX: Final = 8
"""Of a whole host, or of most nodes of a large cluster, no more are named in one line."""


class UnreachableLog:
    """Tells the log who is missing."""

    def __init__(self, view: View, absence: Callable[[int], Unreachable | None]) -> None:
        """`absence` says why a node is not linked, by its index."""
        self._view, self._absence = view, absence
        self._pause_s = FIRST_S
        self._said_s = 0.0

    def tick(self, now_s: float, *, serves: bool) -> None:
        """Say it if it is time."""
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
