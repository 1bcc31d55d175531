"""The on-disk encoding of key states and metadata values, each with its own checksum (R46).

Sizes are in bytes, `?` marks optional fields, and all integers are big-endian:

    row      format 1 | flags 1 | lengths 5 * 4 | parts | crc 4
    parts    promised? 28 | accepted ballot? 28 | committed ballot? 28 | anchored time? 8
             | accepted body | accepted dedup table | committed body | committed dedup table | overlay entry
    flags    bits 0-2: the promised, accepted and committed ballots are present; bit 3: the tombstone is settled;
             bit 4: the anchored time is present, which only releases up to 0.13 write or use
    lengths  the sizes of the five variable-length parts, in order
    meta     format 1 | value | crc 4

The CRC32C covers the row key and everything before the crc, so a row stored under the wrong key is detected like a
flipped bit. Nothing may follow the crc. The write-ahead log has one checksum for each record, so its
rows omit the crc.

Encoding or decoding a 100-byte row takes under 1 us, so encoded rows are not cached.
"""

from __future__ import annotations

import struct
from typing import Final, NoReturn

from crc32c import crc32c
from librt.strings import BytesWriter

from kvclient.wire.values import BALLOT_BYTES, BODY_HEADER_BYTES, TAG_JSON, VERSION_BYTES, Ballot
from kvnode.core.model.record import DEDUP_ENTRY_BYTES, ENTRY_BODY_AT, NO_ENTRY, NO_RECORD, Entry, KeyState, Record
from kvnode.core.model.row_key import name_of, partition_of
from kvnode.core.model.unsigned import read_u32, write_u32
from kvnode.server.storage.errors import DamagedRow

ROW_FORMAT: Final = 1
META_FORMAT: Final = 2
META_PREFIX: Final[bytes] = b"\xff\xff"
"""Key prefix of metadata values, which share the key space with rows.

No row key has this prefix, because a row key starts with its partition number, which is always smaller.
"""

_crc32c: Final = crc32c
_JOINED_BYTES_MAX: Final = 440
"""Maximum size of a row that is concatenated with its key to compute their checksum.

Up to this size, the copy fits Python's allocator for small objects, and is cheaper than another CRC call.
"""
_HEAD: Final = struct.Struct(">BB5I")
_CRC: Final = struct.Struct(">I")
_HEAD_BYTES: Final = 22
_CRC_BYTES: Final = 4
_ROW_BYTES_MIN: Final[int] = _HEAD_BYTES + _CRC_BYTES
_ANCHOR_BYTES: Final = 8
_PROMISED: Final = 1
_ACCEPTED: Final = 2
_COMMITTED: Final = 4
_SETTLED: Final = 8
_ANCHORED: Final = 16
_FLAGS: Final = _PROMISED | _ACCEPTED | _COMMITTED | _SETTLED | _ANCHORED


def encode(key: bytes, state: KeyState) -> bytes:
    """Encode a key's state as a row, with a checksum that also covers the row key `key`."""
    return with_checksum(key, content(state))


def encode_committed(key: bytes, ballot: Ballot, body: bytes) -> bytes:
    """Encode the row of a key that has only the value `body`, committed at `ballot`.

    It is a faster form of `encode`.
    """
    unchecked = _HEAD.pack(ROW_FORMAT, _COMMITTED, 0, 0, len(body), 0, 0) + ballot + body
    return unchecked + _CRC.pack(_checksum(key, unchecked))


def with_checksum(key: bytes, unchecked: bytes) -> bytes:
    """Return the encoded row or metadata value `unchecked` with a checksum appended. The checksum also covers `key`."""
    crc = BytesWriter()
    write_u32(crc, _checksum(key, unchecked))
    return unchecked + crc.getvalue()


def _checksum(key: bytes, unchecked: bytes) -> int:
    return _crc32c(key + unchecked) if len(unchecked) <= _JOINED_BYTES_MAX else _crc32c(unchecked, _crc32c(key))


def has_checksum(key: bytes, row: bytes) -> bool:
    """Return whether a row ends in the correct checksum."""
    end = len(row) - _CRC_BYTES
    if end <= _JOINED_BYTES_MAX:
        return end >= 0 and _checksum(key, row[:end]) == read_u32(row, end)
    # Two CRCs are equal exactly if they are equal after the same further bytes, so the row needs no copy.
    return _checksum(key, row) == _crc32c(row[end:], read_u32(row, end))


