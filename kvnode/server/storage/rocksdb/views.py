"""Open a database for reading, without changing a byte of its directory.

Even a read-only open through rocksdict rewrites a file. RocksDB therefore opens a *view* instead: a temporary directory
with symbolic links to the table and blob files. The view's manifest is the database's own, or a substitute.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import zip_longest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from rocksdict import Options, Rdict, ReadOptions

from kvnode.server.storage import sectors
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.log.records import CHECKPOINT_KEY
from kvnode.server.storage.rocksdb import blob_files, unverified
from kvnode.server.storage.rocksdb.errors import storage_error
from kvnode.server.storage.rocksdb.log_format import numbered_files
from kvnode.server.storage.rocksdb.manifest import SEQUENCE_MAX, Manifest

AFTER_ALL_KEYS: Final = CHECKPOINT_KEY + b"\0"
_PREFIX: Final = "kvnode-view-"
_SEARCH_S: Final = 10.0
"""Time limit for finding out which file of a corrupt database is damaged.

The node runs this search before it stops, so that its error message can name the file.
"""


class Stuck(NamedTuple):
    """The key at which a database iterator stopped because of an error, and the reason."""

    key: bytes
    """The key at which the iterator failed: all lower keys of its range have been read."""
    reason: str


class Views:
    """Opens read-only views of one database: temporary directories with links to its files."""

    def __init__(self, rows: Path, scratch: Path) -> None:
        self.rows = rows
        self.scratch = scratch
        self.files = {file.name: file for suffix in (".sst", ".blob") for file in numbered_files(rows, suffix)}
        """The database's files by name, each with the path that is opened in its place.

        Callers may add files, or substitute repaired copies that they keep in `scratch`.
        """

    def names(self, suffix: str) -> list[str]:
        """Return the names of the files that end in `suffix`."""
        return [name for name in self.files if name.endswith(suffix)]

    @contextmanager
    def open(
        self, manifest: Manifest, options: Options | None = None, names: Iterable[str] | None = None
    ) -> Iterator[Rdict]:
        """A context manager that opens the database read-only, with `manifest` as its list of files.

        RocksDB opens a temporary directory with links to the real files. If `names` is given, only those files are
        linked. With the default `options`, the database opens even if table files are damaged. Raises StorageError or
        OSError.
        """
        with TemporaryDirectory(dir=self.scratch) as folder:
            for name in self.files if names is None else names:
                Path(folder, name).symlink_to(self.files[name].absolute())
            Path(folder, "CURRENT").write_text(f"{manifest.path.name}\n")
            if manifest.is_stored:
                Path(folder, manifest.path.name).symlink_to(manifest.path.absolute())
            else:
                Path(folder, manifest.path.name).write_bytes(manifest.content)
            try:
                database = unverified.open_read_only(folder, options)
            except Exception as error:  # rocksdict raises the base class `Exception`.
                reason = str(error).replace(folder, str(self.rows))
                problem = f"the database in {self.rows} cannot be opened"
                find = partial(self._find_listed, manifest) if options is not None else lambda: None
                raise storage_error(reason, problem, self.rows, find) from error
            with closing(database):
                yield database

    def manifest_of(self, tables: Iterable[str], sequence: int = SEQUENCE_MAX) -> Manifest:
        """Build a RocksDB manifest that lists `tables` and all blob files.

        A database that is opened with it shows only the rows with sequence numbers up to `sequence`.
        """
        sizes = {name: self.files[name].stat().st_size for name in tables}
        return Manifest.of_files(self.rows, sizes, self.names(".blob"), sequence)

    def is_usable(self, table: str) -> bool:
        """Return whether a table file's footer and index are intact."""
        if not self.files[table].stat().st_size:  # RocksDB crashes if a manifest gives this size.
            return False
        try:
            with self.open(self.manifest_of([table]), names=[table]) as database:
                return seek_error(database, AFTER_ALL_KEYS, AFTER_ALL_KEYS + b"\0") is None
        except DamagedRow:
            return False

    def find_damaged(self, database: Rdict) -> str | None:
        """Search for a damaged table or blob file of `database`, and return its name.

        Return None if there is none, or if the search has found none after `_SEARCH_S` seconds.
        """
        until_s = time.monotonic() + _SEARCH_S
        for name in (*table_levels(database), *self.names(".blob")):
            with suppress(OSError, KeyError):  # A compaction may have replaced the file.
                if name.endswith(".sst") and not self.is_usable(name) and self.files[name].exists():
                    return name
                if name.endswith(".blob") and not blob_files.is_intact(sectors.read(self.files[name])[0]):
                    return name
            if time.monotonic() > until_s:
                break
        return None

    def _find_listed(self, manifest: Manifest) -> str | None:
        with suppress(DamagedRow), self.open(manifest) as database:
            return self.find_damaged(database)
        return None

    def unlisted(self, database: Rdict) -> list[str]:
        """Return the usable table files that the manifest of `database` does not list."""
        listed = table_levels(database)
        return [name for name in self.names(".sst") if name not in listed and self.is_usable(name)]

    def hides_rows(self, database: Rdict) -> bool:
        """Return whether `database` lacks writes because its manifest omits a table file that holds them.

        Files left over from a compaction do not count, because they hold nothing newer than the manifest's last
        sequence number.
        """
        if not (tables := self.unlisted(database)):
            return False
        if not (sequence := database.latest_sequence_number()):  # A compaction may reset sequence numbers to 0.
            return True
        with ExitStack() as stack:
            scans = []
            for last in (sequence, SEQUENCE_MAX):
                view = stack.enter_context(self.open(self.manifest_of(tables, last), names=self._with_blobs(tables)))
                scans.append(stack.enter_context(closing(read_range(view, b"", AFTER_ALL_KEYS))))
            return any(older != newer for older, newer in zip_longest(*scans))

    def _with_blobs(self, tables: list[str]) -> list[str]:
        return tables + self.names(".blob")


