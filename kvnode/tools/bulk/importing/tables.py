"""Read the rows of CSV and TSV as spreadsheets save them, below the header that `table_header` has found.

Cells are text unless the user asks for another type, because a table does not say whether 007 or 1,234 is a number.
"""

from __future__ import annotations

import csv
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import IO, Any

from kvclient import InvalidRequest, RawJson
from kvclient.wire.values import KEY_BYTES_MAX
from kvnode.tools.admin.output import as_json
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import expiry, streams
from kvnode.tools.bulk.importing.columns import Columns, advice_for_repeats, join_key
from kvnode.tools.bulk.importing.streams import Entry
from kvnode.tools.bulk.importing.table_header import COLUMNS_MAX, Header, folded
from kvnode.tools.bulk.jsonl import Line

ROW_LINES_MAX = 100_000
_ATTRIBUTES = ("store", "expires_at")
_ESCAPED_QUOTE = re.compile(r'\\"(?:"")*+(?!")')
"""Matches a quote after a backslash, unless CSV's own doubling explains it."""
_BACKSLASH_ADVICE = "if they are escapes, pass --quoting backslash, or --quoting cqlsh for an export of Cassandra"
_ESCAPE = re.compile(r"\\([\\nrt]|x[0-9a-f]{2})?")
"""Matches a backslash, and the rest of the escape if it is one with which cqlsh displays text."""
_ESCAPED = {"\\": "\\", "n": "\n", "r": "\r", "t": "\t"}
_TSV_ESCAPE = re.compile(r"\\[Nnrt]")
"""Matches how PostgreSQL and MySQL write a null, a line break or a tab."""
_TOTALS = frozenset(("Total", "TOTAL", "Grand Total"))


