"""The file of a backup: the lines of `export --all` between a first and a last one, in gzip (docs/backup.md).

Decides: what those two say, what a store's digest is, and when a file is whole.  Leaves to others: the line of a key
(`lines`), where keys come from (`backup`) and where they go (`restore`).
"""

from __future__ import annotations

import gzip
import hashlib
import zlib
from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import IO, Any, cast

import msgspec
from xxhash import xxh3_64_intdigest

from kvclient import Item
from kvclient.errors import InvalidRequest
from kvclient.ops.lock import TOKENS
from kvnode.admin import output
from kvnode.bulk import exporter, jsonl
from kvnode.bulk.importer import LINE_BYTES_MAX

FORMAT = 1
_FIRST_LINE = msgspec.json.encode({jsonl.BEGIN: FORMAT}) + b"\n"
_LEVEL = 1
"""Of gzip: the fastest, for compression shares its core with all else that a backup does."""
_TOKEN_DIGITS_MAX = 18
"""A number with more could not be raised and stay within 64 bits."""


class Tally(msgspec.Struct):
    """What one store holds, whatever the order of its keys and the shape of its cluster."""

    type: str
    keys: int = 0
    expiring: int = 0
    """Keys with an expiry.  They are not in the digest, which would change with time."""
    lock_tokens: int | None = None
    """The count of its locks' tokens.  It is not in the digest, for a restore raises it."""
    digest: str = "0" * 16
    """Of the other keys: the sum of XXH3-64 over their lines, modulo 2^64, in hexadecimal."""

    @property
    def permanent(self) -> int:
        """The keys that are in the digest."""
        return self.keys - self.expiring - (self.lock_tokens is not None)

    def add(self, store: str, items: list[Item]) -> list[bytes]:
        """Count some items, and return their lines as `export --all` has them."""
        found = [jsonl.dump(item, jsonl.json_text(item), store=store, explicit_expiry=True).encode() for item in items]
        digest = int(self.digest, 16)
        for item, line in zip(items, found, strict=True):
            if item.key == TOKENS and self.type == "value" and _is_count(item):
                self.lock_tokens = int(item.raw)
            elif item.expires_at:
                self.expiring += 1
            else:
                digest += xxh3_64_intdigest(line)
        self.keys += len(items)
        self.digest = f"{digest % 2**64:016x}"
        return found


def _is_count(item: Item) -> bool:
    digits = item.raw.strip().removeprefix(b"-")
    return item.is_json and digits.isdigit() and len(digits) <= _TOKEN_DIGITS_MAX


class Summary(msgspec.Struct):
    """What the last line says."""

    since: datetime
    until: datetime
    stores: dict[str, Tally]
    sha256: str
    """Of all lines before it."""

    @property
    def keys(self) -> int:
        """Those of all stores."""
        return sum(tally.keys for tally in self.stores.values())

    def stats(self) -> dict[str, Any]:
        """Return it for machines."""
        return {"keys": self.keys, **msgspec.to_builtins(self)}

    def describe(self) -> str:
        """Return it for people."""
        stores = exporter.format_store_counts({name: tally.keys for name, tally in self.stores.items() if tally.keys})
        return (
            f"{output.counted(self.keys, 'key')}{stores and f' ({stores})'}, taken from {self.since:%F %T} to"
            f" {self.until:%F %T} UTC; writes made during that time may or may not be included"
        )


class Writer:
    """Writes one backup into an empty file; that is whole after `end`.  Every call may raise OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._gzip = zlib.compressobj(_LEVEL, wbits=16 + zlib.MAX_WBITS)
        self._checksum = hashlib.sha256()
        self._write(_FIRST_LINE)

    def add(self, items: list[Item], exported: list[bytes]) -> None:
        """Write the lines of some items, each with the time when its value was written."""
        pairs, encode = zip(items, exported, strict=True), msgspec.json.encode
        self._write(b"".join([b'%b,"created_at":%b}\n' % (line[:-1], encode(item.created_at)) for item, line in pairs]))

    def end(self, since: datetime, until: datetime, stores: dict[str, Tally]) -> Summary:
        """Write the last line, and return what it says."""
        summary = Summary(since, until, stores, self._checksum.hexdigest())
        self._write(msgspec.json.encode({jsonl.END: summary}) + b"\n")
        self._file.write(self._gzip.flush())
        return summary

    def _write(self, data: bytes) -> None:
        self._checksum.update(data)
        self._file.write(self._gzip.compress(data))


def decompressed(file: IO[bytes]) -> IO[bytes]:
    """Return the text of a backup, from its beginning."""
    file.seek(0)
    return cast(IO[bytes], gzip.GzipFile(fileobj=file, mode="rb"))


def check(file: IO[bytes], name: str) -> Summary:
    """Read a backup to its end, and return its summary.  Raises InvalidRequest unless it is whole, or OSError."""
    if name == "-" or not file.seekable():
        raise InvalidRequest(
            f"{name} is not seekable, and a backup is verified before it is restored: save it to a file"
        )
    if file.read(2) != b"\x1f\x8b":
        raise InvalidRequest(f"{name} is not a backup; use `kvnode import` for the output of `kvnode export`")
    try:
        return _summary(iter(partial(decompressed(file).readline, LINE_BYTES_MAX), b""))
    except (EOFError, gzip.BadGzipFile, zlib.error, ValueError) as error:
        why = "the file is truncated" if isinstance(error, EOFError) else error
        raise InvalidRequest(f"cannot restore {name} ({why}); nothing was written: use another copy") from error


def _summary(found: Iterator[bytes]) -> Summary:
    checksum, last = hashlib.sha256(), next(found, b"")
    if last != _FIRST_LINE:
        raise ValueError(f"unknown header {last[:40]!r}; this version reads backup format {FORMAT}")
    for line in found:
        checksum.update(last)
        last = line
    try:
        summary = msgspec.json.decode(last, type=dict[str, Summary])[jsonl.END]
    except (msgspec.DecodeError, KeyError) as error:
        raise ValueError("the summary line is missing or corrupt") from error
    if summary.sha256 != checksum.hexdigest():
        raise ValueError("SHA-256 checksum mismatch")
    return summary