@contextmanager
def views_of(rows: Path, *, may_write: bool = False) -> Iterator[Views]:
    """Provide a `Views` for the database directory `rows`, with scratch space that is removed afterwards.

    With `may_write`, the scratch space is created inside `rows` if there is no usable temporary directory.
    """
    try:
        scratch = TemporaryDirectory(prefix=_PREFIX)
    except OSError as error:
        if not may_write:
            raise OSError(error.errno, f"{error.strerror}; set TMPDIR to a writable directory") from error
        scratch = TemporaryDirectory(prefix=_PREFIX, dir=rows)
    with scratch:
        yield Views(rows, Path(scratch.name))


def table_levels(database: Rdict) -> Mapping[str, int]:
    """Return the level of each table file in the manifest of `database`, by name."""
    return {table["name"].lstrip("/"): table["level"] for table in database.live_files()}


def read_range(
    database: Rdict, start: bytes, end: bytes, *, verify: bool = True
) -> Generator[tuple[bytes, bytes], None, Stuck | None]:
    """Yield the rows with start <= key < end.

    If a read error ends the scan early, the generator returns a `Stuck` with the key and the reason.
    """
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    options.set_verify_checksums(verify)
    cursor = database.iter(options)
    cursor.seek(start)
    while cursor.valid():
        key = cursor.key()
        yield key, cursor.value()
        start = key + b"\0"
        cursor.next()
    try:
        cursor.status()
    except Exception as error:  # rocksdict raises the base class `Exception`.
        return Stuck(start, str(error))
    return None


def seek_error(database: Rdict, key: bytes, end: bytes) -> Stuck | None:
    """Try to read the first row with a key in [`key`, `end`). Return the error as a `Stuck`, or None on success."""
    with closing(read_range(database, key, end)) as rows:
        try:
            next(rows)
        except StopIteration as stop:
            stuck: Stuck | None = stop.value
            return stuck
    return None
