"""Find the delimiter and the column names of a CSV or TSV file, before `tables` reads its rows.

The header is the first row that has the key column, and it determines the delimiter. Without a header, the delimiter is
the one that gives the first rows the same number of cells. Quoted text counts for neither.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from kvclient import InvalidRequest
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import streams
from kvnode.tools.bulk.importing.columns import Columns

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
HEADER_ROWS_MAX = 50
"""Number of rows at the start of a CSV or TSV file that are searched for the header."""
HEADER_BYTES_MAX = 1 << 20
"""Number of bytes at the start of a CSV or TSV file that are searched for the header. It must end within them."""
COLUMNS_MAX = 16_384
"""Maximum number of columns in a row. It equals the column limit of a spreadsheet."""
_EXCEL_HINT = re.compile(r'"?sep=(.)"?[\r\n]')


class Header(NamedTuple):
    """The header of a CSV or TSV file: its delimiter, its column names and its position in the file."""

    delimiter: str
    names: list[str]
    line: int
    """The number of the header's last line. The data rows follow it."""
    has_title: bool = False
    """Whether other rows precede it."""
    is_padded: bool = False
    """Whether a space follows each delimiter, as in a file typed by hand."""
    is_cut_off: bool = False
    """Whether it reaches beyond `HEADER_BYTES_MAX`."""
    doubts: tuple[str, ...] = ()
    """Notices about other ways to read a table without a header."""


def find_header(head: str, delimiters: str, columns: Columns) -> Header:
    """Find the header in the start of a file, trying each of `delimiters`. Raises InvalidRequest."""
    hint = _EXCEL_HINT.match(head)
    key = columns.keys[0] if columns.keys else "key"
    first_rows = []  # as each delimiter splits the first row
    headers = []
    doubtful_lines = []
    first_line_delimiters = set(delimiters) & set(head.lstrip().partition("\n")[0])
    candidates = columns.delimiter or (hint[1] if hint else delimiters)
    heads = {each: _without_quoted(head, each, candidates, columns) for each in candidates}
    for delimiter in candidates:
        widest = 0
        others = first_line_delimiters - {delimiter}
        for header in _first_rows(heads[delimiter], delimiter, columns, skips_hint=bool(hint)):
            names = header.names
            width = sum(map(bool, header.names))
            if not header.has_title:
                first_rows.append(header)
            if len(names) > 1 and folded(key) in map(folded, names):
                # A cell "key" alone may be data: below a row that is as wide, or in a list within another table's cell.
                may_be_data = header.has_title and (width <= widest or others & set("".join(names)))
                if not may_be_data or columns.keys or any(folded(name) in jsonl.CONTENTS for name in names):
                    headers.append(header)
                    break
                doubtful_lines.append(header.line)
            widest = max(widest, width)
    if columns.has_header and headers:
        return _checked(min(headers, key=lambda header: header.line))
    tables = [first for first in first_rows if len(first.names) > 1]
    if not tables:
        remedy = (
            f"it has no {columns.delimiter!r}" if columns.delimiter else "name any other delimiter with --delimiter"
        )
        raise InvalidRequest(
            f"line 1: the file is neither JSON nor CSV or TSV with a key column and a value column; {remedy}"
        )
    # Cells often contain commas, but rarely tabs.
    first = max(tables, key=lambda each: (each.delimiter == "\t", len(each.names), each.delimiter != ","))
    if columns.has_header:
        unnamed = "" if _checked(first).names[0] else " (1 is the first column, which has no name)"
        below = f"; if line {min(doubtful_lines)} is the header, pass --key-column key" if doubtful_lines else ""
        raise InvalidRequest(
            f'line {first.line}: the CSV header has no column "{key:.80}", only'
            f" {jsonl.field_names(first.names)}; choose one with --key-column NAME{unnamed}, or pass --no-header if"
            f" this line is data{below}"
        )
    if len(tables) > 1:
        first = _choose_delimiter(heads, tables, columns)
    rows = list(_first_rows(head, first.delimiter, columns, skips_hint=bool(hint)))
    numbers = [str(at + 1) for at in range(len(rows[0].names))]
    doubts = (*first.doubts, *_doubts_about_rows(rows, columns))
    return _checked(Header(first.delimiter, numbers, 1 if hint else 0, doubts=doubts))


def _without_quoted(head: str, delimiter: str, candidates: str, columns: Columns) -> str:
    """Return `head` with a space for each `delimiter` that is in a quoted cell between other `candidates`.

    The csv module sees a quote only at the start of a cell. With semicolons, it would split `1,"a;b",2` in two.
    """
    if len(candidates) == 1 or columns.quoting == "none" or delimiter not in head or '"' not in head:
        return head
    content = r'[^"\\]++|""|\\.' if columns.quoting in ("backslash", "cqlsh") else r'[^"]++|""'
    edge = rf"[{re.escape(candidates)}\r\n]"
    quoted = re.compile(rf'(\A|{edge}) *+"(?:{content})*+"(?=({edge}|\Z))', re.DOTALL)
    return quoted.sub(lambda cell: cell[0] if delimiter in cell.groups() else cell[0].replace(delimiter, " "), head)


