"""Scan a replica's rows, skipping the key ranges that are known to hold only tombstones (R96).

For example, a queue has deleted the keys "job/000" to "job/899". The first scan reads this *run* of 900 tombstones,
and records its range as a *gap*. The next scan seeks straight to "job/900". A run needs `RUN_MIN` rows to become a gap,
unless it extends one.

A purged key has no row, but it leaves a *removal* in the log, or a deletion marker in RocksDB. The engine spends time
on passing each removal, and yields nothing for it, so a scan cannot count them. If the name index has met many, the
caller sets `expects_removals`. The scan then treats the empty ranges around its first rows as runs too.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import prefix_of
from kvnode.core.range_set import RangeSet
from kvnode.server.replica.gaps import is_deleted
from kvnode.server.replica.register_cache import Registers

RUN_MIN: Final = 8
"""Minimum number of consecutive tombstones for which seeking past them is cheaper than reading them."""
_ROWS_AMID_REMOVALS: Final = 16
"""A scan expects removals after this many live rows, such as stuck jobs at the head of a queue. Each costs a seek."""
_NO_GAPS: Final = RangeSet()


class LiveRows:
    """One scan of rows, which skips known runs of tombstones and records new ones.

    The whole scan must happen in one event-loop iteration: create this object, read the rows, close the generators, and
    call `finish`. Otherwise a write could put a value into a range that the scan has found to hold only tombstones.
    """

    def __init__(self, registers: Registers) -> None:
        self._registers = registers
        self._found: list[tuple[bytes, bytes]] = []
        """The start and the exclusive end of each run that `finish` will record as a gap."""
        self.expects_removals = False
        """Whether the range probably has many purged keys. Set it before reading."""
        self._live_rows = 0

    def rows(self, start: bytes, end: bytes) -> Generator[tuple[bytes, KeyState]]:
        """Yield the rows of one partition with start <= key < end, skipping known runs of consecutive tombstones.

        Tombstones outside those runs are yielded. One tombstone is also yielded before each skip, so that the caller
        can count and limit the work.
        """
        gaps = self._registers.gaps.partitions.get(prefix_of(start), _NO_GAPS)
        at = gaps.end_of(start) or start
        # The current run reaches from the last live row to the last tombstone. `key + b"\0"` is the bound after `key`.
        run_start = start
        run_end = start
        run_rows = self._first_run_rows(has_skipped_gap=at != start)
        rows = None
        try:
            while at < end:  # each pass seeks to `at`, and reads up to the next gap
                rows = self._registers.scans.rows(at, end)
                at = end  # this is the last pass, unless a gap is found
                for key, stored in rows:
                    if not self._is_deleted(key, stored):
                        if run_rows:
                            self._end_run(gaps, run_start, key, run_rows)
                        run_start = key + b"\0"
                        run_rows = 0
                        yield key, stored
                        if self._may_precede_removals():
                            # No tombstone will reveal a gap of removals, so look it up before the engine enters it.
                            run_rows = RUN_MIN
                            at = gaps.end_of(run_start) or run_start
                            break
                        continue
                    run_end = key + b"\0"
                    run_rows = run_rows + 1
                    yield key, stored
                    if gap_end := gaps.end_of(key):
                        at = gap_end
                        break
                rows.close()
            self._end_run(gaps, run_start, end, run_rows)
            run_rows = 0  # the run is complete, so `finally` must not record it again
        finally:
            if rows is not None:
                rows.close()
            # The caller has stopped within a run. Even a short one is kept, because a page over many partitions reads
            # only a few rows of each, and the next page extends it.
            if run_rows > 1:
                self._found.append((run_start, run_end))

    def rows_reversed(self, start: bytes, end: bytes) -> Generator[tuple[bytes, KeyState]]:
        """Yield one partition's rows with start <= key < end in descending order. This mirrors `rows`."""
        gaps = self._registers.gaps.partitions.get(prefix_of(start), _NO_GAPS)
        at = gaps.start_below(end) or end
        run_start = end
        run_end = end
        run_rows = self._first_run_rows(has_skipped_gap=at != end)
        rows = None
        try:
            while start < at:
                rows = self._registers.scans.rows(start, at, reverse=True)
                at = start
                for key, stored in rows:
                    if not self._is_deleted(key, stored):
                        self._end_run(gaps, key + b"\0", run_end, run_rows)
                        run_end = key
                        run_rows = 0
                        yield key, stored
                        if self._may_precede_removals():
                            run_rows = RUN_MIN
                            at = gaps.start_below(key) or key
                            break
                        continue
                    run_start = key
                    run_rows = run_rows + 1
                    yield key, stored
                    if gap_start := gaps.start_below(key):
                        at = gap_start
                        break
                rows.close()
            self._end_run(gaps, start, run_end, run_rows)
            run_rows = 0  # the run is complete, so `finally` must not record it again
        finally:
            if rows is not None:
                rows.close()
            if run_rows > 1:
                self._found.append((run_start, run_end))

    def record(self, start: bytes, rows: list[tuple[bytes, KeyState]]) -> int:
        """Remember the runs of consecutive tombstones in `rows`, so that scans skip them. Return the tombstone count.

        `rows` must be the unfiltered result of a scan that began at the key `start`.
        """
        gaps = _NO_GAPS
        run_start = b""
        run_end = b""
        run_rows = 0
        deleted = 0
        for key, key_state in rows:
            is_gone = self._is_deleted(key, key_state)
            continues_run = is_gone and key.startswith(prefix_of(run_start))  # a gap lies within one partition
            if run_rows and not continues_run:
                self._end_run(gaps, run_start, run_end, run_rows)
                run_rows = 0
            if is_gone:
                if not run_rows:
                    # The scan found nothing before its first row, so a run that begins there includes that range.
                    first_key, _ = rows[0]
                    run_start = max(start, prefix_of(key)) if key == first_key else key
                    gaps = self._registers.gaps.partitions.get(prefix_of(key), _NO_GAPS)
                run_end = key + b"\0"
                run_rows = run_rows + 1
                deleted = deleted + 1
        self._end_run(gaps, run_start, run_end, run_rows)
        self.finish()
        return deleted

    def note_gap(self, start: bytes, end: bytes) -> None:
        """Remember a range, however short, in which this scan has yielded no row."""
        if start < end:
            self._found.append((start, end))

    def finish(self) -> None:
        """Remember the runs of tombstones that this scan found, so that later scans skip them.

        Keys with a pending write that may hold a value are left out.
        """
        if not self._found:
            return
        registers = self._registers
        unwritten = registers.scans.unwritten()
        if unwritten is None:
            return  # the pending writes are too many to check, and any of them could put a value into a run
        found = RangeSet()
        for start, end in self._found:
            registers.gaps.add(start, end)
            found.add(start, end)
        first = min([run_start for run_start, _ in self._found])
        last = max([run_end for _, run_end in self._found])
        for key in unwritten:
            # A busy node has thousands of pending writes, and the older gaps already leave them out.
            if key < first or key >= last or not found.end_of(key):
                continue
            register = registers.peek(key)
            may_hold_value = register is None or not (is_deleted(register.latest) and is_deleted(register.durable))
            if may_hold_value:
                registers.gaps.exclude(key)

    def _first_run_rows(self, has_skipped_gap: bool) -> int:
        """Return the number of tombstones with which a scan's first run starts."""
        if self.expects_removals:
            return RUN_MIN  # removals cannot be counted, so assume enough for a gap
        # A skipped gap counts as a row, so that it grows up to the next key. The name index then skips as far (R198).
        return 1 if has_skipped_gap else 0

    def _may_precede_removals(self) -> bool:
        """Count a live row, and return whether to treat the empty range after it as a run of tombstones."""
        self._live_rows += 1
        return self.expects_removals and self._live_rows <= _ROWS_AMID_REMOVALS

    def _end_run(self, gaps: RangeSet, start: bytes, end: bytes, rows: int) -> None:
        """Note the run of `rows` tombstones in [start, end), if it is worth a gap."""
        # A short run would not repay a seek, so it is recorded only if it touches a gap and is not already within it.
        if rows >= RUN_MIN or (rows and gaps.end_of(start) < end and gaps.touches(start, end)):
            self._found.append((start, end))

    def _is_deleted(self, key: bytes, stored: KeyState) -> bool:
        register = self._registers.peek(key)
        if register is None:
            return is_deleted(stored)
        # Scans show the durable state, and will show the latest one, so a gap needs both to be deleted (R96).
        return is_deleted(register.latest) and (register.durable is register.latest or is_deleted(register.durable))
