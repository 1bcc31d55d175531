"""The hybrid logical clock: the stamps that order eventual writes of a key.

Decides: the next stamp, and what a received stamp does to the clock.  Leaves to others: which time it is
(`kvnode.cluster.clock`), and what a stamp must lie above (`kvnode.coordinator.eventual`).

A stamp is one integer: 48 bits of milliseconds since 1970, then a 16-bit counter.  Written so, the receive rule of R2
is `max + 1` and a full counter carries into the milliseconds by itself.

A stamp *far ahead*, by more than max_offset, comes from a clock that was wrong.  It counts where it stands: a later
write of its key goes above it.  But it moves no clock, or one wrong clock would carry all others away.  So far stamps
are a series of their own, until time has reached them.

Invariant: no stamp is issued twice by one *writer*, a number that is part of the version beside the stamp.  It is a new
one after each start, and when time has gone back; so nothing need be remembered over a restart (R3).

Sources: Kulkarni et al., "Logical Physical Clocks" (2014); protocol R2, R3.
"""

from __future__ import annotations

from typing import Final

COUNTER_BITS: Final = 16
_TURNS: Final = 0x7F
_FAR: Final = 0x80
"""In a writer: his stamps far ahead are a series of their own.  Else a token could come to one of them, once time is
near, and it would be issued a second time."""
TIMESTAMP_MAX: Final = (1 << 63) - 1
"""What is above no clock ever says; a replica that sends such a one is none."""
_CREDIBLE_MS: Final = 100 * 365 * 86_400_000
"""How far ahead a stamp may be that a client brings: the clock here may begin in 1970."""


def timestamp_from_ms(ms: int) -> int:
    """Return the first stamp of a millisecond."""
    return ms << COUNTER_BITS


def timestamp_to_ms(stamp: int) -> int:
    """Return the milliseconds of a stamp."""
    return stamp >> COUNTER_BITS


def writer_id(node_id: int, incarnation: int) -> int:
    """Return who stamps the eventual writes of one life of a node: its id, but for the last 24 bits, which count its
    lives, and how often time went back in each."""
    return node_id & ~0xFFFFFF | (incarnation & 0xFFFF) << 8


def is_plausible(stamp: int, physical_ms: int) -> bool:
    """Return whether a node may have given this stamp to the client that brings it.  The bound moves on with time, so
    there is always room above what was let in: it ends nobody's writes of the key."""
    return stamp <= timestamp_from_ms(physical_ms + _CREDIBLE_MS)


class HybridClock:
    """One node's clock.  `physical_ms` arguments are the time that it goes by, in milliseconds since 1970."""

    __slots__ = ("_far", "last", "max_offset_ms", "writer")

    def __init__(self, max_offset_ms: int, writer: int = 0) -> None:
        """`writer`: of this life alone (`writer_id`)."""
        self.max_offset_ms = max_offset_ms
        self.writer = writer
        self.last = 0
        self._far = 0
        """The greatest stamp that was issued far ahead."""

    def issue(self, physical_ms: int, above: int = 0) -> int:
        """Return a new stamp greater than `above`, which is at most STAMP_MAX; it counts with the `writer` of now."""
        horizon = timestamp_from_ms(physical_ms + self.max_offset_ms)
        self.writer &= ~_FAR
        if self.last > horizon:  # time went back: this node's clock was ahead, alone
            self._far = self.last = 0
            self.writer = self.writer & ~_TURNS | (self.writer + 1) & _TURNS
        if above > horizon:
            self.writer |= _FAR
            self._far = max(self._far, above) + 1
            return self._far
        reached = self._far if self._far <= horizon else 0
        self.last = max(timestamp_from_ms(physical_ms) - 1, self.last, above, reached) + 1
        return self.last

    def observe(self, stamp: int, physical_ms: int) -> None:
        """Merge a stamp received from another node, unless it is far ahead (R2)."""
        if stamp > self.last and stamp <= timestamp_from_ms(physical_ms + self.max_offset_ms):
            self.last = stamp
