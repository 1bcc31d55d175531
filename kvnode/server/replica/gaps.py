"""Gaps: the key ranges in which this replica holds nothing but tombstones, so that scans can skip them (R96).

Gaps are a cache in memory. A scan that passes a run of tombstones records it, and so does
`kvnode.server.repair.row_walker` after deletes. Each tombstone is therefore read about once, however often it is
scanned.

Invariant: a gap never contains a key that a scan would report, even if the key's write is still pending. Such a key is
removed from the gaps before its write is queued.

At most `GAPS_MAX` gaps are held. Beyond that, the partition with the most gaps loses all of them.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import EMPTY_CRDT, body_is_absent, body_tag
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import ENTRY_BODY_AT, KeyState
from kvnode.core.model.row_key import name_of, partition_prefix, prefix_of
from kvnode.core.paxos.register import visible_body
from kvnode.core.range_set import RangeSet

GAPS_MAX: Final = 32_768


def is_deleted(state: KeyState) -> bool:
    """Return whether a key is certainly deleted on this replica, so that scans may skip it (R71).

    The result is False if an acknowledged write may be hidden in a transaction's lock, an empty CRDT or a pending
    proposal. Even a proposed delete gives False, because it may have replaced an acknowledged proposal. A proposal is
    ignored only if it repeats the visible tombstone, as the proposal of a purge does.

    An expired value does not count as deleted, because expiry depends on a clock (R63).
    """
    body = visible_body(state)
    if not body_is_absent(body) or (state.accepted_ballot and state.accepted.body != body):
        return False
    return body_tag(state.overlay, ENTRY_BODY_AT) < EMPTY_CRDT and not has_write_intent(state)


class Gaps:
    """For each partition, the key ranges that hold only tombstones, which scans can skip."""

    def __init__(self) -> None:
        self.partitions: dict[bytes, RangeSet] = {}
        """Maps a partition's two-byte key prefix to its key ranges that hold only tombstones.

        A partition without such ranges has no entry.
        """
        self.count = 0

    def add(self, start: bytes, end: bytes) -> None:
        """Record that the range [start, end) of one partition has only deleted keys."""
        ranges = self.partitions.get(prefix_of(start))
        if ranges is None:
            ranges = self.partitions[prefix_of(start)] = RangeSet()
        before = len(ranges)
        ranges.add(start, end)
        self._on_resized(len(ranges) - before)

    def narrow(self, partitions: list[int], start: bytes, end: bytes, reverse: bool) -> tuple[bytes, bytes]:
        """Shorten the range of names [start, end) by the beginning that lies in a gap of each of the `partitions`.

        A name is a row key without its partition. With `reverse`, the range begins at `end`.
        """
        if self.count < len(partitions):  # some partition has no gap at all
            return start, end
        reached = start if reverse else end
        for number in partitions:
            prefix = partition_prefix(number)
            ranges = self.partitions.get(prefix)
            if ranges is None:
                return start, end
            edge = ranges.start_below(prefix + end) if reverse else ranges.end_of(prefix + start)
            if not edge:
                return start, end
            reached = max(reached, name_of(edge)) if reverse else min(reached, name_of(edge))
        return (start, reached) if reverse else (reached, end)

    def on_put(self, key: bytes, state: KeyState) -> None:
        """Stop scans from skipping `key` if its new `state` is not a tombstone. Call this before `state` is written."""
        ranges = self.partitions.get(prefix_of(key))
        if ranges is not None and ranges.end_of(key) and not is_deleted(state):
            self.exclude(key)

    def exclude(self, key: bytes) -> None:
        """Remove `key` from the tombstone-only range that contains it, if there is one."""
        ranges = self.partitions.get(prefix_of(key))
        if ranges is not None:
            before = len(ranges)
            ranges.discard(key)
            self._on_resized(len(ranges) - before)

    def _on_resized(self, added: int) -> None:
        self.count += added
        if self.count > GAPS_MAX:
            _, largest = max([(len(ranges), prefix) for prefix, ranges in self.partitions.items()])
            self.count -= len(self.partitions.pop(largest))
