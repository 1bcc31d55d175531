"""Commit notifications: inform replicas which ballots were chosen, and repair replicas that lack the record.

A notification is sent lazily: it is piggybacked on the key's next Accept if one follows in time, and otherwise sent in
a batch (R16). A replica that does not hold the chosen record is sent the record (R12).

At most `PENDING_MAX` notifications are pending, each for about `commit_delay_s`. Beyond that, the oldest are sent
immediately.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link, Peers
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.read_repair import ReadRepair
from kvnode.server.coordinator.ring_change import is_current
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Timers

PENDING_MAX: Final = 16_384
_BATCH: Final = 512
"""Maximum number of commit notifications in one batch. Sending a batch takes about a millisecond."""


class Commits:
    """The commit notifications that this coordinator has yet to send to other replicas."""

    def __init__(
        self, peers: Peers, registers: Registers, hints: Hints, repair: ReadRepair, timers: Timers, limits: Limits
    ) -> None:
        self._peers = peers
        self._registers = registers
        self._hints = hints
        self._repair = repair
        self._timers = timers
        self._delay_s = limits.commit_delay_s
        self._pending: dict[bytes, tuple[Ballot, Placement]] = {}
        self._is_armed = False

    def add(self, key: bytes, ballot: Ballot, placement: Placement) -> None:
        """Schedule the notification that `ballot` was chosen for `key`, replacing any pending one for the key."""
        self._pending[key] = (ballot, placement)
        if not self._is_armed:
            self._arm(self._delay_s)
        elif len(self._pending) > PENDING_MAX:
            self._send(_BATCH)

    def remind(self, key: bytes, ballot: Ballot, placement: Placement) -> None:
        """Schedule a commit notification for `ballot`, because a read found a replica that missed the commit (R20).

        The read has proved that the ballot was chosen, but that replica has only accepted it.
        """
        pending = self._pending.get(key)
        if pending is None or pending[0] < ballot:
            self.add(key, ballot, placement)

    def take(self, key: bytes) -> Ballot:
        """Remove and return the key's pending commit ballot to piggyback on an Accept, or NO_BALLOT."""
        pending = self._pending.get(key)
        if pending is None:
            return NO_BALLOT
        del self._pending[key]
        return pending[0]

    def flush(self) -> None:
        """Send all pending notifications now."""
        self._send(len(self._pending))

    def on_unknown_ballot(self, link: Link, unknown: m.UnknownBallot) -> None:
        """Send the committed record to a replica that was notified of a ballot that it does not hold (R12).

        If the record cannot be sent now, store a hint instead. A tombstone that all replicas have marked as final is
        never sent, because the receiver may already have purged it (R38).
        """
        key = unknown.key
        key_state = self._registers.get(key).durable
        if key_state.committed_ballot < unknown.ballot or key_state.settled or not self._registers.owns(key):
            mark("unknown-ballot-not-answered")
            return  # a former replica may not know that the key was deleted since (R43)
        if not self._repair.send(link.index, key, key_state.committed_ballot, key_state.committed):
            mark("unknown-ballot-hinted")
            self._hints.note(key, 1 << link.index)

    def _arm(self, delay_s: float) -> None:
        self._is_armed = True
        self._timers.call_later(delay_s, self._flush_some)

    def _flush_some(self) -> None:
        self._is_armed = False
        self._send(_BATCH)
        if self._pending:
            self._arm(self._delay_s / 4)

    def _send(self, count: int) -> None:
        """Send the `count` oldest notifications, in one message per replica. Unavailable replicas get a hint."""
        notifications: dict[int, list[bytes]] = {}
        view = self._peers.view
        if count < len(self._pending):
            oldest = {key: self._pending.pop(key) for key in list(islice(self._pending, count))}
        else:
            oldest, self._pending = self._pending, {}
        for key, (ballot, placement) in oldest.items():
            if not is_current(view, placement):  # a node that has dropped the key would be left with a row for it
                mark("commit-follows-new-ring")
                placement = view.of_key(key)
            self._hints.on_send(key, placement.members)
            for index in placement.others:
                pairs = notifications.setdefault(index, [])
                pairs.append(key)
                pairs.append(ballot)
        for index, pairs in notifications.items():
            link = self._peers.nodes[index].link
            if link is not None:
                link.send(m.Commits(view.epoch, pairs))
