"""Decide whether a serving node is *ready*: whether the cluster can rely on it if another node stops (R152).

In a rolling restart, an orchestrator stops the next node once all are ready. A node is therefore not ready while some
running node cannot count on its vote, or while it may lack writes. Readiness never requires a node that is down, or
another node's readiness, because either would block every restart.

A peer counts as connected once it has sent `GenerationUpdate`, which is its first message on every connection that it
uses. A node with no connection to this one may still be running. To find out, this node sends `Progress` to its other
peers, which reply with the running nodes. `CatchUp` is told of these too, because their writes cannot arrive (R226).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, Final, NamedTuple

from kvclient.wire.status import CATCHING_UP, DEGRADED_CAUSES, DISK_FULL, NO_QUORUM
from kvnode.config import Limits
from kvnode.core.health import SLOT_S
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import NEXT_REPLY, Rpc, RpcTable, Steps
from kvnode.server.cluster.timings import REPORT_S, reconnection_s
from kvnode.server.net.dialer import Dialer
from kvnode.server.repair.catch_up import CatchUp
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_ASKED_MAX: Final = 8
"""Maximum number of peers that are asked which nodes are running, so that the cost does not grow with the cluster."""


class _Survey(NamedTuple):
    """The peers' reports on which nodes are running, from which readiness is decided. Sets of nodes are bitmasks."""

    absent: int = 0
    """Bitmask of the nodes that had no connection with this node when it asked its peers which nodes are running."""
    running: int = 0
    """Bitmask of the running nodes. A node is running if some peer reports that it is reachable and has a quorum."""
    are_most_full: bool = False
    """Whether most of the surveyed nodes have a full disk.

    The surveyed nodes are this node and the peers that replied. This node is always counted as full, because the result
    matters only while its own disk is full.
    """


