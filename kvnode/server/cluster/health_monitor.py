"""Measures the delays from which `core.health` decides whether this node, or a peer, is degraded (R101).

- Event loop: how late the node's periodic timer (its tick) fires.
- Disk: how long the current write has taken. It is counted in ticks, so a lagging loop does not add to it.
- Network: the round-trip time of a `HealthProbe`. Each peer is probed four times a second, or once a second while this
  node is idle and nothing is slow. The age of an unanswered probe counts as its round-trip time, because a stalled peer
  reports nothing. This node's own network delay is the time within which a majority answers.

A probe waits behind the chunks of a large message, so on narrow links the coordinator of a large write would look slow,
and then each node that replaces it. Such a delay is reported to the peers, but is *exempt*: it makes no node slow. The
exemption ends if this node stays an outlier while a peer sends it large requests without a pause, because that peer's
writes may then be waiting in a growing queue (R185).

Nothing is measured per request. The findings go into the `HealthTable`, which orders the replicas (R102).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Any, Final

from kvclient.wire.status import DEGRADED_CAUSES, DISK_FULL, SLOW_DISK, SLOW_LOOP, SLOW_NETWORK, NodeStatus
from kvnode.core.health import LIMITS_S, SLOT_S, Baseline, Delays, Slowness
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.cluster.timings import LAG_S, TICK_S
from kvnode.server.metrics import Statistics
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_IDLE_SLOTS: Final = 4
"""Number of sampling periods between two health probes of a peer while this node is idle."""
_PROBES_PER_SLOT: Final = 16
"""The intended total number of health probes per sampling period.

If the node has more peers than this, it probes the fast peers less often.
"""
_NOTABLE_S: Final = LIMITS_S[SLOW_NETWORK] / 2
"""A delay of at least this length makes the node send health probes in every sampling period."""
_CAUSE_CHARACTERS_MAX: Final = 40
_PROBE_ROW: Final = "health-probe"
"""The name of a metadata value that never exists. The disk probe removes it, which costs a sync and changes nothing."""

_log: Final = logging.getLogger("kvnode")


class _Probing:
    """The state of the health probes sent to one peer on its current link."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.slowness = Slowness(LIMITS_S[SLOW_NETWORK])
        self.baseline = Baseline()
        self.sent_s: float | None = None
        """When the outstanding probe was sent."""
        self.rtt_s = 0.0
        self.reported_s: float | None = None
        """The peer's own delay, as given in its latest reply to a health probe, or None."""
        self.delay_s = 0.0
        self.sample_s = 0.0
        """The same as `delay_s`, but 0 while the link carries a large message."""
        self.chunks_received = 0
        """The value of `Peer.chunks_received` at the latest reply."""
        self.exempt_until_s = inf
        """When the peer's chunks end this node's exemption, unless they pause or the node stops being an outlier."""


