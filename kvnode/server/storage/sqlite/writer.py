"""Rewrites blocks, in the transactions of the only connection that writes (R250).

Every block is verified before it is rewritten, so damage never gets a new checksum.

The writer runs on a thread beside the event loop. Each statement releases the GIL, and a busy loop returns it only
after a switch interval. One statement therefore reads or writes many blocks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final

from crc32c import crc32c

from kvnode.server.storage.log.pending_rows import Item
from kvnode.server.storage.sqlite import blocks, files
from kvnode.server.storage.sqlite.blocks import END, Block, Head, Stored
from kvnode.server.storage.sqlite.reader import Reader

BATCH_KEYS: Final = 256
"""Maximum number of keys in one call of `Writer.apply`. Old versions of SQLite allow 999 parameters."""
_STATEMENT_ROWS: Final = (64, 16, 4, 1)
"""The numbers of rows that one statement writes. Each needs a prepared statement of its own."""
_READERS_WAIT_MS: Final = 100
"""How long the journal waits for scans of an earlier state. Only a backup keeps one open for longer."""
_SETTINGS: Final = f"""
    PRAGMA synchronous = FULL;
    PRAGMA fullfsync = ON;
    PRAGMA wal_autocheckpoint = 0;
    PRAGMA busy_timeout = {_READERS_WAIT_MS};
    PRAGMA cache_size = -2000;
    PRAGMA cell_size_check = ON;
    PRAGMA mmap_size = 0;
    PRAGMA secure_delete = OFF;
    PRAGMA temp_store = MEMORY;
