"""Read a file even if some of its sectors are unreadable.

A worn drive fails reads of single sectors, and btrfs and ZFS report a checksum mismatch as the same kind of error.
Unreadable sectors are returned as zeros. The caller can then use the file's own checksums to find out whether data was
lost.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_DAMAGE: Final = frozenset(
    getattr(errno, name) for name in ("EIO", "EBADMSG", "EUCLEAN", "ENODATA") if hasattr(errno, name)
)
"""The errno values that indicate unreadable data on disk.

Other errors, such as a missing permission, do not count as damage, because the operator can correct them.
"""
_CHUNK_BYTES: Final = 1 << 20
_PAGE_BYTES: Final = 4096
"""Size of each read when a file is read again in pieces after a disk error.

Smaller reads would recover no more data, because the kernel reads whole pages.
"""


def is_damage(error: OSError) -> bool:
    """Return whether `error` means that stored data is unreadable."""
    return error.errno in _DAMAGE


def read(path: Path) -> tuple[bytes, bool]:
    """Read a file, and return a tuple of its content and whether all of it was readable.

    Unreadable pages are returned as zeros. Errors other than unreadable data raise OSError with the file's name.
    """
    try:
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            parts: list[bytes] = []
            is_whole = _read_range(file.fileno(), range(0, size, _CHUNK_BYTES), parts)
    except OSError as error:
        if not is_damage(error):
            raise OSError(error.errno, error.strerror, str(path)) from error
        return b"", False
    return b"".join(parts), is_whole


def chunks(path: Path) -> Iterator[bytes]:
    """Yield a file's content in pieces, with zeros for unreadable pages. Other errors raise OSError."""
    with open(path, "rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        for at in range(0, size, _CHUNK_BYTES):
            parts: list[bytes] = []
            _read_range(file.fileno(), range(at, min(size, at + _CHUNK_BYTES), _CHUNK_BYTES), parts)
            yield from parts


def _read_range(descriptor: int, offsets: range, parts: list[bytes]) -> bool:
    """Read a range of a file into `parts`, with zeros for unreadable pages. Return whether all were readable.

    Each read covers `offsets.step` bytes.
    """
    is_whole = True
    for at in offsets:
        size = min(offsets.step, offsets.stop - at)
        try:
            part = os.pread(descriptor, size, at)
        except OSError as error:
            if not is_damage(error):
                raise
            part = b""
        if len(part) == size:  # A read that reaches a bad sector may also return the bytes before it.
            parts.append(part)
        elif offsets.step > _PAGE_BYTES:
            is_whole &= _read_range(descriptor, range(at, at + size, _PAGE_BYTES), parts)
        else:
            parts.append(part.ljust(size, b"\0"))
            is_whole = False
    return is_whole
