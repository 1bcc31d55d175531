"""The state of the other nodes: their links, failure-detector status, load and clock offsets.

This module keeps the `HealthTable` current (R102), reports the local load, and ensures that a pause of the local
process does not make other nodes look suspect. `kvnode.server.net` dials and sends heartbeats, and `health_monitor`
probes for slow nodes.

The local replica is reached through `LoopbackLink`, which has the interface of a network link, so that one code path
serves all replicas. It delivers synchronously. `send` therefore addresses it last: its reply may arrive before `send`
returns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

from kvclient.wire.status import LinkStatus, LoadStatus, NodeStatus
from kvnode.config import Limits
from kvnode.core.acl import User
from kvnode.core.failure_detector import FailureDetector
from kvnode.core.health import NodeHealth
from kvnode.core.health_table import HealthTable
from kvnode.core.load import Load, busy_nodes
from kvnode.server.cluster.generation import DirectoryGeneration
from kvnode.server.cluster.timings import TICK_S
from kvnode.server.cluster.view import View
from kvnode.server.messages import Chunk, ChunkAck, Message
from kvnode.server.metrics import Statistics

_SMOOTHING: Final = 0.05
"""Weight of one tick in the moving average of event-loop lag. At 20 ticks a second, the average covers
about a second.
"""
_LATE_S_MAX: Final = 1.0
"""Cap on one sample of event-loop lag. A longer delay means that the process was paused, not that it was loaded."""
_COUNT_MAX: Final = 1 << 40
_REFUSING_S: Final = 1.0
"""How long a node is assumed to miss messages after it has rejected a message."""


class Link(Protocol):
    """The interface through which a node sends messages on a connection."""

    index: int
    """Index of the node at the other end, or -1 for a client."""
    requests: int
    """Number of requests in flight on this link. The coordinator maintains it."""

    @property
    def is_open(self) -> bool:
        """False once the connection has closed and replies can no longer be delivered."""

    def send(self, message: Message) -> bool:
        """Queue a message. Return False, and send nothing, if the link is closed or its outbox is full."""

    def send_short(self, message: Message) -> bool:
        """Queue a short substitute for a message that did not fit into the outbox.

        Return False if the link is closed.
        """


class ClientLink(Link, Protocol):
    """A client's connection."""

    user: User | None
    """The authenticated user, or None if authentication is off and everything is allowed."""

    @property
    def address(self) -> str:
        """The client's network address."""


class LoopbackLink:
    """An in-process link from a node to its own replica."""

    def __init__(self, index: int, handlers: Mapping[type[Message], Callable[[Any, Any], None]]) -> None:
        self.index = index
        self.requests = 0
        self.is_open = True
        self._handlers = handlers

    def send(self, message: Message) -> bool:
        """Call the message's handler synchronously."""
        self._handlers[type(message)](self, message)
        return True

    def send_short(self, message: Message) -> bool:
        """Call the message's handler synchronously."""
        return self.send(message)


class Measures(Protocol):
    """Measurements of the links to other nodes, by node index.

    Each method returns None before the first measurement.
    """

    def offset_ms(self, index: int) -> tuple[int, int] | None:
        """Return a tuple of the last measured clock offset of node `index` and the error of that measurement.

        The offset is how far that node's clock was ahead of the local one.
        """

    def rtt_ms(self, index: int) -> float | None:
        """Return the last measured round-trip time to the node."""


