"""Builds the result of `Engine.keys_by_name`: a range of row keys in the order of their names (R198, R252).

The database's name index lacks the rows that are still in the write-ahead log, so their entries are merged in. The
index can also hold a value's *header*, its version and times. A header is dropped if the log has replaced its row.
"""

from __future__ import annotations

from kvnode.server.storage import name_codec
from kvnode.server.storage.log.records import Rows


class NameListing:
    """The first `count` row keys of a range of names, in order or in reverse."""

    def __init__(
        self, entries: list[bytes], keys: list[bytes], reverse: bool, count: int,
        headers: dict[bytes, bytes] | None, stored_headers: list[bytes],
    ) -> None:  # fmt: skip
        """Begin with the database's `entries` and their row `keys`, and take over both lists.

        `stored_headers` has the header of each entry, or empty bytes. `headers` receives those that exist, by row key.
        """
        self._entries = entries
        self._keys = keys
        self._reverse = reverse
        self._count = count
        self._headers = headers
        self.removals = 0
        """At least the number of listed keys whose removal is in the log."""
        if headers is not None:
            for at, header in enumerate(stored_headers):
                if header:
                    headers[self._keys[at]] = header

    def add_logged(self, logged: list[bytes], rows: Rows) -> None:
        """Merge the ascending entries `logged` of a log segment that has these `rows`."""
        entries = self._entries
        at = 0
        for entry in logged[::-1] if self._reverse else logged:
            while at < len(entries) and (entries[at] > entry if self._reverse else entries[at] < entry):
                at += 1
            if at >= self._count:
                return
            if at < len(entries) and entries[at] == entry:
                self._discard_header(self._keys[at])  # It describes the row that the log has replaced.
            else:
                entries.insert(at, entry)
                self._keys.insert(at, name_codec.row_key(entry))
            self.removals += rows[self._keys[at]] is None
            at += 1

    def keys(self) -> list[bytes]:
        """Return the row keys."""
        for key in self._keys[self._count :]:  # These were not compared with the log.
            self._discard_header(key)
        return self._keys[: self._count]

    def _discard_header(self, key: bytes) -> None:
        if self._headers and key in self._headers:
            del self._headers[key]
