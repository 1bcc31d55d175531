"""Explains how to move a local cluster from RocksDB to a Python that has only SQLite (R249).

If all its nodes use RocksDB, none of them can start, and no replica remains from which to rebuild another.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path

from kvnode.config import Config
from kvnode.local import saved_config
from kvnode.local.statefile import LocalError
from kvnode.server import stopped
from kvnode.server.storage import backends, data_dir
from kvnode.server.storage.errors import StorageError


def check(config: Config, source: Path | None) -> None:
    """Raise LocalError with the steps if this Python can open no node's data. `source` is the cluster file."""
    directory = config.data_dir
    if backends.is_rocksdict_installed() or not all(_has_rocksdb(directory / node.id) for node in config.nodes):
        return
    # Only the nodes' directories move, because the one above them has the cluster's settings.
    nodes = sorted(file.parent for file in directory.glob(f"*/{data_dir.IDENTITY_FILE}"))
    aside = Path(f"{directory}.rocksdb")  # It is outside, so that removing a failed restore keeps the data.
    backup = aside / "backup.jsonl.gz"
    place = ["--data-dir", directory]
    own_file = ["--config", source] if source and not saved_config.is_saved_copy(source) else []
    up = _command("kvnode", "up", "--detach", *own_file, *place)
    edit = f'remove storage_engine = "{backends.ROCKSDB}" from {source}, and '
    lines = [
        f"{backends.lacks_rocksdict(directory)}. Keep using Python 3.14, or move the data to SQLite.",
        "1. Start the cluster with Python 3.14:",
        up,
        "2. Stop all programs that write to it. Then, still with Python 3.14, back it up and move it aside:",
        _command("mkdir", aside),
        f"{_command('echo', '*')} > {shlex.quote(str(aside / '.gitignore'))}",
        _command("kvnode", "backup", backup, *place),
        _command("kvnode", "down", *place),
        _command("mv", *nodes, aside),
        f"3. With this Python, {edit if config.storage_engine == backends.ROCKSDB else ''}restore the backup,"
        " adding any other options with which you start the cluster:",
        f"{up} --restore {shlex.quote(str(backup))}",
    ]
    raise LocalError("\n".join(lines))


def _has_rocksdb(node: Path) -> bool:
    with suppress(StorageError):  # The node itself reports that.
        identity = stopped.read_identity(node)
        return identity is not None and identity.has_rows and identity.engine == backends.ROCKSDB
    return False


def _command(*words: object) -> str:
    return "     " + shlex.join(map(str, words))
