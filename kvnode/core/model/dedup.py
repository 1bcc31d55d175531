"""The per-key deduplication table, which gives retried operations exactly-once semantics as in RIFL (R23, R24).

The table is stored in the key's record. An operation id consists of a client's *series* and a sequence number. For each
series, the table keeps the first incomplete sequence number. The client has received every result below that number, so
the table keeps only the outcomes from that number on.

Outcomes are dropped in two ways (R24), and the table records a cutoff time for each:

- *Expiry*: an outcome is dropped once the time in a Paxos round's ballot is past the operation's deadline. Every later
  record of the key has a higher ballot. A retry that could miss the outcome is therefore rejected as late, regardless
  of clocks. The newest such outcomes are kept a minute longer for late retries.
- *Eviction*: the table is full, and the earliest-issued operations are dropped. From then on, an operation is never run
  unless it was issued later than the dropped ones. The issue time is the same in every attempt, so this does not depend
  on clocks either.

Transaction state is appended to the encoded table; see `intents`.

Source: Lee et al., "Implementing Linearizability at Large Scale and Low Latency" (RIFL, SOSP 2015).
"""

from __future__ import annotations

from typing import ClassVar, Final

from librt.strings import BytesWriter

from kvclient.wire.values import BALLOT_BYTES, VERSION_BYTES, Version
from kvclient.wire.write_flags import is_converted
from kvnode.core.model.intents import (
    CommitRecord,
    Intent,
    TxnId,
    TxnState,
    encode_txn_state,
    intent_in,
    split_txn_state,
    validate_txn_state,
)
from kvnode.core.model.record import DEDUP_ENTRY_BYTES, KeyState
from kvnode.core.model.unsigned import read_u64, write_u64
from kvnode.core.model.value_object import ValueObject

ENTRIES_MAX: Final = 1024
"""Maximum entries per key (R24). 1,024 entries of 77 bytes keep the table under 80 KiB."""

KEPT_LATE_MAX: Final = 64
"""How many results a deduplication table keeps past their deadline, to answer late retries.

If there are more, it drops the oldest, because every write of the key carries the whole table.
"""

KEEP_AFTER_DEADLINE_MS: Final = 60_000

EVICT_AFTER_MS: Final = 500
"""Minimum age at which an operation's result can be evicted from a key's full deduplication table.

The age is measured from the operation's issue time to the time of the current ballot.

A shorter age would reject more operations, because an eviction rejects every queued operation that was issued before
the evicted one. This age and the table's capacity together limit a key to about 2,000 different writing clients per
second, regardless of their timeouts.
"""

AHEAD_MS: Final = 5000
"""How far an operation's issue time may be ahead of the current ballot's time without any restriction.

Operations that are further ahead, because of a wrong or forged clock, may fill only half of a key's deduplication
table. They could otherwise block the whole table, because a result cannot be evicted before its issue time.
"""

FORGOTTEN: Final = 0
"""The result code of a special deduplication table entry that summarizes all dropped results.

The entry holds the latest deadline of any dropped result, and the latest issue time of any evicted one.
"""
APPLIED: Final = 1
UNCHANGED: Final = 2
REFUSED: Final = 3
ADDED: Final = 4
"""Outcome of an integer add that was applied. The resulting sum is recorded with it (R72)."""
FENCED: Final = 5
"""The outcome of a transaction that has been prevented from committing (R55).

If a status check finds a transaction uncommitted, the check records this outcome at the transaction's primary key. The
outcome holds an attempt (run) number. No attempt up to that number can commit.
"""

