"""The other nodes as this one knows them: their links, who is silent, who is busy, and how far their clocks are off.

Decides: who is asked last, and that this node's own pauses are nobody's silence; what it tells of its own load.  Leaves
to others: dialling and heartbeats (`kvnode.net`), suspicion and comparison (`core.detector`, `core.load`).

This node's own replica is reached over `HomeLink`, which has the interface of a network link and no network: so there
is one path for all owners.  It delivers at once; `send` comes to it last, for its answer may arrive before `send`
returns.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

from kvclient.wire.messages import VERSION, Message
from kvnode.cluster.generation import DirectoryGeneration
from kvnode.cluster.view import View
from kvnode.config import Limits
from kvnode.core.acl import User
from kvnode.core.failure_detector import FailureDetector
from kvnode.core.load import Load, busy_nodes
from kvnode.metrics import Statistics

TICK_S: Final = 0.05
"""Between two sweeps of a node: deadlines are swept together, not timed one by one."""
_SMOOTHING: Final = 0.05
"""Weight of one sweep in the lateness of the loop: at 20 sweeps a second the average is over about a second."""
_LATE_S_MAX: Final = 1.0
"""A longer stop was no load: the process was paused."""
_COUNT_MAX: Final = 1 << 40
_REFUSING_S: Final = 1.0
"""How long a node that refused something is doubted."""

_log: Final = logging.getLogger("kvnode")


class Link(Protocol):
    """What a node needs of a connection."""

    index: int
    """The other node's place; -1 for a client."""
    requests: int
    """Requests of this link that are in flight; the coordinator counts them."""

    @property
    def is_open(self) -> bool:
        """False once the connection has ended: nobody hears an answer."""

    def send(self, message: Message) -> bool:
        """Queue a message; False if the link is closed or its outbox is full (nothing was sent)."""

    def send_short(self, message: Message) -> bool:
        """Queue a short message in the place of one that the outbox did not take; False if the link is closed."""


class ClientLink(Link, Protocol):
    """A client's connection."""

    user: User | None
    """Who it is; None: nobody who is asked, and he may do everything."""

    @property
    def address(self) -> str:
        """From where it comes."""


class LoopbackLink:
    """The link of a node to its own replica."""

    def __init__(self, index: int, handlers: Mapping[type[Message], Callable[[Any, Any], None]]) -> None:
        self.index = index
        self.requests = 0
        self.is_open = True
        self._handlers = handlers

    def send(self, message: Message) -> bool:
        """Deliver the message at once."""
        self._handlers[type(message)](self, message)
        return True

    def send_short(self, message: Message) -> bool:
        """Deliver the message at once."""
        return self.send(message)


class Measures(Protocol):
    """What is measured of the links to the others, by their places; None: nothing yet."""

    def offset_ms(self, index: int) -> tuple[int, int] | None:
        """Return how far a node's clock was ahead of ours when last measured, and by how much that may be off."""

    def rtt_ms(self, index: int) -> float | None:
        """Return the last round trip."""


class Peer:
    """One node of the view."""

    __slots__ = ("epoch", "link", "load", "losses", "name", "refuses_until_s", "version")

    def __init__(self, name: str) -> None:
        self.name = name
        self.link: Link | None = None
        """None: it cannot be reached."""
        self.losses = 0
        """How often its link was lost."""
        self.refuses_until_s = 0.0
        """It has refused something of late."""
        self.load: Load | None = None
        self.epoch: int | None = None
        self.version = VERSION
        """What it understands."""


