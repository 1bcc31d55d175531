"""Store the records of a continuous backup in reusable rows (*slots*), so that an erased one leaves no copy behind.

When rows are deleted, SQLite moves their neighbours between pages, and even `secure_delete` leaves the old copies of
those in place. So a slot is not deleted or resized. It is appended, overwritten with zeros, and reused for a record of
about the same size. Under a steady load, the freed slots suffice and the file stops growing.

If values grow, or `--keep` shrinks, free slots pile up. *Packing* then moves the used ones, with their ids, to a new
table, as a copying garbage collector would. It works in small steps, each of which frees as much as it takes. The old
table is dropped at the end, and the stray copies go with it.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Sequence

from kvnode.tools.bulk.continuous import layout

_MOVED_MAX = 20_000
_ROW_BYTES = 16
"""About what a row takes in a page besides its record."""
_STEP_BYTES_MIN = 16
_SIZE_BITS = 4
"""The significant bits of a slot's size. Padding thus adds at most an eighth to a large record."""


def is_packing(db: sqlite3.Connection) -> bool:
    """Return whether the slots are divided between two tables."""
    return layout.pragma(db, "user_version") == layout.PACKING_FORMAT


def lookup(db: sqlite3.Connection, column: str = "record", slot: str = "slot") -> str:
    """Return an SQL expression for `column` of the slot whose id is the expression `slot`. It is NULL without one."""
    queries = [f"(SELECT {column} FROM {table} WHERE id = {slot})" for table in _tables(db)]
    return f"coalesce({', '.join(queries)}, NULL)"


def _tables(db: sqlite3.Connection) -> list[str]:
    return ["slots", "packed_slots"] if is_packing(db) else ["slots"]


def store(db: sqlite3.Connection, records: Sequence[bytes]) -> list[int]:
    """Write each record to a slot, and return the ids of the slots in the same order."""
    by_size: defaultdict[int, list[int]] = defaultdict(list)
    for at, record in enumerate(records):
        by_size[_size_for(len(record))].append(at)
    ids = [0] * len(records)
    (last_id,) = db.execute("SELECT coalesce(max(id), 0) FROM slots").fetchone()
    may_reuse = not is_packing(db)
    for size, places in by_size.items():
        free = _take_free(db, size, len(places)) if may_reuse else []
        new = range(last_id + 1, last_id + 1 + len(places) - len(free))
        last_id += len(new)
        rows = []
        for at, slot in zip(places, [*free, *new], strict=True):
            ids[at] = slot
            rows.append((records[at].ljust(size, b"\0"), slot))
        reuse = "UPDATE slots SET record = ?1 WHERE id = ?2 AND record = zeroblob(length(?1))"
        if free and db.executemany(reuse, rows[: len(free)]).rowcount != len(free):
            raise sqlite3.DatabaseError("a slot is both free and in use")
        db.executemany("INSERT INTO slots (record, id) VALUES (?, ?)", rows[len(free) :])
    return ids


def erase(db: sqlite3.Connection, ids: Sequence[int]) -> None:
    """Overwrite these slots with zeros, and offer them for reuse."""
    rows = [(slot,) for slot in sorted(ids)]
    for table in _tables(db):
        db.executemany(f"UPDATE {table} SET record = zeroblob(length(record)) WHERE id = ?", rows)
        db.executemany(f"INSERT INTO free_slots SELECT length(record), id FROM {table} WHERE id = ?", rows)


def has_free(db: sqlite3.Connection) -> bool:
    """Return whether any slot is free."""
    return bool(db.execute("SELECT 1 FROM free_slots LIMIT 1").fetchall())


def free_bytes(db: sqlite3.Connection) -> int:
    """Return the space that the free slots take. The call reads their whole list."""
    return int(db.execute("SELECT total(size + ?) FROM free_slots", (_ROW_BYTES,)).fetchone()[0])


def pack(db: sqlite3.Connection, bytes_max: int) -> None:
    """Begin or continue packing, with slots of up to `bytes_max` together, or a larger one. See `is_packing`."""
    if not is_packing(db):
        db.execute("CREATE TABLE packed_slots (id INTEGER PRIMARY KEY, record BLOB NOT NULL)")
        db.execute(f"PRAGMA user_version = {layout.PACKING_FORMAT}")
    last_id = 0
    for slot, size in db.execute("SELECT id, length(record) FROM slots ORDER BY id LIMIT ?", (_MOVED_MAX,)).fetchall():
        bytes_max -= size + _ROW_BYTES
        if last_id and bytes_max < 0:
            break
        last_id = slot
    used = []
    for slot, record in db.execute("SELECT id, record FROM slots WHERE id <= ? ORDER BY id", (last_id,)).fetchall():
        if not _remove_if_free(db, slot, record):
            used.append((slot, record))
    db.execute("DELETE FROM slots WHERE id <= ?", (last_id,))  # first, so that the new table takes the freed pages
    db.executemany("INSERT INTO packed_slots VALUES (?, ?)", used)
    if not db.execute("SELECT 1 FROM slots LIMIT 1").fetchall():
        db.execute("DROP TABLE slots")
        db.execute("ALTER TABLE packed_slots RENAME TO slots")
        db.execute(f"PRAGMA user_version = {layout.FORMAT}")


def _remove_if_free(db: sqlite3.Connection, slot: int, record: bytes) -> bool:
    """Take a slot off the list of free ones, and return whether it was on that list."""
    if record != bytes(len(record)):  # a free slot has only zeros
        return False
    return bool(db.execute("DELETE FROM free_slots WHERE (size, id) = (?, ?)", (len(record), slot)).rowcount)


def _take_free(db: sqlite3.Connection, size: int, count: int) -> list[int]:
    ids = [
        slot for (slot,) in db.execute("SELECT id FROM free_slots WHERE size = ? ORDER BY id LIMIT ?", (size, count))
    ]
    if ids:
        db.execute("DELETE FROM free_slots WHERE size = ? AND id <= ?", (size, ids[-1]))
    return ids


def _size_for(length: int) -> int:
    step = max(_STEP_BYTES_MIN, 1 << max(0, length.bit_length() - _SIZE_BITS))
    return -(-length // step) * step
