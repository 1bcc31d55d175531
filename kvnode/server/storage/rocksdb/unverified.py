"""Salvage rows from corrupt RocksDB blocks, by reading them in a child process with block checksums turned off.

A block that fails its checksum often has only one damaged row. The caller can identify that row, because every row has
a checksum of its own (R46).

A child process is used because RocksDB can crash or hang on a corrupt block that it has not verified. The child runs
this file as a script. It does not import kvnode, because that import would take ten times as long as the rest of its
work.
"""

from __future__ import annotations

import resource
import signal
import struct
import subprocess
import sys
from collections.abc import Generator
from tempfile import TemporaryFile
from typing import Final

from rocksdict import AccessType, Options, Rdict, ReadOptions

_FILES_OPEN_MAX: Final = 64
"""Maximum number of table files that a read-only database keeps open, besides those that an iterator is reading."""
_STALL_S: Final = 60
"""The child process ends if one row takes this long."""
_SIZES: Final = struct.Struct(">II")
"""The sizes of the key and the row, which precede each row in the child's output."""


def open_read_only(folder: str, options: Options | None = None) -> Rdict:
    """Open the RocksDB database in `folder` read-only.

    If `options` is None, the database opens even if table files are damaged.
    """
    if options is None:
        options = Options(raw_mode=True)
        options.set_paranoid_checks(False)
        options.set_max_open_files(_FILES_OPEN_MAX)
    options.create_if_missing(False)
    return Rdict(folder, options, {"default": options}, AccessType.read_only(False))


def read_range(folder: str, start: bytes, end: bytes) -> Generator[tuple[bytes, bytes], None, bool]:
    """Yield the rows with start <= key < end of the database in `folder`, without verifying block checksums.

    The rows are read in a child process, and may be corrupt. The generator returns whether the child reached `end`.
    """
    line = [sys.executable, "-P", __file__, folder, start.hex(), end.hex()]
    with TemporaryFile(dir=folder) as rows:
        child = subprocess.run(line, stdin=subprocess.DEVNULL, stdout=rows, stderr=subprocess.DEVNULL, check=False)
        rows.seek(0)
        while len(sizes := rows.read(_SIZES.size)) == _SIZES.size:
            key_bytes, row_bytes = _SIZES.unpack(sizes)
            yield rows.read(key_bytes), rows.read(row_bytes)
    return not child.returncode


def _dump(folder: str, start: bytes, end: bytes) -> None:
    """The child process: write the rows with start <= key < end to stdout."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.alarm(_STALL_S)
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    options.set_verify_checksums(False)
    cursor = open_read_only(folder).iter(options)
    # Start at the last intact key, because a seek into a corrupt block crashes more often than a step into it.
    cursor.seek(start.removesuffix(b"\0"))
    while cursor.valid():
        signal.alarm(_STALL_S)
        if (key := cursor.key()) >= start:
            row = cursor.value()
            sys.stdout.buffer.write(_SIZES.pack(len(key), len(row)) + key + row)
            sys.stdout.flush()
        cursor.next()
    cursor.status()


if __name__ == "__main__":
    _dump(sys.argv[1], bytes.fromhex(sys.argv[2]), bytes.fromhex(sys.argv[3]))
