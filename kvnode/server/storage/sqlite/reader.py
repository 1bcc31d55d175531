"""Reads and verifies the blocks of one committed state of the database (R46, R250)."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvnode.server.storage import row_codec
from kvnode.server.storage.sqlite import files
from kvnode.server.storage.sqlite.blocks import END, Block, Head, Stored, decode, verified
from kvnode.server.storage.sqlite.statements import blob

_BLOCK: Final = "SELECT data, crc FROM ranges LEFT JOIN blocks USING (id) WHERE low {} ? ORDER BY low DESC LIMIT 1"
_BLOCK_OF: Final = _BLOCK.format("<=")
_BLOCK_BELOW: Final = _BLOCK.format("<")
_NOTHING: Final = (None, None)


class Reader:
    """The rows that a connection sees. Its methods raise DamagedRow and StorageError."""

    def __init__(self, connection: sqlite3.Connection, folder: Path) -> None:
        """Read through `connection`. Its open transaction, if it has one, keeps later commits out of sight."""
        self.connection = connection
        self._execute = connection.cursor().execute
        self._folder = folder

    def head(self) -> Head:
        """Read and verify the root of the checksums."""
        try:
            return Head.decode((self._execute("SELECT data FROM head LIMIT 1").fetchone() or _NOTHING)[0])
        except files.FAILURES as error:
            raise files.storage_error(error, f"the database in {self._folder} cannot be read", self._folder) from error

    def verify_list(self) -> None:
        """Raise one of `files.FAILURES` unless the checksums of all blocks add up to the sum in the head."""
        if self._execute("SELECT sum(crc) FROM ranges").fetchone() != (self.head().crc_sum,):
            raise ValueError("its list of blocks fails its checksum")

    def get(self, key: bytes) -> bytes | None:
        """Return the row of `key`, or None."""
        row = self.block(key).rows.get(key)
        return self.large_row(key, row) if isinstance(row, tuple) else row

    def rows(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end, in key order or its reverse."""
        for key, row in self.items(start, end, reverse):
            yield key, self.large_row(key, row) if isinstance(row, tuple) else row

    def items(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, Stored]]:
        """Yield the keys with start <= key < end and their rows, without loading large rows."""
        end = min(end, END)
        while start < end:
            if reverse:
                block = self.block(end, is_below=True)
                yield from reversed(block.between(start, end))
                end = block.low
            else:
                block = self.block(start)
                yield from block.between(start, end)
                start = block.high

    def block(self, key: bytes, *, is_below: bool = False) -> Block:
        """Return the block whose range has `key` or, with `is_below`, the keys just below it."""
        try:
            data, crc = self._execute(_BLOCK_BELOW if is_below else _BLOCK_OF, (blob(key),)).fetchone() or _NOTHING
            block = decode(verified(data, crc))
            if not (block.low < key <= block.high if is_below else block.low <= key < block.high):
                raise ValueError("the search ends at the block of other keys")
        except files.FAILURES as error:
            raise self._error(error, key) from error
        return block

    def large_row(self, key: bytes, reference: tuple[int, int]) -> bytes:
        """Return the large row to which the block of `key` refers."""
        row_id, crc = reference
        try:
            found = self._execute("SELECT data FROM large_rows WHERE id = ?", (row_id,)).fetchone() or _NOTHING
            return verified(found[0], crc)
        except files.FAILURES as error:
            raise self._error(error, key) from error

    def _error(self, error: BaseException, key: bytes) -> Exception:
        return files.storage_error(error, f"the row of {row_codec.describe(key)} cannot be read", self._folder)
