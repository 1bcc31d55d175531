"""Read an input file as UTF-8 in pieces of bounded size: decompress it, convert its encoding and split its lines.

The UTF-8 bytes are passed to the format readers as Latin-1 text, which has one character for each byte. The constant
`VIEW` names that codec. The length of a string is therefore its size in bytes, and invalid UTF-8 causes an error only
when the entry that contains it is parsed.
"""

from __future__ import annotations

import codecs
import gzip
import io
import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import IO, Any, NamedTuple

from kvclient import InvalidRequest
from kvnode.tools.bulk.jsonl import Line

VIEW = "latin-1"
CHUNK_BYTES = 64 << 10
BLANK_LINES_MAX = 1 << 20
"""Maximum number of consecutive blank lines. It equals the row limit of a spreadsheet."""
_MARKED_ENCODINGS = ("utf-8-sig", "utf-16", "utf-32")
"""The results of `json.detect_encoding` for a file that starts with a byte order mark."""
_GZIP = b"\x1f\x8b"
_OTHER_FILES = {
    b"PK\x03\x04": "a ZIP archive or an .xlsx or .ods workbook; unpack it, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an .xls workbook; save the sheet as CSV",
    b"BZh91AY": "compressed with bzip2; use `bzcat FILE | kvnode import -`",
    b"\xfd7zXZ\0": "compressed with xz; use `xzcat FILE | kvnode import -`",
    b"\x28\xb5\x2f\xfd": "compressed with zstd; use `zstdcat FILE | kvnode import -`",
    _GZIP: "compressed with gzip twice; use `zcat FILE | kvnode import -`",
    b"SQLite format 3\0": "an SQLite database; export the table as CSV or JSON",
}
_LOAD = (
    "load it into a local server with `redis-server --bind 127.0.0.1 --port 6390 {}` in a copy of Redis's data"
    " directory, and then run `kvnode import redis://127.0.0.1:6390/0`"
)
_RDB = f"a Redis RDB snapshot; {_LOAD.format('--dbfilename NAME')}"
AOF = f"a Redis append-only file (AOF) or a part of one; {_LOAD.format('--appendonly yes')}"
_IS_AOF = re.compile(rb"aof-(?:preamble|base)\xc0\x01")
"""Matches the header field that marks a Redis RDB snapshot as the first part of an append-only file (AOF)."""
_RDB_START = re.compile(rb"(?:REDIS00\d\d|VALKEY\d{3})[\xfa\xfe\xff]")
_AOF_START = re.compile(rb"(?:#TS:\d+\r\n)?\*\d+\r\n\$\d+\r\n|file \S+ seq \d+ type [bhi]\b")  # or its manifest


class Entry(NamedTuple):
    """One key and value of an input, not yet parsed."""

    number: int
    """The entry's position in the input, from which an import can resume. In line-based formats it equals `line`."""
    line: int
    parse: Callable[[], Line | None]
    """Parses the entry, and returns None if there is nothing to write.

    It raises InvalidRequest for an invalid entry; later entries can still be read.
    """
    name: str = ""
    """The name of the entry in error messages, for an input without line numbers, such as a Redis database."""


class Text(NamedTuple):
    """An import file opened as text, after decompression and conversion of its encoding."""

    head: str
    """The start of the text, for detecting its format: at least `CHUNK_BYTES`, unless the file is shorter."""
    stream: IO[str]
    """A stream of the file's whole text. It starts at the beginning, so it repeats the preview in `head`."""
    layers: list[str]
    """The names of the compression and the encoding that the original file used, such as "gzip", to show the user."""


def open_text(file: IO[bytes], encoding: str | None = None) -> Text:
    """Return the content of a binary file or pipe as `Text`, decompressed and converted to UTF-8.

    A byte order mark takes precedence over `encoding`. Raises InvalidRequest for an unsupported kind of file, such as a
    tar archive.
    """
    layers = []
    head, chunks = _peek(iter(partial(file.read, CHUNK_BYTES), b""))
    if head.startswith(_GZIP):
        layers.append("gzip")
        head, chunks = _peek(_decompress(chunks))
    for magic, what in _OTHER_FILES.items():
        if head.startswith(magic):
            raise InvalidRequest(f"the file is {what}")
    if _RDB_START.match(head):
        raise InvalidRequest(f"the file is {AOF if _IS_AOF.search(head, 0, 512) else _RDB}")
    if _AOF_START.match(head):
        raise InvalidRequest(f"the file is {AOF}")
    if head[257:262] == b"ustar" and b"\0" in head[:100]:
        raise InvalidRequest("the file is a tar archive; unpack it and import the files in it")
    detected = json.detect_encoding(head)
    if not encoding or detected in _MARKED_ENCODINGS:
        encoding = detected
    if encoding == "utf-8-sig":
        head, chunks = _peek(chain([next(chunks).removeprefix(codecs.BOM_UTF8)], chunks))
    elif codecs.lookup(encoding).name != "utf-8":
        layers.append(encoding)
        head, chunks = _peek(_transcode(chunks, encoding))
    return _as_text(head, chunks, layers)


