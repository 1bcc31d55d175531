"""Read every intact row of a stopped node's SQLite database, without changing a byte of its directory (R91).

| Damage | Remedy |
|---|---|
| The first page or the file's size | A repaired copy in the temporary directory is read |
| A block fails its checksum | Its rows are tried one by one, because each has a checksum of its own |
| The table `ranges` | All blocks are read by id, because each states its own range |

A database with a journal is copied too if it cannot be locked, because it is read-only or open in another program.

Nothing replaces a damaged inner page of the table `blocks`. The blocks below it are lost: all of them, if it is the
root. So are the commits that follow a damaged frame of the journal, unless the node's log still has their rows.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvnode.server.storage import sectors
from kvnode.server.storage.database import Damage, LastRun, Row, StoppedDatabase
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.records import CHECKPOINT_KEY, NO_CHECKPOINT, RESUMED_KEY, Checkpoint
from kvnode.server.storage.sqlite import blocks, files
from kvnode.server.storage.sqlite.blocks import END, PAGE_BYTES, Block
from kvnode.server.storage.sqlite.reader import Reader
from kvnode.server.storage.sqlite.start_check import checked_reader

_GUESSED_IDS_MAX: Final = 50_000_000
"""Trying this many ids takes a few minutes."""
_PAGE_COUNT: Final = slice(28, 32)
"""Where the file's header states its number of pages."""


@contextmanager
def read_stopped(path: Path, last: LastRun, damage: Damage) -> Iterator[StoppedDatabase]:
    """Open the database in the directory `path`, and count the damage that this reveals."""
    with ExitStack() as stack:
        reader = _read_if_intact(path, stack) or _read_copy(path, stack, damage)
        salvaged = _Blocks(reader, files.suspects(path))
        checkpoint = NO_CHECKPOINT
        resumed = NO_CHECKPOINT
        with suppress(DamagedRow):
            rows = dict(salvaged.readable(CHECKPOINT_KEY, END, Damage()))
            checkpoint = Checkpoint.decode(rows.get(CHECKPOINT_KEY))
            resumed = Checkpoint.decode(rows.get(RESUMED_KEY), RESUMED_KEY)
        if checkpoint.precedes(last.reached):
            damage.add(files.DATABASE, files.JOURNAL, regions=0 if damage else 1)
        yield StoppedDatabase(checkpoint, salvaged.readable, resumed)


def _read_if_intact(path: Path, stack: ExitStack) -> Reader | None:
    with suppress(OSError, StorageError, *files.FAILURES):
        return stack.enter_context(checked_reader(path))
    return None


def _read_copy(path: Path, stack: ExitStack, damage: Damage) -> Reader:
    """Copy the database with zeros for unreadable sectors, repair what keeps it from opening, and return its reader."""
    scratch = Path(stack.enter_context(TemporaryDirectory(prefix="kvnode-view-")))
    files.create(scratch)
    first_page = bytearray((scratch / files.DATABASE).read_bytes()[:PAGE_BYTES])
    for name in (files.DATABASE, files.JOURNAL):
        with (scratch / name).open("wb") as copy, suppress(FileNotFoundError):
            copy.writelines(sectors.chunks(path / name))
    if (reader := _read_if_intact(scratch, stack)) is not None:
        return reader
    damage.add(*files.suspects(path), regions=1)
    with (scratch / files.DATABASE).open("r+b") as copy:
        pages = max(2 + len(blocks.SCHEMA), -(-copy.seek(0, 2) // PAGE_BYTES))
        first_page[_PAGE_COUNT] = pages.to_bytes(4)
        copy.truncate(pages * PAGE_BYTES)
        copy.seek(0)
        copy.write(first_page)  # The tables have the same root pages in every database.
    connection = stack.enter_context(files.opened_read_only(scratch))
    with suppress(sqlite3.Error):  # This tolerates a file that is shorter than its journal says.
        connection.executescript("PRAGMA writable_schema = ON; PRAGMA cell_size_check = ON; BEGIN")
    return Reader(connection, scratch)


class _Blocks:
    """The blocks of a possibly damaged database."""

    def __init__(self, reader: Reader, names: list[str]) -> None:
        self._reader = reader
        self._names = names

    def readable(self, start: bytes, end: bytes, damage: Damage) -> Iterator[Row]:
        """Yield the rows with start <= key < end that can still be read. Adjacent damaged blocks count as one."""
        was_intact = True
        while start < min(end, END):
            try:
                block = self._reader.block(start)
                was_intact = True
            except DamagedRow:
                damage.add(*self._names, regions=int(was_intact))
                block = self._remains(start)
                was_intact = False
            for key, row in block.between(start, min(end, block.high)):
                try:
                    yield key, self._reader.large_row(key, row) if isinstance(row, tuple) else row
                except DamagedRow:
                    damage.add(*self._names, rows=1)
            start = block.high

    def _remains(self, key: bytes) -> Block:
        """Return the unverified rows from `key` up to the start of the next block that can be decoded."""
        at = bisect_right(self._starts, key, key=lambda found: found[0])
        high = self._starts[at][0] if at < len(self._starts) else END
        block = self._unverified(self._starts[at - 1][1]) if at else None
        rows = sorted(block.rows.items()) if block else []
        return Block(key, high, {name: row for name, row in rows if key <= name < high})

    @cached_property
    def _starts(self) -> list[tuple[bytes, int]]:
        """The low bounds and the ids of all blocks that can be decoded, in order."""
        found = ((self._unverified(block_id), block_id) for block_id in self._ids())
        return sorted((block.low, block_id) for block, block_id in found if block is not None)

    def _ids(self) -> Sequence[int]:
        """Return the ids of all blocks. If damage ends the scan of their table, return all that may exist."""
        with suppress(*files.FAILURES):
            return [block_id for (block_id,) in self._reader.connection.execute("SELECT id FROM blocks")]
        with suppress(DamagedRow):
            return range(self._reader.head().next_block_id)
        last = self._select("SELECT max(id) FROM blocks")
        return range(min(last + 1, _GUESSED_IDS_MAX) if isinstance(last, int) else 0)

    def _unverified(self, block_id: int) -> Block | None:
        data = self._select("SELECT data FROM blocks WHERE id = ?", block_id)
        with suppress(ValueError):
            return blocks.decode(data) if isinstance(data, bytes) else None
        return None

    def _select(self, statement: str, *parameters: int) -> object:
        with suppress(*files.FAILURES):
            return (self._reader.connection.execute(statement, parameters).fetchone() or [None])[0]
        return None
