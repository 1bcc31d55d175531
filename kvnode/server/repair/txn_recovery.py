"""Background recovery of multi-key transactions whose coordinator failed during two-phase commit (R55).

Such a transaction leaves behind *intents* (tentative writes that lock keys) or a *commit record* (its decision). This
module detects them even if no request touches their keys, and lets the replicas take turns to recover them.
`kvnode.server.coordinator.txn` performs the recovery.

A key is tracked while it has an intent or a commit record, and is checked every second. At most `_KEYS_MAX` keys are
tracked. A background scan of the rows finds the others, and those from before a restart. Recovery works on a
limited number of keys at once, and gives a coordinator that is merely slow the time to finish (R211).
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from kvclient.wire.status import TransactionStatus
from kvnode.core.model.dedup import decode_txn_state, has_txn_state
from kvnode.core.model.intents import Intent, TxnId, TxnState
from kvnode.core.model.record import KeyState
from kvnode.core.model.version import ballot_node_id
from kvnode.core.txn.participant import restarts
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.timings import INTENT_DOUBLINGS_MAX, TXN_STEP_S
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.txn.two_phase_commit import Transactions
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Clock

_AFTER_S: Final = 1.0
"""Time that a transaction gets to finish before recovery checks it. Most need only a few milliseconds."""
_STAGGER_S: Final = 2.0
"""Delay between one replica's turn to recover an abandoned transaction and the next replica's turn.

The replicas take turns so that they do not all act at once.
"""
_GRACE_S: Final = 30.0
"""How long an intent is left to a coordinator that may be running. It doubles with each restart of the transaction."""
_GRACE_PER_KEY_S: Final = 0.005
_NO_NAMES: Final[frozenset[TxnId]] = frozenset()
_KEYS_MAX: Final = 65_536
_CHECKED_MAX: Final = 64
"""Maximum number of keys checked per tick."""
_RESOLVING_MAX: Final = 256
"""Recovery pauses while this node is resolving this many intents for other coordinators."""


class _Tracked:
    """What the last check of a key has found."""

    __slots__ = ("checked_s", "names", "since_s")

    def __init__(self, checked_s: float, since_s: float, names: frozenset[TxnId]) -> None:
        self.checked_s = checked_s
        self.since_s = since_s
        """The time at which the transactions `names` were first seen."""
        self.names = names
        """The ids of the key's transactions. It is empty before the first check."""


