"""Monitors the storage engine's free disk space and file sizes, and runs manual compactions (R68, R95).

There are two thresholds of free space. The *working space* is what a flush and compaction may need; below it, nothing
is written. The *reserve* is larger; below it, only writes that free space are accepted. Both thresholds depend on the
sizes of the files, which a thread measures periodically. The output of a running compaction counts as free space,
because the working space already includes room for it.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvnode.config import Limits
from kvnode.server.storage.database import Database
from kvnode.server.storage.engine import Footprint
from kvnode.server.storage.group_commit import GroupCommitter
from kvnode.server.storage.sizes import MIB, UNLIMITED_BYTES, Sizes, free_bytes, list_files

_MEASURE_S: Final = 1.0
_MEASURE_TIGHT_S: Final = 0.1
"""Interval between measurements while the disk is nearly full."""
_AMPLE_BYTES: Final = 1 << 30
"""Amount of spare disk space above which a write does not check the free space.

Writes cannot use up that much space before the next periodic measurement. The check is worth skipping because it is a
system call that releases the GIL. Reacquiring the GIL costs the writing thread and the event loop about 20 us each.
"""
_TIGHT_BYTES: Final = 256 * MIB


class SpaceMonitor:
    """Monitors the free disk space, and keeps the flag `GroupCommitter.has_space` up to date."""

    def __init__(self, path: Path, limits: Limits, groups: GroupCommitter, database: Database) -> None:
        self.configured_bytes = limits.disk_reserve_bytes
        """The setting `disk_reserve_bytes`: the least free space at which normal writes are accepted.

        Deletes may use up to half of it; the other half is kept for compaction.
        """
        self.appears_full = False
        """Set by fault injection to reject writes although there is space."""
        self._path = path
        self._groups = groups
        self._database = database
        self._sizes = Sizes.of(limits, path)
        self._needs_bytes = 0
        self._unfinished_bytes = 0
        """The space that a running flush or compaction occupies temporarily."""
        self._spare_bytes = 0
        """By how much the free space exceeded `reserve_bytes`, the minimum for normal writes, when last measured."""
        self._footprint = Footprint()
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        self._compaction: threading.Thread | None = None
        self._measure()
        self._monitor = threading.Thread(target=self._watch, name="kvnode-space", daemon=True)
        self._monitor.start()

    @property
    def reserve_bytes(self) -> int:
        """The free space below which writes are rejected, except those that free space."""
        return self._sizes.reserve_bytes(self.configured_bytes, self._needs_bytes)

    @property
    def working_bytes(self) -> int:
        """The free space that is kept for flushes and compactions. Below it, all writes are rejected, even deletes."""
        return max(self.configured_bytes // 2, self._needs_bytes)

    @property
    def writable(self) -> bool:
        """False while the disk is too full for normal writes.

        While the disk is full, reading this property measures the free space again. Otherwise the space is checked
        during writes.
        """
        groups = self._groups
        if not groups.has_space:
            groups.has_space = self._has_space()
        return groups.has_space

    @property
    def has_reserve(self) -> bool:
        """Whether the disk still has room for flushes and compactions. If not, even deletes must be rejected."""
        return self._groups.has_space or self._usable_bytes() >= self.working_bytes

    def check(self) -> None:
        """Mark the disk as full if its free space has run low. The log-writing thread calls this before each write.

        The check is skipped if the last measurement found plenty of space.
        """
        if self._groups.has_space and (self._spare_bytes < _AMPLE_BYTES or self.appears_full):
            self._groups.has_space = self._has_space()

    def free_bytes(self) -> int:
        """Return the free disk space in bytes, or -1 if it is unknown."""
        found_bytes = free_bytes(self._path)
        return -1 if found_bytes == UNLIMITED_BYTES else found_bytes

    def stored_bytes(self) -> int:
        """Return the total size of the engine's files in bytes, by listing its directory."""
        return sum(stats.st_size for _, stats in list_files(self._path))

    def footprint(self) -> Footprint:
        """Return the latest measurement of the engine's use of the disk."""
        return self._footprint

    def compact(self, work: Callable[[Callable[[], bool]], None], on_done: Callable[[], None]) -> None:
        """Run `work`, which rewrites files, on another thread. Then measure the files, and call `on_done` there.

        `work` gets a function that tells whether the engine is closing. Only one compaction may be requested at a time.
        """
        with self._lock:
            if not self._is_closed.is_set():
                self._compaction = threading.Thread(
                    target=self._compact, args=(work, on_done), name="kvnode-compact", daemon=True
                )
                self._compaction.start()

    def close(self) -> None:
        """Stop using the database. Blocks until a running compaction has ended."""
        with self._lock:
            self._is_closed.set()
        self._monitor.join()
        if self._compaction is not None:
            self._compaction.join()

    def _usable_bytes(self) -> int:
        """Return the free disk space, counting the output of a running compaction as free."""
        found_bytes = free_bytes(self._path)
        return max(found_bytes, min(found_bytes + self._unfinished_bytes, self._footprint.usable_bytes))

    def _has_space(self) -> bool:
        return not self.appears_full and self._usable_bytes() >= self.reserve_bytes

    # -- Other threads

    def _compact(self, work: Callable[[Callable[[], bool]], None], on_done: Callable[[], None]) -> None:
        try:
            work(self._is_closed.is_set)
            with contextlib.suppress(OSError):
                self._measure()
        finally:
            on_done()

    def _watch(self) -> None:
        while not self._is_closed.wait(_MEASURE_TIGHT_S if self._spare_bytes < _TIGHT_BYTES else _MEASURE_S):
            with contextlib.suppress(OSError):  # If the directory is unreadable, the next write fails as well.
                self._measure()

    def _measure(self) -> None:
        footprint, self._needs_bytes, self._unfinished_bytes = self._database.measure(self._spare_bytes < _AMPLE_BYTES)
        self._footprint = footprint._replace(
            usable_bytes=free_bytes(self._path) + self._unfinished_bytes,
            reserve_bytes=self.reserve_bytes,
            backlog_bytes_max=self._sizes.backlog_bytes,
        )
        self._spare_bytes = self._footprint.usable_bytes - self.reserve_bytes
        if self._spare_bytes < 0:
            self._groups.has_space = False
