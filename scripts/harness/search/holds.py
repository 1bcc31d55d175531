"""Stop a link at a chosen frame, or a disk at a chosen sync.

A *link* is one direction of a connection: `n1>n2` carries the requests of n1, and `n2~n1` the replies of n2. A *point*
names a link or a disk and, optionally, a kind of message and its number within the step: `n1>n2`, `n1>n2:Accept`,
`n1>n2:Accept:2`, `disk-n1:sync`. Later frames wait behind a held one, as in TCP, and bytes are lost only with a reset.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple
from zlib import crc32

from msgspec import convert, msgpack

from kvclient.wire.frames import HEADER_BYTES
from kvnode.server import messages as m
from kvnode.server.storage.group_commit import Group
from kvnode.testing.simulation.disks import SimDisk
from kvnode.testing.simulation.transport import Flow
from scripts.harness.search.cluster import Cluster
from scripts.harness.search.one_order import Arrival
from scripts.harness.search.script import Step
from scripts.harness.simulator.patching import Patcher

_PERIODIC: Final = (
    m.Hello, m.Welcome, m.Goodbye, m.Ping, m.Pong, m.HeartbeatReply, m.HealthUpdate, m.HealthProbe, m.HealthReply,
    m.GenerationUpdate, m.BacklogQuery, m.BacklogReport, m.Progress, m.ProgressReply, m.TreeRoots, m.TreeDiff,
    m.TreeNodes, m.Result,
)  # fmt: skip
"""Messages that concern no key. They wait behind a held frame, but are not points."""
_KINDS: Final = {
    kind.__struct_config__.tag: kind
    for kind in (*m.BETWEEN_NODES, *m.CLIENT_REQUESTS, *m.CLIENT_REPLIES)
    if kind not in _PERIODIC
}
_push, _write = Flow.push, SimDisk.write

Chooser = Callable[[str, str], bool]
"""Decides from a link or disk and a kind of message whether a new step holds that point."""


class Point(NamedTuple):
    """A point that a step has passed."""

    place: str
    kind: str
    number: int
    us: int
    """The time since the step began."""

    def __str__(self) -> str:
        return f"{self.place}:{self.kind}" + (f":{self.number}" if self.number > 1 else "")


class Holds:
    """The faults of one scenario that last until a step releases them."""

    def __init__(self, cluster: Cluster, patch: Patcher) -> None:
        self._cluster, self._world = cluster, cluster.world
        self.passed: list[Point] = []
        """All points of the current step."""
        self.arrivals: list[Arrival] = []
        self.active: dict[str, Callable[[], object]] = {}
        """Maps the name of each fault to the function that ends it."""
        self.reached: list[str] = []
        """The points that the current step has held."""
        self.on_message: Callable[[str, m.Message], None] | None = None
        self._since_s: dict[str, float] = {}
        """When each link or disk that is stopped now began to hold something back."""
        self._longest_s = 0.0
        self._frames: dict[Flow, tuple[str, list[bytes]]] = {}
        self._step, self._began_ms = Step("wait"), 0.0
        self._chooser: Chooser | None = None
        self._counts: Counter[tuple[str, str]] = Counter()
        patch.setattr(Flow, "push", lambda flow, data: self._on_frame(flow, data))  # noqa: PLW0108
        patch.setattr(SimDisk, "write", lambda disk, group: self._on_write(disk, group))  # noqa: PLW0108

    def begin(self, step: Step, chooser: Chooser | None) -> None:
        """End the delays of the previous step, and watch for the points of `step`."""
        delayed = [link for link in self._step.delay if link not in self.active]
        self._step, self._chooser, self.reached = step, chooser, []
        self.passed, self._began_ms = [], self._world.now_ms
        self._counts.clear()
        for link in delayed:
            self._resume(link)

    @property
    def longest_s(self) -> float:
        """The longest time for which a link or disk has been stopped so far."""
        return max([self._longest_s, *(self._world.loop.now_s - since_s for since_s in self._since_s.values())])

    def _end_stop(self, place: str) -> None:
        self._longest_s = self.longest_s
        self._since_s.pop(place, None)

    def release(self, name: str) -> None:
        """End a fault, if it is active."""
        if name in self.active:
            self._end_stop(name)
            self.active.pop(name)()

    def reset(self, link: str) -> None:
        """Reset the connection of a held link, which loses its frames."""
        for flow in self._flows(link):
            for each in (flow, flow.receiver._out):
                each.cut()
                each.reset()
        self.release(link)

    def _flows(self, link: str) -> list[Flow]:
        return [flow for flow, (name, _) in self._frames.items() if name == link]

    def _resume(self, link: str) -> None:
        self._end_stop(link)
        for flow in self._flows(link):
            for data in self._frames.pop(flow)[1]:
                self._on_frame(flow, data)

    def _is_held(self, place: str, kind: str) -> bool:
        self._counts[place, kind] += 1
        us = round(1000 * (self._world.now_ms - self._began_ms))
        self.passed.append(Point(place, kind, self._counts[place, kind], us))
        point = place if place in self._step.hold else str(self.passed[-1])
        is_held = point in self._step.hold or (self._chooser is not None and self._chooser(place, kind))
        if is_held and point not in self.reached:
            self.reached.append(point)
        return is_held

    def _on_frame(self, flow: Flow, data: bytes) -> None:
        if flow in self._frames:
            self._frames[flow][1].append(data)
            return
        messages = msgpack.decode(data[HEADER_BYTES:]) if data and not flow.is_cut else ()
        if messages := [fields for fields in messages if fields[0] in _KINDS]:
            wire, step = flow.wire, self._step
            link = f"{wire.source}{'>' if getattr(flow.sender._protocol, 'is_dialled', True) else '~'}{wire.target}"
            if link in step.delay or self._is_held(link, _kind(messages[0])):
                self._frames[flow] = (link, [data])
                self._since_s.setdefault(link, self._world.loop.now_s)
                if link not in step.delay:
                    self.active[link] = partial(self._resume, link)
                return
            jitter_s = (step.jitter and crc32(f"{step.jitter}{link}".encode()) % 7) / 10_000
            wire.latency_s = self._cluster.latency_s(wire.source, wire.target) + jitter_s
            at_ns = round(self._world.now_ms * 1e6 + wire.latency_s * 1e9)
            self.arrivals += [Arrival(wire.source, wire.target, _KINDS[fields[0]], at_ns) for fields in messages]
            if self.on_message is not None:
                for fields in messages:
                    self.on_message(link, convert(fields, _KINDS[fields[0]]))
        _push(flow, data)

    def _on_write(self, disk: SimDisk, group: Group) -> None:
        name = f"disk-{self._world.hosts[disk.index].name}"
        if (
            group.sync
            and any(row in group.rows for row in self._cluster.row_keys.values())
            and self._is_held(name, "sync")
        ):
            disk.is_stalled = True
            self._since_s.setdefault(name, self._world.loop.now_s)
            self.active[name] = partial(setattr, disk, "is_stalled", False)
        _write(disk, group)


def _kind(fields: list[Any]) -> str:
    kind = _KINDS[fields[0]]
    return m.PURGE_STEPS[convert(fields, m.PurgeStep).step] if kind is m.PurgeStep else kind.__name__
