"""Decompress an untrusted backup in constant memory, and reject it early if it cannot be a real backup.

A backup may have any size, so the limits apply to its shape: the length and nesting of a line, the compression ratio,
and repeated lines. Each violation is a ValueError.
"""

from __future__ import annotations

import gzip
import io
from collections.abc import Iterator
from itertools import accumulate
from typing import IO, Any, cast

from xxhash import xxh3_128_intdigest

from kvclient.content import NESTING_MAX

GZIP_MAGIC = b"\x1f\x8b"
MIB = 1 << 20
LINE_BYTES_MAX = 65 * MIB
"""Maximum length of a backup line: 64 MiB for the largest possible value, and 1 MiB for the other fields."""
_ENCODED_BYTES_MAX = {b'"base64":': 87 * MIB, b'"json":': 129 * MIB}
"""Maps the fields "base64" and "json" to the maximum length of a backup line that has its value in that field.

Base64 enlarges a value by a third, and a JSON string doubles it if every byte is escaped.
"""
LINE_NESTING_MAX = NESTING_MAX + 3
"""Maximum JSON nesting depth of a backup line.

It is the limit for a value plus three, for the line's object, its "siblings" array and one sibling's object.
"""
_NESTING_CHECKED_BYTES = MIB
"""Number of bytes at the start of each backup line whose JSON nesting depth is checked.

The check runs at only about 10 MB/s. The parser checks the rest of the line during the restore.
"""
RATIO_MAX = 400
"""Maximum compression ratio of a backup. A file that expands more is rejected as a decompression bomb.

The gzip format allows a ratio of 1,032, but `kvnode backup` reaches only about 256, even on zeros.
"""
RATIO_FREE_BYTES = 16 * MIB
"""The limit on the compression ratio (`RATIO_MAX`) applies only after this many bytes have been decompressed."""
_PIECE_BYTES = 64 * 1024
_INPUT_BYTES_MAX = 8 * _PIECE_BYTES
"""Maximum compressed bytes that may be read, including read-ahead, to produce one piece of output.

This stops a stream of endless gzip headers or padding, which yields no output at all.
"""
_SINGLE_BYTE_COST = 16
"""Number of bytes that each one-byte read of a compressed backup counts towards the limit `_INPUT_BYTES_MAX`.

`gzip` reads file names and padding byte by byte, which is slow. The higher count makes a hostile file that is full of
them reach the limit sooner.
"""
_RECENT_LINES_MAX = 65_536
"""Number of recent backup lines whose hashes are kept in order to detect duplicate lines.

A duplicate line is a sign of a decompression bomb. Older lines need no check, because repeating a distant line does not
improve compression.
"""
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{}'))
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")


class _Input:
    """Wraps a compressed backup file to count and limit the bytes read, and optionally to copy them to another file."""

    def __init__(self, head: bytes, file: IO[bytes], copy: IO[bytes] | None) -> None:
        self._head = head
        self._file = file
        self._copy = copy
        self.total = 0
        self.limit = _INPUT_BYTES_MAX

    def read(self, size: int) -> bytes:
        data, self._head = self._head[:size] or self._file.read(size), self._head[size:]
        self.total += len(data)
        self.limit -= _SINGLE_BYTE_COST - 1 if size == 1 else 0
        if self.total > self.limit:
            raise ValueError("a long run of its bytes contains no data")
        if self._copy is not None:
            self._copy.write(data)
        return data


class _Unpacked(io.RawIOBase):
    """A raw stream of an uncompressed backup. Like a `GzipFile`, it leaves the file open when it is closed."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    def readable(self) -> bool:
        """Return True."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Read the next bytes into `buffer`, and return their number."""
        data = self._file.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def content(head: bytes, file: IO[bytes]) -> IO[bytes]:
    """Return a stream of the lines of `file`, which is compressed if its first bytes, `head`, say so."""
    if head == GZIP_MAGIC:
        return cast(IO[bytes], gzip.GzipFile(fileobj=file, mode="rb"))
    return io.BufferedReader(_Unpacked(file), _PIECE_BYTES)


class _Nesting:
    """Tracks the nesting depth of one line of JSON, which arrives in pieces."""

    def __init__(self) -> None:
        self._depth = 0
        self._is_in_string = False
        self._escape = b""

    def deepest(self, piece: bytes) -> int:
        """Scan the next piece of the JSON line, and return the greatest nesting depth reached in that piece."""
        piece = self._escape + piece
        if b"\\" in piece:
            piece = piece.replace(b"\\\\", b"").replace(b'\\"', b"")
        self._escape = b"\\" if piece.endswith(b"\\") else b""
        if self._is_in_string and b'"' not in piece:
            return self._depth
        parts = piece.translate(_STEPS, _NOT_STRUCTURE).split(b'"')
        steps = memoryview(b"".join(parts[self._is_in_string :: 2])).cast("b")
        self._is_in_string ^= len(parts) % 2 == 0
        depths = list(accumulate(steps, initial=self._depth))
        self._depth = depths[-1]
        return max(depths)


def _line_bytes_max(first_piece: bytes) -> int:
    return max([LINE_BYTES_MAX, *(limit for field, limit in _ENCODED_BYTES_MAX.items() if field in first_piece)])


def pieces(head: bytes, file: IO[bytes], copy: IO[bytes] | None = None) -> Iterator[bytes]:
    """Decompress a backup and yield its lines. A long line is yielded in several pieces.

    `head` holds the bytes that the caller has already read from `file`. If `copy` is given, the compressed bytes are
    also written to it.

    Raises ValueError if the backup exceeds a limit, such as the maximum line length. Errors of `gzip` propagate.
    """
    source = _Input(head, file, copy)
    lines = content(head, cast(IO[bytes], source))
    recent: set[int] = set()
    number = total = 0
    while piece := lines.readline(_PIECE_BYTES):
        number += 1
        if not piece.startswith(b"{"):
            raise ValueError(f"line {number:,} is not a JSON object")
        if (digest := xxh3_128_intdigest(piece)) in recent:  # the first piece includes the store and the key
            raise ValueError(f"line {number:,} repeats an earlier line")
        if len(recent) == _RECENT_LINES_MAX:
            recent.clear()
        recent.add(digest)
        is_flat = piece.endswith(b"\n") and piece.count(b"[") + piece.count(b"{") <= LINE_NESTING_MAX
        nesting = None if is_flat else _Nesting()
        start = total
        bytes_max = LINE_BYTES_MAX if is_flat else _line_bytes_max(piece)
        while piece:
            total += len(piece)
            source.limit = source.total + _INPUT_BYTES_MAX
            if total - start > bytes_max:
                raise ValueError(f"line {number:,} is longer than {bytes_max // MIB} MiB")
            if total > RATIO_FREE_BYTES and total > RATIO_MAX * source.total:
                raise ValueError(f"it expands more than {RATIO_MAX}-fold; if you recompressed it, use `gzip -1`")
            if nesting is not None and nesting.deepest(piece) > LINE_NESTING_MAX:
                raise ValueError(f"line {number:,} has a value that is nested deeper than {NESTING_MAX} levels")
            nesting = nesting if total - start < _NESTING_CHECKED_BYTES else None
            yield piece
            piece = b"" if piece.endswith(b"\n") else lines.readline(_PIECE_BYTES)
