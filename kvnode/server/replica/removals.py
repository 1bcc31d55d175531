"""The keys that this replica has purged lately, by which it can take a record from below its purge floor (R145).

A floor cannot tell a purged key from one that was never here. A replica that reads an unsettled record proves that the
key is not purged anywhere at that moment (R35). The receiver therefore gives the sender a *mark* before that read, and
takes the record unless it has removed the key since the mark.

At most `KEYS_MAX` keys are held. Beyond that they are forgotten, and all earlier marks prove nothing.
"""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 16_384
_COUNT_BITS: Final = 38


class Removals:
    """Counts the keys that this process has purged, to tell whether a key was purged after a given count (*mark*).

    The marks of a node's processes do not overlap.
    """

    def __init__(self, incarnation: int) -> None:
        self.mark = incarnation << _COUNT_BITS
        """The number of the latest removal, which is always positive."""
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
        """Return whether `key` has certainly not been purged since the removal counter had the value `mark`."""
        return self._oldest <= mark <= self.mark and self._numbers.get(key, 0) <= mark