class TableReader:
    """Reads the rows of a CSV or TSV file as entries to import."""

    def __init__(
        self, header: Header, columns: Columns, value_bytes_max: int, kind: str | None, note: Callable[[str], None]
    ) -> None:
        """Prepare to read the rows below `header`. Raises InvalidRequest if the key or value columns are unclear.

        `kind` says how to store cells ("json", "text" or "bytes"). `note` is called with warnings for the user.
        """
        self._header = header
        self._value_bytes_max = value_bytes_max
        self._row_bytes_max = 2 * value_bytes_max + streams.CHUNK_BYTES  # a quote in a cell is doubled
        self._kind = kind or "text"
        self._note = note
        self._row_line = 1
        self._row_bytes = 0
        self._has_escapes = False
        self._columns = columns
        self._indexes = defaultdict[str, list[int]](list)
        for at, name in enumerate(header.names):
            self._indexes[folded(name)].append(at)
        # From here on, a column is given by its position.
        self._first_named = next(at for at, name in enumerate(header.names) if name)
        self._keys = [self._index(name) for name in columns.keys or ["key" if columns.has_header else "1"]]
        chosen = [self._index(name) for name in columns.values]
        self._expiry = None if columns.expiry is None else self._index(columns.expiry)
        taken = {*self._keys, *chosen, self._expiry}
        others = {at: folded(name) for at, name in enumerate(header.names) if name and at not in taken}
        content_columns = [name for name in others.values() if name in jsonl.CONTENTS]
        # "store" and "expires_at" have their meaning from JSON Lines only in a table with the same fields.
        attributes = _ATTRIBUTES if columns.expiry is None else ("store",)
        self._attributes = {
            name: self._index(name) for name in attributes if content_columns and name in others.values()
        }
        rest = [at for at in others if at not in self._attributes.values()]
        if not chosen and not rest:
            used = "part of the key" if columns.expiry is None else "the expiry or part of the key"
            raise InvalidRequest(
                f"line {header.line}: every CSV column is {used}; to store one of them as the value too, pass"
                " --value-column NAME"
            )
        if not chosen and content_columns and len(rest) > 1:
            raise InvalidRequest(
                f"line {header.line}: cannot tell which of the CSV columns {self._names(rest)} is the value; choose"
                " with --value-column NAME, and repeat it to store several columns as a JSON object"
            )
        self._values = [self._index(header.names[at]) for at in chosen or rest]
        self._last_needed = max(*self._keys, *self._values)
        self._ignored = rest if chosen else []
        value_column = folded(header.names[self._values[0]]) if len(self._values) == 1 else ""
        if value_column in ("json", "base64") and kind is None:
            self._kind = value_column
        if len(self._values) > 1 and kind == "bytes":
            raise InvalidRequest("--as bytes needs a single value column; choose one with --value-column NAME")
        if self._expiry is None and "expires_at" not in self._attributes:
            not_keys = (name for at, name in enumerate(header.names) if at not in self._keys)
            expiry.refuse_unexplained(not_keys, columns.data)

    def describe(self) -> str:
        """Return a text for the user that says which columns become the key and the value."""
        kind = "bytes" if self._kind == "base64" else self._kind
        shape = "a JSON object of " if len(self._values) > 1 else ""
        text = f"key from column {self._names(self._keys)}, value from {shape}{self._names(self._values)} as {kind}"
        text += "".join(f", {name} from {self._names([at])}" for name, at in self._attributes.items())
        text += "" if self._expiry is None else f", expiry from {self._names([self._expiry])}"
        text += f", quoting {self._columns.quoting}" if self._columns.quoting else ""
        return text + (f", ignoring {self._names(self._ignored)}" if self._ignored else "")

    def advise_on_repeats(self) -> str:
        """Return the advice for rows that have the same key."""
        names = self._header.names
        others = [name for at, name in enumerate(names) if name and at not in self._keys and at != self._expiry]
        return advice_for_repeats([names[at] for at in self._keys], others)

    def entries(self, stream: IO[str]) -> Iterator[Entry]:
        """Yield an entry for each non-empty row below the header.

        Raises InvalidRequest if the rest of the file cannot be read, for example because a quote is not closed.
        """
        header = self._header
        if header.has_title:
            self._note(f"the lines above the header in line {header.line} are not imported")
        for doubt in header.doubts:
            self._note(doubt)
        csv.field_size_limit(max(csv.field_size_limit(), self._row_bytes_max))
        reader = self._columns.reader(
            self._lines(stream), header.delimiter, skipinitialspace=header.is_padded, strict=True
        )
        try:
            for row in reader:
                self._row_bytes = 0
                if any(map(str.strip, row)):
                    yield Entry(self._row_line, self._row_line, partial(self._parse, row))
        except csv.Error as error:
            remedy = (
                f"some quotes follow backslashes; {_BACKSLASH_ADVICE}"
                if self._has_escapes
                else "if quotes are ordinary characters, pass --quoting none"
            )
            raise InvalidRequest(
                f"line {self._row_line}: not valid CSV ({error}); a cell that starts with a quote must end with one,"
                f" and quotes inside it must be doubled; {remedy}"
            ) from error

    def _lines(self, stream: IO[str]) -> Iterator[str]:
        """Yield the text lines below the header, for the `csv` module to parse.

        Raises InvalidRequest if a row exceeds a size limit. One row may span several lines.
        """
        delimiter = self._header.delimiter
        last = self._header.line
        key = self._keys[0]
        blank = f" \r\n{delimiter}"
        whole_lines = 0
        hides_delimiter = False
        for number, line in enumerate(iter(partial(stream.readline, self._row_bytes_max + 1), ""), 1):
            if not self._row_bytes:
                self._row_line = number
                whole_lines = 0
                hides_delimiter = False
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
            if len(line) > COLUMNS_MAX:
                self._check_width(line)
            if self._columns.quoting is None and (self._row_bytes or '"' in line):
                count = line.count(delimiter)
                if count >= self._last_needed and line.split(delimiter, key + 1)[key].strip():
                    whole_lines += 1
                    hides_delimiter |= count > _count_unquoted(line, delimiter, is_quoted=self._row_bytes > 0)
                self._check_quotes(line, number, joins_rows=whole_lines > 1 and hides_delimiter)
            last = number
            self._row_bytes += len(line)
            yield line

    def _check_width(self, line: str) -> None:
        if self._columns.quoting in ("backslash", "cqlsh"):
            line = re.sub(r"\\.", "", line)
        line = line.replace('"', "") if self._columns.quoting == "none" else line
        if _count_unquoted(line, self._header.delimiter, is_quoted=self._row_bytes > 0) >= COLUMNS_MAX:
            raise InvalidRequest(f"line {self._row_line}: the row has more than {COLUMNS_MAX:,} columns")

    def _check_quotes(self, line: str, number: int, *, joins_rows: bool) -> None:
        """Warn, or raise InvalidRequest, if the quotes in `line` could be either CSV quoting or ordinary data.

        The check is needed because many programs write TSV without quoting.

        `joins_rows` means that a quoted cell seems to contain other rows. The signs are that several of its
        lines have a key and enough cells, and that one line has a delimiter within the quotes. Such a cell is an error
        in TSV. In CSV it causes only a warning, because quoting is standard there.
        """
        self._has_escapes = self._has_escapes or '\\"' in line
        if self._has_escapes and _ESCAPED_QUOTE.search(line):
            self._note(f"the backslashes before some quotes are kept; {_BACKSLASH_ADVICE}")
        is_tsv = self._header.delimiter == "\t"
        if joins_rows and is_tsv:
            raise InvalidRequest(
                f"line {self._row_line}: the quote that starts a cell is ambiguous, because the cell would include the"
                f" row in line {number}; pass --quoting none if quotes are ordinary characters, or --quoting csv if"
                " they enclose cells"
            )
        if joins_rows:
            self._note("some cells in quotes have lines that look like rows; if they are rows, pass --quoting none")
        elif self._header.delimiter in "\t|" and (line[0] == '"' or self._header.delimiter + '"' in line):
            self._note("the quotes around some cells are removed; if they belong to the cells, pass --quoting none")

    def _check_unnamed(self, row: list[str]) -> None:
        """Raise InvalidRequest if the row has data in a column without a name. Leading row numbers are allowed."""
        names = self._header.names
        if labels := [cell for cell in map(str.strip, row[: self._first_named]) if cell]:
            if not self._columns.values and not all(map(str.isdecimal, labels)):
                raise InvalidRequest(
                    "the row starts with a cell in a column without a name, which is not a row number; name the column,"
                    " or choose the columns to import with --value-column NAME"
                )
            self._note("the first column has no name, and is not imported")
        rest = enumerate(row[self._first_named :], self._first_named)
        if any(cell.strip() for at, cell in rest if at >= len(names) or not names[at]):
            delimiter = self._header.delimiter
            remedy = f"name the column, or put quotes around a value that contains {delimiter!r}"
            if self._columns.has_header and len(row) == len(names) + 1 and row[0].isdecimal():
                remedy += f"; if it starts with a row number from R's write.table, start the header with {delimiter!r}"
            raise InvalidRequest(f"the row has a cell in a column without a name; {remedy}")

    def _parse(self, row: list[str]) -> Line | None:
        names = self._header.names
        self._check_unnamed(row)
        if self._first_named and not any(map(str.strip, row[self._first_named :])):  # it has only a row number
            return None
        if len(row) <= self._last_needed:
            raise InvalidRequest(f"the row has only {len(row)} of {len(names)} columns")
        row = [self._unescaped(cell) if "\\" in cell else cell for cell in row]
        if (size := sum(len(row[at]) for at in self._values)) > self._value_bytes_max * 4 // 3 + 4:  # allows base64
            raise InvalidRequest(f"the value is too large: {size:,} bytes, limit {self._value_bytes_max:,}")
        if (size := sum(len(row[at]) for at in self._keys)) > KEY_BYTES_MAX:
            raise InvalidRequest(f"the key is too long: {size:,} bytes, limit {KEY_BYTES_MAX:,}")
        cells = [streams.decode(cell) for cell in row] + [""] * (len(names) - len(row))
        key = join_key([cells[at] for at in self._keys])
        if self._columns.has_header and all(
            cell.strip("\ufeff ") == name for cell, name in zip(cells, names, strict=False)
        ):
            raise InvalidRequest("the row repeats the header; remove it")
        if key in _TOTALS:
            self._note(f"the row {as_json(key)} is imported too; remove it if it holds totals")
        if key != key.strip():
            self._note("some keys start or end with whitespace, which is kept")
        store = cells[self._attributes["store"]].strip() if "store" in self._attributes else ""
        at = self._attributes.get("expires_at", self._expiry)
        expires_ms = None if at is None else expiry.parse(names[at], cells[at])
        return Line(key, self._value(cells), store, expires_ms)

    def _unescaped(self, cell: str) -> str:
        """Undo cqlsh's escapes if the user asked for that, and otherwise give a notice if some seem to remain.

        The file cannot decide this, because cqlsh escapes once or twice, depending on its version and its Python.
        """
        quoting = self._columns.quoting
        if quoting == "cqlsh":
            return _ESCAPE.sub(_escaped_character, cell)
        if quoting == "backslash" and any(found[1] for found in _ESCAPE.finditer(cell)):
            self._note(
                r"some cells have escapes such as \\ or \n, which are kept; if the file is from Cassandra's cqlsh,"
                " which escapes twice, pass --quoting cqlsh"
            )
        elif quoting is None and self._kind != "json":  # JSON has escapes of its own
            if "\\\\" in cell:
                self._note(f"the doubled backslashes in some cells are kept; {_BACKSLASH_ADVICE}")
            if self._header.delimiter == "\t" and _TSV_ESCAPE.search(cell):
                self._note(r"\N, \n, \r and \t are kept as text; if a database wrote them as escapes, export CSV")
        return cell

    def _value(self, cells: list[str]) -> Any:
        if self._kind == "base64":
            return jsonl.parse_content({"base64": cells[self._values[0]]}, "")
        names = self._header.names
        values = {
            names[at]: jsonl.parse_untyped(cells[at].encode(), self._kind, self._value_bytes_max, self._note)
            for at in self._values
        }
        if len(values) == 1:
            return values.popitem()[1]
        if self._kind == "json":
            return RawJson("{" + ",".join(f"{as_json(name)}:{value}" for name, value in values.items()) + "}")
        return jsonl.compact(values)

    def _index(self, name: str) -> int:
        found = self._indexes.get(folded(name), [])
        if len(found) != 1:
            raise InvalidRequest(
                f'line {self._header.line or 1}: the CSV header has {len(found) or "no"} columns named "{name:.80}"; it'
                f" has {jsonl.field_names(self._header.names)}"
            )
        return found[0]

    def _names(self, indexes: list[int]) -> str:
        return jsonl.field_names([self._header.names[at] for at in indexes])


def _escaped_character(escape: re.Match[str]) -> str:
    if not (code := escape[1]):
        raise InvalidRequest("a backslash in the row is not escaped twice; import the file with --quoting backslash")
    return _ESCAPED.get(code) or chr(int(code[1:], 16)).encode().decode(streams.VIEW)


def _count_unquoted(line: str, delimiter: str, *, is_quoted: bool) -> int:
    """Count the delimiters in `line` that are outside quotes. Counting may stop at `COLUMNS_MAX`.

    `is_quoted` says that the line starts within quotes. The `csv` module is not used because it would first build every
    cell in memory.
    """
    count = 0
    for at in range(0, len(line), streams.CHUNK_BYTES):
        parts = line[at : at + streams.CHUNK_BYTES].split('"')
        count += "".join(parts[is_quoted::2]).count(delimiter)
        is_quoted ^= len(parts) % 2 == 0
        if count >= COLUMNS_MAX:
            break
    return count
