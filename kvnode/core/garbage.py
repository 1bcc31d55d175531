"""Estimate how much space in a node's database files is garbage, that is, overwritten or deleted data.

The size of the live data is known, but its size on disk is not, because of compression and per-row overhead. Each
compaction therefore measures the ratio of file size to live data size. The garbage is the greater of two estimates:

- the file size beyond what that ratio predicts for the current live data;
- the file size times the fraction by which the live data has shrunk from its peak since the last compaction.

A compaction that frees nothing corrects the ratio, so it is not repeated.
"""

from __future__ import annotations

from typing import Final

_MIB: Final = 1 << 20
_ROW_BYTES: Final = 250
"""Typical size of a row without its key and value: two ballots, a version, and one deduplication entry."""
_GARBAGE_BYTES_MIN: Final = 8 * _MIB
_GARBAGE_PART: Final = 1 / 3
_FULL_GARBAGE_PART: Final = 1 / 50


class GarbageEstimate:
    """Estimates the garbage in a node's files, from how the size of the live data changes between compactions."""

    def __init__(self) -> None:
        self._ratio = 1.0
        self._data_bytes = 0
        """The latest size of the live rows in bytes plus one MiB, or 0 if it is unknown.

        The extra MiB keeps the ratio of file size to data size stable when there is little data.
        """
        self._peak_bytes = 0
        """The greatest size of the live rows since the last compaction started."""
        self._earlier_peak_bytes = 0

    @property
    def kept_bytes_max(self) -> int:
        """A generous upper bound on the bytes that a compaction of all files would write."""
        return round(2 * max(1.0, self._ratio) * self._data_bytes) if self._data_bytes else 1 << 62

    def observe(self, live_bytes: int, rows: int) -> None:
        """Record the size of the live keys and values, and the number of rows including tombstones."""
        self._data_bytes = _MIB + live_bytes + _ROW_BYTES * rows
        self._peak_bytes = max(self._peak_bytes, self._data_bytes)

    def is_worth_compacting(self, files_bytes: int, *, is_full: bool) -> bool:
        """Return whether the database files hold enough garbage to justify a compaction.

        `files_bytes` is their total size. If the disk is full (`is_full`), less garbage suffices. Call `observe` first.
        """
        garbage_bytes = self._garbage_bytes(files_bytes)
        if is_full:
            return garbage_bytes >= max(_MIB, _FULL_GARBAGE_PART * files_bytes)
        return garbage_bytes >= max(_GARBAGE_BYTES_MIN, _GARBAGE_PART * files_bytes)

    def is_mostly_garbage(self, files_bytes: int) -> bool:
        """Return whether at least two thirds of the database files are garbage. `files_bytes` is their total size.

        A compaction would then free at least twice as much as it writes.
        """
        return 3 * self._garbage_bytes(files_bytes) >= 2 * files_bytes

    def _garbage_bytes(self, files_bytes: int) -> float:
        grown_bytes = files_bytes - self._ratio * self._data_bytes
        return max(grown_bytes, files_bytes * (1 - self._data_bytes / self._peak_bytes))

    def on_started(self) -> None:
        """Record that a compaction starts. Data that is deleted from now on may remain in the files afterwards."""
        self._earlier_peak_bytes, self._peak_bytes = self._peak_bytes, self._data_bytes

    def on_compacted(self, files_bytes: int) -> None:
        """Record the size of the files after a compaction of all of them."""
        self._ratio = (_MIB + files_bytes) / self._peak_bytes

    def on_abandoned(self) -> None:
        """Record that a compaction did not finish. The garbage that existed when it started still counts."""
        self._peak_bytes = max(self._peak_bytes, self._earlier_peak_bytes)
