"""Read every intact row of a stopped node, without changing a byte of its directory (R91).

Each backend reads its database past any damage. The intact records of the node's own log are read into memory, and take
precedence over the database. No corrupt row gets through, because every row has its own checksum (R46).
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from kvnode.core.model.record import KeyState
from kvnode.server.storage import row_codec, row_delta
from kvnode.server.storage.database import Backend, Damage, LastRun, Row, StoppedDatabase
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.log import recovery as log_recovery
from kvnode.server.storage.log.files import LogFolder
from kvnode.server.storage.log.pending_rows import PendingRows, merge_newer


class OfflineRows:
    """A reader of the rows in a stopped node's data directory. Its scans count the corrupt data in `damage`."""

    def __init__(self, database: StoppedDatabase, logged: PendingRows, damage: Damage) -> None:
        self._database = database
        self._logged = logged
        self.damage = damage

    def uncounted(self) -> OfflineRows:
        """Return a second reader of the same rows, whose scans do not add to this reader's `damage` counters."""
        return OfflineRows(self._database, self._logged, Damage())

    def scan(self, start: bytes = b"", end: bytes = row_codec.META_PREFIX) -> Generator[tuple[bytes, KeyState]]:
        """Yield the intact rows with start <= key < end in strictly increasing key order.

        Changes that are stored separately from their rows (deltas) are applied (R95).
        """
        deltas = {row_delta.key_of(name): delta for name, delta in self.scan_meta(row_delta.PREFIX)}
        for key, row in self._latest(start, end):
            try:
                state = row_codec.decode(key, row)
                yield key, row_delta.apply(key, state, deltas[key]) if key in deltas else state
            except DamagedRow:
                self.damage.rows += 1

    def load_meta(self, name: str) -> bytes | None:
        """Return the metadata value `name`, or None if it is missing or damaged."""
        with closing(self.scan_meta(name)) as values:
            found, value = next(values, ("", None))
        return value if found == name else None

    def scan_meta(self, prefix: str) -> Generator[tuple[str, bytes]]:
        """Yield the intact metadata values whose names start with `prefix`, with their names."""
        for key, row in self._latest(*row_codec.meta_range(prefix)):
            try:
                value = row_codec.decode_meta(key, row)
            except DamagedRow:
                self.damage.rows += 1
                continue
            yield row_codec.meta_name(key), value

    def _latest(self, start: bytes, end: bytes) -> Iterator[Row]:
        items = merge_newer(iter(self._logged.snapshot(start, end) or ()), self._intact(start, end))
        return ((key, row) for key, row in items if row is not None)

    def _intact(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Yield the database's rows that pass their checksums, in strictly increasing key order."""
        last = b""
        for key, row in self._database.readable(start, end, self.damage):
            if not row_codec.has_checksum(key, row):
                self.damage.rows += 1
            elif key > last:  # a corrupt key can derail an iterator that ignores checksums
                last = key
                yield key, row


@contextmanager
def read_rows(rows: Path, backend: Backend, last: LastRun) -> Iterator[OfflineRows]:
    """Open the database and the log in the directory `rows` for reading. No node may start on them meanwhile."""
    damage = Damage()
    with backend.read_stopped(rows, last, damage) as database:
        latest, lost, lost_files = log_recovery.salvage(
            LogFolder(rows), database.checkpoint, last.reached, max(last.resumed, database.resumed)
        )
        damage.add(*lost_files, rows=lost)
        logged = PendingRows()
        logged.update(latest)
        yield OfflineRows(database, logged, damage)
