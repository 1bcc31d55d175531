"""Remove the points that `--keep` no longer covers, and erase the values that only they had.

`Writer.prune` calls both functions within one transaction. Even erasing adds to SQLite's log, and the disk may be
nearly full, so each call does only as much as adds about `log_bytes` to that log.
"""

from __future__ import annotations

import sqlite3

from kvnode.tools.bulk.continuous import layout, slots

RECORDS_MAX = 20_000
"""The most records that one step erases, so that a shorter `--keep` does not hold up the points."""
_POINT_BYTES = 128
"""More than the removal of one point adds to the log."""
_PAGES_OF_RECORD = 4
"""About how many pages erasing a record changes besides its own bytes, in `past`, its index and the slots."""


def remove_points(db: sqlite3.Connection, covered_ms: int, log_bytes: int) -> bool:
    """Remove some points that are not needed to cover the time after `covered_ms`. Return whether others remain."""
    query = "SELECT number FROM points WHERE covered_ms > ? ORDER BY number LIMIT 1"
    (first_within,) = db.execute(query, (covered_ms,)).fetchone()
    first_needed: int = first_within - 1  # it stands for the start of the time that is kept
    first_kept = min(first_needed, _oldest(db) + 1 + log_bytes // _POINT_BYTES)
    db.execute("DELETE FROM points WHERE number < ?", (first_kept,))
    db.execute("DELETE FROM scopes WHERE id < (SELECT scope FROM points ORDER BY number LIMIT 1)")
    return first_kept < first_needed


def erase_values(db: sqlite3.Connection, log_bytes: int) -> tuple[int, bool]:
    """Erase values that no point has, at least one. Return their size, and whether others may remain."""
    query = f"SELECT ended, name, slot, {slots.lookup(db, 'length(record)')} FROM past WHERE ended <= ? LIMIT ?"
    due = db.execute(query, (_oldest(db), RECORDS_MAX))
    rows: list[tuple[int, bytes, int]] = []
    erased_bytes = 0
    is_log_full = False
    for ended, name, slot, size in due:
        log_bytes -= (size or 0) + _PAGES_OF_RECORD * layout.PAGE_BYTES
        if rows and log_bytes < 0:
            is_log_full = True
            break
        rows.append((ended, name, slot))
        erased_bytes += size or 0
    due.close()
    db.executemany("DELETE FROM past WHERE ended = ? AND name = ?", [row[:2] for row in rows])
    slots.erase(db, [slot for _, _, slot in rows])
    return erased_bytes, is_log_full or len(rows) == RECORDS_MAX


def _oldest(db: sqlite3.Connection) -> int:
    return int(db.execute("SELECT min(number) FROM points").fetchone()[0])