class HealthMonitor:
    """Samples this node's delays and probes its peers."""

    def __init__(
        self, peers: Peers, engine: Engine, statistics: Statistics, clock: Clock, on_change: Callable[[], None]
    ) -> None:
        """Create the monitor.

        `on_change` is called when this node becomes degraded or recovers, and when the cause of its degradation
        changes.
        """
        self._peers = peers
        self._health = peers.health
        self._engine = engine
        self._statistics = statistics
        self._clock = clock
        self._on_change = on_change
        self._probings: dict[int, _Probing] = {}
        self._without_transfers = Delays()
        """This node's network delay if the links that carry large messages count as fast."""
        self._slot = 0
        self._slot_ends_s = 0.0
        self._loop_s = self._sync_s = 0.0
        """The longest event-loop lag in the current sampling period. `_sync_s` is the longest disk write."""
        self._write_ticks = self._sync_ticks = 0
        """The age of the current write, and the time since the disk last completed a write or a probe."""
        self._completed = self._probed = 0
        """The engine's counts of group commits and of disk probes at the previous tick."""
        self._activity = self._times_degraded = 0

    def handlers(self) -> dict[type[m.Message], Callable[[Any, Any], None]]:
        """Return the handlers for probes and their replies, by message type."""
        return {m.HealthProbe: self._on_probe, m.HealthReply: self._on_reply}

    def on_peer_up(self, index: int, link: Link) -> None:
        """Start probing node `index` on a new link."""
        self._probings[index] = probing = _Probing(link)
        _probe(probing, self._clock.monotonic_s())

    def _on_probe(self, link: Link, probe: m.HealthProbe) -> None:
        link.send_short(m.HealthReply(self._health.degraded, round(self._health.delay_s * 1e6)))

    def _on_reply(self, link: Link, reply: m.HealthReply) -> None:
        probing = self._probings.get(link.index)
        now_s = self._clock.monotonic_s()
        # A reply on a replaced link does not answer the probe whose round trip is being measured.
        if probing is None or probing.link is not link or probing.sent_s is None:
            return
        probing.rtt_s = now_s - probing.sent_s
        probing.sent_s = None
        probing.baseline.add(probing.rtt_s, now_s)
        probing.reported_s = max(0, reply.delay_us) / 1e6
        row = self._peers.health_table.rows[link.index]
        row.degraded = reply.degraded[:_CAUSE_CHARACTERS_MAX]
        row.distance = probing.baseline.distance
        row.latency.add(max(0.0, probing.rtt_s - 2 * self._loop_s))
        before = probing.chunks_received
        probing.chunks_received = self._peers.nodes[link.index].chunks_received
        may_fall_behind = probing.chunks_received > before and self._health.causes[SLOW_NETWORK].is_outlier
        probing.exempt_until_s = min(probing.exempt_until_s, now_s + LAG_S) if may_fall_behind else inf

    def tick(self, now_s: float, is_serving: bool) -> None:
        """Sample the local delays, and update node health when a sampling period ends. Call it after `Peers.tick`."""
        self._sample_disk()
        self._loop_s = max(self._loop_s, self._peers.late_s)
        if now_s >= self._slot_ends_s:
            self._slot_ends_s = now_s + SLOT_S - TICK_S / 2
            self._update_slow_peers(now_s)
            self._update_own_health(now_s, is_serving)
            self._send_probes(now_s)
            self._loop_s = self._sync_s = 0.0

    def _sample_disk(self) -> None:
        """Count another tick for the disk write that is in progress, and report its age."""
        groups = self._engine.groups
        if groups.is_idle:
            self._write_ticks = self._sync_ticks = 0
        elif not groups.is_paused:  # the pause of a snapshot says nothing about the disk (R115)
            is_same_write = groups.completed_count == self._completed
            self._write_ticks = self._write_ticks + 1 if is_same_write else 1
            # A write that waits for room in the log counts against the disk only while a probe waits too (R94).
            self._sync_ticks = self._sync_ticks + 1 if is_same_write and groups.probe_count == self._probed else 1
        self._completed = groups.completed_count
        self._probed = groups.probe_count
        write_s = _age_s(self._write_ticks)
        self._health.on_sync_age(write_s)
        self._health.is_hanging = write_s >= LAG_S
        self._sync_s = max(self._sync_s, write_s if self._health.is_hanging else _age_s(self._sync_ticks))

    def _update_slow_peers(self, now_s: float) -> None:
        nodes = self._peers.nodes
        self._probings = {at: each for at, each in self._probings.items() if nodes[at].link is each.link}
        medians_s = [each.slowness.delays.median_s for each in self._probings.values()]
        for position, (index, probing) in enumerate(self._probings.items()):
            rtt_s = probing.rtt_s if probing.sent_s is None else now_s - probing.sent_s
            # The local loop delays both the probe and its reply.
            probing.delay_s = max(0.0, probing.baseline.excess_s(rtt_s) - 2 * self._loop_s)
            probing.sample_s = 0.0 if self._peers.transferring >> index & 1 else probing.delay_s
            probing.slowness.add(probing.sample_s, medians_s[:position] + medians_s[position + 1 :])
            self._peers.health_table.rows[index].is_slow = probing.slowness.is_slow

    def _majority_s(self, delays_s: list[float]) -> float:
        """Return the delay within which a majority answers, given that of each connected peer."""
        needed = (1 + len(self._peers.view.others)) // 2  # the peers that form a majority with this node
        return sorted(delays_s)[needed - 1] if 0 < needed <= len(delays_s) else 0.0

    def _is_exempt(self, now_s: float) -> bool:
        """Return whether large messages are a harmless explanation for this node's network delay."""
        if self._without_transfers.sustained_s >= LIMITS_S[SLOW_NETWORK]:
            return False
        return all(now_s < each.exempt_until_s for each in self._probings.values())

    def _update_own_health(self, now_s: float, is_serving: bool) -> None:
        health = self._health
        probings = self._probings.values()
        network_s = self._majority_s([each.delay_s for each in probings])
        self._without_transfers.add(self._majority_s([each.sample_s for each in probings]))
        health.causes[SLOW_NETWORK].is_exempt = self._is_exempt(now_s)
        others_s = [each.reported_s for each in probings if each.reported_s is not None]
        trip_s = max(0.0, self._majority_s([each.rtt_s for each in probings]) - 2 * self._loop_s)
        health.on_quorum_trip(trip_s, network_s, others_s)
        before = health.degraded
        health.add(
            {SLOW_LOOP: self._loop_s, SLOW_DISK: self._sync_s, SLOW_NETWORK: network_s},
            others_s,
            not (is_serving and self._peers.is_cut_off()),
        )
        self._announce(before)

    def on_behind(self, cause: str) -> None:
        """Record why this node is behind, or "" if it is current (R184).

        If that changes the node's health, announce the change at once.
        """
        before = self._health.degraded
        self._health.on_behind(cause)
        self._announce(before)

    def _announce(self, before: str) -> None:
        health = self._health
        if health.degraded != before:
            if health.degraded:
                self._times_degraded += 0 if before else 1
                _log.warning("this node is degraded: %s", DEGRADED_CAUSES[health.reported_cause])
            else:
                _log.warning("this node is no longer degraded")
            self._on_change()

    def _send_probes(self, now_s: float) -> None:
        """Send health probes to the peers that are due for one. Also probe the disk if it is slow and idle."""
        self._slot += 1
        activity = sum(self._statistics.done.values()) + self._completed
        slots = max(1 if activity != self._activity else _IDLE_SLOTS, len(self._probings) // _PROBES_PER_SLOT)
        self._activity = activity
        is_delayed = max(self._loop_s, self._sync_s, self._health.delay_s) >= _NOTABLE_S
        for index, probing in self._probings.items():
            is_due = is_delayed or probing.delay_s >= _NOTABLE_S or not (self._slot + index) % slots
            # The age of an unanswered probe is the measurement, and a second probe would reset it.
            if is_due and probing.sent_s is None:
                _probe(probing, now_s)
        engine = self._engine
        # A disk without writes would look fast, and the node would count as recovered.
        if self._health.causes[SLOW_DISK].is_slow and engine.groups.is_idle and engine.has_reserve:
            engine.remove_meta(_PROBE_ROW, sync=True, callback=None)

    def answering_within(self, limit_s: float) -> int:
        """Return the bitmask of the responsive nodes, without the peers that need more than `limit_s` for a write."""
        nodes = self._peers.responsive
        now_s = self._clock.monotonic_s()
        for index, probing in self._probings.items():
            waited_s = 0.0 if probing.sent_s is None else now_s - probing.sent_s
            round_trip_s = max(probing.rtt_s, waited_s) - 2 * self._loop_s
            # A probe does not wait for the peer's disk. The peer's report includes that, but is counted in ticks.
            if max(round_trip_s, (probing.reported_s or 0.0) - TICK_S) > limit_s:
                nodes &= ~(1 << index)
        return nodes

    def _unwritable(self) -> int:
        """Return the bitmask of the nodes that cannot store writes, although they may respond (R183)."""
        nodes = self._peers.view.local_bit if self._health.is_hanging or not self._engine.writable else 0
        for index, probing in self._probings.items():
            cause = self._peers.health_table.rows[index].degraded
            # A peer's cause does not tell a hanging disk from a slow one, but its delay does.
            if cause == DISK_FULL or (cause and (probing.reported_s or 0.0) >= LAG_S):
                nodes |= 1 << index
        return nodes

    def stats(self) -> NodeStatus:
        """Return the STATUS fields for this node's health."""
        causes = self._health.causes
        delays_ms = {cause: round(slowness.delays.median_s * 1e3, 1) for cause, slowness in causes.items()}
        return {
            "degraded": self._health.reported_cause,
            "without_quorum": self._peers.without_quorum(self._unwritable()),
            "times_degraded": self._times_degraded,
            "delays_ms": delays_ms,
        }


def _age_s(ticks: int) -> float:
    return max(0.0, ticks - 0.5) * TICK_S  # on average, a write began half a tick before it was first seen


def _probe(probing: _Probing, now_s: float) -> None:
    probing.sent_s = now_s
    probing.link.send_short(m.HealthProbe())
