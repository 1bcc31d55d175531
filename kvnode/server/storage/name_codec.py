"""The entries of the name index, which orders a node's rows by name instead of by partition (R198).

A *name* is a row key without its partition: a store, a zero byte and a key. An *entry* is a database key, whose value
is empty or holds the header of the row's value (R252):

    entry    ff ff fe | name, with 00 ff for each zero byte | 00 | partition 2
    header   version 44 | expires_at 8 | created_at 8 | tag 1

The escape keeps a name before all longer ones that start with it. The partition is part of the entry, because a name
can have rows in two partitions after a change of `hash_tags`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Final

from kvnode.core.model.row_key import PARTITION_BYTES, name_of, prefix_of
from kvnode.server.storage.row_codec import value_header

PREFIX: Final = b"\xff\xff\xfe"
END: Final = b"\xff\xff\xfe\xff"
"""A key above all entries. Names are UTF-8, which never contains the last byte."""
ROWS_END: Final = b"\xff"
"""A key above the rows of all partitions. The rings and metadata that follow have no entries."""
_NAME_AT: Final = 3
_NAME_END: Final = -1 - PARTITION_BYTES
"""The bounds of the name in an entry: after `PREFIX`, and before the zero byte and the partition."""
_replace: Final[Callable[[bytes, bytes, bytes], bytes]] = bytes.replace  # Compiled code looks up a method at each call.


def bound(name: bytes) -> bytes:
    """Return a key that is above the entries of all smaller names, and below all other entries."""
    return PREFIX + name.replace(b"\0", b"\0\xff")


def entries(keys: Iterable[bytes]) -> list[bytes]:
    """Return the entries of those database keys that belong to a partition."""
    return [_entry(key) for key in keys if key[0] != 0xFF]


def _entry(key: bytes) -> bytes:
    return b"%b%b%b%b" % (PREFIX, _replace(name_of(key), b"\0", b"\0\xff"), b"\0", prefix_of(key))


def row_keys(found: list[bytes]) -> list[bytes]:
    """Return the row keys of the entries `found`."""
    return [row_key(entry) for entry in found]


def row_key(entry: bytes) -> bytes:
    """Return the row key of an entry."""
    return entry[-PARTITION_BYTES:] + _replace(entry[_NAME_AT:_NAME_END], b"\0\xff", b"\0")


def changes(
    items: Iterable[tuple[bytes, bytes | None]], headers_from_bytes: int | None
) -> tuple[list[tuple[bytes, bytes]], list[bytes]]:
    """Return the entries to write, with their values, and those to remove together with the rows `items`.

    None removes a row, and no key may be both written and removed. `headers_from_bytes` is that of the database.
    The written entries are sorted, because RocksDB then inserts them faster.
    """
    written: list[tuple[bytes, bytes]] = []
    removed: list[bytes] = []
    for key, row in items:
        if row is None:
            removed.append(key)
        elif key[0] != 0xFF:
            written.append((_entry(key), b"" if headers_from_bytes is None else value_header(row, headers_from_bytes)))
    written.sort(key=itemgetter(0))
    return written, entries(removed)
