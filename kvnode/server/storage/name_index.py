"""Tracks whether the name index of a database is complete, and builds it if it is not (R198, R199).

The *name index* lists the rows by name instead of by partition, for listings (`name_codec`). `Database.write` keeps it
in step with the rows, but releases up to 0.9 do not. The database therefore stores the index's *state*, from which a
start can tell whether such a release has written since:

    state    cycle 8 | sequence 8 | cursor

- `cycle` is that of the write-ahead log. Every start of releases 0.3 to 0.9 raises the log's cycle beyond it.
- `sequence` is the database's count of writes when it was closed, or 0 while it is open. Releases 0.1 and 0.2 can open
  only a closed database, and their writes raise that count.
- `cursor` is the database key at which a build continues. It is written in the same batch as the entries, so a build
  resumes after a crash.

A build has two phases. It first walks the index and removes the entries that have no row. It then walks the rows, whose
keys sort before the index, and adds their entries.
"""

from __future__ import annotations

import struct
from contextlib import closing, suppress
from itertools import islice
from typing import Final

from kvnode.server.storage import name_codec, row_codec
from kvnode.server.storage.database import Database
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.log.pending_rows import Item

STATE_KEY: Final = name_codec.END
STEP_ROWS: Final = 256
_STEP_BYTES: Final = 512 * 1024
_HEAD: Final = struct.Struct(">QQ")
_UNBUILT: Final = name_codec.PREFIX
"""The cursor at the start of the first phase: the lowest key of the index."""
_BUILT: Final = name_codec.ROWS_END
"""The cursor at the end of the second phase: above all rows."""


class NameIndex:
    """The state of one database's name index."""

    def __init__(self, database: Database, cycle: int) -> None:
        """Load the state. `cycle` is that of the database's checkpoint, or 0 if it has none."""
        self._database = database
        self._cycle = cycle
        self._cursor = self._stored_cursor() if database.sequence else _BUILT

    @property
    def is_complete(self) -> bool:
        """Whether the database has an entry for each row."""
        return self._cursor == _BUILT

    def opened(self, cycle: int) -> Item:
        """Return the state to write in the same batch as the first checkpoint of `cycle`."""
        return _state(cycle, 0, self._cursor)

    def closed(self) -> Item:
        """Return the state to write in the database's last batch, whose only other key is the checkpoint."""
        return _state(self._cycle, self._database.sequence + 2, self._cursor)

    def build_step(self) -> None:
        """Do about a millisecond of the build, unless the database is stalling writes. Raises StorageError."""
        is_first_phase = self._cursor >= _UNBUILT
        items, cursor = self._next_removals() if is_first_phase else self._next_entries()
        if self._database.write([*items, _state(self._cycle, 0, cursor)]):
            self._cursor = cursor

    def _stored_cursor(self) -> bytes:
        row = self._database.get(STATE_KEY) or b""
        with suppress(DamagedRow):  # The index is derived, so a missing or damaged state only costs a build.
            state = row_codec.decode_meta(STATE_KEY, row)
            if self._is_current(*_HEAD.unpack_from(state)):
                return state[_HEAD.size :]
        return _UNBUILT

    def _is_current(self, cycle: int, sequence: int) -> bool:
        return cycle == self._cycle and sequence in (0, self._database.sequence)

    def _next_removals(self) -> tuple[list[Item], bytes]:
        """Return the removals of the next entries that have no row, and the new cursor."""
        with closing(self._database.scan(self._cursor, name_codec.END)) as scan:
            found = [entry for entry, _ in islice(scan, STEP_ROWS)]
        removals: list[Item] = []
        cursor = b""  # if no entry is left, the second phase starts at the lowest row
        size_bytes = 0
        for entry, key in zip(found, name_codec.row_keys(found), strict=True):
            cursor = entry + b"\0"
            if (row := self._database.get(key)) is None:
                removals.append((entry, None))
            elif (size_bytes := size_bytes + len(row)) >= _STEP_BYTES:
                break
        return removals, cursor

    def _next_entries(self) -> tuple[list[Item], bytes]:
        """Return the entries of the next rows, and the new cursor."""
        rows: list[Item] = []
        size_bytes = 0
        with closing(self._database.scan(self._cursor, name_codec.ROWS_END)) as scan:
            for key, row in islice(scan, STEP_ROWS):
                # A damaged row gets no header, so a scan reads the row and reports it (R46).
                rows.append((key, row_codec.intact_or_empty(key, row or b"")))
                if (size_bytes := size_bytes + len(row or b"")) >= _STEP_BYTES:
                    break
        entries, _ = name_codec.changes(rows, self._database.headers_from_bytes)
        return list(entries), rows[-1][0] + b"\0" if rows else _BUILT


def _state(cycle: int, sequence: int, cursor: bytes) -> Item:
    return STATE_KEY, row_codec.encode_meta(STATE_KEY, _HEAD.pack(cycle, sequence) + cursor)
