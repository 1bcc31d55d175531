"""Tracks the keys that this replica has recently purged, so that repair can safely give it old values (R145).

The *purge floor* is the highest ballot of the keys that a replica has purged. The replica normally rejects a value for
an absent key at or below that ballot, because the value could revive a deleted key. But this also rejects old values
that the replica has simply never received.

Repair tells the two cases apart with the receiver's *removal count*, which grows with every key that it purges. The
receiver sends its count, and only then does the sender read the value. No replica has purged the value at that time,
unless the sender's copy is ready to be purged (R35). The receiver can therefore accept the value if it has not purged
the key since it sent that count.

At most `KEYS_MAX` keys are remembered. Beyond that, all are forgotten, and earlier counts become invalid.
"""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 16_384
_COUNT_BITS: Final = 38


class Removals:
    """Counts and remembers the keys that this process has purged.

    A caller can save the current count, and later ask whether a key has been purged since then. After a restart, the
    count begins at a higher number, so the counts of an earlier process are recognized as invalid.
    """

    def __init__(self, incarnation: int) -> None:
        self.count = incarnation << _COUNT_BITS
        """A counter that grows with every purged key. It is always positive."""
        self._oldest = self.count
        self._numbers: dict[bytes, int] = {}

    def note(self, key: bytes) -> None:
        """Record that the row of `key` is being removed."""
        if len(self._numbers) >= KEYS_MAX:
            self._numbers.clear()
            self._oldest = self.count
        self.count += 1
        self._numbers[key] = self.count

    def has_spared(self, key: bytes, since: int) -> bool:
        """Return whether it is certain that `key` has not been purged since the count was `since`."""
        return self._oldest <= since <= self.count and self._numbers.get(key, 0) <= since
