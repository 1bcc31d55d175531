"""Writes a copy of the database that holds nothing but its rows, to replace all of its pages (R95).

SQLite leaves the bytes of a removed row in the unused parts of its pages. `secure_delete` would not reach those that
are already there, nor the ones that a split of a page leaves. This does what `VACUUM` does, but keeps the copy beside
the database instead of in memory or in /tmp.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from kvnode.server.storage.sqlite import files
from kvnode.server.storage.sqlite.reader import Reader

_TABLES: Final = ("head", "ranges", "blocks", "large_rows")
_CHECK_INSTRUCTIONS: Final = 10_000
"""How much SQLite does between two checks for a shutdown or a full disk."""


@contextmanager
def clean_copy(folder: Path, file: Path, must_stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
    """Copy the database in `folder` to `file`, and remove that afterwards. Raises OSError or one of `files.FAILURES`.

    The blocks keep their checksums, so damage stays detectable.
    """
    try:
        file.touch(0o600)
        with closing(files.connect(file, "mode=rw")) as copy:
            files.create_tables(copy)
            copy.execute("ATTACH ? AS old", (files.uri(folder / files.DATABASE, files.READING),))
            copy.executescript("PRAGMA cell_size_check = ON; PRAGMA mmap_size = 0")
            copy.set_progress_handler(must_stop, _CHECK_INSTRUCTIONS)
            for table in _TABLES:
                copy.execute(f"INSERT INTO main.{table} SELECT * FROM old.{table}")
            copy.execute("DETACH old")
            Reader(copy, folder).verify_list()
            yield copy
    finally:
        file.unlink(missing_ok=True)
