"""One store or prefix of a backup, indexed by key in a temporary SQLite database.

A backup is not in key order, but a scan is. The database sorts it on disk, so that memory does not grow with the store.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import lru_cache
from io import BufferedReader
from typing import IO, TYPE_CHECKING, Any, cast

import msgspec
from xxhash import xxh3_128_digest

from kvclient import InvalidRequest
from kvclient.internal import Glob
from kvnode.tools.admin import output
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.restore import restored_state

if TYPE_CHECKING:
    import sqlite3

_encode = msgspec.msgpack.Encoder().encode
glob_of = lru_cache(maxsize=1)(Glob)
"""Compiles a pattern. Raises InvalidRequest."""


def is_selected(key: str, prefix: str, match: str | None) -> bool:
    """Return whether a scan with `prefix` and the pattern `match` would list `key`."""
    return key.startswith(prefix) and (match is None or glob_of(match).matches(key))


def fingerprint(contents: list[bytes], expires_ms: int) -> bytes:
    """Return a hash of a key's encoded values and its expiry time."""
    return xxh3_128_digest(_encode((contents, expires_ms)))


class SortedPart:
    """The lines of a part of a backup by key, and the keys among them that the user has selected."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._execute = database.execute

    def keys(self) -> Iterator[tuple[str, int, bytes]]:
        """Yield each key with its expiry time and its `fingerprint`, in the order of a scan."""
        return self._execute("SELECT key, expires_ms, fingerprint FROM lines ORDER BY key")

    def line(self, key: str) -> bytes:
        """Return the backup's line for `key`, or empty bytes if there is none."""
        found = self._execute("SELECT line FROM lines WHERE key = ?", (key,)).fetchone()
        return cast(bytes, found[0]) if found else b""

    def has(self, key: str) -> bool:
        """Return whether the backup has `key`."""
        return self._execute("SELECT 1 FROM lines WHERE key = ?", (key,)).fetchone() is not None

    def select(self, number: int, key: str, etag: str | None) -> bool:
        """Select `key` for line `number` of a preview. Return False, and change nothing, if it is selected."""
        return self._execute("INSERT OR IGNORE INTO selected VALUES (?, ?, ?)", (number, key, etag)).rowcount == 1

    def etag(self, key: str) -> str | None:
        """Return the ETag with which `key` was selected. None means that the key was missing."""
        return cast("str | None", self._execute("SELECT etag FROM selected WHERE key = ?", (key,)).fetchone()[0])

    def selected(self) -> Iterator[tuple[int, str, bytes]]:
        """Yield the preview's line number, the key and the backup's `line` for each selected key."""
        for number, key in self._execute("SELECT number, key FROM selected ORDER BY rowid"):
            yield number, key, self.line(key)


@contextmanager
def sorted_part(file: IO[bytes], store: str, prefix: str, match: str | None = None) -> Iterator[SortedPart]:
    """Index the keys of `store` that have `prefix` and fit the pattern `match`. Raises InvalidRequest.

    `file` must have passed `archive.check`.
    """
    try:
        import sqlite3  # some builds of Python lack it, and other restores succeed without it
    except ImportError as error:
        raise InvalidRequest("sorting a backup needs the sqlite3 module; use a Python that includes it") from error
    try:
        with closing(sqlite3.connect("")) as database:  # SQLite creates an anonymous file when its cache is full
            database.executescript(
                "PRAGMA journal_mode = OFF; PRAGMA temp_store = FILE;"
                "CREATE TABLE lines (key TEXT, expires_ms INTEGER, fingerprint BLOB, line BLOB);"
                "CREATE TABLE selected (number INTEGER, key TEXT UNIQUE, etag TEXT);"
            )
            with output.step("sorting the backup", "lines") as step:
                lines = step.counting(BufferedReader(cast(Any, archive.decompressed(file)), 1 << 20))
                database.executemany("INSERT INTO lines VALUES (?, ?, ?, ?)", _rows(lines, store, prefix, match))
                database.execute("CREATE INDEX by_key ON lines (key, expires_ms, fingerprint)")
            yield SortedPart(database)
    except sqlite3.OperationalError as error:
        raise InvalidRequest(
            f"cannot sort the backup in a temporary file: {error}; set TMPDIR to a directory with free space"
        ) from error


def _rows(
    lines: Iterator[bytes], store: str, prefix: str, match: str | None
) -> Iterator[tuple[str, int, bytes, bytes]]:
    for number, line in enumerate(lines, 1):
        try:
            entry = restored_state.parse_usual(line) or restored_state.parse(line)
            if entry is not None and entry.store == store and is_selected(entry.key, prefix, match):
                entry.key.encode()
                yield entry.key, entry.expires_ms, fingerprint(entry.contents, entry.expires_ms), line
        except (InvalidRequest, UnicodeEncodeError) as error:
            raise InvalidRequest(f"cannot read line {number:,} of the backup: {error}") from error
