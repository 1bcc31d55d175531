r"""The *row key*, under which replicas store a key and nodes refer to it. Only this module knows its offsets.

    row key   prefix | name
    prefix    the number of the key's partition, 2 bytes, big-endian
    name      store | 00 | key, as a client sends it

For example, the key "cart" of the store "default" in partition 5 has the row key b"\x00\x05default\x00cart". The rows
of a partition are thus adjacent, and in the order of their names. `Placement.prefix + name` builds a row key.

These functions do not validate a key; `View.is_row_key` does. They also accept the bounds of a range of row keys.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import STORE_BYTES_MAX

PARTITION_BYTES: Final = 2
"""The size of the prefix, and so the offset of the name."""


def partition_prefix(partition: int) -> bytes:
    """Return the prefix of the row keys in `partition`. It sorts before all of them."""
    return partition.to_bytes(PARTITION_BYTES, "big")


def prefix_of(key: bytes) -> bytes:
    """Return the prefix of a row key, which is its partition in encoded form."""
    return key[:PARTITION_BYTES]


def partition_of(key: bytes) -> int:
    """Return the number of a row key's partition."""
    if len(key) < PARTITION_BYTES:  # a malformed key from another node must reach its validation
        return int.from_bytes(key, "big")
    return key[0] << 8 | key[1]


def partition_end(key: bytes) -> bytes:
    """Return a bound above all row keys in the partition of `key`. Names are UTF-8, which never has the byte ff."""
    return prefix_of(key) + b"\xff"


def name_of(key: bytes) -> bytes:
    """Return the name in a row key: the store, a zero byte, and the client's key."""
    return key[PARTITION_BYTES:]


def store_of(key: bytes) -> bytes:
    """Return the store in a valid row key."""
    return key[PARTITION_BYTES : store_end(key, PARTITION_BYTES)]


def store_end(name: bytes, start: int) -> int:
    """Return the position of the zero byte that ends the store name, searching from `start`, or -1 if there is none.

    This is a loop because, when compiled, it needs a fifth of the instructions of `bytes.find` for a typical name.
    """
    for at in range(start, min(len(name), start + STORE_BYTES_MAX + 1)):
        if not name[at]:
            return at
    return -1
