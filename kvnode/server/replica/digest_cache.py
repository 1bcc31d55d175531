"""The digests of the keys that other nodes read, for keys that are not in the register cache (R251).

A replica that only confirms a version needs no value. It therefore keeps a digest of about 250 bytes, and leaves the
register cache to the keys that it coordinates or writes. The oldest digests are evicted first.

Invariant: a key has a digest here only while its row cannot change. `Registers` calls `forget` whenever a key gets a
register, which every write needs, and when it drops a row.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

_ENTRY_OVERHEAD_BYTES: Final = 160
"""The memory of an entry besides its key and its digest: two objects, and their share of the dictionary."""
_EVICTED_PART: Final = 64
"""An eviction removes one in this many digests. A dictionary is slow to find its oldest key after many removals."""
_IDLE_EVICTIONS_MAX: Final = 128
"""After this many evictions of registers without a use of any digest, some digests give their memory back."""


class DigestCache:
    """A bounded map from row key to digest. A digest omits the purge floor, which changes while the row does not."""

    def __init__(self, bytes_max: int) -> None:
        self.size_bytes = 0
        """The estimated memory of all entries."""
        self._bytes_max = bytes_max
        self._digests: dict[bytes, bytes] = {}
        self._idle_evictions = 0

    def get(self, key: bytes) -> bytes | None:
        """Return the digest of `key`, or None if it has none."""
        digest = self._digests.get(key) if self.size_bytes else None
        if digest is not None:
            self._idle_evictions = 0
        return digest

    def add(self, key: bytes, digest: bytes) -> None:
        """Keep the digest of a durable row. `key` must not have one yet."""
        self._digests[key] = digest
        self.size_bytes += _entry_bytes(key, digest)
        while self.size_bytes > self._bytes_max:
            self._evict()

    def forget(self, key: bytes) -> None:
        """Remove the digest of `key`, if it has one."""
        digest = self._digests.get(key) if self.size_bytes else None
        if digest is not None:
            del self._digests[key]
            self.size_bytes -= _entry_bytes(key, digest)

    def on_register_evicted(self) -> None:
        """Shrink if the registers need memory while the digests are unused."""
        self._idle_evictions += 1
        if self._idle_evictions >= _IDLE_EVICTIONS_MAX and self.size_bytes:
            self._idle_evictions = 0
            self._evict()

    def _evict(self) -> None:
        for key in list(islice(self._digests, 1 + len(self._digests) // _EVICTED_PART)):
            self.forget(key)


def _entry_bytes(key: bytes, digest: bytes) -> int:
    return _ENTRY_OVERHEAD_BYTES + len(key) + len(digest)
