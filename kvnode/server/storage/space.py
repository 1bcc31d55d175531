"""Monitors the storage engine's free disk space and file sizes, and runs manual compactions (R68, R95).

There are two thresholds of free space. The *working space* is what a flush and compaction may need; below it, nothing
is written. The *reserve* is larger; below it, only writes that free space are accepted. Both thresholds depend on the
sizes of the files, which a thread measures periodically. The output of a running compaction counts as free space,
because the working space already includes room for it.

rocksdict releases the GIL in `compact_range`, which therefore runs on a thread without stalling the event loop. Two of
its calls keep the GIL, and are avoided: `live_files`, whose cost grows with the database, is not used here, and
`set_options`, which syncs files, is used only at an operator's request.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from kvnode.config import Limits
from kvnode.server.storage.engine import Footprint
from kvnode.server.storage.group_commit import GroupCommitter
from kvnode.server.storage.rocksdb.options import BLOB_AGE_CUTOFF
from kvnode.server.storage.sizes import MIB, Sizes

_MEASURE_S: Final = 1.0
_MEASURE_TIGHT_S: Final = 0.1
"""Interval between measurements while the disk is nearly full."""
_AMPLE_BYTES: Final = 1 << 30
"""Amount of spare disk space above which a write does not check the free space.

Writes cannot use up that much space before the next periodic measurement. The check is worth skipping because it is a
system call that releases the GIL. Reacquiring the GIL costs the writing thread and the event loop about 20 us each.
"""
_UNLIMITED_BYTES: Final = 1 << 60
"""The free space that is assumed for a file system that reports no size.

