"""Decodes and checks the partitions that a scan names.

Clients repeat a few bitmaps, so the results for those are cached. A short listing then does no work for each partition.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.bitmaps import from_bitmap
from kvnode.server import messages as m
from kvnode.server.cluster.view import View

_DECODED_MAX: Final = 32
_CHECKED_MAX: Final = 1024
"""Maximum number of cached checks. A cache that reaches its limit is emptied."""


class PartitionSets:
    """The sets of partitions that this node was recently asked to scan."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._decoded: dict[bytes, list[int]] = {}
        self._membership = view.membership
        self._local: set[tuple[str, bytes]] = set()
        """Declared stores, each with a bitmap of partitions that this node replicates in `_membership`."""

    def resolve(self, scan: m.Scan) -> bool:
        """Set `scan.partitions` from the bitmap, if there is one. Return whether all of those partitions exist."""
        bitmap: bytes = scan.bitmap
        count = self._view.partitions
        if not bitmap:
            return not scan.partitions or 0 <= min(scan.partitions) <= max(scan.partitions) < count
        if len(bitmap) > (count + 7) // 8:
            return False
        numbers = self._decoded.get(bitmap)
        if numbers is None:
            if len(self._decoded) >= _DECODED_MAX:
                self._decoded.clear()
            numbers = self._decoded[bitmap] = from_bitmap(bitmap)
        scan.partitions = numbers
        return not numbers or numbers[-1] < count

    def are_local(self, scan: m.Scan) -> bool:
        """Return whether this node replicates all partitions of a resolved scan."""
        if self._membership is not self._view.membership or len(self._local) >= _CHECKED_MAX:
            self._membership = self._view.membership
            self._local = set()
        placements = self._view.of_store(scan.store)
        checked = placements[0].store.name, scan.bitmap
        if checked in self._local:
            return True
        are_local = all(placements[number].is_local for number in scan.partitions)
        if are_local and scan.bitmap:
            self._local.add(checked)
        return are_local
