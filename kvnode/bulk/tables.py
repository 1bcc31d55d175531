"""Read CSV and TSV as spreadsheets save them.

The header is the first row that has the key column, and it determines the delimiter. Cells are text unless the user
asks for another type, because a table does not say whether 007 or 1,234 is a number.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import IO, Any, NamedTuple

from kvclient import RawJson
from kvclient.errors import InvalidRequest
from kvclient.wire.values import KEY_BYTES_MAX
from kvnode.admin.output import as_json
from kvnode.bulk import jsonl, streams
from kvnode.bulk.jsonl import Line
from kvnode.bulk.streams import Entry

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
HEADER_ROWS_MAX = 50
"""The header must be among this many rows at the start."""
COLUMNS_MAX = 16_384
"""Maximum number of columns in a row. It equals the column limit of a spreadsheet."""
ROW_LINES_MAX = 100_000
_ATTRIBUTES = ("store", "expires_at")
_EXCEL_HINT = re.compile(r'"?sep=(.)"?[\r\n]')


class Columns(NamedTuple):
    """The user's choice of columns, by name. Without a header, the names are "1", "2" and so on."""

    key: str | None = None
    values: tuple[str, ...] = ()
    has_header: bool = True


class Header(NamedTuple):
    """The layout of a table."""

    delimiter: str
    names: list[str]
    line: int
    """The last line before the data."""
    has_title: bool = False
    is_padded: bool = False
    """Whether a space follows each delimiter, as in a file typed by hand."""


def find_header(head: str, delimiters: str, columns: Columns) -> Header:
    """Find the header in the start of a file, trying each of `delimiters`. Raises InvalidRequest."""
    hint = _EXCEL_HINT.match(head)
    key = _folded(columns.key or "key")
    first_rows, headers = [], []
    for delimiter in hint[1] if hint else delimiters:
        reader = csv.reader(io.StringIO(head[: streams.CHUNK_BYTES], newline=""), delimiter=delimiter)
        rows = ((reader.line_num, row) for row in reader if any(row) and not (hint and reader.line_num == 1))
        for index, (line, row) in enumerate(islice(rows, HEADER_ROWS_MAX)):
            names = [cell.encode(streams.VIEW).decode(errors="replace").strip() for cell in row]
            if index == 0:
                first_rows.append(Header(delimiter, names, line))
            # Below other rows, a cell "key" alone may be data in a file that has no header.
            is_header = index == 0 or columns.key or any(_folded(name) in jsonl.CONTENTS for name in names)
            if is_header and len(names) > 1 and key in map(_folded, names):
                is_padded = all(cell.startswith(" ") for cell in row[1:])
                names = [name.strip('"') for name in names] if is_padded else names
                headers.append(Header(delimiter, names, line, index > 0, is_padded))
                break
    if columns.has_header and headers:
        return min(headers, key=lambda header: header.line)
    tables = [first for first in first_rows if len(first.names) > 1]
    if not tables:
        raise InvalidRequest("line 1: the file is neither JSON nor CSV or TSV with a key column and a value column")
    # Cells often contain commas, but rarely tabs.
    first = max(tables, key=lambda each: (each.delimiter == "\t", len(each.names), each.delimiter != ","))
    if columns.has_header:
        raise InvalidRequest(
            f'line {first.line}: the CSV header has no column "{columns.key or "key":.80}", only'
            f" {jsonl.field_names(first.names)}; choose one with --key-column NAME, or pass --no-header if this line"
            " is data"
        )
    if len(tables) > 1 and first.delimiter != "\t":
        found = " and ".join(DELIMITERS[each.delimiter] for each in tables)
        raise InvalidRequest(f"line {first.line} has {found}, so the delimiter is ambiguous; add a header line")
    return Header(first.delimiter, [str(at + 1) for at in range(len(first.names))], 1 if hint else 0)


def _folded(name: str) -> str:
    return name.strip().strip('"').casefold()


