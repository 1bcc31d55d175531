"""Rewrites blocks, in the transactions of the only connection that writes (R250).

Every block is verified before it is rewritten, so damage never gets a new checksum.

Each call is a transaction that fits into the page cache. In a longer one, changed pages would evict the inner pages,
and SQLite would read them again for every block. A transaction is durable only after `sync`.
"""

from __future__ import annotations

import sqlite3
from binascii import unhexlify
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import ExitStack, closing
from operator import attrgetter
from pathlib import Path
from typing import Final, Literal

from crc32c import crc32c
from msgspec import Struct

from kvnode.server.storage.log.pending_rows import Item
from kvnode.server.storage.sqlite import blocks, files, free_space
from kvnode.server.storage.sqlite.blocks import END, Block, Head, Stored
from kvnode.server.storage.sqlite.reader import Reader
from kvnode.server.storage.sqlite.statements import blob, can_join_blobs, integers, write_many
from kvnode.util.files import sync_data

BATCH_KEYS: Final = 128
"""Maximum number of keys in one call of `Writer.apply`. More would take more memory, and no less CPU time."""
RUN_BLOCKS: Final = 256
"""Maximum number of adjacent blocks that are read together."""
_READERS_WAIT_MS: Final = 100
"""How long the journal waits for scans of an earlier state. Only a backup keeps one open for longer."""
_SETTINGS: Final = f"""
    PRAGMA synchronous = NORMAL;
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
_SELECT: Final = (
    "SELECT group_concat(id), group_concat(crc), group_concat(length(data)), group_concat({data}, '')"
    " FROM ranges LEFT JOIN blocks USING (id) WHERE low IN ({lows})"
)
_BLOCKS_OF: Final = (
    "SELECT (SELECT low FROM ranges WHERE low <= column1 ORDER BY low DESC LIMIT 1)"
    f" FROM (VALUES {','.join(['(?)'] * BATCH_KEYS)})"
)
_BLOCKS_FROM: Final = f"SELECT low FROM ranges WHERE low >= ? ORDER BY low LIMIT {RUN_BLOCKS}"
_REPACK_GAIN: Final = 0.8
"""Blocks are repacked only if at most this fraction of them remains."""


class _Loaded(Struct, gc=False):
    """A block from the file, with its id and checksum there."""

    block: Block
    id: int
    crc: int
    data: bytes
    """The encoded block, including any changes."""
    is_changed: bool = False


class _Changes(Struct):
    """What a transaction changes besides its blocks."""

    new_keys: list[bytes]
    large_rows: list[tuple[int, bytes]]
    dead_ids: list[int]


class Writer:
    """The connection that writes. Its methods raise `files.FAILURES` or StorageError, after which it is unusable."""

    def __init__(self, folder: Path, journal_bytes: int) -> None:
        """Lock the file. A journal that is reused keeps a size of up to `journal_bytes`."""
        with ExitStack() as stack:
            # The connection that drops the statistics has already loaded them, so a second one does the writing.
            with closing(_connect(folder)) as first:
                _drop_statistics(first)
                self._connection = stack.enter_context(closing(_connect(folder)))
                head = Reader(self._connection, folder).head()
            self._execute = self._connection.execute
            self._execute(f"PRAGMA journal_size_limit = {journal_bytes}").fetchall()
            self._can_join_blobs = can_join_blobs(self._connection)
            self._journal = stack.enter_context(open(folder / files.JOURNAL, "r+b", buffering=0))
            self._opened = stack.pop_all()
        self.head = head
        """The head of the last commit."""
        self.sequence, self._next_block_id, self._next_row_id, self._crc_sum = head

    def apply(self, items: Sequence[Item]) -> list[bytes]:
        """Write or remove up to `BATCH_KEYS` rows, which are in key order. Return the keys that had no row before."""
        self._execute("BEGIN IMMEDIATE")
        changes = _Changes([], [], [])
        loaded, stops = self._load([key for key, _ in items])
        for each, first, stop in zip(loaded, [0, *stops], stops, strict=False):
            self._change(each, items[first:stop], changes)
        free_space.mark_dead(self._connection, changes.dead_ids)
        free_space.release(self._connection, sum([len(row) for _, row in items if row]))
        write_many(self._connection, "INSERT INTO large_rows VALUES {}", changes.large_rows)
        self._store(self._runs_to_rewrite(loaded))
        self._commit()
        return changes.new_keys

    def blocks_from(self, start: bytes) -> list[Block]:
        """Return up to `RUN_BLOCKS` adjacent blocks, beginning with that of the key `start`."""
        return [each.block for each in self._load_run(start)]

    def repack(self, start: bytes) -> bytes:
        """Join sparse blocks, beginning with that of the key `start`, and return the key at which to continue."""
        run = self._load_run(start)
        pieces = blocks.split(_joined(run))
        if len(pieces) <= _REPACK_GAIN * len(run):
            self._execute("BEGIN IMMEDIATE")
            self._store([run])
            self._commit()
        return run[-1].block.high

    def renew_bounds(self, start: bytes) -> bytes:
        """Like `repack`, but rewrite the blocks if the key of a removed row is still the bound between two of them."""
        run = self._load_run(start)
        if any(each.block.low not in each.block.rows for each in run[1:]):
            self._execute("BEGIN IMMEDIATE")
            self._store([run])
            self._commit()
        last = run[-1].block
        return END if last.high == END else last.low  # The runs overlap, so that each bound is inside one.

    def replace_with(self, copy: sqlite3.Connection) -> None:
        """Overwrite all pages with those of `copy`, which has the same rows. This is one transaction of any size."""
        copy.backup(self._connection)

    def shrink(self) -> bool:
        """Do one short step of cutting the unused space off the file. Return False if there is none."""
        has_progressed = free_space.shrink(self._connection, self._new_row_id)
        if self._connection.in_transaction:
            self._commit()
        return has_progressed

    def sync(self) -> None:
        """Make all transactions durable. Raises OSError."""
        sync_data(self._journal.fileno())

    def copy_journal(self, mode: Literal["FULL", "RESTART", "TRUNCATE"]) -> bool:
        """Copy the journal to the file, and sync that. Return False if a reader still needs an earlier state.

        No other connection does this, which avoids the race that corrupts a database in SQLite up to 3.51.2.
        """
        return not self._execute(f"PRAGMA wal_checkpoint({mode})").fetchone()[0]

    def size_bytes(self) -> int:
        """Return the size that the file has once the journal is copied to it."""
        return int(self._execute("PRAGMA page_count").fetchone()[0]) * blocks.PAGE_BYTES

    def close(self) -> None:
        """Roll back any open transaction, and close the connection. The last connection removes the journal."""
        self._opened.close()

    def _commit(self) -> None:
        self.head = Head(self.sequence, self._next_block_id, self._next_row_id, self._crc_sum)
        self._execute("UPDATE head SET data = ?", (self.head.encode(),))
        self._execute("COMMIT")

    def _load(self, keys: list[bytes]) -> tuple[list[_Loaded], list[int]]:
        """Return the blocks of the sorted `keys` in order, and for each the index at which its keys end."""
        loaded = self._select(_BLOCKS_OF, keys + keys[-1:] * (BATCH_KEYS - len(keys)))
        at = 0
        high = b""
        stops = []
        for each in loaded:
            is_expected = at < len(keys) and high <= each.block.low <= keys[at] < each.block.high
            if not is_expected:
                raise ValueError("the search ends at the block of other keys")
            high = each.block.high
            stops.append(at := bisect_left(keys, high, at))
        if at < len(keys):
            raise ValueError("a block is missing")
        return loaded, stops

    def _load_run(self, start: bytes) -> list[_Loaded]:
        (first,), _ = self._load([start])
        low = first.block.low
        run = self._select(_BLOCKS_FROM, [low])
        if not run or [each.block.low for each in run] != [low, *(each.block.high for each in run[:-1])]:
            raise ValueError("the ranges of its blocks are not contiguous")
        return run

    def _select(self, lows: str, keys: list[bytes]) -> list[_Loaded]:
        """Return the blocks whose low bounds the query `lows` finds with the parameters `keys`, in order."""
        statement = _SELECT.format(data="data" if self._can_join_blobs else "hex(data)", lows=lows)
        ids, crcs, sizes, joined = self._execute(statement, list(map(blob, keys))).fetchone()
        content = (joined or b"") if self._can_join_blobs else unhexlify(joined or b"")
        loaded = []
        at = 0
        # A missing block has no size. The checksums, or the caller's check of the bounds, reveal that.
        for block_id, crc, size in zip(integers(ids), integers(crcs), integers(sizes), strict=False):
            data = blocks.verified(content[at : at + size], crc)
            loaded.append(_Loaded(blocks.decode(data), block_id, crc, data))
            at += size
        return sorted(loaded, key=attrgetter("block.low"))

    def _change(self, loaded: _Loaded, items: Sequence[Item], changes: _Changes) -> None:
        """Apply `items` to a block, and add the other effects to `changes`."""
        rows = loaded.block.rows
        has_new_keys = False
        for key, row in items:
            old = rows.get(key)
            if old == row:
                continue
            loaded.is_changed = True
            if old is None:
                has_new_keys = True
                changes.new_keys.append(key)
            elif isinstance(old, tuple):
                changes.dead_ids.append(old[0])
            if row is None:
                del rows[key]
            elif len(row) < blocks.LARGE_ROW_BYTES:
                rows[key] = row
            else:
                changes.large_rows.append((row_id := self._new_row_id(), row))
                rows[key] = row_id, crc32c(row)
        if has_new_keys:
            loaded.block.rows = {key: rows[key] for key in sorted(rows)}
        if loaded.is_changed:
            loaded.data = blocks.encode(loaded.block)

    def _runs_to_rewrite(self, loaded: list[_Loaded]) -> list[list[_Loaded]]:
        """Return the runs of adjacent blocks to rewrite. Each starts at a changed one, and grows while it is small."""
        changed = [each for each in loaded if each.is_changed]
        small = [each.block for each in changed if _rows_bytes(each) < blocks.SMALL_BLOCK_BYTES]
        if not small:
            return [[each] for each in changed]
        by_low = {each.block.low: each for each in loaded}
        if missing := [block.high for block in small if block.high != END and block.high not in by_low]:
            neighbours, _ = self._load(missing)
            by_low |= {each.block.low: each for each in neighbours}
        runs = []
        for each in changed:
            if by_low.pop(each.block.low, None) is not None:
                runs.append(run := [each])
                size_bytes = _rows_bytes(each)
                while size_bytes < blocks.SMALL_BLOCK_BYTES and (after := by_low.pop(run[-1].block.high, None)):
                    run.append(after)
                    size_bytes += _rows_bytes(after)
        return runs

    def _store(self, runs: list[list[_Loaded]]) -> None:
        """Replace each run of adjacent blocks with as many blocks as its rows need."""
        written: list[tuple[int, bytes, bytes]] = []
        unused_ids: list[tuple[int]] = []
        unused_lows: list[tuple[bytes]] = []
        for run in runs:
            first = run[0]
            if len(run) == 1 and len(first.data) <= blocks.BLOCK_BYTES_MAX:
                written.append((first.id, first.block.low, first.data))
                continue
            whole = _joined(run)
            ids = [each.id for each in reversed(run)]
            fits = len(run) > 1 and len(blocks.encode(whole)) <= blocks.BLOCK_BYTES_MAX
            pieces = [whole] if fits else blocks.split(whole)
            written += [(ids.pop() if ids else self._new_block_id(), each.low, blocks.encode(each)) for each in pieces]
            unused_ids += [(block_id,) for block_id in ids]
            unused_lows += [(each.block.low,) for each in run[1:]]
        ranges = [(blob(low), block_id, crc32c(data)) for block_id, low, data in written]
        contents = [(block_id, blob(data)) for block_id, _, data in written]
        self._crc_sum += sum([crc for _, _, crc in ranges]) - sum([each.crc for run in runs for each in run])
        write_many(self._connection, "DELETE FROM ranges WHERE low IN ({})", unused_lows)
        write_many(self._connection, "DELETE FROM blocks WHERE id IN ({})", unused_ids)
        write_many(self._connection, "REPLACE INTO blocks VALUES {}", contents)
        write_many(self._connection, "REPLACE INTO ranges VALUES {}", ranges)

    def _new_row_id(self) -> int:
        self._next_row_id += 1
        return self._next_row_id - 1

    def _new_block_id(self) -> int:
        self._next_block_id += 1
        return self._next_block_id - 1


def _connect(folder: Path) -> sqlite3.Connection:
    connection = files.connect(folder / files.DATABASE, files.WRITING)
    try:
        connection.executescript(_SETTINGS)
    except BaseException:
        connection.close()
        raise
    return connection


def _drop_statistics(connection: sqlite3.Connection) -> None:
    """Undo an ANALYZE. With the statistics of a small store, SQLite might scan whole tables of a large one."""
    for (name,) in connection.execute(f"SELECT name FROM sqlite_master WHERE {blocks.IS_STATISTICS}").fetchall():
        connection.execute(f"DROP TABLE {name.decode()}")


def _rows_bytes(loaded: _Loaded) -> int:
    return len(loaded.data) - len(loaded.block.low) - len(loaded.block.high)


def _joined(run: list[_Loaded]) -> Block:
    if len(run) == 1:
        return run[0].block
    rows: dict[bytes, Stored] = {}
    for each in run:
        rows |= each.block.rows
    return Block(run[0].block.low, run[-1].block.high, rows)