ENTRY_BYTES: Final[int] = DEDUP_ENTRY_BYTES
"""Size of one encoded entry of the deduplication table. An entry has these fields:

- The id of the client's series of operations (8 bytes).
- The first incomplete sequence number of that series (8 bytes).
- The operation's sequence number (8 bytes), result (1 byte) and deadline (8 bytes).
- The version that the operation wrote, packed together with its issue time (44 bytes).
"""
NO_VERSION_PADDED: Final = Version(bytes(VERSION_BYTES))
_FIRST_INCOMPLETE_AT: Final = 8
_SEQUENCE_AT: Final = 16
_RESULT_AT: Final = 24
_DEADLINE_AT: Final = 25
_VERSION_AT: Final = 33
_ENTRY_END: Final = 77
"""The offsets of the fields in an entry. The following ones are offsets in its last field, the packed version."""
_ISSUED_AT: Final = BALLOT_BYTES
_ISSUED_END: Final = BALLOT_BYTES + 8
_SPARE_AT: Final = BALLOT_BYTES - 8
_SPARE_END: Final = BALLOT_BYTES - 6
"""The offset at which the two spare bytes of an encoded ballot end.

The spare bytes are the two highest bytes of the ballot's 64-bit counter. They are normally zero, because the counter
would need nine years to reach them even at a million ballots per second. The deduplication entry of an integer add can
therefore store extra data in them.
"""
_NO_TIMESTAMP: Final = bytes(8)
_NO_SERIES: Final = bytes(8)


class Completed(ValueObject):
    """The recorded outcome of an operation: APPLIED, ADDED, UNCHANGED, REFUSED or FENCED, with version and times."""

    __slots__ = ("deadline_ms", "result", "sequence", "version_and_time")
    __match_args__: ClassVar[tuple[str, ...]] = ("result", "deadline_ms", "version_and_time")

    def __init__(self, result: int, deadline_ms: int, version_and_time: bytes, sequence: int = 0) -> None:
        self.sequence = sequence
        """The operation's sequence number, once the outcome is in a table."""
        self.result = result
        self.deadline_ms = deadline_ms
        self.version_and_time = version_and_time
        """The version that the operation wrote and the operation's issue time, packed into the size of one version.

        A version is (ballot, timestamp, index). The issue time takes the timestamp field, which a strong write leaves
        at 0.

        An integer add must also store its sum. The sum takes the index field, and the index moves to two spare bytes of
        the ballot. All entries of the deduplication table thus have the same size, with the issue time at the same
        offset.
        """

    @property
    def version(self) -> Version:
        """The version that the operation wrote, or all zeros if none. For an add, it includes the sum."""
        packed = self.version_and_time
        if self.result == ADDED:
            ballot = packed[:_SPARE_AT] + bytes(2) + packed[_SPARE_END:_ISSUED_AT]
            return Version(ballot + packed[_ISSUED_END:] + bytes(6) + packed[_SPARE_AT:_SPARE_END])
        return Version(packed[:_ISSUED_AT] + _NO_TIMESTAMP + packed[_ISSUED_END:])

    @property
    def run(self) -> int:
        """The highest attempt number that this outcome prevents from committing. Only a FENCED transaction has one."""
        return int.from_bytes(self.version_and_time[-8:], "big")

    @property
    def issued_ms(self) -> int:
        """When the operation was issued. For old-format entries without an issue time, this is the deadline."""
        return read_u64(self.version_and_time, _ISSUED_AT) or self.deadline_ms


def completed(result: int, issued_ms: int, deadline_ms: int, version: Version = NO_VERSION_PADDED) -> Completed:
    """Build the deduplication table entry for an operation that ended with `result`.

    `version` is the version that the operation wrote. For an integer add (ADDED), `version` also contains the resulting
    sum.
    """
    ballot = version[:_ISSUED_AT]
    last = version[_ISSUED_END:]
    if result == ADDED:
        ballot = ballot[:_SPARE_AT] + last[6:] + ballot[_SPARE_END:]
        last = version[_ISSUED_AT:_ISSUED_END]
    writer = BytesWriter()
    writer.write(ballot)
    write_u64(writer, issued_ms)
    writer.write(last)
    return Completed(result, deadline_ms, writer.getvalue())


