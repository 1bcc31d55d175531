"""A Bloom filter of the keys in the file, with which the lookup of an absent key need not read a block (R250).

Every write of a new key makes such a lookup. The filter is only in memory, so after a start it covers no key, and then
grows from the lowest key upwards. Suppose that it has seen the blocks below `dog`. If the bit of `cub` is clear, `cub`
is absent. The lookup of `elk` still reads a block.

Only the thread that flushes sets bits, while any thread may test them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from crc32c import crc32c

from kvnode.server.storage.name_codec import ROWS_END
from kvnode.server.storage.sqlite.blocks import Block

_BITS: Final = 1 << 24
"""With these 2 MiB, the rate of false positives is 6% for a million keys, and 45% for ten million."""
REMOVALS_MAX = _BITS // 8
"""A removed key keeps its bit, so the filter is replaced after this many removals."""


class KeyFilter:
    """A Bloom filter with one hash function, for the keys below `end`. Every new key must be passed to `add`."""

    def __init__(self) -> None:
        self.end = b""
        self.removals = 0
        self._bits = bytearray()

    @property
    def is_complete(self) -> bool:
        """Whether the rows of all partitions are covered."""
        return self.end == ROWS_END

    @property
    def is_stale(self) -> bool:
        """Whether so many bits may belong to removed keys that a new filter is worth its cost."""
        return self.removals > REMOVALS_MAX

    def excludes(self, key: bytes) -> bool:
        """Return True only if the file has no row of `key`."""
        if key >= self.end:
            return False
        bit = crc32c(key) % _BITS
        return not self._bits[bit >> 3] & (1 << (bit & 7))

    def add(self, keys: Iterable[bytes]) -> None:
        """Record keys that have entered the file. An empty filter skips them, because `extend` will read them."""
        if bits := self._bits:
            for checksum in map(crc32c, keys):
                bit = checksum % _BITS
                bits[bit >> 3] |= 1 << (bit & 7)

    def extend(self, run: Sequence[Block]) -> None:
        """Cover the keys of adjacent blocks, the first of which has `end` in its range."""
        self._bits = self._bits or bytearray(_BITS // 8)
        for block in run:
            self.add(block.rows)
        self.end = min(run[-1].high, ROWS_END)  # This comes last, because other threads trust the bits below it.
