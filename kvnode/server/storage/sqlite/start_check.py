"""Check at a node's start that its SQLite database has lost no rows, before anything writes to it (R46, R47, R118).

SQLite has a write-ahead log of its own, called the *journal* here. If a part of the journal is damaged, SQLite silently
forgets all later commits. That is right after a power failure, but otherwise it loses acknowledged rows. The node
therefore starts only if these checks pass (R250):

1. The file is one consistent state: the checksums of all blocks add up to the stored total (see `blocks`). This reads
   about a hundredth of the file.
2. The database is not older than `progress.json` says. Both record two positions in the node's own log: the
   *checkpoint*, up to which the database has all rows, and the position at which the last start *resumed* the log.
3. The node's own log has every synced record after the checkpoint. Recovery replays those.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvnode.config import Limits
from kvnode.server.storage import sectors
from kvnode.server.storage.database import LastRun, Recovery
from kvnode.server.storage.errors import REPLACE_NODE_ADVICE, DamagedRow, StorageError
from kvnode.server.storage.log import recovery
from kvnode.server.storage.log.files import LogFolder
from kvnode.server.storage.log.records import CHECKPOINT_KEY, RESUMED_KEY, Checkpoint
from kvnode.server.storage.sqlite import blocks, files
from kvnode.server.storage.sqlite.reader import Reader

_MAGIC: Final = b"SQLite format 3\0"
_VERSIONS: Final = bytes([2, 2])
"""The format versions for writing and reading. Others would turn off the journal, or make the file read-only."""
_PAYLOAD_FRACTIONS: Final = bytes([64, 32, 32])
_VALID_HEADERS: Final = tuple(
    _MAGIC + blocks.PAGE_BYTES.to_bytes(2) + _VERSIONS + bytes([reserved_bytes]) + _PAYLOAD_FRACTIONS
    for reserved_bytes in (0, 12)  # Apple's build reserves the end of each page.
)
_SELECT_SCHEMA: Final = f"SELECT sql FROM sqlite_master WHERE NOT {blocks.IS_STATISTICS} ORDER BY rootpage"


def check_rows(path: Path, limits: Limits, last: LastRun) -> Recovery:
    """Check that the database in the directory `path` has lost no rows, and return what recovery must do."""
    try:
        if (path / files.DATABASE).exists():
            return _check_existing(path, last)
        if last.has_rows or files.journal_bytes(path):
            raise StorageError(
                f"the database in {path} is missing (it has no file {files.DATABASE}), and the node cannot rejoin"
                f" empty under its old identity; {REPLACE_NODE_ADVICE}"
            )
        return Recovery(LogFolder(path))  # a new node has nothing to recover
    except (OSError, *files.FAILURES) as error:
        raise files.storage_error(error, f"the database in {path} cannot be opened", path) from error


def _check_existing(path: Path, last: LastRun) -> Recovery:
    files.require_unused(path)
    with checked_reader(path) as reader:
        checkpoint = Checkpoint.decode(reader.get(CHECKPOINT_KEY))
        resumed = Checkpoint.decode(reader.get(RESUMED_KEY), RESUMED_KEY)
    # A lost journal has the same effect as an outdated file, so the messages name both.
    suspect = f"{path / files.DATABASE} or its journal {path / files.JOURNAL}"
    if resumed.precedes(last.resumed):
        raise DamagedRow(
            f"the database lacks what the node wrote at its last start: the file {suspect} is truncated or outdated"
        )
    log = LogFolder(path)
    rows, tail = recovery.recover(log, checkpoint, last.reached, suspect, resumed)
    return Recovery(log, checkpoint, rows, tail=tail)


@contextmanager
def checked_reader(path: Path) -> Iterator[Reader]:
    """Open a reader of the database in `path`, once its header, its schema and its checksum total are verified.

    Raises one of `files.FAILURES`, StorageError or OSError.
    """
    # Closing a descriptor drops the process's locks on the file, so this must precede the connection.
    if not _has_valid_header(path / files.DATABASE):
        raise ValueError("its header is not as it was written")
    with files.opened_read_only(path) as connection:
        connection.executescript(files.READ_SETTINGS)
        if connection.execute(_SELECT_SCHEMA).fetchall() != [(statement.encode(),) for statement in blocks.SCHEMA]:
            raise ValueError("its tables are not as they were created")
        reader = Reader(connection, path)
        reader.verify_list()
        yield reader


def _has_valid_header(file: Path) -> bool:
    first_chunk = next(sectors.chunks(file), b"")
    return first_chunk.startswith(_VALID_HEADERS)
