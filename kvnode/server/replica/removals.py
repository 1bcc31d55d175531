"""Tracks the keys that this replica has recently purged, so that repair can safely give it old values (R145).

A replica normally rejects a value for an absent key if the value's ballot is at or below the *purge floor*, the highest
ballot of the keys that it has purged. The floor cannot tell a purged key from one that never arrived.

Repair gets around this with a *mark*, which is the receiver's count of purged keys. The receiver gives the sender a
mark before the sender reads a value. Unless the sender's copy is ready to purge, no replica has purged the value at
that time (R35). The receiver therefore accepts the value if it has not purged the key since the mark.

At most `KEYS_MAX` keys are remembered. Beyond that, all are forgotten, and earlier marks become invalid.
"""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 16_384
_COUNT_BITS: Final = 38


class Removals:
    """Counts and remembers the keys that this process has purged.

    A value of the count is called a *mark*, and callers can ask whether a key was purged after a given mark. Each
    restart starts the count from a higher base, so marks of an earlier process are never taken as valid.
    """

    def __init__(self, incarnation: int) -> None:
        self.mark = incarnation << _COUNT_BITS
        """A counter that grows with every purged key. It is always positive."""
        self._oldest = self.mark
        self._numbers: dict[bytes, int] = {}

    def note(self, key: bytes) -> None:
        """Record that the row of `key` is being removed."""
        if len(self._numbers) >= KEYS_MAX:
            self._numbers.clear()
            self._oldest = self.mark
        self.mark += 1
        self._numbers[key] = self.mark

    def has_spared(self, key: bytes, mark: int) -> bool:
        """Return whether `key` has certainly not been purged since the count of purged keys was `mark`."""
        return self._oldest <= mark <= self.mark and self._numbers.get(key, 0) <= mark
