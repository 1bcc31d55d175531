"""The request window of a key: which operations have been answered, so that a retry is never run again.

Decides: what is remembered of an operation, for how long, and how it is encoded in a record.  Leaves to others: what
the operation does (`change`), and what transactions over several keys keep behind it (`intents`).

Per series the window keeps the first open sequence (everything below it was answered) and the outcome of each
operation not below it.  What it forgets it forgets in one of two ways (R24), and notes how far that reaches:

- *Late*: a round's ballot has a time past the operation's deadline.  Ballots rise along the chain of records, so who
  could miss the outcome is refused by that same time, on any clock.  While there are few they are kept for a minute
  longer, for those who ask late.
- *Crowded out*: the window is full, and the operations that were issued first make room.  From then on none that was
  issued by then is run, unless the window knows it: that time is part of an operation's name, so no clock has a say.

Sources: Lee et al., "Implementing Linearizability at Large Scale and Low Latency" (RIFL, SOSP 2015); protocol R23, R24.
"""

from __future__ import annotations

import struct
from typing import ClassVar, Final

from kvclient.wire.values import BALLOT_BYTES, VERSION_BYTES, Version
from kvnode.core.model.intents import CommitRecord, Intent, TxnId, TxnState, tail_encode, tail_split
from kvnode.core.model.record import KeyState
from kvnode.core.model.value_object import ValueObject

ENTRIES_MAX: Final = 1024
"""Entries per key (R24): 1,024 x 77 bytes keep a record's window under 80 KiB."""

KEPT_LATE_MAX: Final = 64
"""Entries beyond which none is kept past its deadline: every write of the key carries them all."""

KEEP_AFTER_DEADLINE_MS: Final = 60_000

CROWDED_AFTER_MS: Final = 500
"""How long before the round an operation must have been issued to be crowded out, for whoever was issued by then and
still waits is not run.  So a key takes 2,000 series a second, whatever their timeouts."""

AHEAD_MS: Final = 5000
"""Who says that an operation was issued later than so long after the round has another time, or made it up.  Such ones
cannot be crowded out for as long, so they may fill half of a window."""

FORGOTTEN: Final = 0
"""No outcome: the one entry that stands for all that was forgotten."""
APPLIED: Final = 1
UNCHANGED: Final = 2
REFUSED: Final = 3
ADDED: Final = 4
"""Applied, and the sum is part of the answer (R72)."""
FENCED: Final = 5
"""Of a transaction that was asked for at its decider, and was not applied: no run up to the one noted ever is (R55)."""

_ENTRY: Final = struct.Struct(f">8sQQBQ{VERSION_BYTES}s")
ENTRY_BYTES: Final = _ENTRY.size
NO_VERSION_PADDED: Final = Version(bytes(VERSION_BYTES))
_ISSUED_AT: Final = BALLOT_BYTES
_ISSUED_END: Final = BALLOT_BYTES + 8
_SPARE_AT: Final = BALLOT_BYTES - 8
_SPARE_END: Final = BALLOT_BYTES - 6
"""The first two bytes of a ballot's issue number are 0: a million ballots a second reach them after nine years."""
_NO_STAMP: Final = bytes(8)
_NOBODY: Final = bytes(8)


class Completed(ValueObject):
    """How an operation ended: APPLIED with its version, ADDED with version and sum, UNCHANGED, or REFUSED."""

    __slots__ = ("deadline_ms", "result", "stamped")
    __match_args__: ClassVar[tuple[str, ...]] = ("result", "deadline_ms", "stamped")

    def __init__(self, result: int, deadline_ms: int, stamped: bytes) -> None:
        self.result = result
        self.deadline_ms = deadline_ms
        self.stamped = stamped
        """The version, with the operation's time of issue where a strong version has its stamp, which is always 0.

        Of an add the sum has that place in `version`.  Here it has that of the index, which needs two bytes only and
        has the spare ones: so entries have one size, and a time of issue where every node looks for it."""

    @property
    def version(self) -> Version:
        """What its answer says: the version that it made, an add's with its sum (`sums`); zeros if it made none."""
        stamped = self.stamped
        if self.result == ADDED:
            ballot = stamped[:_SPARE_AT] + bytes(2) + stamped[_SPARE_END:_ISSUED_AT]
            return Version(ballot + stamped[_ISSUED_END:] + bytes(6) + stamped[_SPARE_AT:_SPARE_END])
        return Version(stamped[:_ISSUED_AT] + _NO_STAMP + stamped[_ISSUED_END:])

    @property
    def run(self) -> int:
        """Of FENCED: up to which run."""
        return int.from_bytes(self.stamped[-8:], "big")

    @property
    def issued_ms(self) -> int:
        """When the operation was issued.  Entries of before this was noted have their deadline for it."""
        return int.from_bytes(self.stamped[_ISSUED_AT:_ISSUED_END], "big") or self.deadline_ms


