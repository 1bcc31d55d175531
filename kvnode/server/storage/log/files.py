"""The files of the write-ahead log, and the system calls that write them.

A synced write is a single `pwrite` with O_DIRECT and O_DSYNC where the platform and the file system allow it. Otherwise
it goes through the page cache and is followed by the platform's flush. Every method raises OSError if it fails.
"""

from __future__ import annotations

import errno
import mmap
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvnode.server.storage import sectors
from kvnode.util import files

SEGMENTS: Final = ("segment-0.wal", "segment-1.wal")
WITNESS: Final = "synced.wal"
"""Name of a small file that records how far the write-ahead log has been synced.

With it, recovery can tell damage to the log's last records from a write that a crash cut short.
"""
NAMES: Final = (*SEGMENTS, WITNESS)

_DIRECT_BYTES_MAX: Final = 1 << 20
"""Size of the aligned buffer for O_DIRECT writes.

A larger record uses a normal write and a sync, whose extra system call is negligible at that size.
"""
_ZEROS: Final = memoryview(bytes(_DIRECT_BYTES_MAX))


class LogFile:
    """One file of the log. Only one thread may use it at a time."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._direct = _open_direct(path)
        self._buffer = memoryview(mmap.mmap(-1, _DIRECT_BYTES_MAX, mmap.MAP_PRIVATE))
        self._filled = 0
        """The end of the data in the write buffer. From this offset on, the buffer holds only zeros."""
        self.size = os.fstat(self._descriptor).st_size

    def write(self, header: bytes, payload: bytes, at: int, size: int) -> None:
        """Write a record to the page cache at offset `at`, padded with zeros to `size` bytes."""
        parts: list[bytes | memoryview] = [header, payload, _ZEROS[: size - len(header) - len(payload)]]
        written = os.pwritev(self._descriptor, parts, at)
        if written < size:  # Writing the rest either succeeds or reports the reason.
            data = memoryview(b"".join(parts))
            while written < size:
                written += os.pwrite(self._descriptor, data[written:], at + written)
        self.size = max(self.size, at + size)

    def write_synced(self, header: bytes, payload: bytes, at: int, size: int) -> None:
        """Write a record at offset `at`, padded to `size` bytes, and make it durable.

        Earlier unsynced writes may remain unsynced.
        """
        if self._direct is not None and size <= _DIRECT_BYTES_MAX:
            buffer = self._buffer
            start = len(header)
            end = start + len(payload)
            buffer[:start] = header
            buffer[start:end] = payload
            if end < self._filled:
                buffer[end : self._filled] = _ZEROS[: self._filled - end]
            self._filled = end
            try:
                if os.pwrite(self._direct, buffer[:size], at) == size:
                    self.size = max(self.size, at + size)
                    return
            except OSError as error:
                if error.errno != errno.EINVAL:  # EINVAL rejects the alignment before anything is written.
                    raise
                os.close(self._direct)
                self._direct = None
        self.write(header, payload, at, size)
        self.sync()

    def sync(self) -> None:
        """Make all writes durable."""
        files.sync_data(self._descriptor)

    def truncate(self, size: int) -> None:
        """Shorten the file to `size` bytes."""
        os.ftruncate(self._descriptor, size)
        self.size = size

    def close(self) -> None:
        """Close the file without syncing it."""
        os.close(self._descriptor)
        if self._direct is not None:
            os.close(self._direct)


class LogFolder:
    """The directory that holds the log's files."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.unreadable: set[str] = set()
        """The files in which `read` has met unreadable sectors."""

    def read(self, name: str) -> bytes | None:
        """Return a file's content with zeros for unreadable sectors, or None if it does not exist."""
        try:
            content, is_whole = sectors.read(self.path / name)
        except FileNotFoundError:
            return None
        if not is_whole:
            self.unreadable.add(name)
        return content

    def open(self, name: str) -> LogFile:
        """Open a file for writing, and create it if necessary."""
        return LogFile(self.path / name)

    def replace(self, name: str, content: bytes) -> None:
        """Replace a file that is not open, atomically and durably."""
        files.replace(self.path / name, content)

    def remove(self, name: str) -> None:
        """Remove a file."""
        (self.path / name).unlink()

    def sync(self) -> None:
        """Make the creation and removal of files durable."""
        files.sync_folder(self.path)


def _open_direct(path: Path) -> int | None:
    if direct := getattr(os, "O_DIRECT", 0):
        with suppress(OSError):  # Some file systems, such as tmpfs before Linux 6.6, do not support it.
            return os.open(path, os.O_WRONLY | os.O_DSYNC | direct)
    return None
