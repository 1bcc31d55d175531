"""The options of `kvnode import` that choose a table's columns or a record's fields, and the key that they give."""

from __future__ import annotations

import csv
import re
import shlex
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from kvnode.tools.bulk import jsonl


class Columns(NamedTuple):
    """The user's choice of columns, by name. Without a header, the names are "1", "2" and so on."""

    keys: tuple[str, ...] = ()
    values: tuple[str, ...] = ()
    has_header: bool = True
    quoting: str | None = None
    """How to read quotes: "csv" or "backslash" if they may enclose cells, or "none" if they are ordinary characters.

    "cqlsh" is "backslash" for cells that were escaped once more before they were written.
    The default, None, acts like "csv", but the user is told if another choice would give a different result.
    """
    expiry: str | None = None
    """The column that holds each key's expiry time."""
    delimiter: str | None = None
    """The character between cells, or None to detect it."""
    data: tuple[str, ...] = ()
    """The columns that are ordinary data, although they are named like an expiry."""

    def reader(self, lines: Iterable[str], delimiter: str, **dialect: Any) -> Any:
        """Return a `csv.reader` of `lines` with this quoting."""
        if self.quoting == "none":
            dialect["quoting"] = csv.QUOTE_NONE
        elif self.quoting in ("backslash", "cqlsh"):
            dialect["escapechar"] = "\\"
            # The csv module would drop the backslash of any other escape, and so turn "\n" into "n".
            escapes = re.compile(rf'(\\["\\\r\n{re.escape(delimiter)}])|\\')
            lines = (escapes.sub(lambda found: found[1] or r"\\", line) for line in lines)
        return csv.reader(lines, delimiter=delimiter, **dialect)


def advice_for_repeats(keys: Iterable[str], others: Collection[str]) -> str:
    """Suggest a further key column, for rows that have the same cells in the columns `keys`."""
    options = " ".join(f"--key-column {shlex.quote(name):.80}" for name in keys)
    candidates = f" (the others are {jsonl.field_names(others)})" if others else ""
    return f"if the key lacks a column{candidates}, pass {options} --key-column NAME"


def join_key(parts: list[str]) -> str:
    """Return the key for the cells of a row's key columns. Different cells never give the same key."""
    if len(parts) == 1 or not any(parts):
        return parts[0]
    return "/".join(part.replace("%", "%25").replace("/", "%2F") for part in parts)
