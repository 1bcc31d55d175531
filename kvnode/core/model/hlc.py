"""Hybrid logical clock (HLC), whose timestamps order the eventual writes of a key.

A timestamp is one integer: 48 bits of Unix milliseconds followed by a 16-bit counter. In this form the receive rule of
R2 is `max + 1`, and a counter overflow carries into the milliseconds. Physical time comes from
`kvnode.server.cluster.cluster_time`.

A *far-future* timestamp, more than `max_offset_ms` ahead, comes from a wrong clock. It is valid for its key, and later
writes of that key get greater timestamps. It does not advance the clock, because one wrong clock would otherwise drag
all others forward. Far-future timestamps therefore form a separate sequence until physical time reaches them.

Invariant: a *writer id*, which is stored in the version next to the timestamp, never issues the same timestamp twice.
The writer id changes on every restart and whenever time moves backwards, so the clock needs no persistent state (R3).

Sources: Kulkarni et al., "Logical Physical Clocks" (2014); protocol R2, R3.
"""

from __future__ import annotations

from typing import Final

COUNTER_BITS: Final = 16
WRITER_LOCAL_BITS: Final = 24
"""The number of low bits of a writer id that change when a node restarts. The other bits come from the node's id.

`writer_id` describes the layout.
"""
_ROLLBACK_MASK: Final = 0x7F
_FAR: Final = 0x80
"""A flag bit that the clock sets in its writer id when it issues a timestamp far ahead of physical time.

The clock issues such a timestamp when a write must supersede a version from the far future. Physical time may later
catch up, and the clock may then issue the same timestamp again. The flag gives the two writes different writer ids, so
their versions still differ.
"""
TIMESTAMP_MAX: Final = (1 << 63) - 1
"""Largest valid timestamp. No clock produces a greater one, so a peer that sends one is faulty."""
_PLAUSIBLE_MS: Final = 100 * 365 * 86_400_000
"""Maximum milliseconds by which a client's timestamp may be ahead of this node's clock.

The limit is 100 years, because this node's clock may be wrong and may even show the year 1970.
"""


def timestamp_from_ms(ms: int) -> int:
    """Return the smallest HLC timestamp of the Unix millisecond `ms`."""
    return ms << COUNTER_BITS


def timestamp_to_ms(timestamp: int) -> int:
    """Return the Unix milliseconds of an HLC timestamp."""
    return timestamp >> COUNTER_BITS


def writer_id(node_id: int, incarnation: int) -> int:
    """Return the id with which a node marks its eventual writes until its next restart.

    `incarnation` is the node's start count. The writer id is `node_id` with its low 24 bits replaced. Sixteen of those
    bits hold the incarnation. The clock uses the other eight to count backward jumps of time and to flag timestamps in
    the far future.
    """
    return node_id >> WRITER_LOCAL_BITS << WRITER_LOCAL_BITS | (incarnation & 0xFFFF) << 8


def is_plausible(timestamp: int, physical_ms: int) -> bool:
    """Return whether a client-supplied timestamp could have been issued by a node.

    A timestamp is plausible if it is at most a fixed distance ahead of `physical_ms`. Without this check, a client
    could send the greatest possible timestamp and so block all later writes of a key. The limit rises with time, so a
    later write can always exceed an accepted timestamp.
    """
    return timestamp <= timestamp_from_ms(physical_ms + _PLAUSIBLE_MS)


class HybridClock:
    """A node's hybrid logical clock. `physical_ms` arguments are the cluster time in Unix milliseconds."""

    __slots__ = ("_far", "_is_far", "last", "max_offset_ms", "writer")

    def __init__(self, max_offset_ms: int, writer: int = 0) -> None:
        """Create the clock. `writer` must be unique to this incarnation of the node; see `writer_id`."""
        self.max_offset_ms = max_offset_ms
        self.writer = writer
        self.last = 0
        self._far = 0
        """The greatest timestamp issued more than `max_offset_ms` ahead of physical time."""
        self._is_far = False
        """Whether the flag bit `_FAR` is set in `self.writer`. It is set if the last timestamp was in the far future.

        This field duplicates the bit, because testing a bit of a large int is slow.
        """

    def issue(self, physical_ms: int, above: int = 0) -> int:
        """Return a new timestamp that is greater than `above`. `above` must not exceed TIMESTAMP_MAX.

        Only the pair of the timestamp and the clock's id, `self.writer`, is unique. Read `self.writer` after this call,
        because the call may change it.
        """
        horizon = timestamp_from_ms(physical_ms + self.max_offset_ms)
        if self._is_far:
            self._is_far = False
            self.writer = self.writer & ~_FAR
        if self.last > horizon:  # Time moved backwards: only this node's clock was ahead.
            self._far = self.last = 0
            self.writer = self.writer & ~_ROLLBACK_MASK | (self.writer + 1) & _ROLLBACK_MASK
        if above > horizon:
            self._is_far = True
            self.writer = self.writer | _FAR
            self._far = max(self._far, above) + 1
            return self._far
        reached = self._far if self._far <= horizon else 0
        known = max(self.last, reached)  # compiled, `max` is fast only with two arguments
        seen = max(known, above)
        timestamp = max(timestamp_from_ms(physical_ms), seen + 1)
        assert timestamp > self.last, "a writer id would issue a timestamp twice"
        self.last = timestamp
        return timestamp

    def observe(self, timestamp: int, physical_ms: int) -> None:
        """Advance the clock to a timestamp received from another node, unless it is far in the future (R2)."""
        if timestamp > self.last and timestamp <= timestamp_from_ms(physical_ms + self.max_offset_ms):
            self.last = timestamp
