"""Per-key state of multi-key transactions (write intents and commit records), and its encoding.

One key of a transaction is its *primary*, and the other keys are *secondaries*. An *intent* is a lock on a secondary,
as in Percolator. It holds the value that the key gets if the transaction commits. A *commit record* is stored at the
primary of a committed transaction. It lists the secondaries, which may still hold intents.
`kvnode.core.txn.participant` changes both kinds of state.

This state is appended to the key's encoded deduplication table, whose entries have a fixed size. The state is padded so
that the total length is never a multiple of that size. One modulo operation therefore shows whether a table has
transaction state.

Source: protocol R53-R56.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import ClassVar, Final, NamedTuple

from msgspec import DecodeError, msgpack

from kvnode.core.model.unsigned import read_u32
from kvnode.core.model.value_object import ValueObject

_LENGTH_BYTES: Final = 4
_UNCOMPRESSED_HEADER: Final = b"\x78\x01\x01"
"""The first three bytes of a zlib stream that holds its data in a single uncompressed block."""
_UNCOMPRESSED_AT: Final = 7
"""The offset of the data in a zlib stream that consists of one uncompressed block."""
_UNCOMPRESSED_BYTES_MAX: Final = 256
"""A commit record's key list is stored uncompressed up to this many bytes, because compression would save little."""
_ADLER_BYTES: Final = 4
_NIL: Final = 0xC0
"""The msgpack encoding of None."""
_KEYS_BYTES_MAX: Final = 8 << 20
"""Maximum bytes of a commit record's key list after decompression.

The limit is generous: even 4,096 keys of the maximum length take only 4 MiB.
"""

TxnId = tuple[bytes, int]
"""A transaction's id, which is its operation id: the client's series id and a sequence number."""

_IntentFields = tuple[bytes, int, int, int, int, int, int, bytes, bytes, bytes]
_Fields = tuple[_IntentFields | None, list[tuple[bytes, int, bytes]]]
"""The fields of a key's intent and of its commit records. The decoder checks their types."""
_PAIR: Final = b"\x92"
_PADDED: Final = b"\x93"
"""The msgpack header of transaction state that has None as a third element, for padding."""

_encode: Final[Callable[[object], bytes]] = msgpack.Encoder().encode
_decode: Final[Callable[[bytes], _Fields]] = msgpack.Decoder(_Fields).decode
_decode_keys: Final[Callable[[bytes], list[bytes]]] = msgpack.Decoder(list[bytes]).decode


class Intent(ValueObject):
    """A transaction's lock on a secondary key, together with the value to write if the transaction commits."""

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
        "series", "sequence", "run", "first_incomplete", "issued_ms", "deadline_ms", "since_ms", "digest",
        "txn_primary", "body",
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
        """The number of the latest run that has written this intent (R54).

        A run is one try at committing the transaction.
        """
        self.first_incomplete = first_incomplete
        self.issued_ms = issued_ms
        self.deadline_ms = deadline_ms
        self.since_ms = since_ms
        """When the caller first tried the transaction. Older transactions have priority."""
        self.digest = digest
        """Hash of the whole transaction, which detects an operation id that is reused for a different request."""
        self.txn_primary = txn_primary
        """Storage key of the transaction's primary key, which records whether the transaction has committed."""
        self.body = body
        """The encoded value that the key gets if the transaction commits.

        It is empty if the transaction only checks the key. The intent then blocks writers but not readers.
        """

    @property
    def name(self) -> TxnId:
        """The id of the transaction that holds this intent."""
        return self.series, self.sequence

    @property
    def priority(self) -> tuple[int, bytes, int]:
        """A sort key that orders competing transactions from oldest to newest. A retry does not change it."""
        return self.since_ms, self.series, self.sequence


class CommitRecord(ValueObject):
    """A list of the secondary keys of a committed transaction.

    It is stored at the transaction's primary key until all the secondary keys are unlocked.
    """

    __slots__ = ("packed", "sequence", "series")
    __match_args__: ClassVar[tuple[str, ...]] = ("series", "sequence", "packed")

    def __init__(self, series: bytes, sequence: int, packed: bytes) -> None:
        self.series = series
        self.sequence = sequence
        self.packed = packed
        """The transaction's secondary keys, encoded as a msgpack list inside a zlib stream."""

    @property
    def keys(self) -> list[bytes]:
        """The storage keys of the transaction's secondary keys. Raises ValueError if they cannot be decoded."""
        try:
            listed = self.packed[:-_ADLER_BYTES][_UNCOMPRESSED_AT:]  # compiled, an end before the start raises
            if len(listed) > _UNCOMPRESSED_BYTES_MAX or self.packed != _uncompressed(listed):
                listed = zlib.decompressobj().decompress(self.packed, _KEYS_BYTES_MAX)
            return _decode_keys(listed)
        except (TypeError, zlib.error, DecodeError) as error:
            raise ValueError(f"malformed key list in a commit record: {error}") from None


