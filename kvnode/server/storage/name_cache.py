"""The ranges of the database's name index that listings have read, with their decoded row keys (R198).

For example, a listing has read the 50 entries from "user17" on. They become a *run*: a range of the index with all of
its entries. A later listing of 50 from "user20" takes 47 from the run, and reads only 3, which extend it. The database
is thus never asked for more than it would be without the cache. A full cache evicts its runs in rotation. While
few listings meet a run, a `FillBudget` lets only a sample of them add one.

Invariant: a run equals its range in the database. The owner calls `clear` before each write to the database. Those
writes are rare, because rows stay in the log until a checkpoint.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

from kvnode.config import Limits
from kvnode.core.fill_budget import FillBudget
from kvnode.server.storage import name_codec
from kvnode.server.storage.database import Database

_RUN_ENTRIES: Final = 256
"""A run with this many entries is not extended, so that an eviction removes little."""
_RUN_OVERHEAD_BYTES: Final = 320
_ENTRY_OVERHEAD_BYTES: Final = 84
"""The memory of an entry and its row key besides their bytes: two objects, and their places in lists."""


def name_cache_bytes(limits: Limits) -> int:
    """Return the limit of the cache. What it holds is part of `register_bytes_max`."""
    return limits.register_bytes_max // 8


class _Run:
    """All entries with start <= entry < end, and their row keys."""

    __slots__ = ("end", "entries", "keys", "size_bytes")

    def __init__(self, start: bytes) -> None:
        self.end = start
        self.entries: list[bytes] = []
        self.keys: list[bytes] = []
        self.size_bytes = _RUN_OVERHEAD_BYTES + len(start) + len(self.end)


class NameCache:
    """A bounded read-through cache of the name index, for listings in ascending order."""

    def __init__(self, database: Database, bytes_max: int) -> None:
        self.size_bytes = 0
        """The estimated memory of all runs."""
        self._database = database
        self._bytes_max = bytes_max
        self._starts: list[bytes] = []
        self._runs: list[_Run] = []
        """The runs, which do not overlap, in the ascending order of their `_starts`."""
        self._evicted_at = 0
        self._budget = FillBudget(bytes_max // _ENTRY_OVERHEAD_BYTES)

    def first(self, start: bytes, end: bytes, count: int) -> tuple[list[bytes], list[bytes]] | None:
        """Return the first `count` entries with start <= entry < end, and their row keys, in new lists.

        Return None if `Database.first_keys` does.
        """
        entries: list[bytes] = []
        keys: list[bytes] = []
        at: int = bisect_right(self._starts, start)
        if at and start < self._runs[at - 1].end:
            at -= 1
        while start < end and len(keys) < count:
            if at == len(self._runs) or start < self._starts[at]:
                found = self._database.first_keys(start, end, False, count - len(keys))
                if found is None:
                    return None
                found_keys = name_codec.row_keys(found)
                if self._budget.on_misses(max(1, len(found))):
                    is_cut_short = len(keys) + len(found) == count
                    self._add(at, start, found[-1] + b"\0" if is_cut_short else end, found, found_keys)
                return entries + found, keys + found_keys
            run = self._runs[at]
            first: int = bisect_left(run.entries, start)
            stop: int = len(run.entries) if run.end <= end else bisect_left(run.entries, end, first)
            stop = min(stop, first + count - len(keys))
            entries.extend(run.entries[first:stop])
            keys.extend(run.keys[first:stop])
            self._budget.on_hits(max(1, stop - first))
            start = run.end
            at += 1
        return entries, keys

    def clear(self) -> None:
        """Forget everything."""
        self._starts = []
        self._runs = []
        self.size_bytes = 0

    def _add(self, at: int, start: bytes, end: bytes, entries: list[bytes], keys: list[bytes]) -> None:
        """Keep the range from `start`, which is in no run, to `end`. The next run is at the index `at`."""
        while at < len(self._runs) and self._runs[at].end <= end:
            self._remove(at)
        count: int = len(entries)
        if at < len(self._runs) and self._starts[at] < end:
            end = self._starts[at]
            count = bisect_left(entries, end)
        if at and self._runs[at - 1].end == start and len(self._runs[at - 1].keys) < _RUN_ENTRIES:
            run = self._runs[at - 1]
        else:
            run = _Run(start)
            self._starts.insert(at, start)
            self._runs.insert(at, run)
            self.size_bytes += run.size_bytes
        added_bytes = len(end) - len(run.end)  # the bound of a scan may be longer than any key
        for index in range(count):
            added_bytes += _ENTRY_OVERHEAD_BYTES + len(entries[index]) + len(keys[index])
        run.end = end
        run.entries.extend(entries[:count])
        run.keys.extend(keys[:count])
        run.size_bytes += added_bytes
        self.size_bytes += added_bytes
        while self.size_bytes > self._bytes_max:
            self._evicted_at = (self._evicted_at + 1) % len(self._runs)
            self._remove(self._evicted_at)

    def _remove(self, at: int) -> None:
        self.size_bytes -= self._runs[at].size_bytes
        del self._starts[at]
        del self._runs[at]
