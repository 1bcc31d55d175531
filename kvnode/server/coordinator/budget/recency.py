"""Choose the least recently used (LRU) keys of a store, with bounded memory and without writes (R131).

The most recently used keys are listed in memory, in the order of their last use. A key that is not listed was used
before all of those, or before this node began to lead its partition. Such keys go first, and a scan of the partitions
that may have some finds them. The order is therefore exact while the list has room for all keys.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from kvnode.core.merkle import live_size
from kvnode.server.replica.register_cache import Registers

_ENTRY_BYTES: Final = 150
"""Memory overhead of one listed key."""
_SCAN_ROWS: Final = 256
_SCAN_BYTES: Final = 1 << 20


class Recency:
    """The order in which the keys of one store were last used, as far as this node has seen."""

    def __init__(self, store: bytes, registers: Registers) -> None:
        self._store = store
        self._registers = registers
        self.bytes_max = 0
        """Limit of the list's memory. Beyond it, the oldest keys are left to the scan."""
        self._listed: OrderedDict[bytes, None] = OrderedDict()
        self._bytes = 0
        self._unscanned: set[int] = set()
        """The partitions that may have unlisted keys."""
        self._cursor = b""
        """The row key at which the scan of a partition resumes, or empty."""
        self._found: list[bytes] = []
        """Keys from the latest batch of the scan."""

    def use(self, key: bytes) -> None:
        """Make a row key the most recently used one."""
        if key in self._listed:
            self._listed.move_to_end(key)
            return
        self._listed[key] = None
        self._bytes += len(key) + _ENTRY_BYTES
        while self._bytes > self.bytes_max:
            self._unscanned.add(partition_of(self._pop_listed()))

    def forget(self, key: bytes) -> None:
        """Remove a key that has no value from the list."""
        if key in self._listed:
            del self._listed[key]
            self._bytes -= len(key) + _ENTRY_BYTES

    def rescan(self, partitions: set[int]) -> None:
        """Note that `partitions` may have keys that are not listed."""
        self._unscanned |= partitions

    @property
    def needs_scan(self) -> bool:
        """Whether there may be unlisted keys that `pop` does not know yet."""
        return not self._found and bool(self._cursor or self._unscanned)

    def scan(self) -> int:
        """Search one batch of rows for unlisted keys, and return its length. Requires `needs_scan`.

        Raises DamagedRow.
        """
        start = self._cursor or self._unscanned.pop().to_bytes(2, "big") + self._store + b"\0"
        self._cursor = b""  # a damaged row ends the scan of its partition
        end = start[:2] + self._store + b"\1"
        rows, is_end = self._registers.scans.some_rows(start, end, _SCAN_ROWS, _SCAN_BYTES)
        self._cursor = b"" if is_end else rows[-1][0] + b"\0"
        self._found = [key for key, state in rows if key not in self._listed and live_size(key, state)]
        return len(rows)

    def pop(self) -> bytes:
        """Remove and return the least recently used of the known keys, or empty bytes. It may have no value."""
        while self._found:
            if (key := self._found.pop()) not in self._listed:
                return key
        return self._pop_listed() if self._listed else b""

    def _pop_listed(self) -> bytes:
        key, _ = self._listed.popitem(last=False)
        self._bytes -= len(key) + _ENTRY_BYTES
        return key


def partition_of(key: bytes) -> int:
    """Return the partition number of a row key."""
    return key[0] << 8 | key[1]