class Peer:
    """The connection state of one node."""

    __slots__ = (
        "chunks_received",
        "epoch",
        "link",
        "load",
        "losses",
        "name",
        "refuses_until_s",
        "transfers_until_s",
        "version",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.link: Link | None = None
        """The connection to the node, or None if the node is not connected."""
        self.version = 0
        """The feature version in the node's latest handshake."""
        self.losses = 0
        """Number of times that the link to this node was lost."""
        self.refuses_until_s = 0.0
        """Monotonic time until which messages to the node are assumed to be lost, because it recently rejected one."""
        self.transfers_until_s = 0.0
        """Monotonic time until which a large transfer to or from the node is assumed to be in progress."""
        self.chunks_received = 0
        """Number of chunks of the node's own requests, such as writes. Its replies, on `link`, do not count."""
        self.load: Load | None = None
        self.epoch: int | None = None


class Peers:
    """The connection state, health and load of all nodes in the view, including the local one, by node index."""

    def __init__(
        self, view: View, limits: Limits, statistics: Statistics, generation: DirectoryGeneration, measures: Measures
    ) -> None:
        self.view = view
        self.nodes = [Peer(name) for name in view.names]
        self.up = 0
        """Bitmask of the nodes with an open link."""
        self.health_table = HealthTable()
        self.health_table.on_epoch(len(self.nodes))
        self.lossy = 0
        """Bitmask of the nodes that may miss messages: suspected nodes, and nodes that recently rejected a message."""
        self.transferring = 0
        """Bitmask of the nodes with which a large message is being exchanged, according to recent chunks."""
        self.health = NodeHealth()
        """The local node's assessment of its own health."""
        self.late_s = 0.0
        """How late the latest tick was."""
        self.detector = FailureDetector(limits.heartbeat_s)
        self._pause_s = limits.heartbeat_s / 2
        self._progress_s = limits.round_timeout_s
        self._overdue_s_max = limits.frame_timeout_s
        self._statistics = statistics
        self._generation = generation
        self._measures = measures
        self._ticked_s: float | None = None
        self._loop_s = 0.0

    def on_epoch(self) -> None:
        """Add an entry for each node that the new epoch has added to the view."""
        self.nodes += [Peer(name) for name in self.view.names[len(self.nodes) :]]
        self.health_table.on_epoch(len(self.nodes))

    @property
    def responsive(self) -> int:
        """Bitmask of the nodes that have an open link and are not suspected."""
        return self.up & ~self.health_table.suspected

    # -- sending

    def send(self, owners: Iterable[int], message: Message) -> int:
        """Send `message` to the connected nodes among `owners`, the local one last.

        Return the bitmask of those sent to.
        """
        nodes = self.nodes
        reached = 0
        loopback = None
        for index in owners:
            link = nodes[index].link
            if link is None:
                continue
            if type(link) is LoopbackLink:
                loopback = link
            elif link.send(message):
                reached |= 1 << index
        if loopback is not None:
            reached |= 1 << loopback.index
            loopback.send(message)
        return reached

    def is_delayed_by_links(self, awaited: int, overdue_s: float) -> bool:
        """Return whether a large transfer or slow links explain why replies are late, so that the caller should wait.

        `awaited` is the bitmask of the nodes that have not replied, and `overdue_s` is how late they are. Repeating the
        request would not help, because the copy would be just as slow (R103, R210).
        """
        if overdue_s >= self._overdue_s_max:
            return False
        healthy = awaited & self.up & ~self.health_table.avoided
        trips_s = [self.round_trip_s(index) for index in self.view.others if healthy >> index & 1]
        return bool(awaited & self.transferring) or overdue_s < 2 * max(trips_s, default=0.0)

    # -- events

    def on_chunk(self, link: Link, message: Chunk | ChunkAck) -> None:
        """Record that a large message to or from the node of `link` has made progress."""
        index = link.index
        if isinstance(message, Chunk) and link is not self.nodes[index].link:
            self.nodes[index].chunks_received += 1
        self.nodes[index].transfers_until_s = (self._ticked_s or 0.0) + self._progress_s
        self.transferring |= 1 << index

    def on_up(self, index: int, link: Link) -> None:
        """Use `link` for messages to node `index`."""
        self.nodes[index].link = link
        self.up |= 1 << index

    def on_lost(self, index: int) -> None:
        """Mark node `index` as down after its link has closed, and discard its load and heartbeat history."""
        node = self.nodes[index]
        node.link = node.load = None
        node.losses += 1
        self.up &= ~(1 << index)
        row = self.health_table.rows[index]
        row.degraded = ""
        row.is_slow = False
        row.is_busy = False
        self.detector.lost(index)

    def on_refusal(self, index: int, now_s: float) -> None:
        """Record that node `index` rejected a message. For a short time, it is assumed to miss further messages."""
        self.nodes[index].refuses_until_s = now_s + _REFUSING_S

    def on_heartbeat_reply(self, index: int, epoch: int, load: Load) -> None:
        """Record the epoch and load that node `index` reports in a heartbeat reply."""
        node = self.nodes[index]
        node.epoch = epoch
        # The figures come from another node, and absurd ones would distort the comparison of all nodes.
        node.load = load if min(load) >= 0 and max(load) < _COUNT_MAX else None
        self.nodes[self.view.local].load = self.load()
        busy = busy_nodes([each.load for each in self.nodes])
        for at, row in enumerate(self.health_table.rows):
            row.is_busy = bool(busy >> at & 1)

    def tick(self, now_s: float) -> None:
        """Measure event-loop lag and update the health table.

        Time in which this process was paused is discounted.
        """
        late_s = 0.0 if self._ticked_s is None else now_s - self._ticked_s - TICK_S
        self._ticked_s = now_s
        self.late_s = max(0.0, late_s)
        self._statistics.on_tick(now_s, self.late_s)
        self._loop_s += _SMOOTHING * (min(self.late_s, _LATE_S_MAX) - self._loop_s)
        # A paused process reads no heartbeats, and would otherwise suspect every other node.
        if late_s > self._pause_s:
            self.detector.discount_pause(late_s)
        self.lossy = suspected = self.detector.suspects(now_s)
        self.health_table.rows[self.view.local].degraded = self.health.degraded
        self.health_table.rank(suspected, now_s)
        for index in self.view.others:
            node = self.nodes[index]
            if node.refuses_until_s > now_s:
                self.lossy |= 1 << index
            if node.transfers_until_s <= now_s:
                self.transferring &= ~(1 << index)

    def load(self) -> Load:
        """Return the load of the local node."""
        return Load(self._statistics.in_flight, round(self._loop_s * 1e6), round(self._generation.commit_s * 1e6))

    def round_trip_s(self, index: int) -> float:
        """Return the last measured round-trip time to a node, or 0."""
        return (self._measures.rtt_ms(index) or 0.0) / 1000

    def offsets_ms(self) -> list[tuple[int, int]]:
        """Return a pair of (clock offset, measurement error) for each other node whose clock was measured.

        The offset is how far that node's clock was ahead of the local one.
        """
        return [offset for index in self.view.others if (offset := self._measures.offset_ms(index)) is not None]

    # -- status

    def is_cut_off(self) -> bool:
        """Return whether this node is cut off from the cluster.

        Two conditions must both hold. The node cannot reach a majority of all nodes, and it cannot reach a quorum for
        at least one of the partitions that it replicates.
        """
        view = self.view
        healthy = self.responsive
        if 2 * healthy.bit_count() > 1 + len(view.others):
            return False
        return any(each.members & view.local_bit and not each.can_complete_round(healthy) for each in view.voters)

    def without_quorum(self, unusable: int = 0) -> int:
        """Return the number of locally replicated partitions with too few healthy replicas for a Paxos round.

        The nodes in the bitmask `unusable` do not count, even if they respond.
        """
        view = self.view
        healthy = self.responsive & ~unusable
        short = {
            voters
            for voters in view.voters
            if voters.members & view.local_bit and not voters.can_complete_round(healthy)
        }
        if not short:
            return 0
        return len({at for at in range(view.partitions) for each in view.placements(at) if each.voters in short})

    def stats(self, now_s: float) -> NodeStatus:
        """Return the STATUS fields for the links to other nodes and for the local load."""
        links = {self.nodes[index].name: self._link_stats(index, now_s) for index in self.view.others}
        states = {name: stats["state"] for name, stats in links.items()}
        return {"peers": states, "links": links, "load": _load_stats(self.load())}

    def _link_stats(self, index: int, now_s: float) -> LinkStatus:
        node = self.nodes[index]
        row = self.health_table.rows[index]
        rtt_ms = self._measures.rtt_ms(index)
        offset_ms, offset_error_ms = self._measures.offset_ms(index) or (None, None)
        is_silent = self.health_table.suspected >> index & 1
        return {
            "state": "down" if node.link is None else "silent" if is_silent else "up",
            "phi": round(self.detector.phi(index, now_s), 2),
            "rtt_ms": None if rtt_ms is None else round(rtt_ms, 3),
            "offset_ms": offset_ms,
            "offset_error_ms": offset_error_ms,
            "epoch": node.epoch,
            "load": None if node.load is None else _load_stats(node.load),
            "busy": row.is_busy,
            "degraded": row.degraded,
            "is_slow": row.is_slow,
        }


def _load_stats(load: Load) -> LoadStatus:
    return {
        "in_flight": load.in_flight,
        "loop_ms": round(load.loop_us / 1000, 1),
        "commit_ms": round(load.commit_us / 1000, 1),
    }