def _doubts_about_rows(rows: list[Header], columns: Columns) -> Iterator[str]:
    """Yield a notice for each sign that the first `rows` of a table contain layout, which only a header would prove."""
    first, *others = rows
    if not others:
        return
    if all(row.is_padded for row in rows):
        yield "a space follows each delimiter, and is kept; to remove such spaces, add a header that has them too"
    if not any(first.names[1:]) and all(any(row.names[1:]) for row in others):
        yield f"line {first.line} looks like a title, but is imported; remove it if it is one"
    last = len(first.names)
    if not columns.values and not any(any(row.names[last - 1 :]) for row in rows):
        yield f"column {last} is empty in the first rows, but is imported; choose columns with --value-column"


def _choose_delimiter(heads: dict[str, str], first_rows: list[Header], columns: Columns) -> Header:
    """Return the right one of several ways to split the first row of a table without a header.

    `heads` has the start of the file for each delimiter. Raises InvalidRequest if neither the following rows nor the
    user's options decide it.
    """
    named = {*columns.keys, *columns.values, columns.expiry or "1"}
    fitting = {}
    in_every_row = []
    for first in first_rows:
        width = len(first.names)
        rows = _first_rows(heads[first.delimiter], first.delimiter, columns, skips_hint=False)
        widths = {len(row.names) for row in rows if not row.is_cut_off}
        if 1 not in widths:
            in_every_row.append(first.delimiter)
        if widths <= {width} and named <= {str(at + 1) for at in range(width)}:
            fitting[first.delimiter] = first
    # A tab is data only if some row lacks it, and every row has another delimiter.
    with_tabs = next((first for first in first_rows if first.delimiter == "\t"), None)
    if with_tabs and ("\t" in in_every_row or not in_every_row):
        return with_tabs
    # cqlsh writes commas by default. Vertical bars are its users' usual other choice, so they remain ambiguous.
    if columns.quoting == "cqlsh" and fitting.keys() == {",", ";"}:
        del fitting[";"]
    if len(fitting) == 1:
        (chosen,) = fitting.values()
        # The true delimiter may be the irregular one, for example if decimal commas are in rows of different lengths.
        doubts = [
            f"the rows also have {DELIMITERS[other]}; if those separate the cells, pass --delimiter {other!r}"
            for other in in_every_row
            if other != chosen.delimiter
        ]
        return chosen._replace(doubts=tuple(doubts))
    found = " and ".join(DELIMITERS[each.delimiter] for each in first_rows)
    raise InvalidRequest(
        f"line {first_rows[0].line} has {found}, so the delimiter is ambiguous; name it with --delimiter"
    )


def _first_rows(head: str, delimiter: str, columns: Columns, *, skips_hint: bool) -> Iterator[Header]:
    """Yield a candidate `Header` for each of the first non-empty rows in `head`, the start of a CSV or TSV file.

    With `skips_hint`, the first line is skipped because it is a delimiter hint, such as Excel's "sep=;". Invalid UTF-8
    in column names is kept as surrogate escapes.
    """
    csv.field_size_limit(max(csv.field_size_limit(), HEADER_BYTES_MAX))
    text = io.StringIO(head[:HEADER_BYTES_MAX], newline="")
    reader = columns.reader(text, delimiter)
    rows = (row for row in reader if any(map(str.strip, row)) and not (skips_hint and reader.line_num == 1))
    for index, row in enumerate(islice(rows, HEADER_ROWS_MAX)):
        names = [cell.encode(streams.VIEW).decode(errors="surrogateescape").strip() for cell in row[: COLUMNS_MAX + 1]]
        is_padded = all(cell.startswith(" ") for cell in row[1:])
        if is_padded and columns.quoting != "none":
            names = [name.strip('"') for name in names]
        if not names[0] and all(names[1:]) and "1" not in names and "1" in (*columns.keys, *columns.values):
            names[0] = "1"  # the index of pandas, or the row names of R
        yield Header(delimiter, names, reader.line_num, index > 0, is_padded, text.tell() >= HEADER_BYTES_MAX)


def _checked(header: Header) -> Header:
    """Return `header`, or raise InvalidRequest if it is too long, has too many columns or is not valid UTF-8."""
    try:
        if len(header.names) > COLUMNS_MAX:
            raise InvalidRequest(f"the row has more than {COLUMNS_MAX:,} columns")
        if header.is_cut_off:
            raise InvalidRequest(f"the header does not end within {HEADER_BYTES_MAX:,} bytes; shorten it")
        streams.decode(",".join(header.names).encode(errors="surrogateescape").decode(streams.VIEW))
    except InvalidRequest as error:
        raise InvalidRequest(f"line {header.line or 1}: {error}") from error
    return header


def folded(name: str) -> str:
    """Return the form in which column names are compared."""
    return name.strip().strip('"').casefold()