def fenced(run: int, issued_ms: int, deadline_ms: int) -> Completed:
    """Build a deduplication table entry that prevents a transaction from committing in any attempt up to `run`."""
    version = Version(bytes(VERSION_BYTES - 8) + run.to_bytes(8, "big"))
    return completed(FENCED, issued_ms, deadline_ms, version)


class _Series:
    """The outcomes that a key's deduplication table holds for one client's series of operation ids.

    There is always at least one outcome. They are kept in the order in which they were recorded.
    """

    __slots__ = ("first_incomplete", "name", "outcomes")

    def __init__(self, name: bytes, first_incomplete: int, outcome: Completed) -> None:
        self.name = name
        self.first_incomplete = first_incomplete
        self.outcomes = [outcome]


class DedupTable:
    """The decoded deduplication table of one record. Modify it only while building a new record, then call `encode`."""

    __slots__ = (
        "_earliest_ms", "_series", "_soonest_ms", "commit_records", "forgot_issued_ms", "forgot_until_ms", "intent",
        "size",
    )  # fmt: skip

    def __init__(self) -> None:
        self._series: dict[bytes, _Series] = {}
        self._soonest_ms = 0
        """A lower bound on the deadlines of all outcomes, so that most rounds need not search for expired ones."""
        self._earliest_ms: dict[bytes, int] | None = None
        """The earliest issue time in each series of operation ids.

        It is cached so that a full table does not recompute it for every operation that it rejects.
        """
        self.size = 0
        self.forgot_until_ms = 0
        """The latest deadline of any operation whose result was dropped from the table."""
        self.forgot_issued_ms = 0
        """The latest issue time of any operation whose result was evicted because the table was full."""
        self.intent: Intent | None = None
        """The intent of the transaction that has locked the key, if any (R54)."""
        self.commit_records: dict[TxnId, CommitRecord] = {}
        """The committed transactions that have this key as their primary key, and may still lock other keys (R55)."""

    @staticmethod
    def decode(encoded: bytes) -> DedupTable:
        """Decode the output of `encode`. Raises ValueError if it is malformed."""
        table = DedupTable()
        if has_txn_state(encoded):
            encoded, table.intent, table.commit_records = split_txn_state(encoded)
        if len(encoded) % ENTRY_BYTES:
            raise ValueError(f"a deduplication table of {len(encoded)} bytes has an incomplete entry")
        for index in range(len(encoded) // ENTRY_BYTES):
            at = index * ENTRY_BYTES
            sequence = read_u64(encoded, at + _SEQUENCE_AT)
            result = encoded[at + _RESULT_AT]
            deadline_ms = read_u64(encoded, at + _DEADLINE_AT)
            if result == FORGOTTEN:
                table.forgot_until_ms = deadline_ms
                table.forgot_issued_ms = sequence
                continue
            name = encoded[at : at + _FIRST_INCOMPLETE_AT]
            outcome = Completed(result, deadline_ms, encoded[at + _VERSION_AT : at + _ENTRY_END], sequence)
            table._add(table._series.get(name), name, read_u64(encoded, at + _FIRST_INCOMPLETE_AT), outcome)
        return table

    def _add(self, series: _Series | None, name: bytes, first_incomplete: int, outcome: Completed) -> None:
        if series is None:
            self._series[name] = _Series(name, first_incomplete, outcome)
        else:
            series.first_incomplete = max(first_incomplete, series.first_incomplete)
            series.outcomes.append(outcome)
        self._soonest_ms = min(self._soonest_ms, outcome.deadline_ms) if self.size else outcome.deadline_ms
        self.size += 1

    def encode(self) -> bytes:
        """Encode the table as fixed-size entries, followed by any transaction state."""
        writer = BytesWriter()
        for series in self._series.values():
            for outcome in series.outcomes:
                _write_entry(writer, series.name, series.first_incomplete, outcome)
        if self.forgot_until_ms:
            forgotten = Completed(FORGOTTEN, self.forgot_until_ms, NO_VERSION_PADDED, self.forgot_issued_ms)
            _write_entry(writer, _NO_SERIES, 0, forgotten)
        if self.intent is not None or self.commit_records:
            writer.write(encode_txn_state(self.intent, self.commit_records, ENTRY_BYTES))
        return writer.getvalue()

    # -- Lookup

    def find(self, series: bytes, sequence: int) -> Completed | None:
        """Return the stored result of the operation with the id (`series`, `sequence`), or None."""
        own = self._series.get(series)
        if own is None or (at := _position(own.outcomes, sequence)) < 0:
            return None
        return own.outcomes[at]

    def outcomes(self, *, converted: bool) -> list[Completed]:
        """Return the outcomes of the converted eventual writes, or those of all other operations (R244)."""
        chosen = [each for each in self._series.values() if is_converted(each.first_incomplete) == converted]
        return [outcome for series in chosen for outcome in series.outcomes]

    def is_acknowledged(self, series: bytes, sequence: int) -> bool:
        """Return whether the client has confirmed that it received this operation's result.

        If it has, the operation must never run again.
        """
        own = self._series.get(series)
        return own is not None and sequence < own.first_incomplete

    def may_have_forgotten(self, issued_ms: int, deadline_ms: int, ballot_ms: int) -> bool:
        """Return whether an operation may have run even though the table has no result for it.

        That is possible if the result may have been evicted or may have expired. `ballot_ms` is the time of the current
        Paxos round. A result can expire only after its operation's deadline, but a full table can evict it earlier.
        """
        is_evicted = issued_ms <= self.forgot_issued_ms
        return deadline_ms <= self.forgot_until_ms and (is_evicted or ballot_ms > deadline_ms)

    # -- Recording

    def make_room(self, series: bytes, first_incomplete: int, issued_ms: int, ballot_ms: int) -> bool:
        """Make room for one more outcome, by evicting old ones if necessary. Return False if there is no room.

        Without room, the caller must reject the operation.

        `series` identifies the client's sequence of operation ids. More operations of that series may be in flight, and
        an eviction must not cause them to be rejected. An outcome is therefore evicted only if it is older than every
        outcome of the series. The series frees its own space as `first_incomplete` advances.
        """
        if issued_ms > ballot_ms + AHEAD_MS and self.size >= ENTRIES_MAX // 2 and self._is_ahead(ballot_ms + AHEAD_MS):
            return False
        if self.size < ENTRIES_MAX:
            return True
        own = self._series.get(series)
        if own is not None and any(outcome.sequence < first_incomplete for outcome in own.outcomes):
            return True
        earliest_ms = self._earliest_ms
        if not earliest_ms:
            earliest_ms = self._earliest_ms = {
                name: min(outcome.issued_ms for outcome in each.outcomes) for name, each in self._series.items()
            }
        before_ms = min(ballot_ms - EVICT_AFTER_MS, earliest_ms.get(series, ballot_ms))
        if min(earliest_ms.values()) >= before_ms:
            return False
        self._evict(before_ms)
        return True

    def _is_ahead(self, after_ms: int) -> bool:
        """Return whether operations issued after `after_ms` take up at least half of the table's capacity."""
        return sum(outcome.issued_ms > after_ms for outcome in self._outcomes()) >= ENTRIES_MAX // 2

    def _outcomes(self) -> list[Completed]:
        return [outcome for series in self._series.values() for outcome in series.outcomes]

    def _evict(self, before_ms: int) -> None:
        """Evict the oldest results, up to an eighth of the table's capacity.

        Only the results of operations issued before `before_ms` are evicted.
        """
        known = [
            (outcome.issued_ms, series.name, outcome.sequence)
            for series in self._series.values()
            for outcome in series.outcomes
            if outcome.issued_ms < before_ms
        ]
        for issued_ms, series, sequence in sorted(known)[: max(1, ENTRIES_MAX // 8)]:
            self.forgot_issued_ms = max(self.forgot_issued_ms, issued_ms)
            self._forget(series, sequence)
        self._earliest_ms = None

    def record(self, series: bytes, first_incomplete: int, sequence: int, outcome: Completed) -> None:
        """Record an operation's outcome, and drop the outcomes that its client has already received.

        The client has received each outcome in `series` with a sequence number below `first_incomplete`. That number
        must not exceed `sequence`.

        The new outcome inherits the latest deadline and issue time of the dropped ones. The table therefore keeps the
        series and its `first_incomplete` long enough to reject a delayed attempt of a dropped operation.
        """
        own = self._series.get(series)
        at = -1
        if own is not None:
            first_incomplete = own.first_incomplete = max(first_incomplete, own.first_incomplete)
            kept = []
            for known in own.outcomes:
                if known.sequence < first_incomplete:
                    outcome = _inheriting(outcome, known)
                    self.size -= 1
                else:
                    kept.append(known)
            own.outcomes = kept
            at = _position(kept, sequence)
        outcome = Completed(outcome.result, outcome.deadline_ms, outcome.version_and_time, sequence)
        if own is not None and at >= 0:
            own.outcomes[at] = outcome
            self._soonest_ms = min(self._soonest_ms, outcome.deadline_ms)
        else:
            self._add(own, series, first_incomplete, outcome)

    # -- Expiry

    def expire(self, ballot_ms: int) -> None:
        """Drop the outcomes that have expired by `ballot_ms`, the time of the current Paxos round (R24).

        An outcome expires at its operation's deadline. The table keeps the newest `KEPT_LATE_MAX` of those somewhat
        longer, so that it can answer late retries.
        """
        oldest_ms = ballot_ms - KEEP_AFTER_DEADLINE_MS + 1
        if self.size and self._soonest_ms < (oldest_ms if self.size <= KEPT_LATE_MAX else ballot_ms):
            late = [
                (outcome.deadline_ms, series.name, outcome.sequence)
                for series in self._series.values()
                for outcome in series.outcomes
                if outcome.deadline_ms < ballot_ms
            ]
            # In a nearly full table, they would cause the eviction of outcomes that are within their deadline.
            kept = 0 if self.size > ENTRIES_MAX - KEPT_LATE_MAX else KEPT_LATE_MAX
            for at, (deadline_ms, name, sequence) in enumerate(sorted(late, reverse=True)):
                if at >= kept or deadline_ms < oldest_ms:
                    self._forget(name, sequence)
        # Retries this late are reported as UNKNOWN anyway.
        if ballot_ms >= self.forgot_until_ms + KEEP_AFTER_DEADLINE_MS:
            self.forgot_until_ms = self.forgot_issued_ms = 0

    def _forget(self, series: bytes, sequence: int) -> None:
        outcomes = self._series[series].outcomes
        self.forgot_until_ms = max(self.forgot_until_ms, outcomes.pop(_position(outcomes, sequence)).deadline_ms)
        self.size -= 1
        if not outcomes:
            del self._series[series]

    def invariants(self) -> None:
        """Raise AssertionError if the size is wrong, or if an outcome that its client has acknowledged is still kept.

        The size may exceed ENTRIES_MAX a little, because some transaction outcomes (fences and resolved intents) are
        recorded even in a full table.
        """
        assert self.size == len(self._outcomes()) <= 2 * ENTRIES_MAX
        for series in self._series.values():
            assert all(outcome.sequence >= series.first_incomplete for outcome in series.outcomes)


def _write_entry(writer: BytesWriter, series: bytes, first_incomplete: int, outcome: Completed) -> None:
    writer.write(_fitted(series, 8))
    write_u64(writer, first_incomplete)
    write_u64(writer, outcome.sequence)
    writer.append(outcome.result)
    write_u64(writer, outcome.deadline_ms)
    writer.write(_fitted(outcome.version_and_time, VERSION_BYTES))


def _fitted(field: bytes, size: int) -> bytes:
    """Return `field` cut or padded to `size` bytes, so that a malformed field cannot misalign the encoded table."""
    return field if len(field) == size else field[:size].ljust(size, b"\0")


def _position(outcomes: list[Completed], sequence: int) -> int:
    """Return the index of the outcome with the number `sequence`, or -1."""
    for at, outcome in enumerate(outcomes):
        if outcome.sequence == sequence:
            return at
    return -1


def _inheriting(outcome: Completed, replaced: Completed) -> Completed:
    """Return `outcome`, but take the deadline and the issue time from `replaced` wherever its time is later."""
    if replaced.deadline_ms > outcome.deadline_ms:
        outcome = Completed(outcome.result, replaced.deadline_ms, outcome.version_and_time)
    if replaced.issued_ms > outcome.issued_ms:
        outcome = completed(outcome.result, replaced.issued_ms, outcome.deadline_ms, outcome.version)
    return outcome


def ends_ms(encoded: bytes) -> int:
    """Return the time, in Unix milliseconds, by which every entry of an encoded deduplication table has expired (R24).

    A Paxos round may drop the table once its ballot has reached that time. The result is 0 for an empty table.
    """
    last_ms = forgot_until_ms = 0
    if has_txn_state(encoded):
        encoded, intent, _ = split_txn_state(encoded)
        last_ms = 0 if intent is None else intent.deadline_ms
    for index in range(len(encoded) // ENTRY_BYTES):
        at = index * ENTRY_BYTES
        deadline_ms = read_u64(encoded, at + _DEADLINE_AT)
        if encoded[at + _RESULT_AT] == FORGOTTEN:
            forgot_until_ms = deadline_ms
        else:
            last_ms = max(last_ms, deadline_ms)
    last_ms = max(last_ms, forgot_until_ms)
    return last_ms + KEEP_AFTER_DEADLINE_MS if last_ms else 0


def has_txn_state(encoded: bytes) -> bool:
    """Return whether an intent or a commit record follows the entries of an encoded deduplication table."""
    return len(encoded) % ENTRY_BYTES != 0


def check_txn_state(encoded: bytes) -> None:
    """Raise ValueError if the transaction state in an encoded deduplication table is malformed.

    Call this only for a table that has transaction state.
    """
    validate_txn_state(encoded, ENTRY_BYTES)


def sums_before(encoded: bytes, time_ms: int) -> list[bytes]:
    """Return the encoded outcomes of the adds that were issued before `time_ms`. Each holds a former value (R72)."""
    if has_txn_state(encoded):
        encoded = split_txn_state(encoded)[0]
    outcomes: list[bytes] = []
    for at in range(0, len(encoded), ENTRY_BYTES):
        outcome = encoded[at + ENTRY_BYTES - VERSION_BYTES : at + ENTRY_BYTES]
        if encoded[at + _RESULT_AT] == ADDED and read_u64(outcome, _ISSUED_AT) < time_ms:
            outcomes.append(outcome)
    return outcomes


def decode_txn_state(encoded: bytes) -> TxnState:
    """Return the intent and commit records stored in an encoded deduplication table."""
    if not has_txn_state(encoded):
        return TxnState(None, {})
    _, intent, commit_records = split_txn_state(encoded)
    return TxnState(intent, commit_records)


def latest_intent(state: KeyState) -> Intent | None:
    """Return the transaction intent (lock) in a replica's latest Paxos record of a key, or None.

    That record may be a proposal that was not chosen.
    """
    encoded = (state.accepted if state.accepted_ballot else state.committed).dedup_table
    return intent_in(encoded) if has_txn_state(encoded) else None


def has_write_intent(state: KeyState) -> bool:
    """Return whether this replica holds a transaction's intent (lock) to write the key (R56).

    If it does, the transaction may already have committed and changed the key.
    """
    # The record that resolves the intent may only be accepted here.
    return _has_write_intent(state.accepted.dedup_table) or _has_write_intent(state.committed.dedup_table)


def _has_write_intent(encoded: bytes) -> bool:
    intent = intent_in(encoded) if has_txn_state(encoded) else None
    return intent is not None and bool(intent.body)
