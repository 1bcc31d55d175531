"""The backup file format: a header line, the lines of `export --all` and a summary line, compressed with gzip.

The summary holds a key count and a digest for each store, and a SHA-256 checksum that detects a truncated or corrupt
file. See docs/reference/formats.md.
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
"""The fastest gzip level, because compression shares one core with the rest of the backup."""
_TOKEN_DIGITS_MAX = 18
"""A longer lock token counter could overflow 64 bits when a restore increases it."""


class Tally(msgspec.Struct):
    """Key counts and a content digest for one store, independent of key order and cluster size."""

    type: str
    keys: int = 0
    expiring: int = 0
    """Number of keys with an expiry time. They are left out of the digest, which would otherwise change over time."""
    lock_tokens: int | None = None
    """The store's fencing token counter, if it has one. It is left out of the digest because a restore increases it."""
    digest: str = "0" * 16
    """Sum modulo 2^64 of the XXH3-64 hashes of the other keys' lines, in hexadecimal."""

    @property
    def permanent(self) -> int:
        """The number of keys that the digest covers."""
        return self.keys - self.expiring - (self.lock_tokens is not None)

    def add(self, store: str, items: list[Item]) -> list[bytes]:
        """Add `items` to the counts and the digest, and return their lines in the format of `export --all`."""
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
    """The last line of a backup: when it was taken, what each store holds, and a checksum."""

    since: datetime
    until: datetime
    stores: dict[str, Tally]
    sha256: str
    """Checksum of all preceding lines."""

    @property
    def keys(self) -> int:
        """The total number of keys in all stores."""
        return sum(tally.keys for tally in self.stores.values())

    def stats(self) -> dict[str, Any]:
        """Return the summary as a dictionary for `--json` output."""
        return {"keys": self.keys, **msgspec.to_builtins(self)}

    def describe(self) -> str:
        """Return the summary as one human-readable line."""
        stores = exporter.format_store_counts({name: tally.keys for name, tally in self.stores.items() if tally.keys})
        return (
            f"{output.counted(self.keys, 'key')}{stores and f' ({stores})'}, taken from {self.since:%F %T} to"
            f" {self.until:%F %T} UTC; writes made during that time may or may not be included"
        )


class Writer:
    """Writes a backup to an empty file. The file is complete after `end`. Every method may raise OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._gzip = zlib.compressobj(_LEVEL, wbits=16 + zlib.MAX_WBITS)
        self._checksum = hashlib.sha256()
        self._write(_FIRST_LINE)

    def add(self, items: list[Item], exported: list[bytes]) -> None:
        """Write the `exported` line of each item, extended with the item's creation time."""
        pairs, encode = zip(items, exported, strict=True), msgspec.json.encode
        self._write(b"".join([b'%b,"created_at":%b}\n' % (line[:-1], encode(item.created_at)) for item, line in pairs]))

    def end(self, since: datetime, until: datetime, stores: dict[str, Tally]) -> Summary:
        """Write the summary line, flush the compressor and return the summary."""
        summary = Summary(since, until, stores, self._checksum.hexdigest())
        self._write(msgspec.json.encode({jsonl.END: summary}) + b"\n")
        self._file.write(self._gzip.flush())
        return summary

    def _write(self, data: bytes) -> None:
        self._checksum.update(data)
        self._file.write(self._gzip.compress(data))


def decompressed(file: IO[bytes]) -> IO[bytes]:
    """Rewind a backup file and return a stream of its decompressed content."""
    file.seek(0)
    return cast(IO[bytes], gzip.GzipFile(fileobj=file, mode="rb"))


def check(file: IO[bytes], name: str) -> Summary:
    """Verify a backup's checksum and return its summary.

    Raises InvalidRequest if the file is not a complete backup, and OSError if it cannot be read.
    """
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
