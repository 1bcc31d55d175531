"""The free space beside a continuous backup, and the reserve that lets the follower erase on a full disk.

Erasing writes zeros through SQLite's log, so it needs space before it frees any. `FILE-reserve` holds that space, and
is emptied while the follower erases on a tight disk, or writes a point into the space that erasing has freed. The file
grows only while the reserve is whole.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import IO

RESERVE_BYTES_MIN = 1 << 20
_USED_TO_FREE_MAX = 3
"""The disk is low once the backup has taken three quarters of the space that it can get."""
_RESERVES_FREE_MIN = 4


def free_bytes(path: Path) -> int:
    """Return the free space on the disk of the file `path`. Raises OSError."""
    return shutil.disk_usage(path.parent).free


def log_bytes(path: Path) -> int:
    """Return the size of the write-ahead log of `path`. Raises OSError."""
    try:
        return Path(f"{path}-wal").stat().st_size
    except FileNotFoundError:
        return 0


class Space:
    """The disk of the continuous backup `path`, whose reserve is the open file `reserve`. Methods may raise OSError."""

    def __init__(self, path: Path, reserve: IO[bytes]) -> None:
        self.record_bytes_max = 0
        """The size of the largest record that the file has had. It must be erased or moved in one step."""
        self._path = path
        self._reserve = reserve

    @property
    def free_bytes(self) -> int:
        """The free space, without the reserve."""
        return free_bytes(self._path)

    @property
    def used_bytes(self) -> int:
        """The size of the file and its log."""
        return self._path.stat().st_size + log_bytes(self._path)

    @property
    def is_low(self) -> bool:
        """Whether the operator should make room."""
        return self.free_bytes < max(self.used_bytes // _USED_TO_FREE_MAX, _RESERVES_FREE_MIN * self._reserve_bytes)

    @property
    def _reserve_bytes(self) -> int:
        return RESERVE_BYTES_MIN + 2 * self.record_bytes_max

    def release_if_tight(self) -> None:
        """Give the reserve back, unless as much is free anyway."""
        if self.free_bytes < self._reserve_bytes:
            self._reserve.truncate(0)

    def refill(self) -> bool:
        """Make the reserve whole, and return False if the disk has no room for that."""
        descriptor = self._reserve.fileno()
        size = os.fstat(descriptor).st_size
        if self._reserve_bytes - size > self.free_bytes:
            return False
        with suppress(OSError):
            while size < self._reserve_bytes:  # zeros would take no space on a file system that compresses
                size += os.pwrite(descriptor, os.urandom(min(self._reserve_bytes - size, RESERVE_BYTES_MIN)), size)
        return size >= self._reserve_bytes

    def admits(self, size_bytes: int, unlogged_bytes: int) -> bool:
        """Return whether a transaction may commit that gives the file `size_bytes`, and has yet to log some bytes.

        A commit needs room only in the log. If the file then could not grow, the log could never be emptied again.
        """
        growth_bytes = size_bytes - self._path.stat().st_size
        return growth_bytes <= 0 or (self.refill() and self.free_bytes >= growth_bytes + unlogged_bytes)
