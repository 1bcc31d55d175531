"""The oracle's checks of two-phase commit, along the chosen records of a transaction's keys (R54, R55).

A history shows a torn transaction only if a crash or a rival follows the mistake. These checks fail at the mistake.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from kvclient.wire.values import body_version
from kvnode.core.model.dedup import decode_txn_state
from kvnode.core.model.intents import Intent, TxnId, TxnState
from kvnode.core.model.record import Record
from scripts.harness.simulator.violation import fail_check

_NO_STATE: Final = TxnState(None, {})


class IntentChecker:
    """Follows each transaction from its intents to its commit, and to the removal of its commit record."""

    def __init__(self, outcomes_at: Callable[[bytes], Container[TxnId]]) -> None:
        """`outcomes_at` reports any record of a key that is newly known to be chosen, and returns its operations."""
        self._outcomes_at = outcomes_at
        self._states: dict[bytes, TxnState] = {}
        self._unresolved: dict[TxnId, set[bytes]] = {}
        """For each committed transaction, the secondary keys that still hold its intent."""

    def on_chosen(self, key: bytes, record: Record) -> None:
        """Check the latest chosen record of a key against the previous one. Raises Violation."""
        before, after = self._states.get(key, _NO_STATE), decode_txn_state(record.dedup_table)
        self._states[key] = after
        for name in after.commit_records.keys() - self._unresolved.keys():
            self._on_commit(name, after.commit_records[name].keys)
        if before.intent is not None and not self._holds(key, before.intent.name):
            self._on_resolved(key, before.intent, record)
        for name in before.commit_records.keys() - after.commit_records.keys():
            for secondary in sorted(self._unresolved[name]):
                self._outcomes_at(secondary)
            if locked := sorted(self._unresolved[name]):
                fail_check("commit record was dropped before the intents were resolved", f"{key!r}: {locked}")

    def _holds(self, key: bytes, name: TxnId) -> bool:
        intent = self._states.get(key, _NO_STATE).intent
        return intent is not None and intent.name == name

    def _on_commit(self, name: TxnId, secondaries: list[bytes]) -> None:
        self._unresolved[name] = set()  # `_outcomes_at` may report that a secondary has already applied its intent
        for key in secondaries:
            if name not in self._outcomes_at(key) and not self._holds(key, name):
                fail_check("transaction commits without a lock", repr(key))
        self._unresolved[name] = {key for key in secondaries if self._holds(key, name)}

    def _on_resolved(self, key: bytes, intent: Intent, record: Record) -> None:
        self._outcomes_at(intent.txn_primary)
        unresolved = self._unresolved.get(intent.name)
        if unresolved is None:
            if intent.body and record.body == intent.body:
                fail_check("intent was applied without a commit", repr(key))
        elif key in unresolved:
            unresolved.remove(key)
            if intent.body and record.version < body_version(intent.body):
                fail_check("intent of a committed transaction was discarded", repr(key))