def make_commit_record(series: bytes, sequence: int, keys: list[bytes]) -> CommitRecord:
    """Return the commit record that lists a transaction's secondary `keys`.

    A long list is compressed. Similar keys shrink about twentyfold.
    """
    listed = _encode(keys)
    packed = _uncompressed(listed) if len(listed) <= _UNCOMPRESSED_BYTES_MAX else zlib.compress(listed, 1)
    return CommitRecord(series, sequence, packed)


def _uncompressed(data: bytes) -> bytes:
    """Return a zlib stream (RFC 1950) with `data` in one uncompressed block, without the cost of setting up zlib."""
    sizes = ((len(data) ^ 0xFFFF) << 16 | len(data)).to_bytes(4, "little")
    return _UNCOMPRESSED_HEADER + sizes + data + zlib.adler32(data).to_bytes(_ADLER_BYTES, "big")


class TxnState(NamedTuple):
    """What transactions have stored at one key: the intent that locks it, if any, and its commit records.

    It is encoded after the entries of the key's deduplication table.
    """

    intent: Intent | None
    commit_records: dict[TxnId, CommitRecord]


def encode_txn_state(intent: Intent | None, commit_records: dict[TxnId, CommitRecord], entry_bytes: int) -> bytes:
    """Encode a key's transaction lock (`intent`) and commit records, or return b"" if it has neither.

    The result is appended to the key's deduplication table, whose entries take `entry_bytes` each. It is padded so that
    its length is never a multiple of `entry_bytes`. The total length then shows whether anything was appended.
    """
    if intent is None and not commit_records:
        return b""
    records = [(record.series, record.sequence, record.packed) for record in commit_records.values()]
    fields = [None if intent is None else _intent_fields(intent), records]
    packed = _encode(fields)
    if not (len(packed) + _LENGTH_BYTES) % entry_bytes:
        packed = _encode([*fields, None])
    return packed + len(packed).to_bytes(_LENGTH_BYTES, "big")


def _intent_fields(intent: Intent) -> _IntentFields:
    return (
        intent.series, intent.sequence, intent.run, intent.first_incomplete, intent.issued_ms, intent.deadline_ms,
        intent.since_ms, intent.digest, intent.txn_primary, intent.body,
    )  # fmt: skip


def _make_intent(fields: _IntentFields | None) -> Intent | None:
    if fields is None:
        return None
    series, sequence, run, first_incomplete, issued_ms, deadline_ms, since_ms, digest, txn_primary, body = fields
    return Intent(series, sequence, run, first_incomplete, issued_ms, deadline_ms, since_ms, digest, txn_primary, body)


def _entries_end(encoded: bytes) -> int:
    length_at = len(encoded) - _LENGTH_BYTES
    entries_end = length_at - read_u32(encoded, length_at) if length_at >= 0 else -1
    if entries_end < 0:
        raise ValueError(f"malformed deduplication table of {len(encoded)} bytes: its transaction state is cut off")
    return entries_end


def _fields(encoded: bytes, entries_end: int) -> _Fields:
    packed = encoded[entries_end : len(encoded) - _LENGTH_BYTES]
    if packed.startswith(_PADDED) and packed[-1] == _NIL:
        packed = _PAIR + packed[1:-1]
    try:
        return _decode(packed)
    except DecodeError as error:
        raise ValueError(f"malformed deduplication table of {len(encoded)} bytes: {error}") from None


def split_txn_state(encoded: bytes) -> tuple[bytes, Intent | None, dict[TxnId, CommitRecord]]:
    """Split an encoded deduplication table into its entries, its intent and its commit records.

    Raises ValueError if the transaction state is missing or malformed.
    """
    entries_end = _entries_end(encoded)
    intent, records = _fields(encoded, entries_end)
    commit_records = {(series, sequence): CommitRecord(series, sequence, keys) for series, sequence, keys in records}
    return encoded[:entries_end], _make_intent(intent), commit_records


def intent_in(encoded: bytes) -> Intent | None:
    """Return the transaction intent that is stored in an encoded deduplication table, or None if there is no intent.

    The caller must have checked that the table has valid transaction state appended to it. If there is no intent, the
    function reads one marker byte and decodes nothing.
    """
    start = _entries_end(encoded)
    return None if encoded[start + 1] == _NIL else _make_intent(_fields(encoded, start)[0])


def validate_txn_state(encoded: bytes, entry_bytes: int) -> None:
    """Raise ValueError unless an encoded deduplication table ends in well-formed transaction state."""
    entries_end = _entries_end(encoded)
    if entries_end % entry_bytes:
        raise ValueError("malformed deduplication table: it has a partial entry")
    for series, sequence, keys in _fields(encoded, entries_end)[1]:
        _ = CommitRecord(series, sequence, keys).keys  # raises if they are malformed
