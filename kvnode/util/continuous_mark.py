"""Recognize a continuous backup by SQLite's application id, without opening the database."""

from __future__ import annotations

import os
from pathlib import Path

_MARK = b"kvnd"
_MARK_OFFSET = 68
_SQLITE_MAGIC = b"SQLite format 3\0"
APPLICATION_ID = int.from_bytes(_MARK, "big")


def lock_path(path: Path) -> Path:
    """Return the file that the follower of the continuous backup `path` locks."""
    return Path(f"{path}-lock")


def is_continuous_backup(path: Path) -> bool:
    """Return whether `path` is a regular file that `kvnode backup --follow` has created.

    Do not call this while the same process has the database open: closing any descriptor of a file releases all POSIX
    locks that the process has on it, including SQLite's.
    """
    try:
        if not path.is_file():
            return False
        with path.open("rb") as file:
            head = file.read(_MARK_OFFSET + len(_MARK))
    except PermissionError:  # another user's file, which write access to the directory could still replace
        return os.path.exists(lock_path(path))
    except OSError:
        return False
    return head.startswith(_SQLITE_MAGIC) and head[_MARK_OFFSET:] == _MARK
