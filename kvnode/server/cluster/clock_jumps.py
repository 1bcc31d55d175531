"""Finds out within a round trip whether one clock's jump of more than a minute is a jump of most clocks (R260).

Heartbeats would show that only after a second, in which the node would acknowledge TTLs that the step then cuts short.
A node whose clock has jumped therefore measures all its peers, and asks each to measure it. Until the replies are
there, the clock is *in doubt*, and writes with a TTL wait.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvnode.server import messages as m
from kvnode.server.cluster.cluster_time import ClusterClock
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.net.dialer import Dialer


class ClockJumps:
    """Announces this node's jumps, and measures the peers' clocks after any jump."""

    def __init__(self, clock: ClusterClock, peers: Peers, dialer: Dialer) -> None:
        self._clock = clock
        self._peers = peers
        self._dialer = dialer

    def handlers(self) -> dict[type[m.Message], Callable[[Any, Any], None]]:
        """Return the handler for the peers' announcements."""
        return {m.ClockJumped: self._on_jumped}

    def tick(self) -> None:
        """Act on a jump of this node's clock, or end the doubt. Call this right after `ClusterClock.on_offsets`."""
        view = self._peers.view
        if self._clock.take_jump():
            for index in view.others:
                self._dialer.measure_clock(index)
            for link in self._dialer.links:
                if link is not None:
                    link.send(m.ClockJumped())
        elif self._clock.is_in_doubt() and not any(self._is_awaited(index) for index in view.others):
            self._clock.end_doubt()

    def _is_awaited(self, index: int) -> bool:
        return self._peers.responsive >> index & 1 != 0 and self._dialer.awaits_clock(index)

    def _on_jumped(self, link: Link, message: m.ClockJumped) -> None:
        self._clock.begin_doubt()
        self._dialer.measure_clock(link.index)
