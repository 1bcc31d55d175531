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
"""The number of low bits in which the writer ids of one node differ; see `writer_id`."""
_ROLLBACK_MASK: Final = 0x7F
_FAR: Final = 0x80
"""A flag bit in the clock's writer id. It marks a timestamp that is far ahead of physical time.

The clock issues such a timestamp when a write must supersede a far-future version that a client has seen. Physical time
may reach that timestamp later. The flag keeps the clock from then repeating the same pair of timestamp and writer id.
"""
TIMESTAMP_MAX: Final = (1 << 63) - 1
"""Largest valid timestamp. No clock produces a greater one, so a peer that sends one is faulty."""
_PLAUSIBLE_MS: Final = 100 * 365 * 86_400_000
"""Maximum milliseconds by which a client's timestamp may be ahead of this node's clock.

The limit is generous, because this node's clock may start in 1970.
"""


def timestamp_from_ms(ms: int) -> int:
    """Return the smallest HLC timestamp of the Unix millisecond `ms`."""
    return ms << COUNTER_BITS


def timestamp_to_ms(timestamp: int) -> int:
    """Return the Unix milliseconds of an HLC timestamp."""
    return timestamp >> COUNTER_BITS


def writer_id(node_id: int, incarnation: int) -> int:
    """Return the writer id for one incarnation of a node. Versions store this id next to their timestamp.

    The writer id is the node id with its low 24 bits replaced. 16 of those bits hold the incarnation. The clock uses
    the other 8 to count backward jumps of time and to flag far-future timestamps.
    """
    return node_id >> WRITER_LOCAL_BITS << WRITER_LOCAL_BITS | (incarnation & 0xFFFF) << 8


def is_plausible(timestamp: int, physical_ms: int) -> bool:
    """Return whether a client-supplied timestamp could have been issued by a node.

    The limit is a fixed distance ahead of `physical_ms`, so it rises with time. A client therefore cannot block later
    writes of a key by sending the greatest possible timestamp.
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
        """Whether `writer` has the bit `_FAR`, which marks a timestamp far ahead of physical time.

        It is cached, because testing a bit of a large int is slow.
        """

    def issue(self, physical_ms: int, above: int = 0) -> int:
        """Return a new timestamp greater than `above`, which must not exceed TIMESTAMP_MAX.

        The timestamp is unique only together with the clock's id, `self.writer`. Read that id after the call, which may
        change it.
        """
        horizon = timestamp_from_ms(physical_ms + self.max_offset_ms)
        if self._is_far:
            self._is_far, self.writer = False, self.writer & ~_FAR
        if self.last > horizon:  # Time moved backwards: only this node's clock was ahead.
            self._far = self.last = 0
            self.writer = self.writer & ~_ROLLBACK_MASK | (self.writer + 1) & _ROLLBACK_MASK
        if above > horizon:
            self._is_far, self.writer = True, self.writer | _FAR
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
