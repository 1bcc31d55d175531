"""Counts the calls and faults of each call site, in a file that all of a program's processes map into their memory.

`call_faults` chooses a site's next fault from its row. The file has a byte that is 1 while the faults last, the number
of rows in use, and a hash table of rows with linear probing. A row is named by any object with a stable `repr`.

The table has no lock. In a race between two processes, a site at worst gets a fault twice.
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from kvnode.faults.injections import KINDS, Kind

ROWS_MAX: Final = 16_384
"""The size of the table. Further sites share their row with others."""
ERRORS: Final[tuple[Kind, ...]] = ("lost reply", "lost request", "refusal")
"""The faults that make a call fail. A report names the first that a site lacks, so the most revealing comes first."""
_PROBES_MAX: Final = 16
_IS_ACTIVE: Final = 0
_ROW_COUNT: Final = slice(1, 5)
_ROW: Final = struct.Struct("IIQIBB?")
_FILE_BYTES: Final = _ROW_COUNT.stop + ROWS_MAX * _ROW.size
_BITS: Final = {kind: 1 << number for number, kind in enumerate(KINDS)}


class Row(NamedTuple):
    """What has happened at one site."""

    name_hash: int
    """The hash of the row's name, or 0 in a free slot."""
    number: int
    """Its place in the order of first calls. Unlike its name, this stays the same if the user adds a `print`."""
    calls: int = 0
    errors: int = 0
    given: int = 0
    """A bit for each kind of fault that it has had."""
    errors_in_a_row: int = 0
    was_put_back: bool = False
    """Whether its last call could not take the fault that was due."""

    def untried(self, possible: Collection[Kind]) -> list[Kind]:
        """Return those of the faults that it has not had."""
        return [kind for kind in possible if not self.given & _BITS[kind]]

    def after(self, kind: Kind | None) -> Row:
        """Return the row after a call with this fault."""
        given = self.given | (_BITS[kind] if kind else 0)
        errors = self.errors + (kind in ERRORS)
        errors_in_a_row = 0 if kind in (None, "delay") else self.errors_in_a_row + 1
        return Row(self.name_hash, self.number, self.calls + 1, errors, given, errors_in_a_row)


class SiteTable:
    """The file, as any process sees it."""

    def __init__(self, path: Path) -> None:
        """Open an existing file. Raises OSError, or ValueError if it has another layout."""
        with path.open("r+b") as file:
            self._memory = mmap.mmap(file.fileno(), 0)
        if len(self._memory) != _FILE_BYTES:
            raise ValueError("another release of kvnode injects the faults")

    @staticmethod
    def create(path: Path) -> None:
        """Write an active table without rows."""
        path.write_bytes(b"\1".ljust(_FILE_BYTES, b"\0"))

    @property
    def is_active(self) -> bool:
        """Whether no process has called `deactivate`."""
        return bool(self._memory[_IS_ACTIVE])

    def deactivate(self) -> None:
        """Tell all processes that the faults have ended."""
        self._memory[_IS_ACTIVE] = 0

    def row(self, name: object) -> Row:
        """Return the row for `name`. It has no calls if the name is new."""
        return self._find(name)[1]

    def count(self, name: object, kind: Kind | None = None) -> Row:
        """Count a call and its fault in the row for `name`, and return that row."""
        offset, row = self._find(name)
        if not row.calls:
            row = row._replace(number=int.from_bytes(self._memory[_ROW_COUNT]) + 1)
            self._memory[_ROW_COUNT] = row.number.to_bytes(4)
        row = row.after(kind)
        self._save(offset, row)
        return row

    def put_back(self, name: object, kind: Kind) -> None:
        """Undo the counting of a fault that has not happened after all."""
        offset, row = self._find(name)
        given = row.given & ~_BITS[kind]
        errors = max(0, row.errors - (kind in ERRORS))
        self._save(offset, row._replace(given=given, errors=errors, errors_in_a_row=0, was_put_back=True))

    def _find(self, name: object) -> tuple[int, Row]:
        """Return the offset of the row for `name`, and the row."""
        name_hash = crc32(repr(name).encode()) or 1
        probes = 0
        while True:
            offset = _ROW_COUNT.stop + (name_hash + probes) % ROWS_MAX * _ROW.size
            row = Row(*_ROW.unpack_from(self._memory, offset))
            if not row.name_hash:
                return offset, Row(name_hash, number=0)
            if row.name_hash == name_hash or probes == _PROBES_MAX:
                return offset, row
            probes += 1

    def _save(self, offset: int, row: Row) -> None:
        self._memory[offset : offset + _ROW.size] = _ROW.pack(*row)  # `pack_into` would clear the row first
