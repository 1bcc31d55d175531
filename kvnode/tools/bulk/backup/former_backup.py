"""Keep the backup that a new one would replace, unless both are known to come from the same cluster.

After a cluster has lost its disks, its nodes may start again as an empty cluster with the same name and addresses. The
next scheduled backup would then replace the only copy of the data. It cannot refuse either, because backups must go on
after a restore, which also makes a new cluster. So `nightly.jsonl.gz` is first renamed, for example to
`nightly.kept-20301231T031700Z.jsonl.gz`.

Like a client (R154), a backup recognizes its cluster by the random ids of the present and former nodes.

A backup is also kept if `--store` has left some of its stores out of the new one.
"""

from __future__ import annotations

import asyncio
import os
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import IO, NamedTuple

from kvnode.tools.admin import output
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.archive import Summary
from kvnode.util import destination

_QUICK_BYTES_MAX = 1 << 20


class _Contents(NamedTuple):
    node_ids: frozenset[int]
    stores: frozenset[str]
    """The stores that have keys."""


class FormerBackup:
    """What a backup's destination holds before it is replaced.

    Create it within `archive.writing`, whose lock keeps other backups away. That reads the whole file. Every method may
    raise OSError.
    """

    def __init__(self, path: Path) -> None:
        self._path = destination.regular_file(path)
        self._former = None if self._path is None else _contents(self._path)

    @classmethod
    async def read(cls, path: Path) -> FormerBackup:
        """Create the object. A large file is read in a thread, or the client would miss its heartbeats."""
        file = destination.regular_file(path)
        is_large = file is not None and file.exists() and file.stat().st_size > _QUICK_BYTES_MAX
        return await asyncio.to_thread(cls, path) if is_large else cls(path)

    def keep_unless_superseded(self, new_file: IO[bytes], new: Summary) -> None:
        """Rename the former backup, and say so, unless the complete backup in `new_file` supersedes it."""
        path = self._path
        if path is None or self._former is None or not path.exists():
            return
        node_ids, stores = self._former
        is_same_cluster = not node_ids.isdisjoint(new.node_ids)
        if is_same_cluster and (not new.only or stores.issubset(new.only)):
            return
        # If the new backup does not fit on the disk, the former one must keep its name.
        new_file.flush()
        os.fsync(new_file.fileno())
        kept = path.rename(_unused_name(path))
        if new.salvaged:
            what = "a backup, which may have keys that the salvage lacks"
        elif is_same_cluster:
            what = "a backup with stores that the new one leaves out"
        elif node_ids and new.node_ids:
            what = "the backup of another cluster"
        else:
            what = "a backup that is not known to be of the same cluster"
        output.notice(f"warning: {path} held {what}; it is kept as {kept}, which you can delete if you do not need it")


def _contents(path: Path) -> _Contents | None:
    """Return what the backup `path` has, or None if it is no backup. An unreadable backup has no ids."""
    try:
        with path.open("rb") as file:
            summary = archive.unverified_summary(file)
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        return _Contents(frozenset(), frozenset())
    if summary is None:
        return None
    return _Contents(frozenset(summary.node_ids), frozenset(name for name, each in summary.stores.items() if each.keys))


def _unused_name(path: Path) -> Path:
    """Return a free name beside `path`, with the time of its last write before its extensions."""
    written = datetime.fromtimestamp(path.stat().st_mtime, UTC)
    extensions = "".join(path.suffixes[-2:] if path.name.endswith(".jsonl.gz") else path.suffixes[-1:])
    stem = f"{path.name.removesuffix(extensions)}.kept-{written:%Y%m%dT%H%M%SZ}"
    names = (path.with_name(f"{stem}{f'-{number}' if number > 1 else ''}{extensions}") for number in count(1))
    return next(name for name in names if not os.path.lexists(name))
