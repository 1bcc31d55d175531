"""Read RocksDB's manifest, and build substitute manifests for reading a damaged database.

The manifest lists the live table and blob files, as a series of *edits* in the record format that `log_format`
describes. The file `CURRENT` names it. An edit is a series of tagged fields, whose integers are varints. This module
never decodes an edit; RocksDB does that. Source: db/version_edit.cc and db/blob/blob_file_addition.cc of RocksDB.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvnode.server.storage import sectors
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.rocksdb.log_format import append_batch, batches, intact_bytes

SEQUENCE_MAX: Final = 1 << 55
"""A sequence number above those of all stored rows, and below RocksDB's limit of 2^56."""

_LOG_NUMBER = 2
_NEXT_FILE = 3
_LAST_SEQUENCE = 4
_DELETED_TABLE = 6
_NEW_TABLE = 103
_NEW_BLOB_FILE = 400
_END_OF_TABLE = 1
_OLDEST_BLOB_FILE = 4
_EPOCH = 13
_KEY_SUFFIX: Final = (1).to_bytes(8, "little")
"""The 8 bytes that RocksDB appends to a key internally, here for sequence number 0 and the type "value"."""
_CURRENT: Final = re.compile(rb"(MANIFEST-\d+)\n")


@dataclass(frozen=True, slots=True)
class Manifest:
    """A RocksDB manifest, which lists a database's files.

    If the manifest file is damaged, `content` holds only the records before the damage.
    """

    path: Path
    content: bytes
    is_stored: bool
    """True if `content` equals the manifest file on disk. False if it was shortened, edited or built in memory."""

    @classmethod
    def current(cls, rows: Path) -> Manifest:
        """Read the current manifest of the database in the directory `rows`.

        Raises DamagedRow if the manifest cannot be found, and OSError if it cannot be read.
        """
        current = rows / "CURRENT"
        if not current.exists():
            raise DamagedRow(f"the file {current} is missing")
        if not (named := _CURRENT.fullmatch(sectors.read(current)[0])):
            raise DamagedRow(f"the file {current} is damaged (it names no manifest)")
        path = rows / named[1].decode()
        if not path.exists():
            raise DamagedRow(f"the file {path} is missing, or {current} is damaged")
        return cls.read(path)

    @classmethod
    def read(cls, path: Path) -> Manifest:
        """Read the manifest `path`. Raises OSError."""
        content, is_whole = sectors.read(path)
        size = intact_bytes(content)
        return cls(path, content[:size], is_whole and size == len(content))

    @classmethod
    def of_files(cls, rows: Path, tables: Mapping[str, int], blobs: Iterable[str], sequence: int) -> Manifest:
        """Return a manifest that lists the given files, for a database whose own manifest is lost.

        `tables` maps the name of each table file to its size. Rows with a sequence number above `sequence` stay hidden.

        Read the resulting database only with iterators. The manifest puts all tables into level 0, each with a range
        that covers every key. An iterator merges them correctly by sequence number, but a point lookup would stop at
        the first table that has the key.

        RocksDB's own repair builds a similar manifest, but it loses the blob files.
        """
        blob_numbers = sorted(map(file_number, blobs))
        following = max([0, *blob_numbers, *map(file_number, tables)]) + 1
        edit = _varints(_LOG_NUMBER, 0, _NEXT_FILE, following, _LAST_SEQUENCE, sequence)
        for number in blob_numbers:  # one value of one byte, without a checksum or further fields
            edit += _varints(_NEW_BLOB_FILE, number, 1, 1, 0, 0, 0)
        for name, size in tables.items():
            edit += _varints(_NEW_TABLE, 0, file_number(name), size)
            edit += _sized(_KEY_SUFFIX) + _sized(b"\xff" * 4 + _KEY_SUFFIX) + _varints(0, SEQUENCE_MAX)
            edit += _varints(_EPOCH) + _sized(_varints(file_number(name)))
            if blob_numbers:  # RocksDB drops the blob files that are older than any table refers to.
                edit += _varints(_OLDEST_BLOB_FILE) + _sized(_varints(blob_numbers[0]))
            edit += _varints(_END_OF_TABLE)
        return cls(rows / "MANIFEST-000000", _records([edit]), is_stored=False)

    def without(self, levels: Mapping[str, int]) -> Manifest:
        """Return a copy of this manifest that omits some table files.

        `levels` maps the name of each file to omit to its RocksDB level.
        """
        edit = b"".join(_varints(_DELETED_TABLE, level, file_number(name)) for name, level in levels.items())
        return Manifest(self.path, _records([*filter(None, batches(self.content)), edit]), is_stored=False)


def file_number(name: str) -> int:
    """Return the number in the name of a table or blob file."""
    return int(name.partition(".")[0])


def _records(edits: Iterable[bytes]) -> bytes:
    content = io.BytesIO()
    for edit in edits:
        append_batch(content, edit)
    return content.getvalue()


def _varints(*numbers: int) -> bytes:
    encoded = bytearray()
    for number in numbers:
        while number >= 0x80:
            encoded.append(number & 0x7F | 0x80)
            number >>= 7
        encoded.append(number)
    return bytes(encoded)


def _sized(field: bytes) -> bytes:
    return _varints(len(field)) + field
