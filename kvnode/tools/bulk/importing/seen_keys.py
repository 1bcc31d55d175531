"""Remember the keys of an import, to find those that its input repeats.

The first `IN_MEMORY_MAX` keys are kept in memory, and the others in a temporary SQLite database with a cache of fixed
size. A key is stored as a hash of 128 bits, so a collision is not a practical concern.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from xxhash import xxh3_128_digest

from kvclient import ConfigError

if TYPE_CHECKING:
    import sqlite3

IN_MEMORY_MAX = 250_000
"""Maximum number of keys in memory. Their hashes take about 25 MB."""
_CACHE_KIB = 32 << 10


class SeenKeys:
    """A set of keys. Unless it `spills` to disk, it does not remember the keys beyond `IN_MEMORY_MAX`."""

    def __init__(self, *, spills: bool) -> None:
        self._spills = spills
        self._first: set[bytes] = set()
        self._database: sqlite3.Connection | None = None
        self.is_exact = True
        """False once a key was not remembered."""

    def add(self, store: str, key: str) -> bool:
        """Remember a key, and return whether it is known to have been added before. Raises ConfigError."""
        digest = xxh3_128_digest(f"{store}\0{key}".encode(errors="surrogatepass"))
        if digest in self._first:
            return True
        if len(self._first) < IN_MEMORY_MAX:
            self._first.add(digest)
        elif self._spills:
            return self._add_on_disk(digest)
        else:
            self.is_exact = False
        return False

    def close(self) -> None:
        """Delete the temporary file."""
        if self._database is not None:
            self._database.close()

    def _add_on_disk(self, digest: bytes) -> bool:
        try:
            import sqlite3  # some builds of Python lack it, and small imports do not need it
        except ImportError as error:
            raise _cannot_check("this Python has no sqlite3 module; use one that includes it") from error
        try:
            if self._database is None:
                self._database = sqlite3.connect("")  # SQLite creates an anonymous file when its cache is full
                self._database.executescript(
                    f"PRAGMA journal_mode = OFF; PRAGMA temp_store = FILE; PRAGMA cache_size = -{_CACHE_KIB};"
                    "CREATE TABLE seen (digest BLOB PRIMARY KEY) WITHOUT ROWID;"
                )
            return not self._database.execute("INSERT OR IGNORE INTO seen VALUES (?)", (digest,)).rowcount
        except sqlite3.Error as error:
            raise _cannot_check(f"{error}; set TMPDIR to a directory with free space") from error


def _cannot_check(cause: str) -> ConfigError:
    return ConfigError(f"cannot check more than {IN_MEMORY_MAX:,} keys for repeats: {cause}, or pass --allow-repeats")