def intact_or_empty(key: bytes, row: bytes) -> bytes:
    """Return `row` if it ends in the correct checksum, and otherwise empty bytes."""
    return row if has_checksum(key, row) else b""


def content(state: KeyState) -> bytes:
    """Encode a key's state as a row without its checksum."""
    promised = state.promised
    accepted_ballot = state.accepted_ballot
    committed_ballot = state.committed_ballot
    accepted = state.accepted
    committed = state.committed
    overlay = state.overlay
    accepted_body = accepted.body
    accepted_dedup = accepted.dedup_table
    committed_body = committed.body
    committed_dedup = committed.dedup_table
    flags = (
        (_PROMISED if promised else 0)
        | (_ACCEPTED if accepted_ballot else 0)
        | (_COMMITTED if committed_ballot else 0)
        | (_SETTLED if state.settled else 0)
    )
    head = BytesWriter()
    head.append(ROW_FORMAT)
    head.append(flags)
    write_u32(head, len(accepted_body))
    write_u32(head, len(accepted_dedup))
    write_u32(head, len(committed_body))
    write_u32(head, len(committed_dedup))
    write_u32(head, len(overlay))
    head.write(promised)
    head.write(accepted_ballot)
    head.write(committed_ballot)
    # Compiled, this takes a third of the instructions of `join`.
    return b"%b%b%b%b%b%b" % (head.getvalue(), accepted_body, accepted_dedup, committed_body, committed_dedup, overlay)


def decode(key: bytes, row: bytes) -> KeyState:
    """Decode a row into a key's state. Raises DamagedRow unless `encode` produced the row for this key."""
    _check_crc(key, row, _ROW_BYTES_MIN)
    return decode_content(key, row, len(row) - _CRC_BYTES)


def decode_content(key: bytes, row: bytes, end: int) -> KeyState:
    """Decode `row[:end]`, which is a row without its checksum. Raises DamagedRow if it is malformed."""
    form = row[0]
    flags = row[1]
    accepted_bytes = read_u32(row, 2)
    accepted_dedup = read_u32(row, 6)
    committed_bytes = read_u32(row, 10)
    committed_dedup = read_u32(row, 14)
    overlay_bytes = read_u32(row, 18)
    if form != ROW_FORMAT or flags & ~_FLAGS:
        raise_damaged(key, f"has format {form} and flags {flags}, which this version does not support")
    promised_end = _HEAD_BYTES + (BALLOT_BYTES if flags & _PROMISED else 0)
    accepted_end = promised_end + (BALLOT_BYTES if flags & _ACCEPTED else 0)
    anchor_at = accepted_end + (BALLOT_BYTES if flags & _COMMITTED else 0)
    accepted_at = anchor_at + (_ANCHOR_BYTES if flags & _ANCHORED else 0)
    committed_at = accepted_at + accepted_bytes + accepted_dedup
    overlay_at = committed_at + committed_bytes + committed_dedup
    if overlay_at + overlay_bytes != end:
        raise_damaged(key, f"has {len(row)} bytes, which does not match its header")
    promised = Ballot(row[_HEAD_BYTES:promised_end])
    accepted_ballot = Ballot(row[promised_end:accepted_end])
    committed_ballot = Ballot(row[accepted_end:anchor_at])
    accepted = _record(row, accepted_at, accepted_bytes, committed_at) if committed_at > accepted_at else NO_RECORD
    committed = _record(row, committed_at, committed_bytes, overlay_at) if overlay_at > committed_at else NO_RECORD
    overlay = Entry(row[overlay_at:end]) if overlay_bytes else NO_ENTRY
    is_settled = flags & _SETTLED != 0
    return KeyState(promised, accepted_ballot, accepted, committed_ballot, committed, overlay, is_settled)


def value_header(row: bytes, payload_bytes_min: int) -> bytes:
    """Return the version, times and tag of the visible value in `row`, which ends in its checksum (R252).

    The result is empty if the value has fewer than `payload_bytes_min` bytes, or if a scan needs more of the row: for a
    proposal, a transaction, a tombstone or a CRDT.
    """
    if len(row) < _ROW_BYTES_MIN + BODY_HEADER_BYTES + payload_bytes_min:
        return b""
    start, end = _find_value(row, len(row) - _CRC_BYTES)
    payload_at = start + BODY_HEADER_BYTES + 1
    return row[start:payload_at] if end - payload_at >= payload_bytes_min else b""


