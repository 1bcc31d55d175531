"""Removes what RocksDB keeps of old rows after a compaction of all keys (R95).

- The manifest names the first and the last key of every table file that it has ever listed. RocksDB has no call that
  starts a new manifest, but does so by itself once the old one is too large. A very long key makes it so.
- A replaced table file stays on the disk while an iterator reads it, and a background thread deletes it afterwards.
- RocksDB's informational log names the key at which a long manual compaction has paused.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from rocksdict import Rdict

from kvnode.server.storage import database as interface
from kvnode.server.storage import name_codec
from kvnode.server.storage.rocksdb import space
from kvnode.server.storage.rocksdb.options import MANIFEST_BYTES_MAX

_PADDING_START: Final = name_codec.END + b"\xff"
"""The prefix of the long key. No row has it, and only the keys of the log's position are greater."""
_PADDING_END: Final = _PADDING_START + b"\1"
_PADDINGS_MAX: Final = 16
_POLL_S: Final = 0.2

Remove = Callable[[bytes], None]


def erase(database: Rdict, path: Path, remove_durably: Remove, is_cancelled: Callable[[], bool]) -> str:
    """Implement `Database.erase`. `remove_durably` removes a key and flushes. Raises OSError or StorageError."""
    former = {file.name for pattern in ("*.sst", "MANIFEST-*") for file in path.glob(pattern)}
    current = (path / "CURRENT").read_bytes()
    for _ in range(_PADDINGS_MAX):
        # The removal is the last key of its table file, unless a checkpoint shares the flush. The compaction drops it.
        remove_durably(_PADDING_START + bytes(MANIFEST_BYTES_MAX))
        space.compact(database, _PADDING_START, _PADDING_END, all_blobs=False)
        if (path / "CURRENT").read_bytes() != current or is_cancelled():
            break
    else:
        return "RocksDB has kept its manifest, which may name purged keys; restart the node to replace it"
    os.truncate(path / "LOG", 0)
    for older in path.glob("LOG.old.*"):
        older.unlink(missing_ok=True)
    deadline_s = time.monotonic() + interface.RELEASE_WAIT_S
    while former := _obsolete(database, path, former):
        if time.monotonic() >= deadline_s or is_cancelled():
            return interface.HELD_BY_BACKUP
        time.sleep(_POLL_S)
    return ""


def _obsolete(database: Rdict, path: Path, names: set[str]) -> set[str]:
    """Return those of the files `names` that are on the disk, and are not a part of the database."""
    live = {table["name"].lstrip("/") for table in database.live_files()}
    return {name for name in names - live if (path / name).exists()}
