"""Gaps: the key ranges in which this replica holds nothing but tombstones, so that scans can skip them (R96).

Gaps are a cache in memory. A scan that passes a run of tombstones records it, and so does
`kvnode.server.repair.row_walker` after deletes. Each tombstone is therefore read about once, however often it is
scanned.

Invariant: no key in a gap has a state, on disk or on its way there, that a scan would report. Every write of such a
state removes its key from the gaps before the write is queued.

At most `GAPS_MAX` gaps are held. Beyond that, the partition with the most loses all of its gaps.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import EMPTY_CRDT, body_is_absent, body_tag
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import ENTRY_BODY_AT, KeyState
from kvnode.core.paxos.register import visible_body
from kvnode.core.range_set import RangeSet

GAPS_MAX: Final = 32_768


def is_deleted(state: KeyState) -> bool:
    """Return whether a key is certainly deleted on this replica, so that scans may skip it (R71).

    It is not if it may hide an acknowledged write: in a transaction's lock, in an empty CRDT, or behind a pending
    proposal. Even a proposed delete may have replaced an acknowledged proposal, unless it only repeats the visible
    tombstone, as a purge does. An expired value does not count as deleted, because that depends on a clock (R63).
    """
    body = visible_body(state)
    if not body_is_absent(body) or (state.accepted_ballot and state.accepted.body != body):
        return False
    return body_tag(state.overlay, ENTRY_BODY_AT) < EMPTY_CRDT and not has_write_intent(state)


class Gaps:
    """For each partition, the key ranges that hold only tombstones, which scans can skip."""

    def __init__(self) -> None:
        self.partitions: dict[bytes, RangeSet] = {}
        """The tombstone-only ranges of each partition that has any, by the two-byte prefix of its row keys."""
        self.count = 0

    def add(self, start: bytes, end: bytes) -> None:
        """Record that the range [start, end) of one partition has only deleted keys."""
        ranges = self.partitions.get(start[:2])
        if ranges is None:
            ranges = self.partitions[start[:2]] = RangeSet()
        before = len(ranges)
        ranges.add(start, end)
        self._on_resized(len(ranges) - before)

    def on_put(self, key: bytes, state: KeyState) -> None:
        """Before `state` is written, stop scans from skipping `key` as deleted, unless `state` is a tombstone too."""
        ranges = self.partitions.get(key[:2])
        if ranges is not None and ranges.end_of(key) and not is_deleted(state):
            self.exclude(key)

    def exclude(self, key: bytes) -> None:
        """Remove `key` from the tombstone-only range that contains it, if there is one."""
        ranges = self.partitions.get(key[:2])
        if ranges is not None:
            before = len(ranges)
            ranges.discard(key)
            self._on_resized(len(ranges) - before)

    def _on_resized(self, added: int) -> None:
        self.count += added
        if self.count > GAPS_MAX:
            largest = max([(len(ranges), prefix) for prefix, ranges in self.partitions.items()])[1]
            self.count -= len(self.partitions.pop(largest))
