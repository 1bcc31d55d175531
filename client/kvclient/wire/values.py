"""The byte layouts of ballots, versions and record bodies, as used on the wire and on disk.

Ordered values are fixed-width big-endian strings, so comparing two is one `memcmp` without decoding. Sizes are in
bytes:

    ballot   (28)  hlc 8 | node id 8 | incarnation 4 | issue number 8                              R5
    version  (44)  base ballot 28 | timestamp 8 | node or index 8                                  R7
    body           version 44 | expires_at 8 | created_at 8 | content                              R6, R63
    entry          flags 1 | body                                                                  R7 (bit 0: `absent`)
    stamp          flags 1 | version, which a node issues before an eventual write                 R25 (bit 0: `absent`)
    content        tag 1 | payload (tag 0: raw bytes, 1: JSON in UTF-8, others: see `crdt`); empty for a tombstone

A *body* is a value with its metadata, and an *entry* is a stored eventual write. The flag `absent` means that the key
did not exist before that write.

A hybrid logical clock (HLC) timestamp is 48 bits of milliseconds since 1970 and a 16-bit counter (R2). `expires_at` and
`created_at` are milliseconds since 1970, and an `expires_at` of 0 means never. The empty string means "none" and sorts
below everything.
"""

from __future__ import annotations

import struct
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable
from typing import Final, NewType

from xxhash import xxh3_64_intdigest

Ballot = NewType("Ballot", bytes)
Version = NewType("Version", bytes)

_NEARBY_BYTES: Final = 12

BALLOT_BYTES: Final = 28
VERSION_BYTES: Final = 44
BODY_HEADER_BYTES: Final = 60
STAMP_BYTES: Final = 1 + VERSION_BYTES

NO_BALLOT: Final = Ballot(b"")
NO_VERSION: Final = Version(b"")
NO_BASE_BALLOT: Final = Ballot(bytes(BALLOT_BYTES))
"""An all-zero ballot, which stands for "no earlier strong write" in a version.

The version of an eventual write normally starts with the ballot of the key's preceding strong write.
"""

NO_TAG: Final = -1
TAG_BYTES: Final = 0
TAG_JSON: Final = 1
TOMBSTONE: Final = b""

EMPTY_CRDT: Final = 128
"""Flag in the tag of a CRDT whose value is empty. Readers treat such a value as a tombstone."""

ENTRY_ABSENT: Final = 1
"""Flag of an eventual write: the key did not exist when the write was made (R7)."""
ENTRY_CRDT: Final = 2
"""Flag of an eventual write: its value is a CRDT state.

A replica always merges such a write with the stored value, regardless of their versions.
"""

KEY_BYTES_MAX: Final = 1024
STORE_BYTES_MAX: Final = 128
TIME_STEP_MS: Final = 500
"""Nodes and clients take a larger forward move of cluster time for a step, rather than for drift (R234)."""
TTL_MS_MAX: Final = 100 * 365 * 86_400_000
"""The longest TTL: 100 years of 365 days (3,153,600,000 s).

A longer one suggests a unit error, and expiry times must stay well within 48 bits.
"""

name_hash: Final[Callable[[bytes], int]] = xxh3_64_intdigest
"""The 64-bit hash that determines a key's partition, in clients and nodes alike.

Its input is the store-qualified key, or the result of `tag_name` if the key is placed by a hash tag.
"""

_TIMES: Final = struct.Struct(">QQ")
_pack_times: Final = _TIMES.pack
_unpack_times: Final = _TIMES.unpack_from
_EXPIRES_END: Final = VERSION_BYTES + 8
_NEVER: Final = bytes(8)
_PLACES: Final = 1 << 32
_TO_URL: Final = bytes.maketrans(b"+/", b"-_")
_FROM_URL: Final = bytes.maketrans(b"-_", b"+/")


def tag_name(name: bytes) -> bytes:
    """Return the bytes that are hashed to find the partition of a key or prefix with a hash tag (R162).

    `name` is a store's name, a zero byte, and the key or prefix. The result is the store's name, the zero byte and the
    tag. The tag is the text between the key's first "{" and the next "}". If the tag is missing or empty, the result is
    empty.
    """
    if ord("{") not in name:  # a key without a tag then needs no search by `_find`
        return b""
    key_at = _find(name, 0, 0) + 1
    start = _find(name, ord("{"), key_at) + 1
    end = _find(name, ord("}"), start) if start else -1
    return name[:key_at] + name[start:end] if end > start else b""


def _find(data: bytes, byte: int, start: int) -> int:
    """Return `data.find(byte, start)`. In compiled code, a loop finds a nearby byte much faster (decision 0006)."""
    for at in range(start, min(len(data), start + _NEARBY_BYTES)):
        if data[at] == byte:
            return at
    return data.find(byte, start)


def body_pack(version: Version, expires_at_ms: int, created_at_ms: int, content: bytes) -> bytes:
    """Encode a record body: the part of a record that readers see, without the deduplication table."""
    return version + _pack_times(expires_at_ms, created_at_ms) + content


def body_version(body: bytes) -> Version:
    """Return the version that a body carries."""
    return Version(body[:VERSION_BYTES])


