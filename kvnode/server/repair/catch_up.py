"""Decide whether a node is *behind*: whether it may lack writes that the other replicas have (R113, R184).

A node misses writes while it is down, and in an *outage*: while it is cut off or frozen, or its disk is full or hangs.
A peer whose hints for the node are overdue also reports an outage to it. Afterwards the node catches up.

The node asks each peer for its *backlog*, the hints that the peer holds for it, until the peer reports none. If the
peer has dropped hints, the node also waits for anti-entropy with it. While it waits for any peer, the node checks each
key with the other replicas before an eventual operation uses it (R65).

How long the node waits for a peer depends on why it missed writes:

- After a restart, it waits for `STARTUP_GRACE_S`, and then for as long as the two are connected. If the node still
  lacks a quorum or some writes after the grace period, that counts as an outage.
- After an outage, it also reports itself as degraded, and must not stay so forever. It
  therefore gives up once the backlog has not shrunk for `reconnect_max_s + heartbeat_s`. The backlog stops shrinking if
  the peer is dead, or if some hints cannot be delivered, for example because their key is written all the time.

The hints of an unreachable peer never arrive, but other replicas may have those writes. A node that gives up on such a
peer therefore waits for anti-entropy with the remaining ones.

A peer that keeps running but has no link to this node is *unheard*. It keeps writing to the other replicas, so the node
stays behind for as long as that lasts. It checks its keys again and again, and repeats anti-entropy (R226).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, Final

from kvclient.wire.status import CATCHING_UP, DISK_FULL, SLOW_DISK
from kvnode.config import Limits
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.cluster.timings import LAG_S, NOTICE_S, RECOMPARE_S, freeze_s, reconnection_s
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.repair.anti_entropy.initiator import AntiEntropy
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock

COMPARISON_S_MAX: Final = 600.0
"""How long the node waits for anti-entropy with a peer."""


class _Progress:
    """Tracks how one peer's backlog of hints for this node shrinks after this node's outage."""

    def __init__(self, now_s: float) -> None:
        self.since_s = now_s
        self.least = inf
        """The smallest number of pending hints for this node that the peer has reported."""
        self.progress_s = now_s
        """The monotonic time at which the peer's number of pending hints last shrank."""
        self.needs_comparison = False
        """Whether the peer may have writes that no hint will deliver, so that the node also awaits anti-entropy."""


