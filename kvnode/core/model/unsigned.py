"""Read and write unsigned big-endian integers.

This module wraps the functions of the library `librt`, which handle only signed numbers. They are used because mypyc
compiles them to a few machine instructions, whereas `struct` and `int.from_bytes` take about a thousand.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be

_UNBOXED_MAX: Final = (1 << 62) - 1
"""The greatest `int` that compiled code holds in a machine word."""


def read_u32(data: bytes, at: int) -> int:
    """Return the number in the four bytes from offset `at`. Raises IndexError if `data` is too short."""
    return int(read_i32_be(data, at)) & 0xFFFF_FFFF


def write_u32(writer: BytesWriter, number: int) -> None:
    """Append a number, which must be below 2 ** 32, as four bytes."""
    write_i32_be(writer, number if number < 1 << 31 else number - (1 << 32))


def read_u64(data: bytes, at: int) -> int:
    """Return the number in the eight bytes from offset `at`. Raises IndexError if `data` is too short."""
    number = int(read_i64_be(data, at))
    return number if number >= 0 else number + (1 << 64)


def u64_modulo(data: bytes, divisor: int) -> int:
    """Return `read_u64(data, 0) % divisor`. With a divisor below 2 ** 30, every step fits in a machine word."""
    return (read_u32(data, 0) % divisor << 32 | read_u32(data, 4)) % divisor


def write_u64(writer: BytesWriter, number: int) -> None:
    """Append a number as eight bytes. Raises OverflowError if it is negative or too large."""
    if _UNBOXED_MAX >= number >= 0:  # in this order, a large number needs only one slow comparison
        write_i64_be(writer, number)
    else:
        writer.write(number.to_bytes(8, "big"))
