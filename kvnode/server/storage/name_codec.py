"""The keys of the name index, which orders a node's rows by name instead of by partition (R198).

A *name* is a row key without its partition: a store, a zero byte and a key. An *entry* is a database key with an empty
value:

    entry    ff ff fe | name, with 00 ff for each zero byte | 00 | partition 2

The escape keeps a name before all longer ones that start with it. The partition is part of the entry, because a name
can have rows in two partitions after a change of `hash_tags`. Earlier releases never read keys with this prefix.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

PREFIX: Final = b"\xff\xff\xfe"
END: Final = b"\xff\xff\xfe\xff"
"""A key above all entries. Names are UTF-8, which never contains the last byte."""
ROWS_END: Final = b"\xff"
"""A key above the rows of all partitions. The rings and metadata that follow have no entries."""


def bound(name: bytes) -> bytes:
    """Return a key that is above the entries of all smaller names, and below all other entries."""
    return PREFIX + name.replace(b"\0", b"\0\xff")


def entries(keys: Iterable[bytes]) -> list[bytes]:
    """Return the entries of those database keys that belong to a partition."""
    return [b"%b%b%b%b" % (PREFIX, key[2:].replace(b"\0", b"\0\xff"), b"\0", key[:2]) for key in keys if key[0] != 0xFF]


def row_keys(found: list[bytes]) -> list[bytes]:
    """Return the row keys of the entries `found`."""
    return [entry[-2:] + entry[3:-3].replace(b"\0\xff", b"\0") for entry in found]


def changes(items: Iterable[tuple[bytes, bytes | None]]) -> tuple[list[bytes], list[bytes]]:
    """Return the entries to add and to remove together with the rows `items`, in which None removes a row.

    No key may be both written and removed. The added entries are sorted, because RocksDB then inserts them faster.
    """
    written: list[bytes] = []
    removed: list[bytes] = []
    for key, row in items:
        (removed if row is None else written).append(key)
    return sorted(entries(written)), entries(removed)
