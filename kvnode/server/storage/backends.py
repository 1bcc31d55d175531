"""Chooses the database of a new data directory, and imports the code for a directory's database (R249).

A backend is imported only when it is needed, because `rocksdict` has no wheel for some versions of Python.
"""

from __future__ import annotations

import platform
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from kvnode.server.storage import sqlite
from kvnode.server.storage.database import Backend
from kvnode.server.storage.errors import StorageError

ROCKSDB: Final = "rocksdb"
SQLITE: Final = "sqlite"
AUTO: Final = "auto"
SQLITE_FILE: Final = sqlite.DATABASE


def choose(setting: str) -> str:
    """Return the engine of a new data directory for the setting `storage_engine`. Raises StorageError."""
    if setting == ROCKSDB and not is_rocksdict_installed():
        raise StorageError(
            f'[cluster] storage_engine = "{ROCKSDB}" needs the package rocksdict, which is not installed for Python'
            f' {platform.python_version()}; install it, or set "{AUTO}" to use SQLite'
        )
    if setting == AUTO:
        setting = ROCKSDB if is_rocksdict_installed() else SQLITE
    return load(setting).name


def of_files(rows: Path) -> str:
    """Return the engine that has written the files in `rows`, or the default one if there are none."""
    if any(rows.glob(f"{SQLITE_FILE}*")):
        return SQLITE
    has_other_files = any(file.suffix != ".wal" for file in rows.glob("*"))
    return ROCKSDB if has_other_files else choose(AUTO)


def has_database(rows: Path) -> bool:
    """Return whether the directory `rows` holds a database of either engine, or what damage has left of one."""
    return any(any(rows.glob(pattern)) for pattern in ("CURRENT", "*.sst", f"{SQLITE_FILE}*"))


def load(name: str, directory: Path | None = None) -> Backend:
    """Return the backend `name`, which the data directory `directory` uses. Raises StorageError if it cannot run."""
    if name == SQLITE:
        return _load_sqlite()
    if not is_rocksdict_installed():
        raise StorageError(
            f"{lacks_rocksdict(directory)}; use Python 3.14 again. To move a cluster on several hosts to SQLite, set"
            f' storage_engine = "{SQLITE}", and rebuild one node at a time from an empty directory with'
            " `kvnode replace`. If a store has only one replica, take a backup on Python 3.14 instead, and start on"
            " empty directories with --restore"
        )
    try:
        from kvnode.server.storage.rocksdb.backend import BACKEND
    except Exception as error:  # A native module can fail in any way. SQLite would hide that, and write far more.
        raise StorageError(
            f"the package rocksdict is installed, but cannot be imported ({error}); reinstall it, or set [cluster]"
            f' storage_engine = "{SQLITE}" for new data directories'
        ) from error
    return BACKEND


def _load_sqlite() -> Backend:
    try:
        import sqlite3
    except ImportError as error:
        raise StorageError(
            f"this Python cannot import its module sqlite3 ({error}); use a Python that was built with SQLite"
        ) from error
    from kvnode.server.storage.sqlite.backend import BACKEND, VERSION_MIN

    if sqlite3.sqlite_version_info < VERSION_MIN:
        raise StorageError(
            f"this Python uses SQLite {sqlite3.sqlite_version}, but a node needs {'.'.join(map(str, VERSION_MIN))} or"
            " later; upgrade SQLite, or use another Python"
        )
    return BACKEND


def lacks_rocksdict(directory: Path | None) -> str:
    """Return why this Python cannot open the RocksDB data in `directory`."""
    return (
        f"the data directory {directory} uses RocksDB, but the package rocksdict is not installed for Python"
        f" {platform.python_version()} (it has wheels for 3.14)"
    )


def is_rocksdict_installed() -> bool:
    """Return whether the package is installed, even if it is broken."""
    if find_spec("rocksdict") is not None:
        return True
    from importlib.metadata import distributions

    return any(distributions(name="rocksdict"))  # An installation that has lost its files is broken, not absent.
