"""Reuses the space of removed large rows, and shrinks SQLite's file, for `Writer` (R68, R95).

To shrink the file, SQLite cuts off one page at a time, and searches its list of free pages for each. With a long list,
that takes quadratic time. A large row that is no longer needed is therefore not deleted at once. It stays in its table
as a *dead row*, which keeps its pages off that list.

A *marker* in the same table identifies a dead row: row 7 is dead if there is a row with the id -7 and the data 7. The
marker repeats the id, so that a flipped bit cannot condemn another row.

A write deletes as many dead rows as it needs space. A compaction deletes the rest, a few at a time. If the list is long
anyway, as after removing many blocks or after release 0.9, the compaction first fills those pages with dead rows.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Final

from kvnode.server.storage.sqlite.blocks import PAGE_BYTES
from kvnode.server.storage.sqlite.statements import integers, write_many

FREE_PAGES_MAX = 8192
"""The length at which searching the list for a page costs about as much as filling that page."""
_STEP_PAGES: Final = 256
_STEP_BYTES: Final = _STEP_PAGES * PAGE_BYTES
# The newest rows come first. They tend to be at the end of the file, where no page must move to replace them.
_DEAD_ROWS: Final = """
    SELECT group_concat(id), group_concat(size) FROM (
        SELECT dead.id AS id, length(dead.data) AS size
        FROM large_rows AS marker CROSS JOIN large_rows AS dead ON dead.id = -marker.id
        WHERE marker.id < 0 AND marker.data = -marker.id ORDER BY marker.id LIMIT 256
    )
"""


def mark_dead(connection: sqlite3.Connection, row_ids: list[int]) -> None:
    """Record that no block refers to these large rows any more."""
    write_many(connection, "INSERT INTO large_rows VALUES {}", [(-row_id, row_id) for row_id in row_ids])


def release(connection: sqlite3.Connection, wanted_bytes: int) -> bool:
    """Delete up to 256 dead rows, until `wanted_bytes` are free. Return whether any was deleted."""
    row_ids, sizes = connection.execute(_DEAD_ROWS).fetchone()
    deleted: list[tuple[int]] = []
    for row_id, size_bytes in zip(integers(row_ids), integers(sizes), strict=True):
        if wanted_bytes <= 0:
            break
        deleted += (row_id,), (-row_id,)
        wanted_bytes -= size_bytes
    write_many(connection, "DELETE FROM large_rows WHERE id IN ({})", deleted)
    return bool(deleted)


def shrink(connection: sqlite3.Connection, new_row_id: Callable[[], int]) -> bool:
    """Do one step towards a file without unused space, or return False. The caller commits any open transaction."""
    (free_pages,) = connection.execute("PRAGMA freelist_count").fetchone()
    if 0 < free_pages <= FREE_PAGES_MAX:
        # `execute` would run only the first step of this statement, which frees one page.
        connection.executescript(f"PRAGMA incremental_vacuum({_STEP_PAGES})")
        return True
    connection.execute("BEGIN IMMEDIATE")
    if free_pages:
        row_id = new_row_id()
        connection.execute("INSERT INTO large_rows VALUES (?, zeroblob(?))", (row_id, _STEP_BYTES))
        mark_dead(connection, [row_id])
    elif not release(connection, _STEP_BYTES):
        connection.execute("ROLLBACK")
        return False
    return True
