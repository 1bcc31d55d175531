"""Sets of partitions as bitmaps: partition `n` is bit `n % 8` of byte `n // 8`."""

from __future__ import annotations

from collections.abc import Sequence


def to_bitmap(partitions: Sequence[int]) -> bytes:
    """Return the bitmap of `partitions`."""
    bits = bytearray(max(partitions, default=0) // 8 + 1)
    for number in partitions:
        bits[number >> 3] |= 1 << (number & 7)
    return bytes(bits)


def from_bitmap(bitmap: bytes) -> list[int]:
    """Return the partitions of `bitmap` in ascending order."""
    return [number for number in range(8 * len(bitmap)) if bitmap[number >> 3] >> (number & 7) & 1]


def rows_within(bitmap: bytes, keys: list[bytes]) -> list[bytes]:
    """Return those row `keys` whose partition is in `bitmap`."""
    return [key for key in keys if has_row(bitmap, key)]


def has_row(bitmap: bytes, key: bytes) -> bool:
    """Return whether `bitmap` has the partition of a row key, which is the key's first two bytes."""
    at = key[0] << 5 | key[1] >> 3
    return at < len(bitmap) and bitmap[at] >> (key[1] & 7) & 1 == 1
