"""The sizes of a database's buffers and files for a disk, and the free space that they require (R68).

Free space must be reserved, because a flush or a compaction writes its output before it frees its input. On a small
disk, the sizes are reduced in proportion, so that most of the disk remains available for data.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from kvnode.config import Limits
from kvnode.server.storage.engine import BACKLOG_BYTES_MAX
from kvnode.server.storage.group_commit import GROUP_BYTES_MAX

MIB: Final = 1 << 20
_TABLE_BYTES_MAX: Final = 64 * MIB
_TABLES_PER_COMPACTION: Final = 16
"""Maximum size of one compaction's input, in table files.

Each RocksDB level is ten times as large as the one above, so a compaction normally reads one file and about eleven from
the next level.
"""
_OTHER_FILES_BYTES: Final = 4 * MIB
"""Disk space to reserve for RocksDB's small files: a new manifest, its options and its log messages."""
UNLIMITED_BYTES: Final = 1 << 60
"""The free space that is assumed for a file system that reports no size.

On such a file system, a full disk is detected only when a write fails.
"""


def free_bytes(path: Path) -> int:
    """Return the free space of the file system of `path`, or -1 if it cannot be read."""
    try:
        stats = os.statvfs(path)
    except OSError:
        return -1
    return stats.f_bavail * stats.f_frsize if stats.f_bavail or stats.f_blocks else UNLIMITED_BYTES


def list_files(path: Path) -> list[tuple[str, os.stat_result]]:
    """Return the name and the status of each file in the directory `path`. Raises OSError."""
    files = []
    with os.scandir(path) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # A compaction may delete the file concurrently.
                files.append((entry.name, entry.stat()))
    return files


def fit_to_disk(limits: Limits, path: Path) -> Limits:
    """Return a copy of `limits` whose write buffer takes at most 1/32 of the file system of `path`.

    `path` need not exist yet.
    """
    return replace(limits, write_buffer_bytes=Sizes.of(limits, path).buffer_bytes)


@dataclass(frozen=True)
class Sizes:
    """The sizes of a database's buffers and files on a file system of `capacity_bytes`."""

    capacity_bytes: int
    buffer_bytes: int
    """Size of one write buffer of the database. The two files of the write-ahead log together have the same size."""

    @classmethod
    def of(cls, limits: Limits, path: Path) -> Sizes:
        """Return the sizes for the file system on which `path` is or will be. Raises OSError."""
        stats = os.statvfs(next(place for place in (path, *path.absolute().parents) if place.exists()))
        capacity_bytes = stats.f_blocks * stats.f_frsize or 1 << 40  # some network file systems report no size
        return cls(capacity_bytes, min(limits.write_buffer_bytes, max(1, capacity_bytes // 32 // MIB) * MIB))

    @property
    def table_bytes(self) -> int:
        """Size of a table file or a blob file."""
        return max(MIB, min(_TABLE_BYTES_MAX, self.capacity_bytes // 128))

    @property
    def compaction_bytes(self) -> int:
        """Maximum bytes that one compaction reads.

        A compaction of level 0 may read more, because RocksDB cannot split it.
        """
        return _TABLES_PER_COMPACTION * self.table_bytes

    @property
    def backlog_bytes(self) -> int:
        """Maximum bytes of admitted writes that wait for the log."""
        return max(2 * MIB, min(BACKLOG_BYTES_MAX, self.capacity_bytes // 32))

    def flush_needs(self, log_bytes: int) -> int:
        """Return the free disk space that the write-ahead log needs to grow to its largest size and then be flushed.

        `log_bytes` is the log's current size. The log is largest while the database cannot keep up: one and a half
        times its normal size, plus one group commit.
        """
        largest_bytes = 3 * self.buffer_bytes // 2 + min(GROUP_BYTES_MAX, self.backlog_bytes)
        return max(0, largest_bytes - log_bytes) + largest_bytes + _OTHER_FILES_BYTES

    def compaction_needs(self, all_bytes: int, top_bytes: int, old_blob_bytes: int) -> int:
        """Return the free disk space that the largest possible compaction needs for its output.

        Only one runs at a time.

        Args:
            all_bytes: The size of all table files.
            top_bytes: The size of level 0 and of the level into which it is merged.
            old_blob_bytes: The size of the blob files whose values a compaction moves.
        """
        input_bytes = min(all_bytes, max(top_bytes, self.compaction_bytes))
        return input_bytes + min(all_bytes, self.table_bytes) + old_blob_bytes  # an output file is preallocated

    @property
    def margin_bytes(self) -> int:
        """Free space to reserve beyond what flushes and compactions need.

        It is for deletes, and for the writes that were already admitted when the disk became full.
        """
        return self.backlog_bytes + self.buffer_bytes

    def reserve_bytes(self, configured_bytes: int, needs_bytes: int) -> int:
        """Return the reserve for the setting `disk_reserve_bytes`, and a database that needs `needs_bytes`."""
        return max(configured_bytes, needs_bytes + self.margin_bytes)
