"""Merge the replicas' rows into one value for each key, for `kvnode salvage` (R91) and for snapshots (R116).

Each key gets the value that a Paxos proposer would select if the survivors were a quorum (R15). This module does no
I/O.

As in Percolator, a transaction leaves a provisional write (an intent) on each of its keys, and records its commit on
one primary key. If the salvaged state of the primary key contains that commit, the merge also applies the intents. The
result would otherwise hold only part of the transaction.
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
from kvnode.core.model.row_key import name_of
from kvnode.core.model.version import version_is_absent
from kvnode.core.paxos.proposer import ReplicaState, entry_to_fold, select_base
from kvnode.core.txn.participant import has_committed

_LAST_BALLOT = Ballot(b"\xff" * BALLOT_BYTES)
"""The highest possible ballot. A salvage uses it to emulate a Paxos round that selects a key's value.

A real round gives up if it finds an eventual write that is based on a higher ballot. The emulated round never has to
give up, because no ballot is higher.
"""


def split_key(row_key: bytes) -> tuple[str, str]:
    """Split a storage key into (store, key). The store is empty for the cluster's internal keys (R39)."""
    store, _, key = name_of(row_key).decode().partition("\0")
    return store, key


class Survivors:
    """All surviving copies of one key: its state on each replica, and writes queued for it by hinted handoff."""

    def __init__(self, states: Sequence[KeyState], hinted: Sequence[Entry] = ()) -> None:
        replicas = [
            ReplicaState(
                state.accepted_ballot, state.accepted, state.committed_ballot, state.committed, state.overlay,
                state.settled, NO_BALLOT,
            )
            for state in states
        ]  # fmt: skip
        # A hint counts as a replica that has nothing but that eventual write.
        hints = [ReplicaState(NO_BALLOT, NO_RECORD, NO_BALLOT, NO_RECORD, entry, False, NO_BALLOT) for entry in hinted]
        self._promises = dict(enumerate(replicas + hints))
        _, self.base, self._is_settled = select_base(self._promises)
        self._overlays = [state.overlay for state in states if state.overlay]
        self.committed = [state.committed for state in states]
        self.intent = decode_txn_state(self.base.dedup_table).intent

    @property
    def is_confirmed(self) -> bool:
        """Whether the value that Paxos selects is known to be committed, and not merely accepted by some replica."""
        return version_is_absent(self.base.version) or any(each.body == self.base.body for each in self.committed)

    def body(self, *, applies_intent: bool = False) -> bytes:
        """Return the encoded value that a salvage keeps for this key.

        This is the value that a Paxos proposer would select from the surviving copies, unless an eventual write
        supersedes it. With `applies_intent`, a transaction's provisional write (an intent) replaces the selected value.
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
    """True if the transaction is known to have committed.

    False means that its outcome is unknown, and that the salvage has discarded its writes.
    """
    keys: list[bytes]
    """The storage keys that may lack the transaction's write."""


@dataclass(slots=True)
class _Transaction:
    keys: set[bytes] = field(default_factory=set)
    """The storage keys that are known to take part in the transaction."""
    locked: set[bytes] = field(default_factory=set)
    """The keys that still hold a provisional write (an intent) of this transaction."""
    done: set[bytes] = field(default_factory=set)
    """The keys whose salvaged state already includes this transaction's commit."""
    rewritten: set[bytes] = field(default_factory=set)
    """The keys that the same client wrote again after this transaction.

    The later write hides whether this transaction's commit had reached the key.
    """
    is_committed: bool = False
    is_confirmed: bool = False
    """True if the commit appears in a state that Paxos is known to have chosen, not only in an accepted proposal."""
    is_aborted: bool = False


class Transactions:
    """Determines the outcomes of the transactions that were in progress when the nodes stopped.

    Pass every key to `discover`, and then, in a second pass, every key to `examine`.
    """

    def __init__(self) -> None:
        self._all: defaultdict[TxnId, _Transaction] = defaultdict(_Transaction)
        self._at_key: defaultdict[bytes, set[TxnId]] = defaultdict(set)
        self._undecided: defaultdict[bytes, set[TxnId]] = defaultdict(set)
        """Maps a client id (`series`) to the ids of that client's undecided transactions.

        A transaction is undecided if it has a provisional write but no known commit. The map is by client because any
        key that the client wrote may show the outcome, even a key outside the transaction's known keys.
        """

    def __bool__(self) -> bool:
        return bool(self._all)

    def _note(self, name: TxnId, keys: list[bytes]) -> _Transaction:
        self._all[name].keys.update(keys)
        for key in keys:
            self._at_key[key].add(name)
        return self._all[name]

    def discover(self, key: bytes, survivors: Survivors) -> None:
        """Record each transaction that has left a provisional write (an intent) or a commit record on `key`."""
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
        """Record what the copies of `key` show about the outcomes of the transactions found by `discover`.

        Any key that takes part in a transaction can prove that it committed.
        """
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
        """Return a tuple of a key's final value and a flag that is true if that value is known to be committed.

        `intent` is a transaction's provisional write to the key. It is applied only if the transaction committed.
        """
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
