"""Finds the periods in which a node's links are so slow that it may report that it has no quorum (R111).

A strong call may skip such a node, so the checker needs these periods. They come from the simulated wires. If they came
from the node's own report, a false report would excuse itself.
"""

from __future__ import annotations

from math import inf

from kvnode.testing.simulation.world import SimHost, SimWorld


class SlowLinks:
    """Follows the round trips between the nodes. Call `on_wires_changed` after each change of the network."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self._heartbeat_s = world.config.limits.heartbeat_s
        self.periods_s: list[tuple[float, float]] = []
        """The start and the end of each period in which a majority's replies may have reached a node too late."""
        self._round_trip_s = 0.0

    def on_wires_changed(self) -> None:
        """Begin or end a period."""
        now_s, before_s = self._world.loop.time(), self._round_trip_s
        self._round_trip_s = max(map(self._majority_round_trip_s, self._world.members))
        # A reply that is late by less than one heartbeat makes no peer suspect.
        was_silent, is_silent = before_s > self._heartbeat_s, self._round_trip_s > self._heartbeat_s
        if is_silent and not was_silent:
            self.periods_s.append((now_s + self._heartbeat_s, inf))
        elif was_silent and not is_silent:
            # What is in flight still takes the old time, and only the next heartbeat shows that a link is back.
            self.periods_s.append((self.periods_s.pop()[0], now_s + before_s / 2 + self._heartbeat_s))

    def _majority_round_trip_s(self, host: SimHost) -> float:
        wire, names = self._world.network.wire, [other.name for other in self._world.members if other is not host]
        round_trips_s = sorted(wire(host.name, name).latency_s + wire(name, host.name).latency_s for name in names)
        return [0.0, *round_trips_s][(len(names) + 1) // 2]