class Peers:
    """The nodes of the view, this one among them, by their places."""

    def __init__(
        self, view: View, limits: Limits, statistics: Statistics, age: DirectoryGeneration, measures: Measures
    ) -> None:
        self.view = view
        self.nodes = [Peer(name) for name in view.names]
        self.up = 0
        """Nodes with an open link, as bits."""
        self.suspected = 0
        """Nodes that have been silent for longer than is usual, as bits: asked last."""
        self.busy = 0
        """Nodes that say that they are busier than the rest by far, as bits: asked later for what others can answer."""
        self.degraded = 0
        """Those under suspicion, and those that have refused something of late: they may miss what they are sent."""
        self.detector = FailureDetector(limits.heartbeat_s)
        self._pause_s = limits.heartbeat_s / 2
        self._statistics = statistics
        self._age = age
        self._measures = measures
        self._swept_s: float | None = None
        self._loop_s = 0.0

    def on_epoch(self) -> None:
        """Know those who have come."""
        self.nodes += [Peer(name) for name in self.view.names[len(self.nodes) :]]

    # -- sending

    def send(self, owners: Iterable[int], message: Message) -> int:
        """Send `message` to the owners that can be reached, this node last; return them as bits."""
        nodes, reached, home = self.nodes, 0, None
        for index in owners:
            link = nodes[index].link
            if link is None:
                continue
            if type(link) is LoopbackLink:
                home = link
            elif link.send(message):
                reached |= 1 << index
        if home is not None:
            reached |= 1 << home.index
            home.send(message)
        return reached

    def by_trust(self, owners: tuple[int, ...]) -> tuple[int, ...]:
        """Return `owners` in their order, but those under suspicion last."""
        suspected = self.suspected
        return tuple(sorted(owners, key=lambda index: suspected >> index & 1)) if suspected else owners

    def by_ease(self, owners: tuple[int, ...]) -> tuple[int, ...]:
        """Return `owners` in their order, but busy ones later and those under suspicion last."""
        suspected, busy = self.suspected, self.busy
        return tuple(sorted(owners, key=lambda index: (suspected >> index & 1, busy >> index & 1)))

    # -- what is heard of them

    def on_up(self, index: int, link: Link) -> None:
        """Use `link` for a node from now on."""
        self.nodes[index].link = link
        self.up |= 1 << index

    def on_lost(self, index: int) -> None:
        """Expect nothing of a node whose link has ended, and do not judge it by what it told before."""
        node = self.nodes[index]
        node.link = node.load = None
        node.losses += 1
        self.up &= ~(1 << index)
        self.busy &= ~(1 << index)
        self.detector.lost(index)

    def on_refusal(self, index: int, now_s: float) -> None:
        """Doubt a node for a while: it could not take something."""
        self.nodes[index].refuses_until_s = now_s + _REFUSING_S

    def on_heartbeat_reply(self, index: int, epoch: int, load: Load) -> None:
        """Take what a node tells of itself."""
        node = self.nodes[index]
        node.epoch = epoch
        node.load = load if min(load) >= 0 and max(load) < _COUNT_MAX else None
        self.nodes[self.view.local].load = self.load()
        self.busy = busy_nodes([each.load for each in self.nodes])

    def tick(self, now_s: float) -> None:
        """Suspect those that are silent; after a time in which this node stood still itself, it blames nobody."""
        late_s = 0.0 if self._swept_s is None else now_s - self._swept_s - TICK_S
        self._swept_s = now_s
        self._statistics.on_tick(now_s, max(0.0, late_s))
        self._loop_s += _SMOOTHING * (min(max(0.0, late_s), _LATE_S_MAX) - self._loop_s)
        if late_s > self._pause_s:
            self.detector.discount_pause(late_s)
        self.suspected = self.degraded = self.detector.suspects(now_s)
        for index in self.view.others:
            if self.nodes[index].refuses_until_s > now_s:
                self.degraded |= 1 << index

    def load(self) -> Load:
        """Return how busy this node is."""
        return Load(self._statistics.in_flight, round(self._loop_s * 1e6), round(self._age.commit_s * 1e6))

    def offsets_ms(self) -> list[tuple[int, int]]:
        """Return how far the clocks of the others were ahead of ours when last measured, each with its error."""
        return [offset for index in self.view.others if (offset := self._measures.offset_ms(index)) is not None]

    # -- facts

    def without_quorum(self) -> int:
        """Return in how many partitions this node owns keys for whose rounds too few owners are linked and heard."""
        view, heard = self.view, self.up & ~self.suspected
        short = {
            voters for voters in view.voters if voters.members & view.local_bit and not voters.can_complete_round(heard)
        }
        if not short:
            return 0
        return len({at for at in range(view.partitions) for each in view.placements(at) if each.voters in short})

    def stats(self, now_s: float) -> dict[str, Any]:
        """Return what STATUS shows of every other node, as far as it is known, and of this node's load."""
        links = {self.nodes[index].name: self._link_facts(index, now_s) for index in self.view.others}
        states = {name: stats["state"] for name, stats in links.items()}
        return {"peers": states, "links": links, "load": _load_facts(self.load())}

    def _link_facts(self, index: int, now_s: float) -> dict[str, Any]:
        node = self.nodes[index]
        rtt_ms, offset = self._measures.rtt_ms(index), self._measures.offset_ms(index)
        is_silent = self.suspected >> index & 1
        return {
            "state": "down" if node.link is None else "silent" if is_silent else "up",
            "phi": round(self.detector.phi(index, now_s), 2),
            "rtt_ms": None if rtt_ms is None else round(rtt_ms, 3),
            "offset_ms": None if offset is None else offset[0],
            "offset_error_ms": None if offset is None else offset[1],
            "epoch": node.epoch,
            "load": None if node.load is None else _load_facts(node.load),
            "busy": bool(self.busy >> index & 1),
        }


def _load_facts(load: Load) -> dict[str, Any]:
    return {
        "in_flight": load.in_flight,
        "loop_ms": round(load.loop_us / 1000, 1),
        "commit_ms": round(load.commit_us / 1000, 1),
    }
