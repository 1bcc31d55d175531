"""A small queue in the register cache, for the keys that only other nodes have read so far (R251).

Another node's quorum get needs only the key's digest from this replica, so the whole register would waste memory. But
the same read also precedes a quorum put, which does need the register. `Registers` therefore keeps it here for a short
time, like the small queue of the S3-FIFO cache. When newer keys displace it, a register that has been used joins the
main cache, and any other is replaced with its digest.

If the cache has reached its limit on the number of rows, the rows are small, and only absent keys come here.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from kvnode.config import Limits
from kvnode.server.replica.cached_register import CachedRegister

_COUNT_MAX: Final = 1024
_BYTES_PART: Final = 16
"""Registers on probation take at most one in this many bytes of the cache."""
_LEAVING_PART: Final = 16
"""One in this many of them leave together."""


class Probation:
    """A bounded first-in, first-out queue of registers. A register must be removed before its size changes."""

    def __init__(self, limits: Limits) -> None:
        self._count_max = min(_COUNT_MAX, limits.registers_max // 2)
        self._bytes_max = limits.register_bytes_max // _BYTES_PART
        self._registers: dict[bytes, CachedRegister] = {}
        self._size_bytes = 0

    @property
    def is_overfull(self) -> bool:
        """Whether the caller must remove the `oldest` registers."""
        return len(self._registers) > self._count_max or self._size_bytes > self._bytes_max

    def oldest(self) -> list[CachedRegister]:
        """Return some of the oldest registers."""
        return list(islice(self._registers.values(), 1 + len(self._registers) // _LEAVING_PART))

    def add(self, register: CachedRegister) -> None:
        """Put a register on probation."""
        register.is_on_probation = True
        self._registers[register.key] = register
        self._size_bytes += register.size_bytes

    def remove(self, register: CachedRegister) -> None:
        """End a register's probation."""
        register.is_on_probation = False
        del self._registers[register.key]
        self._size_bytes -= register.size_bytes