def completed(result: int, issued_ms: int, deadline_ms: int, version: Version = NO_VERSION_PADDED) -> Completed:
    """Return an outcome to remember; `version` is a strong one, of ADDED with its sum."""
    ballot, last = version[:_ISSUED_AT], version[_ISSUED_END:]
    if result == ADDED:
        ballot, last = ballot[:_SPARE_AT] + last[6:] + ballot[_SPARE_END:], version[_ISSUED_AT:_ISSUED_END]
    return Completed(result, deadline_ms, ballot + issued_ms.to_bytes(8, "big") + last)


def fenced(run: int, issued_ms: int, deadline_ms: int) -> Completed:
    """Return that no run of a transaction up to this one has an effect."""
    version = Version(bytes(VERSION_BYTES - 8) + run.to_bytes(8, "big"))
    return completed(FENCED, issued_ms, deadline_ms, version)


class DedupTable:
    """The decoded window of one record.  Change it only on the way to a new record, then `encode`."""

    __slots__ = (
        "_earliest_ms", "_first_open", "_series", "commit_records", "forgot_issued_ms", "forgot_until_ms", "intent", "size",
    )  # fmt: skip

    def __init__(self) -> None:
        self._series: dict[bytes, dict[int, Completed]] = {}
        self._first_open: dict[bytes, int] = {}
        self._earliest_ms: dict[bytes, int] = {}
        """When the first outcome of each series was issued; found once for all that a full window must refuse."""
        self.size = 0
        self.forgot_until_ms = 0
        """No operation with a later deadline was forgotten."""
        self.forgot_issued_ms = 0
        """None that was issued later was crowded out."""
        self.intent: Intent | None = None
        """Of the transaction that holds the key (R54)."""
        self.commit_records: dict[TxnId, CommitRecord] = {}
        """What is decided here, and may not be known yet to its followers (R55)."""

    @classmethod
    def decode(cls, encoded: bytes) -> DedupTable:
        """Return the window that `encode` wrote.  Raises ValueError for anything else."""
        window = cls()
        if len(encoded) % _ENTRY.size:
            encoded, (window.intent, window.commit_records) = tail_split(encoded)
        for series, first_incomplete, sequence, result, deadline_ms, stamped in _ENTRY.iter_unpack(encoded):
            if result == FORGOTTEN:
                window.forgot_until_ms, window.forgot_issued_ms = deadline_ms, sequence
                continue
            window._first_open[series] = max(first_incomplete, window._first_open.get(series, 0))
            window._series.setdefault(series, {})[sequence] = Completed(result, deadline_ms, stamped)
            window.size += 1
        return window

    def encode(self) -> bytes:
        """Return the window as bytes: one fixed-width entry after the other, then what transactions keep here."""
        pack, first_incomplete = _ENTRY.pack, self._first_open
        entries = [
            pack(series, first_incomplete[series], sequence, entry.result, entry.deadline_ms, entry.stamped)
            for series, entries in self._series.items()
            for sequence, entry in entries.items()
        ]
        if self.forgot_until_ms:
            entries.append(pack(_NOBODY, 0, self.forgot_issued_ms, FORGOTTEN, self.forgot_until_ms, NO_VERSION_PADDED))
        if self.intent is not None or self.commit_records:
            entries.append(tail_encode(self.intent, self.commit_records, _ENTRY.size))
        return b"".join(entries)

    # -- what it knows

    def find(self, series: bytes, sequence: int) -> Completed | None:
        """Return how an operation ended, or None if the window does not know it."""
        entries = self._series.get(series)
        return entries.get(sequence) if entries else None

    def is_acknowledged(self, series: bytes, sequence: int) -> bool:
        """Return whether the operation is older than its series' first open one: answered, so never run it."""
        return sequence < self._first_open.get(series, 0)

    def may_have_forgotten(self, issued_ms: int, deadline_ms: int, ballot_ms: int) -> bool:
        """Return whether an operation that a round with this ballot's time does not find here may have ended all the
        same.  What was forgotten late is no concern of an operation that is in time."""
        is_crowded_out = issued_ms <= self.forgot_issued_ms
        return deadline_ms <= self.forgot_until_ms and (is_crowded_out or ballot_ms > deadline_ms)

    # -- what it remembers

    def make_room(self, series: bytes, first_incomplete: int, issued_ms: int, ballot_ms: int) -> bool:
        """Make room for one more operation, once `first_open` has advanced; False if there is none: refuse new work.

        No series crowds out its own operations, nor those that came with them: others of its burst are on their way,
        and its progress will make the room.
        """
        if issued_ms > ballot_ms + AHEAD_MS and self.size >= ENTRIES_MAX // 2 and self._is_ahead(ballot_ms + AHEAD_MS):
            return False
        if self.size < ENTRIES_MAX or any(sequence < first_incomplete for sequence in self._series.get(series, ())):
            return True
        if not self._earliest_ms:
            self._earliest_ms = {
                each: min(entry.issued_ms for entry in entries.values()) for each, entries in self._series.items()
            }
        before_ms = min(ballot_ms - CROWDED_AFTER_MS, self._earliest_ms.get(series, ballot_ms))
        if min(self._earliest_ms.values()) >= before_ms:
            return False
        self._crowd_out(before_ms)
        return True

    def _is_ahead(self, after_ms: int) -> bool:
        """Return whether half of the window is of operations that were issued after a time."""
        outcomes = [entry for entries in self._series.values() for entry in entries.values()]
        return sum(entry.issued_ms > after_ms for entry in outcomes) >= ENTRIES_MAX // 2

    def _crowd_out(self, before_ms: int) -> None:
        """Forget an eighth of the outcomes, those that were issued first, as far as that was before a time."""
        known = [
            (entry.issued_ms, series, sequence)
            for series, entries in self._series.items()
            for sequence, entry in entries.items()
            if entry.issued_ms < before_ms
        ]
        for issued_ms, series, sequence in sorted(known)[: max(1, ENTRIES_MAX // 8)]:
            self.forgot_issued_ms = max(self.forgot_issued_ms, issued_ms)
            self._forget(series, sequence)
        self._earliest_ms = {}

    def record(self, series: bytes, first_incomplete: int, sequence: int, outcome: Completed) -> None:
        """Remember how an operation ended and forget those of its series below `first_open`, which must not exceed
        `sequence`.

        That number lives as long as the entries that carry it, so an entry inherits the latest times of those that it
        replaces: else a delayed attempt of one of them could outlive the number that refuses it.
        """
        entries = self._series.get(series)
        if entries is None:
            entries = self._series[series] = {}
            self._first_open[series] = first_incomplete
        else:
            first_incomplete = self._first_open[series] = max(first_incomplete, self._first_open[series])
            for answered in [known for known in entries if known < first_incomplete]:
                outcome = _inheriting(outcome, entries.pop(answered))
                self.size -= 1
        self.size += sequence not in entries
        entries[sequence] = outcome

    # -- what it forgets

    def expire(self, ballot_ms: int) -> None:
        """Drop what a round with this ballot's time may drop, and need not keep for those who ask late (R24)."""
        before_ms = ballot_ms if self.size > KEPT_LATE_MAX else ballot_ms - KEEP_AFTER_DEADLINE_MS + 1
        for series in list(self._series):
            for sequence, entry in list(self._series[series].items()):
                if entry.deadline_ms < before_ms:
                    self._forget(series, sequence)
        if ballot_ms >= self.forgot_until_ms + KEEP_AFTER_DEADLINE_MS:  # who asks now is told that it is too late
            self.forgot_until_ms = self.forgot_issued_ms = 0

    def _forget(self, series: bytes, sequence: int) -> None:
        entries = self._series[series]
        self.forgot_until_ms = max(self.forgot_until_ms, entries.pop(sequence).deadline_ms)
        self.size -= 1
        if not entries:
            del self._series[series]
            del self._first_open[series]

    @property
    def ends_ms(self) -> int:
        """The ballot's time at which a round may drop everything in it; 0 if it is empty (R24)."""
        deadlines = [entry.deadline_ms for entries in self._series.values() for entry in entries.values()]
        if self.intent is not None:
            deadlines.append(self.intent.deadline_ms)
        last_ms = max(deadlines, default=0)
        return max(last_ms, self.forgot_until_ms) + KEEP_AFTER_DEADLINE_MS if last_ms or self.forgot_until_ms else 0

    def invariants(self) -> None:
        """Raise AssertionError if the count is wrong or an entry lies below the first open sequence.  What transactions
        leave here is never refused for lack of room, and there is little of it."""
        assert self.size == sum(map(len, self._series.values())) <= 2 * ENTRIES_MAX
        for series, entries in self._series.items():
            assert all(sequence >= self._first_open[series] for sequence in entries)


def _inheriting(outcome: Completed, replaced: Completed) -> Completed:
    """Return an outcome with the later times of its own and of one that it replaces."""
    if replaced.deadline_ms > outcome.deadline_ms:
        outcome = outcome._replace(deadline_ms=replaced.deadline_ms)
    if replaced.issued_ms > outcome.issued_ms:
        outcome = completed(outcome.result, replaced.issued_ms, outcome.deadline_ms, outcome.version)
    return outcome


def decode_txn_state(window: bytes) -> TxnState:
    """Return what an encoded window has of transactions over several keys."""
    return tail_split(window)[1] if len(window) % ENTRY_BYTES else TxnState(None, {})


def latest_intent(image: KeyState) -> Intent | None:
    """Return the intent that the latest record of a key has, as far as a replica knows: it may be a mere proposal."""
    return decode_txn_state((image.accepted if image.accepted_ballot else image.committed).window).intent


def has_write_intent(image: KeyState) -> bool:
    """Return whether a transaction may have changed the key already, as far as a replica knows (R56)."""
    windows = image.accepted.window, image.committed.window  # what finishes it may be a mere proposal here
    intents = [tail_split(window)[1].intent for window in windows if len(window) % ENTRY_BYTES]
    return any(intent is not None and intent.body for intent in intents)
