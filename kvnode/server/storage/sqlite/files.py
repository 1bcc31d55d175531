"""Creates and opens the database's file, and translates SQLite's errors.

SQLite runs in WAL mode, in which readers never wait for the writer. Its WAL is called the *journal* here, to tell it
from the node's own log.

A node owns its file (R250). With the VFS `unix-excl`, the first connection that may write locks out all other
processes, and the journal's index is in memory. That is a POSIX lock, which a process loses when it closes any
descriptor of the file, so only SQLite may open the file of a running node.
"""

from __future__ import annotations

import fcntl
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from kvnode.server.storage import sqlite
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.sqlite import blocks
from kvnode.util import files

DATABASE: Final = sqlite.DATABASE
JOURNAL: Final = f"{DATABASE}-wal"
JOURNAL_INDEX: Final = f"{DATABASE}-shm"
"""Other programs and release 0.9 keep the journal's index in this file."""
COPY: Final = "snapshot-{}.tmp"

WRITING: Final = "mode=rw&vfs=unix-excl"
READING: Final = "mode=ro&vfs=unix-excl"
READ_SETTINGS: Final = "PRAGMA cell_size_check = ON; PRAGMA mmap_size = 0; BEGIN"
_IN_USE: Final = "another program, such as the sqlite3 shell, has the file {} open; close it there, and start again"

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


def uri(file: Path, parameters: str) -> str:
    """Return the name under which SQLite opens `file` with the URI `parameters`."""
    return f"{file.absolute().as_uri()}?{parameters}"


def connect(file: Path, parameters: str) -> sqlite3.Connection:
    """Open `file` with the URI `parameters`. One thread at a time may use the connection."""
    connection = sqlite3.connect(uri(file, parameters), uri=True, isolation_level=None, check_same_thread=False)
    connection.text_factory = bytes  # A flipped bit can turn a blob into invalid text.
    return connection


def create(folder: Path) -> None:
    """Create an empty database. It appears atomically, so a file without the tables is always damaged."""
    folder.mkdir(exist_ok=True)
    draft = folder / f"{DATABASE}.draft"
    draft.unlink(missing_ok=True)
    first = blocks.encode(blocks.Block(b"", blocks.END, {}))
    with closing(connect(draft, "mode=rwc")) as connection:
        create_tables(connection)
        connection.execute("INSERT INTO blocks VALUES (1, ?)", (first,))
        connection.execute("INSERT INTO ranges VALUES (?, 1, ?)", (b"", crc32c(first)))
        connection.execute(
            "INSERT INTO head VALUES (?)",
            (blocks.Head(sequence=0, next_block_id=2, next_row_id=1, crc_sum=crc32c(first)).encode(),),
        )
        connection.execute("PRAGMA journal_mode = WAL").fetchall()
    content = draft.read_bytes()
    draft.unlink()
    files.replace(folder / DATABASE, content)


def create_tables(connection: sqlite3.Connection) -> None:
    """Set up a new file, which is a draft and so needs no journal."""
    # The page size and `auto_vacuum` cannot be changed later without a second copy of the file.
    connection.executescript(
        f"PRAGMA page_size = {blocks.PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL;"
        f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {';'.join(blocks.SCHEMA)}"
    )


def require_unused(folder: Path) -> None:
    """Raise StorageError if another process has a lock on the file, as even an idle reader does. Raises OSError."""
    with open(folder / DATABASE, "r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError) as error:
            raise StorageError(_IN_USE.format(folder / DATABASE)) from error


@contextmanager
def opened_read_only(folder: Path) -> Iterator[sqlite3.Connection]:
    """Open a database that no node is using, and leave all of its files as they were. Raises OSError.

    If it has a journal, the file must be writable and unused, because it is locked meanwhile.
    """
    file = folder / DATABASE
    if not journal_bytes(folder):
        with closing(connect(file, "mode=ro&immutable=1")) as connection:  # Otherwise SQLite would create a journal.
            yield connection
        return
    require_unused(folder)
    with closing(connect(file, READING)) as connection:
        # Only a connection that may write takes the lock. If it closed last, it would copy the journal to the file.
        with closing(connect(file, WRITING)) as owner:
            for each in (owner, connection):
                try:
                    each.execute("PRAGMA schema_version").fetchall()
                except sqlite3.Error as error:  # The caller's reads meet any damage again.
                    if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                        raise
        yield connection


def remove_temporary_files(folder: Path) -> None:
    """Remove the temporary files of earlier processes. The caller must hold the lock."""
    for file in (folder / JOURNAL_INDEX, *folder.glob(COPY.format("*")), *folder.glob("*.wal.new")):
        file.unlink(missing_ok=True)


class Stamp(NamedTuple):
    """The attributes of the file that change when a program writes or replaces it."""

    inode: int
    size_bytes: int
    changed_ns: int

    @classmethod
    def of(cls, folder: Path) -> Stamp:
        """Return the current attributes. Raises OSError."""
        status = (folder / DATABASE).stat()
        return cls(status.st_ino, status.st_size, status.st_ctime_ns)


def journal_bytes(folder: Path) -> int:
    """Return the size of the journal, or 0 if there is none. Raises OSError."""
    try:
        return (folder / JOURNAL).stat().st_size
    except FileNotFoundError:
        return 0


def suspects(folder: Path) -> list[str]:
    """Return the names of the files that may hold a damaged page. SQLite does not say which one it has read."""
    return [DATABASE, JOURNAL] if journal_bytes(folder) else [DATABASE]


def is_damage(error: BaseException) -> bool:
    """Return whether `error` means that stored data is corrupt."""
    code = getattr(error, "sqlite_errorcode", 0)
    is_environment = code & 0xFF in _ENVIRONMENT and code not in _UNREADABLE
    is_misuse = isinstance(error, sqlite3.ProgrammingError)
    return isinstance(error, (DamagedRow, *FAILURES)) and not is_environment and not is_misuse


def storage_error(error: BaseException, problem: str, folder: Path) -> StorageError:
    """Convert `error` into a DamagedRow that names the file if it means damage, and otherwise into a StorageError."""
    code = getattr(error, "sqlite_errorcode", 0)
    if not is_damage(error):
        hint = f"; {_IN_USE.format(folder / DATABASE)}" if code & 0xFF == sqlite3.SQLITE_BUSY else ""
        return StorageError(f"{problem}: {error}{hint}")
    names = " or its journal ".join(str(folder / name) for name in suspects(folder))
    return DamagedRow(f"{problem}: the file {names} is damaged ({error})")
