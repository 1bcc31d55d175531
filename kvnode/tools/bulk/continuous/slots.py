"""Store records so that an erased one leaves no copy in the file, as a slab allocator would.

When rows are deleted, SQLite moves their neighbours between pages, and even `secure_delete` leaves the old copies of
those in place. So a slot is never deleted or resized. It is appended, overwritten with zeros, and reused for a record
of about the same size. Under a steady load, the freed slots suffice and the file stops growing.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Sequence

_STEP_BYTES_MIN = 16
_SIZE_BITS = 4
"""The significant bits of a slot's size. Padding thus adds at most an eighth to a large record."""


def store(db: sqlite3.Connection, records: Sequence[bytes]) -> list[int]:
    """Write each record to a slot, and return the ids of the slots in the same order."""
    by_size: defaultdict[int, list[int]] = defaultdict(list)
    for at, record in enumerate(records):
        by_size[_size_for(len(record))].append(at)
    ids = [0] * len(records)
    (last_id,) = db.execute("SELECT coalesce(max(id), 0) FROM slots").fetchone()
    for size, places in by_size.items():
        free = _take_free(db, size, len(places))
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
    db.executemany("UPDATE slots SET record = zeroblob(length(record)) WHERE id = ?", rows)
    db.executemany("INSERT INTO free_slots SELECT length(record), id FROM slots WHERE id = ?", rows)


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
