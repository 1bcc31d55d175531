"""Reads the data directory of a stopped node without changing it, whichever release wrote it.

Salvage, restore and `kvnode up` use this module. Only `claim` writes, and only to the directory's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvnode.server.migration import rocksdb_log
from kvnode.server.migration.identity import upgrade
from kvnode.server.storage import backends, data_dir
from kvnode.server.storage.data_dir import DataDirectory, DirectoryIdentity
from kvnode.server.storage.database import LastRun
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.offline import OfflineRows, read_rows


@contextmanager
def read_stopped(directory: Path) -> Iterator[OfflineRows]:
    """Open the data directory of a stopped node for reading, and keep the node from starting meanwhile.

    Raises StorageError if the node is running or nothing can be read, and OSError for errors other than damage.
    """
    path = directory.resolve() / "rows"
    with data_dir.kept_stopped(directory):
        backend = backends.load(engine_of(directory), directory)
        with read_rows(path, backend, rocksdb_log.with_logs(path, last_run(directory))) as rows:
            yield rows


def read_identity(path: Path) -> DirectoryIdentity | None:
    """Return the identity in the data directory `path`, or None. Raises StorageError if it cannot be read."""
    return data_dir.read_identity(path, upgrade)


def claim(path: Path, cluster: str, node: str, random_bits: Callable[[int], int]) -> DataDirectory:
    """Lock the directory for a restore, and create it if necessary. Raises StorageError if it cannot be used."""
    return DataDirectory.claim(path, cluster, node, random_bits, upgrade)


def engine_of(path: Path) -> str:
    """Return the name of the database in the data directory `path`, even if its identity is missing or damaged.

    Raises StorageError if the directory cannot be read, or has a format that this version does not support.
    """
    with suppress(DamagedRow):
        if (identity := read_identity(path)) is not None:
            return identity.engine
    return backends.of_files(path / "rows")


def last_run(path: Path) -> LastRun:
    """Return what the intact files of the data directory `path` record about the previous process.

    Raises StorageError if the directory cannot be read, or has a format that this version does not support.
    """
    with suppress(DamagedRow):
        if (identity := read_identity(path)) is not None:
            return data_dir.last_run(path, identity)
    return LastRun()


def cluster_served(path: Path) -> str | None:
    """Return the cluster name in the data directory `path`, or None if its node was never admitted to a cluster.

    Raises StorageError if the directory's identity cannot be read.
    """
    identity = read_identity(path)
    return identity.cluster if identity is not None and identity.is_bound else None


def cluster_name(path: Path) -> str | None:
    """Return the cluster of the data directory `path`, or None if its identity is missing or damaged.

    Raises StorageError if the directory cannot be read, or has a format that this version does not support.
    """
    try:
        identity = read_identity(path)
    except DamagedRow:
        return None
    return identity.cluster if identity is not None else None


def restored_digest(path: Path) -> str:
    """Return the digest of the backup from which the data directory `path` was restored, or "" if it was not.

    The result is also "" for an unfinished restore. Raises StorageError if `identity.json` cannot be read.
    """
    found = read_identity(path)
    if found is None or found.base_format != data_dir.RESTORED_FORMAT or not found.has_rows:
        return ""
    return data_dir.read_restored(path) or "unknown"
