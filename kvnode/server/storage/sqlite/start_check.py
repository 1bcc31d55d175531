"""Check that a database and the log are complete, before anything opens them for writing (R46, R47, R118, R250).

SQLite treats a damaged frame of its journal as the end of the journal, and forgets the later commits. That is right
after a power failure, and loses rows otherwise. The check therefore accepts the state that SQLite shows only if:

- The checksums of all blocks add up to the sum in the head. Otherwise the file is a mixture of several states.
- It is behind neither the checkpoint nor the start that is saved in `progress.json`.
- The write-ahead log holds every synced record from that checkpoint on, including the record of the last start.

The first test reads the table `ranges`, which is about a hundredth of the file.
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

_HEADERS: Final = tuple(
    b"SQLite format 3\0" + blocks.PAGE_BYTES.to_bytes(2) + bytes([2, 2, reserved_bytes, 64, 32, 32])
    for reserved_bytes in (0, 12)  # Apple's build reserves the end of each page.
)
"""The possible starts of the file. A changed version number would turn off the journal, or make the file read-only."""
_TABLES: Final = f"SELECT sql FROM sqlite_master WHERE NOT {blocks.IS_STATISTICS} ORDER BY rootpage"


def check_rows(path: Path, limits: Limits, last: LastRun) -> Recovery:
    """Check that the database in the directory `path` has lost no rows, and return what recovery must do."""
    log = LogFolder(path)
    try:
        if not (path / files.DATABASE).exists():
            if last.has_rows or files.journal_bytes(path):
                raise StorageError(
                    f"the database in {path} is missing (it has no file {files.DATABASE}), and the node cannot rejoin"
                    f" empty under its old identity; {REPLACE_NODE_ADVICE}"
                )
            return Recovery(log)
        files.require_unused(path)
        with checked_reader(path) as reader:
            checkpoint = Checkpoint.decode(reader.get(CHECKPOINT_KEY))
            resumed = Checkpoint.decode(reader.get(RESUMED_KEY), RESUMED_KEY)
        names = f"{path / files.DATABASE} or its journal {path / files.JOURNAL}"  # A lost journal has the same effect.
        if resumed.precedes(last.resumed):
            raise DamagedRow(
                f"the database lacks what the node wrote at its last start: the file {names} is truncated or outdated"
            )
        rows, tail = recovery.recover(log, checkpoint, last.reached, names, resumed)
        return Recovery(log, checkpoint, rows, tail=tail)
    except (OSError, *files.FAILURES) as error:
        raise files.storage_error(error, f"the database in {path} cannot be opened", path) from error


@contextmanager
def checked_reader(path: Path) -> Iterator[Reader]:
    """Open a reader of the database in `path`, once its structure has passed the checks.

    Raises one of `files.FAILURES`, StorageError or OSError.
    """
    # Closing a descriptor drops the process's locks on the file, so this must precede the connection.
    if not next(sectors.chunks(path / files.DATABASE), b"").startswith(_HEADERS):
        raise ValueError("its header is not as it was written")
    with files.opened_read_only(path) as connection:
        connection.executescript(files.READ_SETTINGS)
        if connection.execute(_TABLES).fetchall() != [(statement.encode(),) for statement in blocks.SCHEMA]:
            raise ValueError("its tables are not as they were created")
        reader = Reader(connection, path)
        reader.verify_list()
        yield reader
