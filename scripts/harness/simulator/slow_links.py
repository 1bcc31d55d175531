"""Finds the periods in which a node's links are so slow that it may report that it has no quorum (R111).

A strong call may skip such a node, so the checker needs these periods. They come from the simulated wires. If they came
from the node's own report, a false report would excuse itself.

Suppose that a node's round trip rises to 2 s, with a heartbeat of 1 s. The first late reply arrives within 3 s, and the
later ones arrive every second, so the node has its quorum again although its links are still slow. But a node closes
its links after two heartbeats without any data, and may then need the rest of the slow period to open new ones.
"""

from __future__ import annotations

from itertools import permutations
from math import inf

from kvnode.core.health import SLOT_S
from kvnode.testing.simulation.transport import Flow
from kvnode.testing.simulation.world import SimHost, SimWorld


class SlowLinks:
    """Follows the round trips between the nodes. Call `on_wires_changed` after each change of the network."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self._heartbeat_s = world.config.limits.heartbeat_s
        self.periods_s: list[tuple[float, float]] = []
        """The start and the end of each period in which a majority's replies may have reached a node too late."""
        self._round_trip_s = 0.0
        self._flows: list[Flow] = []
        """The connections between the nodes when the latest period began."""
        self._replied_s = inf
        """When the nodes have received and noticed the first late replies, unless a connection has closed."""

    def on_wires_changed(self) -> None:
        """Begin or end a period."""
        now_s, before_s = self._world.loop.time(), self._round_trip_s
        self._round_trip_s = max(map(self._majority_round_trip_s, self._world.members))
        # A reply that is late by less than one heartbeat makes no peer suspect.
        was_silent, is_silent = before_s > self._heartbeat_s, self._round_trip_s > self._heartbeat_s
        if is_silent and not was_silent:
            self.periods_s.append((now_s + self._heartbeat_s, inf))
            self._flows = self._open_flows()
        if is_silent:  # any change may have delayed further replies
            self._replied_s = now_s + self._heartbeat_s + self._round_trip_s + 2 * SLOT_S
        elif was_silent:
            has_recovered = self._replied_s <= now_s and self._open_flows() == self._flows
            # Otherwise what is in flight still takes the old time, and only a heartbeat shows that a link is back.
            ended_s = self._replied_s if has_recovered else now_s + before_s / 2 + self._heartbeat_s
            self.periods_s.append((self.periods_s.pop()[0], ended_s))

    def _open_flows(self) -> list[Flow]:
        wires = [self._world.network.wire(one.name, other.name) for one, other in permutations(self._world.members, 2)]
        return [flow for wire in wires for flow in wire.flows if not (flow.is_over or flow.sender._has_ended)]

    def _majority_round_trip_s(self, host: SimHost) -> float:
        wire, names = self._world.network.wire, [other.name for other in self._world.members if other is not host]
        round_trips_s = sorted(wire(host.name, name).latency_s + wire(name, host.name).latency_s for name in names)
        return [0.0, *round_trips_s][(len(names) + 1) // 2]
