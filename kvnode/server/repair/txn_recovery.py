"""Background recovery of multi-key transactions whose coordinator failed during two-phase commit (R55).

Such a transaction leaves behind *intents* (tentative writes that lock keys) or a *commit record* (its decision). This
module detects them even if no request touches their keys, and lets the replicas take turns to recover them.
`kvnode.server.coordinator.txn` performs the recovery.

A key is tracked while it has an intent or a commit record, and is checked every second. At most `_KEYS_MAX` keys are
tracked. A background scan of the rows finds the others, and those from before a restart.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from kvclient.wire.status import TransactionStatus
from kvnode.core.model.dedup import decode_txn_state, has_txn_state
from kvnode.core.model.intents import TxnId, TxnState
from kvnode.core.model.record import KeyState
from kvnode.core.model.version import ballot_node_id
from kvnode.server.cluster.view import Placement, View
from kvnode.server.coordinator.txn.two_phase_commit import Transactions
from kvnode.server.replica.register_cache import Registers

_AFTER_S: Final = 1.0
"""Time that a transaction gets to finish before recovery checks it. Most need only a few milliseconds."""
_STAGGER_S: Final = 2.0
"""Delay between one replica's turn to recover an abandoned transaction and the next replica's turn.

The replicas take turns so that they do not all act at once.
"""
_NO_NAMES: Final[frozenset[TxnId]] = frozenset()
_KEYS_MAX: Final = 65_536
_CHECKED_MAX: Final = 64
"""Maximum number of keys checked per tick."""


class TxnRecovery:
    """Tracks the keys on this node that hold state of a multi-key transaction, and finishes abandoned transactions."""

    def __init__(self, view: View, registers: Registers, transactions: Transactions, node_id: int) -> None:
        self._node_id = node_id
        self._view = view
        self._registers = registers
        self._transactions = transactions
        self._known: dict[bytes, tuple[float, float, frozenset[TxnId]]] = {}
        """The tracked keys, with the least recently checked key first.

        Each maps to a tuple of the time of its last check, the time at which its current transactions were first seen,
        and the ids of those transactions.
        """
        self._now_s = 0.0
        self.ended = 0

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Track a key while its record has transaction state."""
        if has_txn_state(after.committed.dedup_table):
            self.on_row(key, after)
        elif key in self._known:
            del self._known[key]

    @property
    def has_room(self) -> bool:
        """Whether more keys can be tracked. If not, the background scan passes its rows to this object later."""
        return len(self._known) < _KEYS_MAX

    def on_row(self, key: bytes, key_state: KeyState) -> bool:
        """Start tracking a scanned key if it holds state of a multi-key transaction.

        The result is always False, because True would ask the background scan of the rows to speed up.
        """
        if has_txn_state(key_state.committed.dedup_table) and self.has_room and key not in self._known:
            self._known[key] = self._now_s, self._now_s, _NO_NAMES
        return False

    def tick(self, now_s: float) -> None:
        """Check the tracked keys, and resolve the transactions whose grace period has passed."""
        self._now_s = now_s
        if not self._known:
            return
        for key, (checked_s, since_s, before) in list(islice(self._known.items(), _CHECKED_MAX)):
            if now_s - checked_s < _AFTER_S:
                return
            if self._known.pop(key, None) is None:  # the check of an earlier key has ended its transaction
                continue
            placement, tail = self._view.of_key(key), decode_txn_state(self._registers.known(key).committed.dedup_table)
            names = frozenset(tail.commit_records if tail.intent is None else [*tail.commit_records, tail.intent.name])
            if not (names and placement.is_local):
                continue
            still = names & before if before else names
            self._known[key] = now_s, since_s if still else now_s, still or names
            if still and now_s - since_s >= _AFTER_S + _STAGGER_S * self._turn(key, placement):
                self._end(key, tail, still)
            if self._registers.loads.is_full:  # R192
                return

    def _turn(self, key: bytes, placement: Placement) -> int:
        """Return this node's turn (0 is first) among the replicas that may finish an abandoned transaction on `key`.

        The node that wrote the key's record has turn 0, because it may be about to finish the transaction anyway
        (R126). Another node's Paxos round would also invalidate the writer's cached promise. Every other node's turn is
        its position in the list of replicas, but at least 1.
        """
        if ballot_node_id(self._registers.known(key).committed_ballot) == self._node_id:
            return 0
        return max(1, placement.owners.index(self._view.local))

    def _end(self, key: bytes, tail: TxnState, names: frozenset[TxnId]) -> None:
        if tail.intent is not None and tail.intent.name in names:
            self.ended += 1
            self._transactions.intent_resolver.resolve(key, tail.intent, is_older=False)
        elif key not in self._transactions.resolved_primaries:
            self.ended += 1
            for name in sorted(names.intersection(tail.commit_records)):  # sorted, so that a simulator seed replays
                self._transactions.resolve_secondaries(key, tail.commit_records[name])

    def stats(self) -> TransactionStatus:
        """Return the statistics of transaction recovery for the node's STATUS reply."""
        oldest_s = min((since_s for _, since_s, _ in self._known.values()), default=self._now_s)
        return {"open": len(self._known), "oldest_s": round(self._now_s - oldest_s, 1), "ended": self.ended}
