"""Tracks the keys that this replica has recently purged, so that repair can safely give it old values (R145).

The *purge floor* is the highest ballot of the keys that a replica has purged. The replica normally rejects a value for
an absent key at or below that ballot, because the value could revive a deleted key. But this also rejects old values
that the replica has simply never received.

Repair tells the two cases apart with a *mark*, which is the receiver's count of purged keys. The receiver sends its
mark, and only then does the sender read the value. No replica has purged the value at that time, unless the sender's
copy is ready to be purged (R35). The receiver can therefore accept the value if it has not purged the key since the
mark.

At most `KEYS_MAX` keys are remembered. Beyond that, all are forgotten, and earlier marks become invalid.
"""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 16_384
_COUNT_BITS: Final = 38


class Removals:
    """Counts and remembers the keys that this process has purged.

    A caller can save the current count as a *mark*, and later ask whether a key has been purged since that mark. After
    a restart, the count begins at a higher number, so marks from an earlier process are recognized as invalid.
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
        """Return whether it is certain that `key` has not been purged since `mark`.

        `mark` is an earlier value of this node's count of purged keys.
        """
        return self._oldest <= mark <= self.mark and self._numbers.get(key, 0) <= mark
