"""Names of the internal keys that locks use besides the lock's own key (R81)."""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

TOKENS: Final = "lock-tokens"
"""The key of the counter that issues fencing tokens for all locks of a store."""

_QUEUE_MARK: Final = "\x1flock-queue"
_QUEUE_SUFFIX: Final = re.compile(_QUEUE_MARK + r"(/[0-9a-f]{16})?\Z")
_COMPUTATION_SUFFIX: Final = re.compile(_QUEUE_MARK + r"/0{15}[01]\Z")
_STEM_BYTES_MAX: Final = 960
"""Maximum number of bytes that are copied from a lock's key into the internal keys that track its waiters.

A key may have 1,024 bytes, so this leaves room for a hash (16 bytes), `_QUEUE_MARK` (11) and a client's id (17).
"""


def queue_key(lock: str) -> str:
    """Return the key of a lock's queue. It starts with the lock's key, so the same access rule covers both."""
    digest = sha256(lock.encode()).hexdigest()[:16] if is_abbreviated(lock) else ""
    return stem(lock) + digest + _QUEUE_MARK


def stem(key: str) -> str:
    """Return the part of `key`, or of a prefix of keys, with which the internal keys start."""
    return key.encode()[:_STEM_BYTES_MAX].decode(errors="ignore")


def is_abbreviated(key: str) -> bool:
    """Return whether `key` is so long that its internal keys have only its start and a hash.

    The result is also True for that abbreviation.
    """
    return len(key.encode()) > _STEM_BYTES_MAX


def presence_key(lock: str, client: str) -> str:
    """Return the key that shows that a client in a lock's queue is alive."""
    return f"{queue_key(lock)}/{client}"


def computation_key(key: str) -> str:
    """Return the key of the lock that `get_or_compute` holds while it computes `key`.

    It is named like the internal keys of a lock's queue, so scans hide it, and no store evicts it.
    """
    return presence_key(key, f"{0:016x}")


def marker_key(key: str) -> str:
    """Return the key that shows that callers may be computing `key` without its lock (R206)."""
    return presence_key(key, f"{1:016x}")


def computed_key(lock: str) -> str | None:
    """Return the key, possibly abbreviated, whose `computation_key` or `marker_key` is `lock`, or else None."""
    found = _COMPUTATION_SUFFIX.search(lock) if _QUEUE_MARK in lock else None
    return None if found is None else lock[: found.start()]


def is_queue_key(key: str) -> bool:
    """Return whether `key` is an internal key that tracks the waiters of a lock.

    Such a key holds the lock's queue, or shows that a waiting client is alive. It is transient, and never user data.
    """
    return _QUEUE_MARK in key and _QUEUE_SUFFIX.search(key) is not None
