"""Propose a key's record again when a replica has rejected its commit as too old (R12).

A replica's *floor* is the highest ballot of the keys that it has purged. It rejects a commit at or below the floor,
which could bring back a deleted key, and tells the sender with `BelowFloor`. If the sender still holds the record, it
runs a Paxos round that gives the record a higher ballot, which the replica can then commit.
"""

from __future__ import annotations

from itertools import islice

from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.repair_budget import ROUND_BYTES, RepairBudget
from kvnode.server.cluster.view import View
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Timers

_KEYS_MAX = 1024
"""Maximum number of queued keys. The repair of any further key is left to the next read or anti-entropy session."""
_KEYS_PER_STEP = 32
"""Maximum number of keys that are proposed again in one loop iteration."""
_WAIT_S_MIN = 0.01


class BelowFloorRepair:
    """Queues the keys whose commits a replica has rejected, and proposes them again as the repair budget allows."""

    def __init__(self, view: View, registers: Registers, strong: Strong, budget: RepairBudget, timers: Timers) -> None:
        self._view = view
        self._registers = registers
        self._strong = strong
        self._budget = budget
        self._timers = timers
        self._queued: dict[bytes, None] = {}
        """The keys to propose again, oldest first."""
        self._is_armed = False

    def on_below_floor(self, link: Link, below: m.BelowFloor) -> None:
        """Propose the key's record again, unless the key was purged meanwhile.

        If the repair budget is exhausted, the key waits. Dropping it could prevent the repair forever, because
        resending the rejected record often exhausts the budget again.
        """
        key = below.key
        self._registers.get(key)  # raises MessageError for a malformed key
        if len(self._queued) < _KEYS_MAX:
            self._queued[key] = None
        self._propose_some()

    def _propose_some(self) -> None:
        for key in list(islice(self._queued, _KEYS_PER_STEP)):
            key_state = self._registers.known(key)
            is_live = bool(key_state.committed_ballot) and not key_state.settled
            if is_live and not self._budget.take(ROUND_BYTES + len(key_state.committed.body)):
                break
            del self._queued[key]
            if is_live:
                self._strong.accept_again(key, self._view.of_key(key))
        if self._queued and not self._is_armed:
            self._is_armed = True
            self._timers.call_later(max(_WAIT_S_MIN, self._budget.wait_s()), self._on_timer)

    def _on_timer(self) -> None:
        self._is_armed = False
        self._propose_some()