On such a file system, a full disk is detected only when a write fails.
"""
_TIGHT_BYTES: Final = 256 * MIB
_SLICE_BYTES_MAX: Final = 256 * MIB
"""Maximum bytes that one step of a manual compaction covers. This bounds a shutdown, which waits for the step."""


class SpaceMonitor:
    """Monitors the free disk space, and keeps the flag `GroupCommitter.has_space` up to date."""

    def __init__(self, path: Path, limits: Limits, groups: GroupCommitter, database: Rdict) -> None:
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
        """Size of the table and blob files that are being written or deleted."""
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
        return max(self.configured_bytes, self._needs_bytes + self._sizes.margin_bytes)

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
        free_bytes = self._free_bytes()
        return -1 if free_bytes == _UNLIMITED_BYTES else free_bytes

    def stored_bytes(self) -> int:
        """Return the total size of the engine's files in bytes, by listing its directory."""
        return sum(stats.st_size for _, stats in self._files())

    def footprint(self) -> Footprint:
        """Return the latest measurement of the engine's use of the disk."""
        return self._footprint

    def compact(self, start: bytes, end: bytes, all_blobs: bool, on_done: Callable[[], None]) -> None:
        """Rewrite the files that hold the keys from `start` to `end`, then call `on_done` on another thread.

        Only one compaction may be requested at a time.
        """
        with self._lock:
            if not self._is_closed.is_set():
                self._compaction = threading.Thread(
                    target=self._compact, args=(start, end, all_blobs, on_done), name="kvnode-compact", daemon=True
                )
                self._compaction.start()

    def close(self) -> None:
        """Stop using the database. Blocks until a running compaction has ended."""
        with self._lock:
            self._is_closed.set()
        self._monitor.join()
        if self._compaction is not None:
            self._compaction.join()

    def _free_bytes(self) -> int:
        try:
            stats = os.statvfs(self._path)
        except OSError:
            return -1
        return stats.f_bavail * stats.f_frsize if stats.f_bavail or stats.f_blocks else _UNLIMITED_BYTES

    def _usable_bytes(self) -> int:
        """Return the free disk space, counting the output of a running compaction as free."""
        free_bytes = self._free_bytes()
        return max(free_bytes, min(free_bytes + self._unfinished_bytes, self._footprint.usable_bytes))

    def _has_space(self) -> bool:
        return not self.appears_full and self._usable_bytes() >= self.reserve_bytes

    def _files(self) -> list[tuple[str, os.stat_result]]:
        files = []
        with os.scandir(self._path) as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):  # A compaction may delete the file concurrently.
                    files.append((entry.name, entry.stat()))
        return files

    # -- Other threads

    def _compact(self, start: bytes, end: bytes, all_blobs: bool, on_done: Callable[[], None]) -> None:
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)  # Otherwise level 0 would fill up and stall writes.
        # By default the last level is rewritten only where newer files overlap it.
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        try:
            if all_blobs:
                self._set_blob_cutoff(1.0)
            self._database.compact_range(start, end, options)  # An I/O error is reported by the next write.
            if all_blobs:
                self._set_blob_cutoff(BLOB_AGE_CUTOFF)
            with contextlib.suppress(OSError):
                self._measure()
        finally:
            on_done()

    def _set_blob_cutoff(self, part: float) -> None:
        with contextlib.suppress(Exception):  # The option applies even if RocksDB cannot write its options file.
            self._database.set_options({"blob_garbage_collection_age_cutoff": str(part)})

    def _watch(self) -> None:
        while not self._is_closed.wait(_MEASURE_TIGHT_S if self._spare_bytes < _TIGHT_BYTES else _MEASURE_S):
            with contextlib.suppress(OSError):  # If the directory is unreadable, the next write fails as well.
                self._measure()

    def _measure(self) -> None:
        # With ample space and no blob files, the listing would change nothing, and each call in it takes the GIL.
        is_listed = self._spare_bytes < _AMPLE_BYTES or self._property("num-blob-files")
        files, free_bytes = self._files() if is_listed else [], self._free_bytes()
        on_disk: Counter[str] = Counter()
        for name, stats in files:
            on_disk[name.rpartition(".")[2]] += max(stats.st_size, stats.st_blocks * 512)
        tables_bytes, blobs_bytes = self._property("total-sst-files-size"), self._property("total-blob-file-size")
        blobs = sorted((len(name), name, stats.st_size) for name, stats in files if name.endswith(".blob"))
        old_blobs = blobs[: int(len(blobs) * BLOB_AGE_CUTOFF)]
        old_blob_bytes = sum(size for *_, size in old_blobs or blobs)  # Without old ones, `all_blobs` may move all.
        compaction_bytes = self._sizes.compaction_needs(tables_bytes, self._top_bytes(), old_blob_bytes)
        self._needs_bytes = self._sizes.flush_needs(on_disk["wal"]) + compaction_bytes
        unfinished_bytes = on_disk["sst"] + on_disk["blob"] - tables_bytes - blobs_bytes
        self._unfinished_bytes = max(0, min(compaction_bytes, unfinished_bytes))
        self._footprint = Footprint(
            rows_bytes=tables_bytes + blobs_bytes,
            dead_blob_bytes=self._property("live-blob-file-garbage-size"),
            has_old_blobs=bool(old_blobs),
            usable_bytes=free_bytes + self._unfinished_bytes,
            reserve_bytes=self.reserve_bytes,
            compaction_bytes=compaction_bytes,
            steps=1 + tables_bytes // min(_SLICE_BYTES_MAX, 4 * self._sizes.compaction_bytes),
            backlog_bytes_max=self._sizes.backlog_bytes,
        )
        self._spare_bytes = self._footprint.usable_bytes - self.reserve_bytes
        if self._spare_bytes < 0:
            self._groups.has_space = False

    def _top_bytes(self) -> int:
        """Return the combined size of RocksDB's level 0 and the level into which it is compacted.

        The size of each level is rounded up to whole MiB.
        """
        rows = (self._database.property_value("rocksdb.levelstats") or "").splitlines()[2:]
        top = (0, self._property("base-level"))
        return sum((int(size_mib) + 1) * MIB for level, _, size_mib in map(str.split, rows) if int(level) in top)

    def _property(self, name: str) -> int:
        return self._database.property_int_value(f"rocksdb.{name}") or 0