class TableReader:
    """Reads the rows of one table."""

    def __init__(
        self, header: Header, columns: Columns, value_bytes_max: int, kind: str | None, note: Callable[[str], None]
    ) -> None:
        """`kind` is the type of the cells, and `note` reports what is not imported. Raises InvalidRequest."""
        self._header = header
        self._has_header = columns.has_header
        self._value_bytes_max = value_bytes_max
        self._row_bytes_max = 2 * value_bytes_max + streams.CHUNK_BYTES  # a quote in a cell is doubled
        self._kind = kind or "text"
        self._note = note
        self._row_line = 1
        self._row_bytes = 0
        self._key = self._index(columns.key or ("key" if columns.has_header else "1"))
        chosen = [self._index(name) for name in columns.values]
        others = {at: _folded(name) for at, name in enumerate(header.names) if name and at not in (self._key, *chosen)}
        named = [name for name in others.values() if name in jsonl.CONTENTS]
        # "store" and "expires_at" have their meaning from JSON Lines only in a table with the same fields.
        self._attributes = {name: self._index(name) for name in _ATTRIBUTES if named and name in others.values()}
        rest = [at for at in others if at not in self._attributes.values()]
        if not chosen and (not rest or (named and len(rest) > 1)):
            raise InvalidRequest(
                f"line {header.line}: cannot tell which of the CSV columns {self._names(rest)} is the value; choose"
                " with --value-column NAME, and repeat it to store several columns as a JSON object"
            )
        self._values = [self._index(header.names[at]) for at in chosen or rest]
        self._ignored = rest if chosen else []
        self._content = _folded(header.names[self._values[0]]) if len(self._values) == 1 else ""
        if self._content in ("json", "base64") and kind is None:
            self._kind = self._content
        if len(self._values) > 1 and kind == "bytes":
            raise InvalidRequest("--as bytes needs a single value column; choose one with --value-column NAME")

    def describe(self) -> str:
        """Describe how the columns are stored."""
        kind = "bytes" if self._kind == "base64" else self._kind
        shape = "a JSON object of " if len(self._values) > 1 else ""
        text = f"key from column {self._names([self._key])}, value from {shape}{self._names(self._values)} as {kind}"
        text += "".join(f", {name} from {self._names([at])}" for name, at in self._attributes.items())
        return text + (f", ignoring {self._names(self._ignored)}" if self._ignored else "")

    def entries(self, stream: IO[str]) -> Iterator[Entry]:
        """Yield the rows after the header that are not empty. Raises InvalidRequest if it cannot continue."""
        header = self._header
        if header.has_title:
            self._note(f"the lines above the header in line {header.line} are not imported")
        csv.field_size_limit(max(csv.field_size_limit(), self._row_bytes_max))
        reader = csv.reader(
            self._lines(stream), delimiter=header.delimiter, skipinitialspace=header.is_padded, strict=True
        )
        try:
            for row in reader:
                self._row_bytes = 0
                if any(map(str.strip, row)):
                    yield Entry(self._row_line, self._row_line, partial(self._parse, row))
        except csv.Error as error:
            raise InvalidRequest(
                f"line {self._row_line}: not valid CSV ({error}); a cell that starts with a quote must end with one,"
                " and quotes inside it must be doubled"
            ) from error

    def _lines(self, stream: IO[str]) -> Iterator[str]:
        """Yield the lines of the data rows, and enforce the limits of a row, which may have several lines."""
        delimiter, last = self._header.delimiter, self._header.line
        blank = f" \r\n{delimiter}"
        for number, line in enumerate(iter(partial(stream.readline, self._row_bytes_max + 1), ""), 1):
            if not self._row_bytes:
                self._row_line = number
            if self._row_bytes + len(line) > self._row_bytes_max:
                raise streams.too_long(self._row_line, "row", self._row_bytes_max)
            if not self._row_bytes and (number <= last or not line.strip(blank)):
                if number - last > streams.BLANK_LINES_MAX:
                    raise streams.too_many_blank_lines(last + 1)
                continue
            if number - self._row_line >= ROW_LINES_MAX:
                raise InvalidRequest(
                    f"line {self._row_line}: the row has more than {ROW_LINES_MAX:,} lines; add the closing quote"
                )
            if len(line) > COLUMNS_MAX and _is_too_wide(line, delimiter, is_quoted=self._row_bytes > 0):
                raise InvalidRequest(f"line {self._row_line}: the row has more than {COLUMNS_MAX:,} columns")
            last = number
            self._row_bytes += len(line)
            yield line

    def _parse(self, row: list[str]) -> Line:
        names = self._header.names
        if any(cell.strip() for at, cell in enumerate(row) if at >= len(names) or not names[at]):
            raise InvalidRequest(
                "the row has a cell in a column without a name; name the column, or put quotes around a value that"
                f" contains {self._header.delimiter!r}"
            )
        if len(row) <= max(self._key, *self._values):
            raise InvalidRequest(f"the row has only {len(row)} of {len(names)} columns")
        if (size := sum(len(row[at]) for at in self._values)) > self._value_bytes_max * 4 // 3 + 4:  # allows base64
            raise InvalidRequest(f"the value is too large: {size:,} bytes, limit {self._value_bytes_max:,}")
        if len(row[self._key]) > KEY_BYTES_MAX:
            raise InvalidRequest(f"the key is too long: {len(row[self._key]):,} bytes, limit {KEY_BYTES_MAX:,}")
        cells = [streams.decode(cell) for cell in row] + [""] * (len(names) - len(row))
        key = cells[self._key]
        if self._has_header and all(cell.strip("\ufeff ") == name for cell, name in zip(cells, names, strict=False)):
            raise InvalidRequest("the row repeats the header; remove it")
        if key != key.strip():
            self._note("some keys start or end with whitespace, which is kept")
        fields = {name: cells[at].strip() for name, at in self._attributes.items() if cells[at].strip()}
        return Line(key, self._value(cells), fields.get("store", ""), jsonl.parse_expiry(fields))

    def _value(self, cells: list[str]) -> Any:
        if self._kind == "base64":
            return jsonl.parse_content({"base64": cells[self._values[0]]}, "")
        values = {
            self._header.names[at]: jsonl.parse_value_bytes(cells[at].encode(), self._kind, self._value_bytes_max)
            for at in self._values
        }
        if len(values) == 1:
            return values.popitem()[1]
        if self._kind == "json":
            return RawJson("{" + ",".join(f"{as_json(name)}:{value}" for name, value in values.items()) + "}")
        return values

    def _index(self, name: str) -> int:
        found = [at for at, each in enumerate(self._header.names) if _folded(each) == _folded(name)]
        if len(found) != 1:
            raise InvalidRequest(
                f'line {self._header.line or 1}: the CSV header has {len(found) or "no"} columns named "{name:.80}"; it'
                f" has {jsonl.field_names(self._header.names)}"
            )
        return found[0]

    def _names(self, indexes: list[int]) -> str:
        return jsonl.field_names([self._header.names[at] for at in indexes])


def _is_too_wide(line: str, delimiter: str, *, is_quoted: bool) -> bool:
    """Return whether `line` has more than `COLUMNS_MAX` cells.

    This counts the delimiters outside quotes, because the `csv` module would first build every cell in memory.
    """
    count = 0
    for at in range(0, len(line), streams.CHUNK_BYTES):
        parts = line[at : at + streams.CHUNK_BYTES].split('"')
        count += "".join(parts[is_quoted::2]).count(delimiter)
        is_quoted ^= len(parts) % 2 == 0
        if count >= COLUMNS_MAX:
            return True
    return False