def _find_value(row: bytes, end: int) -> tuple[int, int]:
    """Return where the body for `value_header` is in `row[:end]`, or an empty range. This decodes only the lengths."""
    flags = row[1]
    if row[0] != ROW_FORMAT or flags & ~(_PROMISED | _COMMITTED):  # The other flags mark a proposal or a tombstone.
        return 0, 0
    committed_bytes = read_u32(row, 10)
    committed_dedup = read_u32(row, 14)
    overlay_bytes = read_u32(row, 18)
    start = _HEAD_BYTES + (BALLOT_BYTES if flags & _PROMISED else 0) + (BALLOT_BYTES if flags & _COMMITTED else 0)
    stop = start + committed_bytes
    overlay_at = stop + committed_dedup
    has_transaction = committed_dedup % DEDUP_ENTRY_BYTES != 0
    if has_transaction or overlay_at + overlay_bytes != end:
        return 0, 0
    if overlay_at < end:
        body_at = overlay_at + ENTRY_BODY_AT
        is_superseded = start < stop and row[body_at : body_at + VERSION_BYTES] <= row[start : start + VERSION_BYTES]
        if is_superseded:
            return 0, 0
        start = body_at
        stop = end
    tag_at = start + BODY_HEADER_BYTES
    return (start, stop) if tag_at < stop and row[tag_at] <= TAG_JSON else (0, 0)


def _record(row: bytes, at: int, body_bytes: int, end: int) -> Record:
    middle = at + body_bytes
    return Record(row[at:middle], row[middle:end])


def meta_key(name: str) -> bytes:
    """Return the storage key of the metadata value `name`."""
    return META_PREFIX + name.encode()


def meta_range(prefix: str, after: str = "") -> tuple[bytes, bytes]:
    """Return the range of the keys of the metadata names that start with `prefix`, and that follow `after`."""
    start = meta_key(prefix)
    end = start + b"\xfe"  # Names are UTF-8, which never contains this byte. The name index starts with it.
    return max(start, meta_key(after) + b"\0") if after else start, end


def meta_name(key: bytes) -> str:
    """Return the name of the metadata value with the storage key `key`."""
    return key[len(META_PREFIX) :].decode()


def encode_meta(key: bytes, value: bytes) -> bytes:
    """Encode a metadata value with its checksum. `key` is the result of `meta_key`."""
    return with_checksum(key, meta_content(value))


def meta_content(value: bytes) -> bytes:
    """Encode a metadata value without its checksum."""
    return META_FORMAT.to_bytes(1, "big") + value


def decode_meta(key: bytes, row: bytes) -> bytes:
    """Decode a metadata value. Raises DamagedRow unless `encode_meta` produced the row for this key."""
    _check_crc(key, row, 1 + _CRC_BYTES)
    if row[0] != META_FORMAT:
        raise_damaged(key, f"has format {row[0]}, which this version does not support")
    return row[1:-_CRC_BYTES]


def _check_crc(key: bytes, row: bytes, bytes_min: int) -> None:
    if len(row) < bytes_min:
        raise_damaged(key, f"has {len(row)} bytes and needs at least {bytes_min}")
    if not has_checksum(key, row):
        raise_damaged(key, "fails its CRC32C check")


def raise_damaged(key: bytes, problem: str) -> NoReturn:
    """Raise DamagedRow with a message that names the row `key` and the problem."""
    raise DamagedRow(f"the row of {describe(key)} {problem}")


def describe(key: bytes) -> str:
    """Format a storage key for error messages: its key, store and partition, or the name of a metadata value."""
    if key.startswith(META_PREFIX):
        return f"meta value {key[len(META_PREFIX) :].decode('utf-8', 'replace')!r}"
    store, _, name = name_of(key).partition(b"\0")
    text = f"key {name.decode('utf-8', 'replace')!r} of store {store.decode('utf-8', 'replace')!r}"
    return f"{text} (partition {partition_of(key)})"
