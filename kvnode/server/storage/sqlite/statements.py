"""Statements that write or read many rows at once.

The writer runs on a thread beside the event loop. Python's `sqlite3` releases the GIL for each statement, and for each
row and column of a result. A busy loop returns it only after a switch interval. One statement therefore writes many
rows, and a query joins its rows into one.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from itertools import chain
from typing import Final

_STATEMENT_ROWS: Final = (64, 16, 4, 1)
"""The numbers of rows that one statement writes. Each needs a prepared statement of its own."""
blob: Final = bytearray
"""`sqlite3` binds this type at once, whereas it searches for an adapter for each `bytes`."""


def write_many(connection: sqlite3.Connection, statement: str, rows: Sequence[tuple[object, ...]]) -> None:
    """Run `statement`, in which `{}` stands for a list of rows."""
    at = 0
    for count in _STATEMENT_ROWS:
        while at + count <= len(rows):
            marks = ",".join([f"({','.join('?' * len(rows[0]))})"] * count)
            connection.execute(statement.format(marks), list(chain.from_iterable(rows[at : at + count])))
            at += count


def integers(joined: bytes | None) -> list[int]:
    """Return the numbers in a result of `group_concat`. Raises ValueError if damage has changed their type."""
    return list(map(int, joined.split(b","))) if joined else []


def can_join_blobs(connection: sqlite3.Connection) -> bool:
    """Return whether `group_concat` keeps zero bytes. In old versions of SQLite, its result ends at the first."""
    return bool(connection.execute("SELECT group_concat(x'0001', '')").fetchone() == (b"\0\1",))
