"""Merge what the surviving replicas hold into one value for each key, without I/O (R91).

Each key is decided as a Paxos round would decide it if the survivors were a quorum, with the proposer's own rules
(R15). A transaction is decided by those same records. If the primary's record contains the commit, that record is
salvaged, so the intents are applied too. Otherwise the result would hold only part of the transaction.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvclient.wire.values import BALLOT_BYTES, NO_BALLOT, Ballot
from kvnode.core.model import dedup
from kvnode.core.model.crdt import combine_entries
from kvnode.core.model.dedup import DedupTable, decode_txn_state
from kvnode.core.model.intents import Intent, TxnId
from kvnode.core.model.record import NO_RECORD, Entry, KeyState, Record, entry_body
from kvnode.core.model.version import version_is_absent
from kvnode.core.paxos.proposer import ReplicaState, entry_to_fold, select_base
from kvnode.core.txn.participant import has_committed

_LAST_BALLOT = Ballot(b"\xff" * BALLOT_BYTES)
"""The highest possible ballot, used for the Paxos round that a salvage emulates.

No round can follow it, so no stored eventual write can make that round appear stale.
"""


def split_key(row_key: bytes) -> tuple[str, str]:
    """Return the store and the key of a row key. The store is empty for the cluster's own rows (R39)."""
    store, _, key = row_key[2:].decode().partition("\0")
    return store, key


class Survivors:
    """The copies of one key: the states of its surviving replicas, and the hinted writes that other nodes hold."""

    def __init__(self, states: Sequence[KeyState], hinted: Sequence[Entry] = ()) -> None:
        replicas = [
            ReplicaState(
                state.accepted_ballot, state.accepted, state.committed_ballot, state.committed, state.overlay,
                state.settled, NO_BALLOT,
            )
            for state in states
        ]  # fmt: skip
        hints = [ReplicaState(NO_BALLOT, NO_RECORD, NO_BALLOT, NO_RECORD, entry, False, NO_BALLOT) for entry in hinted]
        self._promises = dict(enumerate(replicas + hints))
        _, self.base, self._is_settled = select_base(self._promises)
        self._overlays = [state.overlay for state in states if state.overlay]
        self.committed = [state.committed for state in states]
        self.intent = decode_txn_state(self.base.dedup_table).intent

    @property
    def is_confirmed(self) -> bool:
        """False if the value selected from the surviving replicas is a proposal that none knows to be committed."""
        return version_is_absent(self.base.version) or any(each.body == self.base.body for each in self.committed)

    def body(self, *, applies_intent: bool = False) -> bytes:
        """Return the key's salvaged value: the value that Paxos selects, unless an eventual write supersedes it.

        With `applies_intent`, the key's write intent takes the place of the selected value.
        """
        base = Record(self.intent.body, b"") if applies_intent and self.intent and self.intent.body else self.base
        is_absent = self._is_settled or version_is_absent(base.version)
        entry, _ = entry_to_fold(self._promises, base, is_absent, _LAST_BALLOT)
        if is_absent:  # the survivors need not be a quorum, so they may all lack the record that a write is based on
            for overlay in self._overlays:
                entry = combine_entries(base.body, entry, overlay)
        return entry_body(entry) if entry else base.body


class Doubt(NamedTuple):
    """A transaction that may be incomplete in the output."""

    name: TxnId
    is_committed: bool
    """If False, the transaction's outcome is unknown and its intents were discarded."""
    keys: list[bytes]
    """The row keys that may lack the transaction's write."""


@dataclass(slots=True)
class _Transaction:
    keys: set[bytes] = field(default_factory=set)
    """The row keys that are known to take part."""
    locked: set[bytes] = field(default_factory=set)
    """The keys whose salvaged state still holds a write intent of the transaction."""
    done: set[bytes] = field(default_factory=set)
    """The keys whose salvaged state already reflects the transaction's outcome."""
    rewritten: set[bytes] = field(default_factory=set)
    """The keys that the client wrote again after it had learned the outcome, which may have been an abort."""
    is_committed: bool = False
    is_confirmed: bool = False
    """True if a committed record, and not only a proposal, shows the commit."""
    is_aborted: bool = False


