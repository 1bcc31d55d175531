"""What a record carries of transactions over several keys: an intent, and debts; their form behind the request window.

Decides: how both are encoded, and how anybody tells whether a key is held.  Leaves to others: what a round does to them
(`parts`).

An *intent* stands in a follower's record: what the key is to become, unless the decider says that it is not.  A *debt*
stands in the decider's: whose intents may still stand, although it is decided.  A window without either is a whole
number of entries, and one with a tail never is: so telling costs one remainder.

Source: protocol R53-R56.
"""

from __future__ import annotations

import zlib
from typing import Any, ClassVar, Final, NamedTuple

import msgpack  # type: ignore[import-untyped]

from kvnode.core.model.value_object import ValueObject

_LENGTH_BYTES: Final = 4
_NAMES_BYTES_MAX: Final = 8 << 20
"""Of the names of one debt, inflated: those of 4,096 keys, as long as they may be, have 4 MiB."""

TxnId = tuple[bytes, int]
"""Series and sequence: which transaction."""


class Intent(ValueObject):
    """What one transaction wants of a key."""

    __slots__ = (
        "body",
        "deadline_ms",
        "digest",
        "first_incomplete",
        "issued_ms",
        "run",
        "sequence",
        "series",
        "since_ms",
        "txn_primary",
    )  # fmt: skip
    __match_args__: ClassVar[tuple[str, ...]] = (
        "series", "sequence", "run", "first_incomplete", "issued_ms", "deadline_ms", "since_ms", "digest", "txn_primary", "body",
    )  # fmt: skip

    def __init__(
        self,
        series: bytes,
        sequence: int,
        run: int,
        first_incomplete: int,
        issued_ms: int,
        deadline_ms: int,
        since_ms: int,
        digest: bytes,
        txn_primary: bytes,
        body: bytes,
    ) -> None:
        self.series = series
        self.sequence = sequence
        self.run = run
        """The latest run that has found it (R54)."""
        self.first_incomplete = first_incomplete
        self.issued_ms = issued_ms
        self.deadline_ms = deadline_ms
        self.since_ms = since_ms
        """Since when its caller tries: the older transaction goes first."""
        self.digest = digest
        """Of all that the transaction does: one operation id names one message."""
        self.txn_primary = txn_primary
        """Row key."""
        self.body = body
        """What the key becomes; empty if it is only checked: then it holds off writers, and no readers."""

    @property
    def name(self) -> TxnId:
        """Whose it is."""
        return self.series, self.sequence

    @property
    def priority(self) -> tuple[int, bytes, int]:
        """What orders transactions: the smallest is the oldest, in every run and attempt."""
        return self.since_ms, self.series, self.sequence


class CommitRecord(NamedTuple):
    """The followers of a decided transaction."""

    series: bytes
    sequence: int
    packed: bytes

    @property
    def keys(self) -> list[bytes]:
        """Their row keys.  Raises ValueError if it is none."""
        try:
            return list(msgpack.unpackb(zlib.decompressobj().decompress(self.packed, _NAMES_BYTES_MAX)))
        except (TypeError, zlib.error, msgpack.exceptions.UnpackException) as error:
            raise ValueError(f"not the keys of a debt: {error}") from None


def debt_of(series: bytes, sequence: int, keys: list[bytes]) -> CommitRecord:
    """Return a debt; the names of what belongs together shrink twentyfold."""
    return CommitRecord(series, sequence, zlib.compress(msgpack.packb(keys), 1))


class TxnState(NamedTuple):
    """What stands behind the entries of a window."""

    intent: Intent | None
    commit_records: dict[TxnId, CommitRecord]


def tail_encode(intent: Intent | None, debts: dict[TxnId, CommitRecord], entry_bytes: int) -> bytes:
    """Return what follows the entries of a window: nothing, or what makes its length no multiple of an entry's."""
    if intent is None and not debts:
        return b""
    fields = [None if intent is None else list(intent), [list(debt) for debt in debts.values()]]
    packed: bytes = msgpack.packb(fields)
    if not (len(packed) + _LENGTH_BYTES) % entry_bytes:
        packed = msgpack.packb([*fields, None])
    return packed + len(packed).to_bytes(_LENGTH_BYTES, "big")


def tail_split(window: bytes) -> tuple[bytes, TxnState]:
    """Return the entries of a window that has a tail, and that.  Raises ValueError if it is none."""
    entries_end = len(window) - _LENGTH_BYTES - int.from_bytes(window[-_LENGTH_BYTES:], "big")
    try:
        fields: Any = msgpack.unpackb(window[max(0, entries_end) : -_LENGTH_BYTES])
        intent = None if fields[0] is None else Intent(*fields[0])
        debts = {(series, sequence): CommitRecord(series, sequence, keys) for series, sequence, keys in fields[1]}
    except (TypeError, ValueError, KeyError, IndexError, msgpack.exceptions.UnpackException) as error:
        raise ValueError(f"a request window of {len(window)} bytes is no whole number of entries: {error}") from None
    return window[:entries_end], TxnState(intent, debts)


def validate_txn_state(window: bytes, entry_bytes: int) -> None:
    """Raise ValueError unless a window with a tail is one that `tail_encode` could have made."""
    entries, tail = tail_split(window)
    intent, kinds = tail.intent, (bytes, int, int, int, int, int, int, bytes, bytes, bytes)
    if len(entries) % entry_bytes or (intent is not None and tuple(map(type, intent)) != kinds):
        raise ValueError("a request window has an intent of other fields, or half an entry")
    if any(type(key) is not bytes for debt in tail.commit_records.values() for key in debt.keys):
        raise ValueError("a debt to what is no key")