class TxnRecovery:
    """Tracks the keys on this node that hold state of a multi-key transaction, and finishes abandoned transactions."""

    def __init__(
        self, peers: Peers, registers: Registers, transactions: Transactions, clock: Clock, node_id: int
    ) -> None:
        self._node_id = node_id
        self._peers = peers
        self._view = peers.view
        self._clock = clock
        self._registers = registers
        self._transactions = transactions
        self._tracked: dict[bytes, _Tracked] = {}
        """The tracked keys, with the least recently checked key first."""
        self._now_s = 0.0
        self.ended = 0

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Track a key while its record has transaction state."""
        if has_txn_state(after.committed.dedup_table):
            self.on_row(key, after)
        elif key in self._tracked:
            del self._tracked[key]

    @property
    def has_room(self) -> bool:
        """Whether more keys can be tracked. If not, the background scan passes its rows to this object later."""
        return len(self._tracked) < _KEYS_MAX

    def on_row(self, key: bytes, key_state: KeyState) -> bool:
        """Start tracking a scanned key if it holds state of a multi-key transaction.

        The result is always False, because True would ask the background scan of the rows to speed up.
        """
        if has_txn_state(key_state.committed.dedup_table) and self.has_room and key not in self._tracked:
            self._tracked[key] = _Tracked(self._now_s, self._now_s, _NO_NAMES)
        return False

    def tick(self, now_s: float) -> None:
        """Check the tracked keys, and resolve the transactions whose grace period has passed."""
        self._now_s = now_s
        if not self._tracked:
            return
        for key, tracked in list(islice(self._tracked.items(), _CHECKED_MAX)):
            if now_s - tracked.checked_s < _AFTER_S or self._is_busy():
                return
            if self._tracked.pop(key, None) is None:  # the check of an earlier key has ended its transaction
                continue
            placement = self._view.of_key(key)
            txn_state = decode_txn_state(self._registers.known(key).committed.dedup_table)
            names = _transaction_names(txn_state)
            if not (names and self._view.owns(key)):
                continue
            lingering = names & tracked.names if tracked.names else names
            if not lingering:  # other transactions have taken the key, and they get their own time to finish
                self._tracked[key] = _Tracked(now_s, now_s, names)
            else:
                self._tracked[key] = _Tracked(now_s, tracked.since_s, lingering)
                if placement.is_local:  # a joining node acts only once it is a replica (R40)
                    self._recover(key, placement, txn_state, lingering, now_s - tracked.since_s)
            if self._registers.loads.is_full:  # more large rows would delay the group commit (R192)
                return

    def _is_busy(self) -> bool:
        return self._transactions.recovering_keys + self._transactions.intent_resolver.blocked_keys >= _RESOLVING_MAX

    def _turn(self, key: bytes, placement: Placement) -> int:
        """Return this node's turn (0 is first) among the replicas that may finish an abandoned transaction on `key`.

        The node that wrote the key's record has turn 0, because it may be about to finish the transaction anyway
        (R126). Another node's Paxos round would also invalidate the writer's cached promise. Every other node's turn is
        its position in the list of replicas, but at least 1.
        """
        if ballot_node_id(self._registers.known(key).committed_ballot) == self._node_id:
            return 0
        return max(1, placement.owners.index(self._view.local))

    def _recover(
        self, key: bytes, placement: Placement, txn_state: TxnState, names: frozenset[TxnId], age_s: float
    ) -> None:
        """Resolve the transactions `names`, which were first seen on `key` `age_s` ago, if it is this node's turn."""
        intent = txn_state.intent
        transactions = self._transactions
        turn = self._turn(key, placement)
        if intent is not None and intent.name in names:
            if age_s >= _AFTER_S + _STAGGER_S * turn and not self._may_be_running(intent, age_s):
                self.ended += 1
                transactions.intent_resolver.resolve(key, intent, is_older=False)
            return
        for name in sorted(names.intersection(txn_state.commit_records)):  # sorted, so that a simulator seed replays
            record = txn_state.commit_records[name]
            is_due = age_s >= _AFTER_S + self._wait_s(placement, turn, len(record.keys))
            if is_due and not (transactions.is_finishing(key, name) or self._is_busy()):
                self.ended += 1
                transactions.resolve_secondaries(key, record)

    def _wait_s(self, primary: Placement, turn: int, secondaries: int) -> float:
        """Return how long this node leaves a commit record to the replicas whose turns come before its own."""
        if not (turn and self._are_responsive(primary)):
            return _STAGGER_S * turn
        # The coordinator is probably at work. It gets one step's time, not one for each turn, because a replica that
        # has missed the record's removal is the only one left to act (R211).
        return TXN_STEP_S + _STAGGER_S * (turn - 1) + _GRACE_PER_KEY_S * secondaries * turn

    def _may_be_running(self, intent: Intent, age_s: float) -> bool:
        """Return whether the intent's coordinator may still be at work, so that a status query could abort its run."""
        grace_s = _GRACE_S * 2.0 ** min(restarts(intent.run), INTENT_DOUBLINGS_MAX)
        if age_s >= grace_s or self._clock.wall_ms() > intent.deadline_ms:
            return False
        return self._view.is_row_key(intent.txn_primary) and self._are_responsive(self._view.of_key(intent.txn_primary))

    def _are_responsive(self, primary: Placement) -> bool:
        """Return whether all replicas of a primary key respond. One of them is the transaction's coordinator."""
        return not primary.members & ~self._peers.responsive

    def stats(self) -> TransactionStatus:
        """Return the statistics of transaction recovery for the node's STATUS reply."""
        oldest_s = min([each.since_s for each in self._tracked.values()], default=self._now_s)
        return {"open": len(self._tracked), "oldest_s": round(self._now_s - oldest_s, 1), "ended": self.ended}


def _transaction_names(txn_state: TxnState) -> frozenset[TxnId]:
    """Return the ids of the transactions that have a commit record or the intent on a key."""
    intent = txn_state.intent
    return frozenset(txn_state.commit_records if intent is None else [*txn_state.commit_records, intent.name])