class Readiness:
    """Decides whether this node is ready, which means that every running peer can count on its vote.

    It also explains why the node is not ready.
    """

    def __init__(
        self,
        rpcs: RpcTable,
        dialer: Dialer,
        engine: Engine,
        clock: Clock,
        limits: Limits,
        catch_up: CatchUp,
        progress: Callable[[], dict[str, Any]],
    ) -> None:
        """Create the readiness check. The callback `progress` returns this node's progress in a membership change."""
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._dialer = dialer
        self._engine = engine
        self._clock = clock
        self._catch_up = catch_up
        self._progress = progress
        self._survey_interval_s = limits.heartbeat_s
        self._grace_s = reconnection_s(limits)
        self._inbound: set[Link] = set()
        self._survey = _Survey()
        self._next_check_s = self._next_survey_s = 0.0
        self._usable_s = -inf
        """The latest monotonic time at which every running node could count on this node's vote."""

    def handlers(self) -> dict[type[m.Message], Callable[[Any, Any], None]]:
        """Return a dictionary that maps the message type `Progress` to its handler."""
        return {m.Progress: self._on_progress}

    def on_linked(self, link: Link) -> None:
        """Record that a peer sends its requests to this node over `link`."""
        self._inbound.add(link)

    @property
    def linked_names(self) -> list[str]:
        """The names of the peers that have an open connection on which they send requests to this node."""
        return self._names(self._linked())

    def tick(self, now_s: float, *, is_serving: bool) -> None:
        """Record whether all running peers can count on this node's vote.

        If some node has no connection or the local disk is full, also survey the peers. Each reports which nodes are
        running and whether its own disk is full.
        """
        if now_s < self._next_check_s:
            return
        self._next_check_s = now_s + SLOT_S
        self._inbound = {link for link in self._inbound if link.is_open}
        self._catch_up.on_unlinked(self._unlinked() if is_serving else 0, now_s)
        if not is_serving:
            return
        if not self._why_unusable():
            self._usable_s = now_s
        absent = self._absent()
        if not absent and self._engine.writable:
            self._survey = _Survey()
        elif now_s >= self._next_survey_s and self._linked() & self._peers.responsive:
            self._next_survey_s = inf
            rpc = self._rpcs.begin()
            rpc.run(self._ask_peers(rpc, absent))

    # -- the verdict

    def why_not(self) -> str:
        """Return why this node is not ready, or "" if it is ready. Call this only while the node is serving."""
        if short := self._peers.without_quorum():
            return f"{short} of this node's partitions have no quorum"
        if unheard := self._peers.health.unheard:  # this says more than that the node is catching up
            return self._describe_unlinked(unheard)
        cause = self._peers.health.degraded
        # `_why_unusable` decides about a full disk.
        if cause and cause != DISK_FULL and not (cause == CATCHING_UP and self._are_most_behind()):
            return f"this node is degraded: {DEGRADED_CAUSES[self._peers.health.reported_cause]}"
        if self._awaits_data():
            return f"this node is receiving data for ring {self._view.membership.number}; see `kvnode ring`"
        now_s = self._clock.monotonic_s()
        reason = self._why_unusable()
        if not reason:
            self._usable_s = now_s
        # Links open and close one at a time whenever another node starts or stops, which says nothing about this one.
        if reason and now_s > self._usable_s + self._grace_s:
            return reason
        if self._catch_up.is_returning() and not self._are_most_behind():
            return "this node has restarted, and may still lack writes that it has missed"
        return ""

    def _are_most_behind(self) -> bool:
        """Return whether most nodes, counting this one, are behind. Load balancers then need all of them."""
        rows = self._peers.health_table.rows
        others = self._view.others
        peers_behind = sum(rows[index].degraded in (CATCHING_UP, DISK_FULL) for index in others)
        return 2 * (1 + peers_behind) > 1 + len(others)

    def _awaits_data(self) -> bool:
        """Return whether this node must report itself as not ready while a membership change copies data to it.

        A joining node is not ready during the change. If existing members take over a dead node's data, only the first
        of those members is not ready. One unready node is enough to make an orchestrator wait, and the others stay
        available to load balancers.
        """
        view = self._view
        epoch = self._view.membership
        if not epoch.is_joint:
            return False
        name = view.names[view.local]
        members = {node.id for node in epoch.ring.nodes if node.node_id not in epoch.dead}
        if name not in members:
            return True
        if len(members) == len(epoch.ring.nodes):
            return False
        receivers = 0
        for voters in view.voters:
            receivers |= voters.joining_only
        names = self._names(receivers)
        return members.issuperset(names) and names[:1] == [name]

    def _why_unusable(self) -> str:
        """Return why some running node cannot count on this node's vote, or ""."""
        view = self._view
        linked = self._linked()
        absent = self._absent()
        if unlinked := self._unlinked():
            return self._describe_unlinked(unlinked)
        mutual = self._peers.responsive & (linked | view.local_bit)
        if any(each.members & view.local_bit and not each.can_complete_round(mutual) for each in view.voters):
            return self._describe_unlinked(self._others() & ~mutual)
        if unknown := absent & (self._untried() | ~self._survey.absent):
            return f"this node does not know yet whether {' or '.join(self._names(unknown))} is running"
        if not view.is_active:
            return f"this node is preparing for ring {view.membership.number}"
        if not self._engine.writable and view.others and not self._survey.are_most_full:
            return "the disk of this node is full, so it accepts no writes"
        return ""

    def _describe_unlinked(self, nodes: int) -> str:
        return (
            f"{' and '.join(self._names(nodes))} cannot connect to this node; check that its host name resolves to its"
            " present address, and that its port is open"
        )

    # -- sets of nodes

    def _others(self) -> int:
        return sum(1 << index for index in self._view.others)

    def _linked(self) -> int:
        """Return the bitmask of the peers that have an open connection on which they send requests to this node."""
        return sum({1 << link.index for link in self._inbound if link.is_open})

    def _unlinked(self) -> int:
        """Return the bitmask of the peers that are running, but cannot send requests to this node."""
        seen_only_by_others = self._absent() & self._survey.running
        return (self._running() | seen_only_by_others) & ~self._linked()

    def _absent(self) -> int:
        """Return the bitmask of the peers that have no working link with this node in either direction."""
        return self._others() & ~self._peers.responsive & ~self._linked()

    def _running(self) -> int:
        """Return the bitmask of the peers that are responsive and do not report a lost quorum."""
        responsive = self._peers.responsive
        rows = self._peers.health_table.rows
        return sum(1 << at for at in self._view.others if responsive >> at & 1 and rows[at].degraded != NO_QUORUM)

    def _untried(self) -> int:
        """Return the bitmask of the peers that this node is still dialling for the first time."""
        outages = {index: self._dialer.outage(index) for index in self._view.others}
        return sum(1 << index for index, outage in outages.items() if outage is not None and not outage.last_error)

    def _names(self, nodes: int) -> list[str]:
        return sorted(name for index, name in enumerate(self._view.names) if nodes >> index & 1)

    # -- reports

    def _on_progress(self, link: Link, progress: m.Progress) -> None:
        own = {"running": self._names(self._running()), "is_full": not self._engine.writable}
        link.send(m.ProgressReply(progress.number, {**self._progress(), **own}))

    def _ask_peers(self, rpc: Rpc, absent: int) -> Steps:
        view = self._view
        responsive = self._peers.responsive
        following = sorted(view.others, key=lambda index: index < view.local)  # each node starts with its successors
        asked = tuple(index for index in following if responsive >> index & 1)[:_ASKED_MAX]
        running = 0
        fullness = [True]
        try:
            rpc.send(asked, self._clock.monotonic_s() + REPORT_S, lambda number, epoch: m.Progress(number))
            for _ in asked:
                _, reply = yield NEXT_REPLY
                if isinstance(reply, m.ProgressReply) and isinstance(names := reply.stats.get("running"), list):
                    running |= sum(1 << index for index in view.others if view.names[index] in names)
                    fullness.append(reply.stats.get("is_full") is True)
            are_most_full = len(fullness) > 1 and 2 * sum(fullness) > len(fullness)
            self._survey = _Survey(absent, running, are_most_full)
        finally:
            self._next_survey_s = self._clock.monotonic_s() + self._survey_interval_s