"""
"""Distributions change several of these defaults. With a memory map, an unreadable sector would kill the process."""
# The unary plus makes SQLite sort, so that it reads all pages in its first step.
_SELECT: Final = "SELECT id, crc, data FROM ranges LEFT JOIN blocks USING (id) WHERE low IN ({}) ORDER BY +low"
_BLOCKS_OF: Final = _SELECT.format(
    "SELECT (SELECT low FROM ranges WHERE low <= column1 ORDER BY low DESC LIMIT 1)"
    f" FROM (VALUES {','.join(['(?)'] * BATCH_KEYS)})"
)
_BLOCKS_FROM: Final = _SELECT.format(f"SELECT low FROM ranges WHERE low >= ? ORDER BY low LIMIT {BATCH_KEYS}")
_REPACK_GAIN: Final = 0.8
"""Blocks are repacked only if at most this fraction of them remains."""


@dataclass(slots=True)
class _Loaded:
    """A block from the file, with its id, checksum and size there."""

    block: Block
    id: int
    crc: int
    size_bytes: int
    is_changed: bool = False


class Writer:
    """The connection that writes. Its methods raise `files.FAILURES` or StorageError, after which it is unusable."""

    def __init__(self, folder: Path) -> None:
        self._connection = files.connect(folder / files.DATABASE, "mode=rw")
        self._execute = self._connection.execute
        try:
            self._connection.executescript(_SETTINGS)
            head = Reader(self._connection, folder).head()
        except BaseException:
            self._connection.close()
            raise
        self.sequence, self._next_block_id, self._next_row_id, self._crc_sum = head

    @property
    def has_changes(self) -> bool:
        """Whether a transaction is open."""
        return self._connection.in_transaction

    def apply(self, items: Sequence[Item]) -> None:
        """Write or remove up to `BATCH_KEYS` rows, which are in key order."""
        self._begin()
        loaded = self._load([key for key, _ in items])
        added: list[tuple[int, bytes]] = []
        dropped: list[tuple[int]] = []
        at = 0
        for each in loaded:
            first, high = at, each.block.high
            while at < len(items) and items[at][0] < high:
                at += 1
            self._change(each, items[first:at], added, dropped)
        self._many("DELETE FROM large_rows WHERE id IN ({})", dropped)
        self._many("INSERT INTO large_rows VALUES {}", added)
        self._store(self._with_neighbours(loaded))

    def repack(self, start: bytes) -> bytes:
        """Join sparse blocks, beginning with that of the key `start`, and return the key at which to continue."""
        low = self._load([start])[0].block.low
        run = self._select(_BLOCKS_FROM, [low])
        if not run or [each.block.low for each in run] != [low, *(each.block.high for each in run[:-1])]:
            raise ValueError("the ranges of its blocks are not contiguous")
        pieces = blocks.split(_joined(run))
        if len(pieces) <= _REPACK_GAIN * len(run):
            self._begin()
            self._store([run])
        return run[-1].block.high

    def vacuum(self, pages_max: int) -> bool:
        """Cut up to `pages_max` unused pages off the file in a transaction of its own. Return whether any remain."""
        # `execute` would run only the first step of this statement, which frees one page.
        self._connection.executescript(f"PRAGMA incremental_vacuum({pages_max})")
        return bool(self._execute("PRAGMA freelist_count").fetchone()[0])

    def commit(self) -> None:
        """End the open transaction, if there is one, and sync the journal."""
        if self.has_changes:
            head = Head(self.sequence, self._next_block_id, self._next_row_id, self._crc_sum)
            self._execute("UPDATE head SET data = ?", (head.encode(),))
            self._execute("COMMIT")

    def copy_journal(self, *, truncate: bool = False) -> bool:
        """Copy the journal to the file, and sync that. Return False if a reader still needs an earlier state.

        No other connection does this, which avoids the race that corrupts a database in SQLite up to 3.51.2.
        """
        return not self._execute(f"PRAGMA wal_checkpoint({'TRUNCATE' if truncate else 'FULL'})").fetchone()[0]

    def size_bytes(self) -> int:
        """Return the size that the file has once the journal is copied to it."""
        return int(self._execute("PRAGMA page_count").fetchone()[0]) * blocks.PAGE_BYTES

    def close(self) -> None:
        """Roll back any open transaction, and close the connection. The last connection removes the journal."""
        self._connection.close()

    def _begin(self) -> None:
        if not self.has_changes:
            self._execute("BEGIN IMMEDIATE")

    def _load(self, keys: list[bytes]) -> list[_Loaded]:
        """Return the blocks of the sorted `keys`, in order."""
        loaded = self._select(_BLOCKS_OF, keys + keys[-1:] * (BATCH_KEYS - len(keys)))
        at, high = 0, b""
        for each in loaded:
            is_expected = at < len(keys) and high <= each.block.low <= keys[at] < each.block.high
            if not is_expected:
                raise ValueError("the search ends at the block of other keys")
            high = each.block.high
            while at < len(keys) and keys[at] < high:
                at += 1
        if at < len(keys):
            raise ValueError("a block is missing")
        return loaded

    def _select(self, statement: str, parameters: list[bytes]) -> list[_Loaded]:
        return [
            _Loaded(blocks.decode(blocks.verified(data, crc)), block_id, crc, len(data))
            for block_id, crc, data in self._execute(statement, parameters).fetchall()
        ]

    def _change(
        self, loaded: _Loaded, items: Sequence[Item], added: list[tuple[int, bytes]], dropped: list[tuple[int]]
    ) -> None:
        """Apply `items` to a block, and list the large rows that must be `added` and `dropped`."""
        rows, has_new_keys = loaded.block.rows, False
        for key, row in items:
            old = rows.get(key)
            if old == row:  # Every write of a row brings its index entry, which usually exists.
                continue
            loaded.is_changed = True
            has_new_keys |= old is None
            if isinstance(old, tuple):
                dropped.append(old[:1])
            if row is None:
                del rows[key]
            elif len(row) < blocks.LARGE_ROW_BYTES:
                rows[key] = row
            else:
                added.append((self._next_row_id, row))
                rows[key] = self._next_row_id, crc32c(row)
                self._next_row_id += 1
        if has_new_keys:
            loaded.block.rows = dict(sorted(rows.items()))
        if loaded.is_changed:
            loaded.size_bytes = len(blocks.encode(loaded.block.rows))

    def _with_neighbours(self, loaded: list[_Loaded]) -> list[list[_Loaded]]:
        """Return the runs of adjacent blocks to rewrite. Each starts at a changed one, and grows while it is small."""
        by_low = {each.block.low: each for each in loaded}
        small = [each.block for each in loaded if each.is_changed and each.size_bytes < blocks.SMALL_BLOCK_BYTES]
        if missing := [block.high for block in small if block.high != END and block.high not in by_low]:
            by_low |= {each.block.low: each for each in self._load(missing)}
        runs = []
        for each in loaded:
            if each.is_changed and by_low.pop(each.block.low, None) is not None:
                runs.append(run := [each])
                size_bytes = each.size_bytes
                while size_bytes < blocks.SMALL_BLOCK_BYTES and (after := by_low.pop(run[-1].block.high, None)):
                    run.append(after)
                    size_bytes += after.size_bytes
        return runs

    def _store(self, runs: list[list[_Loaded]]) -> None:
        """Replace each run of adjacent blocks with as many blocks as its rows need."""
        written: list[tuple[int, bytes]] = []
        ranges: list[tuple[bytes, int, int]] = []
        unused: list[int] = []
        for run in runs:
            whole, ids = _joined(run), [each.id for each in reversed(run)]
            self._crc_sum -= sum(each.crc for each in run)
            data = blocks.encode(whole)
            for piece in [whole] if len(data) <= blocks.BLOCK_BYTES_MAX else blocks.split(whole):
                content = data if piece is whole else blocks.encode(piece)
                block_id, crc = ids.pop() if ids else self._new_block_id(), crc32c(content)
                written.append((block_id, content))
                ranges.append((piece.low, block_id, crc))
                self._crc_sum += crc
            unused += ids
        self._many("DELETE FROM ranges WHERE low IN ({})", [(each.block.low,) for run in runs for each in run[1:]])
        self._many("DELETE FROM blocks WHERE id IN ({})", [(block_id,) for block_id in unused])
        self._many("REPLACE INTO blocks VALUES {}", written)
        self._many("REPLACE INTO ranges VALUES {}", ranges)

    def _many(self, statement: str, rows: Sequence[tuple[object, ...]]) -> None:
        """Run `statement`, in which `{}` stands for a list of rows."""
        at = 0
        for count in _STATEMENT_ROWS:
            while at + count <= len(rows):
                marks = ",".join([f"({','.join('?' * len(rows[0]))})"] * count)
                self._execute(statement.format(marks), list(chain.from_iterable(rows[at : at + count])))
                at += count

    def _new_block_id(self) -> int:
        self._next_block_id += 1
        return self._next_block_id - 1


def _joined(run: list[_Loaded]) -> Block:
    if len(run) == 1:
        return run[0].block
    rows: dict[bytes, Stored] = {}
    for each in run:
        rows |= each.block.rows
    return Block(run[0].block.low, run[-1].block.high, rows)
