"""Disk-space accounting for the on-disk engine: free space, the reserve and the size of its files (R68)."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from rocksdict import Rdict

from kvnode.config import Limits
from kvnode.storage.group_commit import GroupCommitter

_CHECK_S = 0.05
"""Minimum interval between free-space checks. Only part of the reserve can be written in this time. Each system call in
the sync thread releases the GIL, and reacquiring it costs both threads about 20 us.
"""


class SpaceMonitor:
    """Compares the free disk space with the reserve, and keeps `GroupCommitter.has_space` up to date."""

    def __init__(self, path: Path, limits: Limits, groups: GroupCommitter, database: Rdict) -> None:
        self.reserve_bytes = limits.disk_reserve_bytes
        self.appears_full = False
        """Set by fault injection to reject writes although there is space."""
        self._path = path
        self._groups = groups
        self._database = database
        self._next_check_s = 0.0

    @property
    def writable(self) -> bool:
        """False while free disk space is below the reserve.

        Space is checked periodically during writes, and on every access while the value is False.
        """
        groups = self._groups
        if not groups.has_space:
            groups.has_space = self._has_space()
        return groups.has_space

    @property
    def has_reserve(self) -> bool:
        """False while less than half of the disk reserve is free."""
        return self._groups.has_space or self.free_bytes() * 2 >= self.reserve_bytes

    def check(self) -> None:
        """Check the free space, unless that was done recently. The sync thread calls this for each write."""
        if self._groups.has_space and (now_s := time.monotonic()) >= self._next_check_s:
            self._groups.has_space = self._has_space()
            self._next_check_s = now_s + _CHECK_S

    def free_bytes(self) -> int:
        """Return the free disk space in bytes, or -1 if it is unknown."""
        try:
            stats = os.statvfs(self._path)
        except OSError:
            return -1
        return stats.f_bavail * stats.f_frsize

    def stored_bytes(self) -> int:
        """Return the total size of the engine's files in bytes, by listing its directory."""
        total = 0
        with os.scandir(self._path) as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):  # A compaction may delete the file concurrently.
                    total += entry.stat().st_size
        return total

    def _has_space(self) -> bool:
        return not self.appears_full and self.free_bytes() >= self.reserve_bytes