class CatchUp:
    """Tracks whether this node is behind, and tells the peers that are."""

    def __init__(
        self,
        peers: Peers,
        registers: Registers,
        hints: Hints,
        anti_entropy: AntiEntropy,
        recovery: Recovery,
        clock: Clock,
        limits: Limits,
        on_change: Callable[[str], None],
        *,
        is_restarted: bool,
    ) -> None:
        """Create the tracker of missed writes.

        `on_change` is a callback that receives why the node is behind, or "" if it is not. It is called whenever the
        answer may have changed.
        """
        self._peers = peers
        self._registers = registers
        self._hints = hints
        self._anti_entropy = anti_entropy
        self._recovery = recovery
        self._monotonic_s = clock.monotonic_s
        self._on_change = on_change
        self._freeze_s = freeze_s(limits)
        self._reconnection_s = reconnection_s(limits)
        self._is_restarted = is_restarted
        self._after_start = set(peers.view.others if is_restarted and not peers.view.is_repair_held else ())
        self._after_outage: dict[int, _Progress] = {}
        """The peers whose hints this node still awaits after an outage, each with its progress.

        `_after_start` has the peers awaited after a restart. A peer may be in both.
        """
        self._outage = 0
        """The number of this node's latest outage, or 0 before the first. Reports on older outages are ignored."""
        self._doubted_s = self._notice_s = self._compared_s = -inf
        self._unlinked_s: dict[int, float] = {}
        """For each running peer without a link to this node, the monotonic time at which that was first seen."""
        self._recompare_s: dict[int, float] = {}
        """For each peer that has recently failed, the monotonic time at which anti-entropy starts once more."""
        self._is_starting = is_restarted
        self._lacks_unhinted = False
        """Whether the stalled disk has rejected a write for which no peer has a hint."""
        self._responsive = self._silenced = self._disconnected = 0
        self._losses: dict[int, int] = {}
        """The number of lost links to each peer at the last check."""
        self._frozen_after_s = inf
        self._had_quorum = self._is_cut_off = False
        self._mark_keys()

    def handlers(self) -> dict[type[m.Message], Callable[[Any, Any], None]]:
        """Return the handlers for backlog queries and reports, by message type."""
        return {m.BacklogQuery: self._on_query, m.BacklogReport: self._on_report, m.BacklogOverdue: self._on_overdue}

    def is_returning(self) -> bool:
        """Return whether the node has just restarted and still awaits a peer.

        This ends with the grace period, when a node that still lacks writes reports itself as degraded.
        """
        return self._is_starting and bool(self._after_start)

    def check_for_freeze(self) -> None:
        """Start catching up on missed writes if the process has just resumed from a freeze.

        Call this before serving requests.
        """
        now_s = self._monotonic_s()
        if now_s > self._frozen_after_s:
            self._frozen_after_s = now_s + self._freeze_s
            if not self._is_cut_off:
                self._begin(now_s)

    def tick(self, now_s: float) -> None:
        """Detect the start and end of outages, and query the peers' backlogs. Call it after `Peers.tick`."""
        self.check_for_freeze()
        self._frozen_after_s = now_s + self._freeze_s
        self._check_disk(now_s)
        if now_s >= self._notice_s:
            self._notice_s = now_s + NOTICE_S
            self._notify_overdue(now_s)
            self._check_failures(now_s)
        if self._peers.is_cut_off():
            # A start covers the time before the first quorum, but only until the node gives up on unconnected peers.
            self._is_cut_off = self._had_quorum or (self._is_restarted and not self._recovery.is_starting)
            self._after_outage.clear()  # no quorum could confirm a key
        else:
            self._had_quorum = True
            if self._is_cut_off:
                self._is_cut_off = False
                self._begin(now_s)
                return
        if self._registers.awaited:
            self._end_waits(now_s)
            self._publish()
            self._ask()

    def on_unlinked(self, unlinked: int, now_s: float) -> None:
        """Stay behind while a running peer cannot send this node its writes. `unlinked` is a bitmask of such peers."""
        view = self._peers.view
        if self._peers.is_cut_off() or view.is_repair_held:  # no quorum could confirm a key, or none is wanted (R182)
            unlinked = 0
        partners = [index for index in view.others if unlinked >> index & 1 and self._anti_entropy.is_partner(index)]
        self._unlinked_s = {index: self._unlinked_s.get(index, now_s) for index in partners}
        # Links open and close one at a time whenever a peer starts or stops.
        unheard = [index for index in partners if now_s > self._unlinked_s[index] + self._reconnection_s]
        health = self._peers.health
        before = health.unheard
        health.unheard = sum([1 << index for index in unheard])
        if before & ~health.unheard:  # the node may await a session with that peer, and no earlier one counts
            self._anti_entropy.catch_up()
        if not unheard:
            return
        for index in unheard:
            self._await_again(index, now_s).since_s = now_s  # earlier anti-entropy lacks the peer's latest writes
        if now_s >= self._compared_s + RECOMPARE_S:  # scans and watches do not check their keys
            self._compared_s = now_s
            self._anti_entropy.catch_up()
        self._stay_behind(now_s)

    def _await_again(self, index: int, now_s: float) -> _Progress:
        progress = self._after_outage.setdefault(index, _Progress(now_s))
        progress.least = inf
        progress.progress_s = now_s
        return progress

    def _stay_behind(self, now_s: float) -> None:
        if now_s > self._doubted_s + LAG_S:  # the node may still be missing new writes
            self._doubt_keys(now_s)
        self._check_disk(now_s)
        self._publish()

    def _end_waits(self, now_s: float) -> None:
        """Stop awaiting the peers that have nothing more to deliver, or that have had enough time."""
        for index in sorted(self._after_start):
            if not self._is_awaited_after_start(index):
                self._after_start.remove(index)
                self._replace_if_unreachable(index, -inf, now_s)
        if self._is_starting and not self._recovery.is_starting:
            self._end_start(now_s)
        for index, progress in list(self._after_outage.items()):
            if not self._is_awaited_after_outage(index, progress, now_s):
                del self._after_outage[index]
                self._replace_if_unreachable(index, progress.since_s, now_s)

    def _replace_if_unreachable(self, index: int, since_s: float, now_s: float) -> None:
        """If peer `index`, awaited since `since_s`, is unreachable, get its writes from the other replicas instead."""
        responsive = self._peers.responsive
        has_compared = self._anti_entropy.has_compared
        if responsive >> index & 1 or has_compared(index, since_s) or self._is_cut_off:
            return
        for other in self._peers.view.others:
            if responsive >> other & 1 and not has_compared(other, since_s):
                self._await_comparison(self._after_outage.setdefault(other, _Progress(now_s)))

    def _await_comparison(self, progress: _Progress) -> None:
        if not progress.needs_comparison:
            progress.needs_comparison = True
            self._anti_entropy.catch_up()

    def _check_disk(self, now_s: float) -> None:
        """Report the node as behind while its disk is full or hangs, and start catching up when that ends."""
        health = self._peers.health
        was_stalled = health.is_stalled
        is_too_slow = health.degraded == SLOW_DISK and bool(self._after_outage)  # each recovery would wait for a sync
        is_hanging = health.is_hanging or is_too_slow or (was_stalled and health.sync_overdue)
        health.is_stalled = (is_hanging or self._registers.is_disk_full) and bool(self._peers.view.others)
        if not (health.is_stalled or was_stalled):
            return
        self._lacks_unhinted = self._lacks_unhinted or self._registers.has_missed
        if not health.is_stalled:
            self._begin(now_s)
            if self._lacks_unhinted:
                self._lacks_unhinted = False
                for progress in self._after_outage.values():
                    self._await_comparison(progress)
        self._publish()

    def _notify_overdue(self, now_s: float) -> None:
        """Notify the peers whose hints are overdue."""
        peers = self._peers
        # A slow node or link must not make healthy nodes check every key with it.
        may_notify = peers.health.degraded in ("", CATCHING_UP, DISK_FULL) and not peers.view.is_repair_held
        for index in self._hints.overdue(now_s) if may_notify else []:
            if not peers.health_table.rows[index].is_slow:
                peers.send((index,), m.BacklogOverdue(peers.view.epoch))

    def _check_failures(self, now_s: float) -> None:
        """Start anti-entropy if a peer has been silent for two checks, or had lost its link at the first (R185)."""
        peers = self._peers
        failed = self._silenced & ~peers.responsive | self._disconnected
        self._disconnected = self._find_disconnected()
        for index in peers.view.others:
            if failed >> index & 1 and self._anti_entropy.is_partner(index):
                self._anti_entropy.on_peer_failed(index)
                self._recompare_s[index] = now_s + RECOMPARE_S
            elif now_s >= self._recompare_s.get(index, inf):
                del self._recompare_s[index]
                # Perhaps only the link failed at first, and the peer wrote more but died before it counted as unheard.
                if not peers.responsive >> index & 1:
                    self._anti_entropy.on_peer_failed(index)
        self._silenced = self._responsive & ~peers.responsive
        self._responsive = peers.responsive

    def _find_disconnected(self) -> int:
        """Return a bitmask of the peers that lost a link since the last call, as they do in a quick restart."""
        before = self._losses
        self._losses = {index: self._peers.nodes[index].losses for index in self._peers.view.others}
        return sum([1 << index for index, losses in self._losses.items() if losses > before.get(index, 0)])

    def _end_start(self, now_s: float) -> None:
        """Treat the writes that are still missing as those of an outage, because scans no longer wait for them."""
        self._is_starting = False
        for index in self._after_start:
            self._after_outage.setdefault(index, _Progress(now_s))

    def _begin(self, now_s: float) -> None:
        self._had_quorum = True
        if self._peers.view.is_repair_held:  # no hints would arrive (R182)
            return
        self._outage += 1
        self._after_outage = {index: _Progress(now_s) for index in self._peers.view.others}
        self._doubt_keys(now_s)
        self._publish()
        self._ask()

    def _doubt_keys(self, now_s: float) -> None:
        """Make the next `_publish` mark all keys for recovery, including those that were confirmed earlier."""
        self._doubted_s = now_s
        self._registers.await_backlog(0)

    def _is_awaited_after_start(self, index: int) -> bool:
        if self._anti_entropy.is_partner(index) and self._anti_entropy.has_compared(index, -inf):
            return False
        return self._recovery.is_starting or self._peers.up >> index & 1 == 1

    def _is_awaited_after_outage(self, index: int, progress: _Progress, now_s: float) -> bool:
        if self._peers.health.unheard >> index & 1:
            return True
        can_compare = self._peers.responsive >> index & 1 == 1
        is_comparing = progress.needs_comparison and not self._anti_entropy.has_compared(index, progress.since_s)
        rows = self._peers.health_table.rows
        others = self._peers.view.others
        if is_comparing and rows[index].degraded == DISK_FULL:
            # A full peer rejects anti-entropy. It is needed only if most are full, and then the time limit must wait.
            can_compare = can_compare and 2 * len([at for at in others if rows[at].degraded == DISK_FULL]) > len(others)
            progress.since_s = now_s
        if can_compare and is_comparing and now_s < progress.since_s + COMPARISON_S_MAX:
            self._anti_entropy.ensure_scheduled(index)  # a change of the ring may have cancelled the session
            progress.progress_s = now_s
            return True
        return progress.least > 0 and now_s <= progress.progress_s + self._reconnection_s

    def _mark_keys(self) -> None:
        self._registers.await_backlog(sum([1 << index for index in self._after_start.union(self._after_outage)]))

    def _publish(self) -> None:
        cause = CATCHING_UP if self._after_outage else ""
        if self._peers.health.is_stalled:  # the disk could not store a recovered key, so catching up starts later
            cause = DISK_FULL if self._registers.is_disk_full else CATCHING_UP
            self._after_outage.clear()
            if not self._recovery.is_starting:
                self._after_start.clear()
        self._mark_keys()
        if not self._is_cut_off:  # the node must not appear healthy before it reports its lack of a quorum
            self._on_change(cause)

    # -- messages

    def _ask(self) -> None:
        for index, peer in enumerate(self._peers.nodes):
            if self._registers.awaited >> index & 1 and peer.link is not None:
                peer.link.send(m.BacklogQuery(self._outage))

    def _on_query(self, link: Link, query: m.BacklogQuery) -> None:
        """Tell a peer how many hints this node still holds for it.

        The reply uses the connection that carries this node's writes, so it arrives after those that were sent earlier.
        """
        own = self._peers.nodes[link.index].link
        if own is not None:
            hints, has_dropped = self._hints.backlog(link.index)
            # Without hints, every start would otherwise delay scans and eviction until anti-entropy has run.
            has_dropped = has_dropped or (query.outage > 0 and not self._hints.is_on)
            own.send(m.BacklogReport(query.outage, hints, int(has_dropped)))

    def _on_overdue(self, link: Link, overdue: m.BacklogOverdue) -> None:
        """Await a peer whose hints are overdue, until it has delivered them or stops repeating the notice."""
        if overdue.epoch != self._peers.view.epoch or link.index not in self._peers.view.others or self._is_cut_off:
            return
        now_s = self._monotonic_s()
        self._await_again(link.index, now_s)
        self._stay_behind(now_s)

    def _on_report(self, link: Link, report: m.BacklogReport) -> None:
        index = link.index
        if report.outage != self._outage or not self._registers.awaited >> index & 1:
            return
        if not report.hints and not (report.has_dropped and self._anti_entropy.is_partner(index)):
            self._after_start.discard(index)
        if (progress := self._after_outage.get(index)) is not None:
            if report.has_dropped:
                self._await_comparison(progress)  # a start needs no such call: new links begin anti-entropy
            if 0 <= report.hints < progress.least:
                progress.least = float(report.hints)
                progress.progress_s = self._monotonic_s()
            if not progress.least and not progress.needs_comparison:
                del self._after_outage[index]
        self._publish()
