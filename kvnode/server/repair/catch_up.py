"""Catching up after an outage: a node that was cut off or frozen is used last until it has what it missed (R113).

The node asks each peer for its *backlog*, the hints that the peer holds for it, until it reports none. If the peer
has dropped hints, the node also waits for anti-entropy with it. Meanwhile it reports itself as degraded, and checks
each key with the other replicas before an eventual operation uses it, as after a restart (R65).

A peer is no longer awaited once its backlog has not shrunk for `reconnect_max_s + heartbeat_s`. That covers a peer that
is dead or too old to answer, and hints that cannot be delivered, such as those of a key that is written all the time.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, Final

from kvnode.config import Limits
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.cluster.timings import freeze_s, reconnection_s
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.repair.anti_entropy.initiator import AntiEntropy
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock

COMPARISON_S_MAX: Final = 600.0
"""How long the node waits for anti-entropy with a peer that has dropped hints."""


class _Awaited:
    """A peer that may still have writes that this node missed."""

    def __init__(self, now_s: float) -> None:
        self.least = inf
        """The smallest number of pending hints for this node that the peer has reported."""
        self.progress_s = now_s
        """The monotonic time at which the peer's number of pending hints last shrank."""
        self.has_dropped = False


class CatchUp:
    """Notices that this node has had an outage, and follows the delivery of the writes that it missed."""

    def __init__(
        self,
        peers: Peers,
        registers: Registers,
        hints: Hints,
        anti_entropy: AntiEntropy,
        clock: Clock,
        limits: Limits,
        on_change: Callable[[bool], None],
    ) -> None:
        """Create the component. `on_change` is told whether the node is catching up whenever that may have changed."""
        self._peers = peers
        self._registers = registers
        self._hints = hints
        self._anti_entropy = anti_entropy
        self._monotonic_s = clock.monotonic_s
        self._on_change = on_change
        self._freeze_s = freeze_s(limits)
        self._reconnection_s = reconnection_s(limits)
        self._awaited: dict[int, _Awaited] = {}
        self._outage = 0
        """The number of this node's latest outage, which distinguishes the peers' reports on it from older ones."""
        self._since_s = 0.0
        self._frozen_after_s = inf
        self._had_quorum = self._is_cut_off = False

    def handlers(self) -> dict[type[m.Message], Callable[[Any, Any], None]]:
        """Return the handlers for backlog queries and reports, by message type."""
        return {m.BacklogQuery: self._on_query, m.BacklogReport: self._on_report}

    def check_for_freeze(self) -> None:
        """Begin to catch up if the process has just been paused. Call this before serving requests."""
        now_s = self._monotonic_s()
        if now_s > self._frozen_after_s:
            self._frozen_after_s = now_s + self._freeze_s
            if not self._is_cut_off:
                self._begin(now_s)

    def tick(self, now_s: float) -> None:
        """Detect the loss and return of the quorum, and query the peers' backlogs. Call it after `Peers.tick`."""
        self.check_for_freeze()
        self._frozen_after_s = now_s + self._freeze_s
        if self._peers.is_cut_off():
            self._is_cut_off = self._had_quorum  # before its first quorum, R65 protects the node
            self._awaited.clear()
            self._registers.await_backlog(0)  # no quorum could confirm a key
            return
        self._had_quorum = True
        if self._is_cut_off:
            self._is_cut_off = False
            self._begin(now_s)
        elif self._awaited:
            for index, awaited in list(self._awaited.items()):
                self._follow(index, awaited, now_s)
            self._publish()

    def _begin(self, now_s: float) -> None:
        self._had_quorum = True
        self._outage += 1
        self._since_s = now_s
        self._awaited = {index: _Awaited(now_s) for index in self._peers.view.others}
        self._registers.await_backlog(0)  # the keys that were confirmed after an earlier outage are in doubt again
        self._publish()
        for index in self._awaited:
            self._ask(index)

    def _follow(self, index: int, awaited: _Awaited, now_s: float) -> None:
        is_reachable = self._peers.responsive >> index & 1
        is_comparing = awaited.has_dropped and not self._anti_entropy.has_compared(index, self._since_s)
        if is_reachable and is_comparing and now_s < self._since_s + COMPARISON_S_MAX:
            awaited.progress_s = now_s
        elif not awaited.least or now_s > awaited.progress_s + self._reconnection_s:
            del self._awaited[index]
        else:
            self._ask(index)

    def _ask(self, index: int) -> None:
        peer = self._peers.nodes[index]
        if peer.link is not None and peer.version >= m.MIN_VERSION_CATCH_UP:
            peer.link.send(m.BacklogQuery(self._outage))

    def _publish(self) -> None:
        self._registers.await_backlog(sum([1 << index for index in self._awaited]))
        self._on_change(bool(self._awaited))

    def _on_query(self, link: Link, query: m.BacklogQuery) -> None:
        """Reply to a `BacklogQuery` on this node's outbound link, so that the reply follows the writes sent there."""
        own = self._peers.nodes[link.index].link
        if own is not None:
            hints, has_dropped = self._hints.backlog(link.index)
            own.send(m.BacklogReport(query.outage, hints, int(has_dropped)))

    def _on_report(self, link: Link, report: m.BacklogReport) -> None:
        awaited = self._awaited.get(link.index)
        if awaited is None or report.outage != self._outage:
            return
        if report.has_dropped and not awaited.has_dropped:
            awaited.has_dropped = True
            self._anti_entropy.catch_up()
        if 0 <= report.hints < awaited.least:
            awaited.least, awaited.progress_s = float(report.hints), self._monotonic_s()
        if not awaited.least and not awaited.has_dropped:
            del self._awaited[link.index]
            self._publish()