class Transactions:
    """The transactions that were in progress. Pass every key to `discover`, and then every key to `examine`."""

    def __init__(self) -> None:
        self._all: defaultdict[TxnId, _Transaction] = defaultdict(_Transaction)
        self._at_key: defaultdict[bytes, set[TxnId]] = defaultdict(set)
        self._undecided: defaultdict[bytes, set[TxnId]] = defaultdict(set)
        """The transactions with an intent but no commit record, by the `series` of their operation id.

        A key that is not known to be a participant may still show their outcome.
        """

    def __bool__(self) -> bool:
        return bool(self._all)

    def _note(self, name: TxnId, keys: list[bytes]) -> _Transaction:
        self._all[name].keys.update(keys)
        for key in keys:
            self._at_key[key].add(name)
        return self._all[name]

    def discover(self, key: bytes, survivors: Survivors) -> None:
        """Note the transactions that have an intent or a commit record at a key."""
        for record in survivors.committed:
            if (earlier := decode_txn_state(record.dedup_table).intent) is not None:
                self._note(earlier.name, [key, earlier.txn_primary])
        if (intent := survivors.intent) is not None:
            transaction = self._note(intent.name, [key, intent.txn_primary])
            transaction.locked.add(key)
            if not transaction.is_committed:
                self._undecided[intent.series].add(intent.name)
        for name, commit in decode_txn_state(survivors.base.dedup_table).commit_records.items():
            self._note(name, [key, *commit.keys]).is_committed = True
            self._undecided.get(commit.series, set()).discard(name)

    def examine(self, key: bytes, survivors: Survivors) -> None:
        """Note what a key's records show about the outcomes. Any participant can prove a commit."""
        for name, transaction, table in self._relevant(key, survivors.base):
            if has_committed(table, name):
                transaction.is_committed = True
                transaction.done.add(key)
            elif key in transaction.keys and table.is_acknowledged(*name):
                transaction.rewritten.add(key)
            elif (known := table.find(*name)) is not None and known.result == dedup.REFUSED:
                transaction.is_aborted = True
        for record in survivors.committed:
            for name, transaction, table in self._relevant(key, record):
                if has_committed(table, name):
                    transaction.is_committed = transaction.is_confirmed = True

    def _relevant(self, key: bytes, record: Record) -> Iterator[tuple[TxnId, _Transaction, DedupTable]]:
        # The substring test avoids decoding a table that cannot mention the transaction.
        others = (names for series, names in self._undecided.items() if series in record.dedup_table)
        if record.dedup_table and (found := self._at_key.get(key, set()).union(*others)):
            table = DedupTable.decode(record.dedup_table)
            yield from ((name, self._all[name], table) for name in found)

    def resolve(self, survivors: Survivors, intent: Intent) -> tuple[bytes, bool]:
        """Return the salvaged value of a key that holds `intent`, and whether that value is known to be committed."""
        transaction = self._all[intent.name]
        if transaction.is_committed and intent.body:
            return survivors.body(applies_intent=True), transaction.is_confirmed
        return survivors.body(), survivors.is_confirmed

    def doubts(self) -> Iterator[Doubt]:
        """Yield the transactions that may be incomplete, in the order of their ids."""
        for name, transaction in sorted(self._all.items()):
            if transaction.is_committed:
                lacking = transaction.keys - transaction.done - transaction.locked
                if transaction.is_confirmed:
                    lacking -= transaction.rewritten
            else:
                lacking = transaction.keys if transaction.locked and not transaction.is_aborted else set()
            if lacking:
                yield Doubt(name, transaction.is_committed, sorted(lacking))
