"""Translate RocksDB's errors, which rocksdict passes on only as text."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvnode.server.storage.errors import DamagedRow, StorageError

_DATA_FILE: Final = re.compile(r"\d{6,}\.(?:sst|log|blob)")
_OTHER_FILE: Final = re.compile(r"MANIFEST-\d+|CURRENT|OPTIONS-\d+")
_LOCKED: Final = re.compile("While lock file|lock hold by")
_UNREADABLE: Final = re.compile(r"No such file|read.*: (?:Input/output error|Bad message|Structure needs|No data)")
"""Matches RocksDB's error messages for a missing file, or for a read that failed because of a damaged disk."""


def storage_error(reason: str, problem: str, path: Path, find_damaged: Callable[[], str | None]) -> StorageError:
    """Convert the RocksDB error text `reason` into an exception, and return it.

    The exception is a DamagedRow that names the file if data is corrupt or unreadable. Otherwise it is a StorageError.

    If `reason` names no data file, the callback `find_damaged` is called to search for the damaged one. RocksDB names
    no file for a corrupt blob or corrupt table properties, and it names the manifest for any failure to open.
    """
    if "Corruption" not in reason and not _UNREADABLE.search(reason):
        hint = "; another process has it open" if _LOCKED.search(reason) else ""
        return StorageError(f"{problem}: {reason}{hint}")
    name = _first(_DATA_FILE, reason) or find_damaged() or _first(_OTHER_FILE, reason)
    return DamagedRow(
        f"{problem}: the file {path / name if name else f'(name unknown) in {path}'} is damaged ({reason})"
    )


def _first(pattern: re.Pattern[str], text: str) -> str | None:
    return found[0] if (found := pattern.search(text)) else None
