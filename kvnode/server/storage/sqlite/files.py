"""Creates and opens the database's file, and translates SQLite's errors.

SQLite runs in WAL mode, in which readers never wait for the writer. Its WAL is called the *journal* here, to tell it
from the node's own log. The file `-shm` is an index of the journal, which SQLite rebuilds at each start.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from crc32c import crc32c

from kvnode.server.storage import sqlite
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.sqlite import blocks
from kvnode.util import files

DATABASE: Final = sqlite.DATABASE
JOURNAL: Final = f"{DATABASE}-wal"
JOURNAL_INDEX: Final = f"{DATABASE}-shm"

FAILURES: Final = (sqlite3.Error, ValueError)
"""What a statement or the verification of its result can raise."""
_ENVIRONMENT: Final = (
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_LOCKED,
    sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_PROTOCOL,
    sqlite3.SQLITE_READONLY,
)
"""The error codes that do not mean damage. Any other does, even "no such table", because all statements are valid."""
_IOERR_CORRUPTFS: Final = 8458
"""Python defines this code only if it was built with SQLite 3.34 or later."""
_UNREADABLE: Final = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, _IOERR_CORRUPTFS)
"""The I/O errors that do mean damage."""


def connect(file: Path, parameters: str) -> sqlite3.Connection:
    """Open `file` with the URI `parameters`. One thread at a time may use the connection."""
    uri = f"{file.absolute().as_uri()}?{parameters}"
    connection = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
    connection.text_factory = bytes  # A flipped bit can turn a blob into invalid text.
    return connection


def create(folder: Path) -> None:
    """Create an empty database. It appears atomically, so a file without the tables is always damaged."""
    folder.mkdir(exist_ok=True)
    draft = folder / f"{DATABASE}.draft"
    draft.unlink(missing_ok=True)
    first = blocks.encode(blocks.Block(b"", blocks.END, {}))
    with closing(connect(draft, "mode=rwc")) as connection:
        # The page size and `auto_vacuum` cannot be changed later without a second copy of the file.
        connection.executescript(
            f"PRAGMA page_size = {blocks.PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL;"
            f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {';'.join(blocks.SCHEMA)}"
        )
        connection.execute("INSERT INTO blocks VALUES (1, ?)", (first,))
        connection.execute("INSERT INTO ranges VALUES (?, 1, ?)", (b"", crc32c(first)))
        connection.execute("INSERT INTO head VALUES (?)", (blocks.Head(0, 2, 1, crc32c(first)).encode(),))
        connection.execute("PRAGMA journal_mode = WAL").fetchall()
    content = draft.read_bytes()
    draft.unlink()
    files.replace(folder / DATABASE, content)


@contextmanager
def opened_read_only(folder: Path) -> Iterator[sqlite3.Connection]:
    """Open a database that no node is using, and leave all of its files as they were. Raises OSError.

    If it has a journal, the directory must be writable.
    """
    with ExitStack() as stack:
        parameters = "mode=ro&immutable=1"  # Otherwise SQLite would create a journal and its index.
        if journal_bytes(folder):
            # Even a reader rebuilds the index, so it gets a new one. SQLite can keep that in memory instead
            # (`readonly_shm`), but then fails on a torn header, which a power failure may leave.
            parameters, index, kept = "mode=ro", folder / JOURNAL_INDEX, folder / f"{JOURNAL_INDEX}.kept"
            with suppress(FileNotFoundError):
                index.replace(kept)
                stack.callback(kept.replace, index)
            stack.callback(index.unlink, missing_ok=True)
        yield stack.enter_context(closing(connect(folder / DATABASE, parameters)))


def journal_bytes(folder: Path) -> int:
    """Return the size of the journal, or 0 if there is none. Raises OSError."""
    try:
        return (folder / JOURNAL).stat().st_size
    except FileNotFoundError:
        return 0


def suspects(folder: Path) -> list[str]:
    """Return the names of the files that may hold a damaged page. SQLite does not say which one it has read."""
    return [DATABASE, JOURNAL] if journal_bytes(folder) else [DATABASE]


def storage_error(error: BaseException, problem: str, folder: Path) -> StorageError:
    """Convert `error` into a DamagedRow that names the file if it means damage, and otherwise into a StorageError."""
    code = getattr(error, "sqlite_errorcode", 0)
    is_environment = code & 0xFF in _ENVIRONMENT and code not in _UNREADABLE
    if is_environment or isinstance(error, sqlite3.ProgrammingError) or not isinstance(error, FAILURES):
        hint = "; another process has it open" if code & 0xFF == sqlite3.SQLITE_BUSY else ""
        return StorageError(f"{problem}: {error}{hint}")
    names = " or its journal ".join(str(folder / name) for name in suspects(folder))
    return DamagedRow(f"{problem}: the file {names} is damaged ({error})")