def body_times(body: bytes) -> tuple[int, int]:
    """Return `(expires_at, created_at)` in milliseconds since 1970; expires_at 0 means never."""
    return _unpack_times(body, VERSION_BYTES)


def body_expires_ms(body: bytes, at: int = 0) -> int:
    """Return the expiry time of an encoded value, in milliseconds since 1970; 0 means never.

    The encoded value starts at offset `at` of `body`.
    """
    expires = body[at + VERSION_BYTES : at + _EXPIRES_END]
    return 0 if expires == _NEVER else int.from_bytes(expires, "big")


def body_content(body: bytes, at: int = 0) -> bytes:
    """Return the type tag and payload of an encoded value, or empty bytes for a tombstone.

    The encoded value starts at offset `at` of `body`.
    """
    return body[at + BODY_HEADER_BYTES :]


def body_header(body: bytes) -> bytes:
    """Return the version and times of `body` without its value. The result is a valid tombstone."""
    return body[:BODY_HEADER_BYTES]


def body_without_payload(body: bytes) -> bytes:
    """Return the header and the type tag of the encoded value `body`, which suffice to tell whether the key exists."""
    return body[: BODY_HEADER_BYTES + 1]


def confirmation(body: bytes) -> bytes:
    """Return the version and times of `body`. Without a tag, they cannot be mistaken for an empty value (R253)."""
    return body[:BODY_HEADER_BYTES]


def body_tag(body: bytes, at: int = 0) -> int:
    """Return the content tag of the body at offset `at`, or NO_TAG if it has no content."""
    return body[at + BODY_HEADER_BYTES] if len(body) > at + BODY_HEADER_BYTES else NO_TAG


def body_preview(body: bytes, bytes_max: int) -> tuple[bytes, int]:
    """Return a tuple of the first `bytes_max` bytes of a value's payload and the payload's full size.

    `body` is the encoded value with its header. The size is -1 for a tombstone.
    """
    start = BODY_HEADER_BYTES + 1
    return body[start : start + bytes_max], len(body) - start


def body_is_absent(body: bytes, at: int = 0) -> bool:
    """Return whether the body at offset `at` represents a missing key: empty, a tombstone, or an empty CRDT."""
    return len(body) <= at + BODY_HEADER_BYTES or body[at + BODY_HEADER_BYTES] >= EMPTY_CRDT


def content_pack(tag: int, payload: bytes) -> bytes:
    """Encode content from its tag and its payload."""
    return bytes([tag]) + payload


def content_tag(content: bytes) -> int:
    """Return the tag of `content`, or NO_TAG for a tombstone."""
    return content[0] if content else NO_TAG


def content_payload(content: bytes) -> bytes:
    """Return `content` without its tag."""
    return content[1:]


_ABSENT_FLAG: Final = bytes([ENTRY_ABSENT])


def stamp_pack(version: Version, is_absent: bool) -> bytes:
    """Encode a *stamp*: the version that a node issues for an eventual write before the client sends it (R25).

    The stamp also records `is_absent`, which says whether the key was absent at that time.
    """
    return (_ABSENT_FLAG if is_absent else b"\0") + version


def stamp_unpack(stamp: bytes) -> tuple[Version, bool]:
    """Decode the output of `stamp_pack` into a tuple of an eventual write's version and a flag.

    The flag is true if the key was absent before the write.
    """
    return Version(stamp[1:STAMP_BYTES]), bool(stamp[0] & ENTRY_ABSENT)


def version_timestamp_ms(version: Version) -> int:
    """Return the time at which an eventual write's version was issued, in Unix milliseconds.

    The time comes from the version's hybrid logical clock (HLC) timestamp. It is 0 for a strong write's version.
    """
    if len(version) < VERSION_BYTES:
        return 0
    at = BALLOT_BYTES  # compiled, these shifts cost a tenth of `int.from_bytes`
    high = version[at] << 16 | version[at + 1] << 8 | version[at + 2]
    return high << 24 | version[at + 3] << 16 | version[at + 4] << 8 | version[at + 5]


def version_before(version: Version, place: int) -> Version:
    """Return a synthetic version for a value that a batch of updates computed but never stored.

    A batch stores only its last value, which has the version `version`. `place` is the number of changes from the
    unstored value to the last one (1 to 2**32 - 1). The result sorts below `version` and above every earlier real
    version. It is longer than any real version, so its ETag never matches.
    """
    below = int.from_bytes(version, "big") - 1
    return Version(below.to_bytes(VERSION_BYTES, "big") + (_PLACES - place).to_bytes(4, "big"))


def format_etag(version: Version) -> str:
    """Return the ETag of a version: opaque, URL-safe, and equal only for equal versions."""
    return b2a_base64(version).translate(_TO_URL, b"=\n").decode("ascii")


def parse_etag(etag: str) -> Version | None:
    """Return the version that `etag` encodes, or None if `etag` is malformed. A malformed ETag matches no version."""
    try:
        raw = a2b_base64(etag.encode("ascii").translate(_FROM_URL) + b"==")
    except ValueError, UnicodeEncodeError:
        return None
    version = Version(raw)
    if len(raw) != VERSION_BYTES or format_etag(version) != etag:
        return None
    return version
