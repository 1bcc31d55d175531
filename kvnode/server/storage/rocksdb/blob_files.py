"""Detect damage in a RocksDB blob file, and write a substitute file that RocksDB can open.

RocksDB keeps large rows in blob files. When one is damaged, RocksDB's error message does not name the file.

The layout below is from db/blob/blob_log_format.h of RocksDB. Sizes are in bytes, integers are little-endian, and CRCs
are masked (`log_format.masked`).

    file     header | records | footer
    header   magic 4 | version 4 | 22 bytes, which are zero for the default column family without compression or expiry
    record   key size 8 | value size 8 | expiry 8 | crc of these 4 | crc of key and value 4 | key | value
    footer   magic 4 | record count 8 | expiry range 16 | crc 4
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final

from crc32c import crc32c

from kvnode.server.storage.rocksdb.log_format import masked

_MAGIC: Final = (0x00248F37).to_bytes(4, "little")
_HEADER: Final = _MAGIC + (1).to_bytes(4, "little") + bytes(22)
_RECORD: Final = struct.Struct("<QQQII")
_FOOTER_BYTES: Final = 32
_STAND_IN_BYTES: Final = 1 << 30
"""Size of the sparse file that replaces a damaged RocksDB blob file. It exceeds that of any real blob file."""


def is_intact(content: bytes) -> bool:
    """Return whether `content` is a complete blob file whose checksums match."""
    view = memoryview(content)
    at = len(_HEADER)
    end = len(content) - _FOOTER_BYTES
    if not content.startswith(_HEADER) or end < at or content[end:] != _footer(content[end + 4 : -4]):
        return False
    while at < end:
        key_bytes, value_bytes, _, header_crc, crc = _RECORD.unpack_from(content, at)
        start = at + _RECORD.size
        if header_crc != masked(crc32c(view[at : start - 8])):
            return False
        at = start + key_bytes + value_bytes
        if crc != masked(crc32c(view[start:at])):
            return False
    return at == end


def write_stand_in(path: Path, content: bytes) -> None:
    """Write a substitute for a damaged RocksDB blob file to `path`, so that RocksDB can open it.

    The substitute has a valid header, the surviving `content`, zeros for everything that is missing, and a valid
    footer.
    """
    with path.open("xb") as file:
        file.write(_HEADER + content[len(_HEADER) :])
        file.seek(max(len(content), _STAND_IN_BYTES))
        file.write(_footer(bytes(24)))


def _footer(fields: bytes) -> bytes:
    return _MAGIC + fields + masked(crc32c(_MAGIC + fields)).to_bytes(4, "little")
