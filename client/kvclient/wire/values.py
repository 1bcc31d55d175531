"""Ballots, versions and record bodies as bytes that compare the way the protocol orders them.

Decides: the byte layout of what replicas, disks and clients exchange.  Leaves to others: which ballot or version to
make (`kvnode.core.version`) and what a record means (`kvnode.core.record`).

Every ordered thing is a fixed-width big-endian string, so comparing two is one `memcmp` and needs no decoding:

    ballot   (28)  hlc 8 | node id 8 | incarnation 4 | issue number 8                              R5
    version  (44)  sballot 28 | stamp 8 | node or index 8                                          R7
    body           version 44 | expires_at 8 | created_at 8 | content                              R6, R63
    entry          flags 1 | body                                                                  R7 (bit 0: `absent`)
    content        tag 1 | payload:  0 raw bytes, 1 JSON text in UTF-8, others: `merged`;  nothing at all = tombstone

An hlc or stamp is 48 bits of milliseconds since 1970 and a 16-bit counter (R2).  `expires_at` and `created_at` are
milliseconds since 1970; expires_at 0 means never.  The empty string stands for "none" and sorts below everything.
"""

from __future__ import annotations

import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final, NewType

Ballot = NewType("Ballot", bytes)
Version = NewType("Version", bytes)

BALLOT_BYTES: Final = 28
VERSION_BYTES: Final = 44
BODY_HEADER_BYTES: Final = 60

NO_BALLOT: Final = Ballot(b"")
NO_VERSION: Final = Version(b"")
NO_BASE_BALLOT: Final = Ballot(bytes(BALLOT_BYTES))
"""The sballot of a version that is based on no strong change at all."""

TAG_BYTES: Final = 0
TAG_JSON: Final = 1
TOMBSTONE: Final = b""

EMPTY_CRDT: Final = 128
"""Added to the tag of a value that merges when there is nothing in it: to readers a tombstone."""

ENTRY_ABSENT: Final = 1
"""Entry flag: the base of this eventual write was "no such key" (R7)."""
ENTRY_CRDT: Final = 2
"""Entry flag: a value that merges; it needs no base."""

KEY_BYTES_MAX: Final = 1024
STORE_BYTES_MAX: Final = 128
TTL_MS_MAX: Final = 100 * 365 * 86_400_000
"""A hundred years of 365 days (3,153,600,000 s): more is a unit mistake, and the sum with a clock must stay far from 48
bits."""

_TIMES: Final = struct.Struct(">QQ")
_pack_times: Final = _TIMES.pack
_EXPIRES_END: Final = VERSION_BYTES + 8
_NEVER: Final = bytes(8)
_PLACES: Final = 1 << 32


def body_pack(version: Version, expires_at_ms: int, created_at_ms: int, content: bytes) -> bytes:
    """Return the body of a record: what a reader sees, without the request window."""
    return version + _pack_times(expires_at_ms, created_at_ms) + content


def body_version(body: bytes) -> Version:
    """Return the version that a body carries."""
    return Version(body[:VERSION_BYTES])


def body_times(body: bytes) -> tuple[int, int]:
    """Return `(expires_at, created_at)` in milliseconds since 1970; expires_at 0 means never."""
    return _TIMES.unpack_from(body, VERSION_BYTES)


def body_expires_ms(body: bytes, at: int = 0) -> int:
    """Return when the value of a body, which begins at `at`, expires, in milliseconds since 1970; 0: never."""
    expires = body[at + VERSION_BYTES : at + _EXPIRES_END]
    return 0 if expires == _NEVER else int.from_bytes(expires, "big")


def body_content(body: bytes) -> bytes:
    """Return a body's content; empty means tombstone."""
    return body[BODY_HEADER_BYTES:]


def body_is_absent(body: bytes, at: int = 0) -> bool:
    """Return whether a body, which begins at `at`, says that there is no such key: it is none, or a tombstone, or a
    value that merges and shows nothing."""
    return len(body) <= at + BODY_HEADER_BYTES or body[at + BODY_HEADER_BYTES] >= EMPTY_CRDT


def version_stamp_ms(version: Version) -> int:
    """Return the milliseconds of an eventual version's stamp; 0 for a strong one."""
    return int.from_bytes(version[BALLOT_BYTES : BALLOT_BYTES + 6], "big")


def version_before(version: Version, place: int) -> Version:
    """Return the version of a value that never stood: `place` changes (1 to 2**32 - 1) before `version`, in its write.

    It lies between `version` and all that is below it, is longer than any that a replica makes, and so its ETag is
    always a mismatch.
    """
    below = int.from_bytes(version, "big") - 1
    return Version(below.to_bytes(VERSION_BYTES, "big") + (_PLACES - place).to_bytes(4, "big"))


def format_etag(version: Version) -> str:
    """Return the text form of a version: opaque, URL-safe, equal iff the versions are equal."""
    return urlsafe_b64encode(version).rstrip(b"=").decode("ascii")


def parse_etag(etag: str) -> Version | None:
    """Return the version that `etag` names, or None if it names none (which every check treats as a mismatch)."""
    try:
        raw = urlsafe_b64decode(etag.encode("ascii") + b"==")
    except (ValueError, UnicodeEncodeError):
        return None
    version = Version(raw)
    if len(raw) != VERSION_BYTES or format_etag(version) != etag:
        return None
    return version