def with_longer_head(text: Text, size: int) -> Text:
    """Return `text` with its preview `head` extended to `size` bytes, or to the end of a shorter input.

    `text.stream` must not have been read yet, and the result replaces `text`.
    """
    chunks = (chunk.encode(VIEW) for chunk in iter(partial(text.stream.read, CHUNK_BYTES), ""))
    return _as_text(*_peek(chunks, size), text.layers)


def _as_text(head: bytes, chunks: Iterator[bytes], layers: list[str]) -> Text:
    stream = io.TextIOWrapper(io.BufferedReader(_ChunkReader(chunks), CHUNK_BYTES), VIEW, newline="")
    return Text(head.decode(VIEW), stream, layers)


def _peek(chunks: Iterator[bytes], size: int = CHUNK_BYTES) -> tuple[bytes, Iterator[bytes]]:
    head = b""
    while len(head) < size and (chunk := next(chunks, None)) is not None:
        head += chunk
    return head, chain([head], chunks)


def _decompress(chunks: Iterator[bytes]) -> Iterator[bytes]:
    try:
        with gzip.GzipFile(fileobj=io.BufferedReader(_ChunkReader(chunks))) as file:
            yield from iter(partial(file.read, CHUNK_BYTES), b"")
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise InvalidRequest(f"the gzip data is truncated or damaged ({error}); copy the file again") from error


def _transcode(chunks: Iterator[bytes], encoding: str) -> Iterator[bytes]:
    try:
        yield from (text.encode() for text in codecs.iterdecode(chunks, encoding))
    except UnicodeError as error:
        raise InvalidRequest(f"the file is not valid {encoding}; name its encoding with --encoding") from error


class _ChunkReader(io.RawIOBase):
    """Presents chunks of bytes as a file."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._rest = self._rest or memoryview(next(self._chunks, b""))
        count = min(len(buffer), len(self._rest))
        buffer[:count], self._rest = self._rest[:count], self._rest[count:]
        return count


def lines(stream: IO[str], bytes_max: int) -> Iterator[tuple[int, bytes]]:
    """Yield a tuple of the line number and the bytes of each line that is not blank.

    Raises InvalidRequest if a line is longer than `bytes_max`, or if there are too many blank lines in a row.
    """
    last = 0
    for number, line in enumerate(iter(partial(stream.readline, bytes_max + 1), ""), 1):
        if len(line) > bytes_max:
            raise too_long(number, "line", bytes_max)
        if line.strip(" \t\r\n"):
            last = number
            raw = line.encode(VIEW)
            del line  # it may be large
            yield number, raw
        elif number - last > BLANK_LINES_MAX:
            raise too_many_blank_lines(last + 1)


def too_long(line: int, what: str, bytes_max: int) -> InvalidRequest:
    """Return the error for a line, row or entry that exceeds its limit."""
    return InvalidRequest(
        f"line {line}: the {what} is longer than the limit of {bytes_max:,} bytes; split the value, or raise"
        " value_bytes_max"
    )


def too_many_blank_lines(line: int) -> InvalidRequest:
    """Return the error for a run of blank lines that starts at `line` and exceeds its limit."""
    return InvalidRequest(f"line {line}: more than {BLANK_LINES_MAX:,} consecutive lines are blank; remove them")


def decode(view: str) -> str:
    """Decode UTF-8 input that was read as Latin-1 text (`VIEW`). Raises InvalidRequest unless it is valid UTF-8."""
    try:
        return view if view.isascii() else view.encode(VIEW).decode()
    except UnicodeDecodeError as error:
        raise InvalidRequest(
            f"not UTF-8: {error.reason} {error.object[error.start]:#x}; save the file as UTF-8, or name its encoding,"
            " such as --encoding cp1252 for Excel on Western Windows"
        ) from error
