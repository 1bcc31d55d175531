"""Split a JSON document of any size into its elements or members, keeping their text verbatim.

The standard library parses only whole documents, and streaming parsers convert numbers and do not bound a single
token. `JsonStream` therefore handles the outer punctuation itself, and leaves each element to `json`.
"""

from __future__ import annotations

import io
import json
import re
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from copy import copy
from typing import IO, NamedTuple

from kvclient import InvalidRequest
from kvclient.content import NESTING_MAX
from kvnode.tools.bulk.importing import streams

_WRAPPER_BYTES_MAX = 16 << 10
"""Bytes that an imported JSON entry may use in addition to its value, for the key, the store and other fields."""
_SIBLINGS_BYTES_MAX = 4 << 20
_BYTE_ORDER_MARK = "\xef\xbb\xbf"
_decoder = json.JSONDecoder(parse_int=len, parse_float=len)
_INDENTATION = re.compile(r"[\r\n][ \t\r\n]*")
_NOT_SPACE = re.compile(r"[^ \t\r\n]")
_SCALAR_END = re.compile(r"[ \t\r\n,\]}]")
_NEXT_NAME = re.compile(r'[ \t\r\n]*+,[ \t\r\n]*+("[^"\\\x00-\x1f]*+")[ \t\r\n]*+:[ \t\r\n]*+(?=.)')
_SMALL_FIELD = (
    rb'\s*+"(?:key|store|expires_at|created_at|etag|create|ttl)"\s*+:\s*+(?:"(?:[^"\\]|\\.)*+"|[\w.+-]++)\s*+'
)
_BEFORE_VALUE = re.compile(rb'\s*+\{(?:%b,)*+\s*+"value"\s*+:\s*+' % _SMALL_FIELD)
_AFTER_VALUE = re.compile(rb"(?:,%b){0,8}+\}\s*+\Z" % _SMALL_FIELD)
_ONLY_BRACKETS = dict.fromkeys(range(256)) | str.maketrans("[{]}", "[[]]")


def entry_bytes_max(value_bytes_max: int) -> int:
    """Return the limit for one line or entry, which leaves room for a value that is escaped or in base64."""
    return 3 * value_bytes_max + _SIBLINGS_BYTES_MAX


def unindent(text: str) -> str:
    """Remove line breaks and the indentation after them. Valid JSON has line breaks only between tokens."""
    return _INDENTATION.sub("", text) if "\n" in text or "\r" in text else text


def check_size(entry: str | bytes, value_bytes_max: int) -> None:
    """Raise InvalidRequest if the value in a JSON entry is certainly too large, without parsing the entry.

    The check must precede parsing, because many small JSON elements take twenty times their size in memory once parsed.

    A value that is a single string may have a longer text than `value_bytes_max`, because decoding its escapes or its
    base64 makes it smaller. Other values get no such allowance.
    """
    bytes_max = max(value_bytes_max, _SIBLINGS_BYTES_MAX) + _WRAPPER_BYTES_MAX
    if len(entry) <= bytes_max:
        return
    outline = _Outline()
    saved = 0
    for at in range(0, len(entry), streams.CHUNK_BYTES):
        chunk = entry[at : at + streams.CHUNK_BYTES]
        chunk = chunk if isinstance(chunk, str) else chunk.decode(streams.VIEW)
        outline.feed(chunk)
        saved += _bytes_saved_by_unescaping(chunk)
        if outline.unquoted > _WRAPPER_BYTES_MAX:
            break
    # Base64 stores three bytes in four. Where other characters than ASCII are not escaped, escapes at most double JSON.
    stored_bytes_min = (len(entry) - saved) * 3 // 4 if entry.isascii() else max(len(entry) - saved, len(entry) // 2)
    if outline.unquoted > _WRAPPER_BYTES_MAX or stored_bytes_min > bytes_max:
        raise InvalidRequest(f"the value is too large: about {len(entry):,} bytes, limit {value_bytes_max:,}")


def check_line_size(raw: bytes, value_bytes_max: int) -> None:
    """Raise InvalidRequest if the value in one line of JSON Lines is certainly too large, without parsing the line.

    If the line has a "value" field, the size check is exact, because the text of that field is stored verbatim. For
    other encodings of the value, such as base64, `check_size` estimates the size.
    """
    if len(raw) > max(value_bytes_max, _SIBLINGS_BYTES_MAX) and (before := _BEFORE_VALUE.match(raw)):
        tail = raw[-_WRAPPER_BYTES_MAX:]
        if after := _AFTER_VALUE.search(tail):
            size = len(raw) - before.end() - len(tail) + len(tail[: after.start()].rstrip())
            if size > value_bytes_max:
                raise InvalidRequest(f"the value is too large: {size:,} bytes, limit {value_bytes_max:,}")
    check_size(raw, value_bytes_max)


def _bytes_saved_by_unescaping(chunk: str) -> int:
    """Return an upper bound on the UTF-8 bytes saved by decoding the escapes in `chunk`, a piece of a JSON string."""
    if "\\" not in chunk:
        return 0
    cut_escapes = 10  # one at each end of the chunk
    rest = chunk.replace("\\\\", "")
    return (len(chunk) - len(rest)) // 2 + rest.count("\\") + 3 * rest.count("\\u") + rest.count("\\u00") + cut_escapes


class _Outline:
    """Follows the quotes and brackets of JSON text chunk by chunk, without building its values."""

    def __init__(self) -> None:
        self.depth = 0
        self.unquoted = 0
        """Number of characters scanned so far that are outside JSON strings."""
        self._is_in_string = False
        self._escape = ""

    def unescape(self, chunk: str) -> str:
        """Return `chunk` with its escaped quotes and escaped backslashes removed.

        An escape sequence that began in the previous chunk is recognized too.
        """
        chunk = (self._escape + chunk).replace("\\\\", "")
        self._escape = "\\" if chunk.endswith("\\") else ""
        return chunk.replace('\\"', "")

    def feed(self, chunk: str) -> bool:
        """Scan the next chunk of JSON text, and return whether the enclosing array or object ends in it.

        The enclosing array or object is the one that was already open before the first chunk. Raises InvalidRequest if
        the nesting is too deep.
        """
        parts = self.unescape(chunk).split('"')
        outside = "".join(parts[self._is_in_string :: 2])
        self._is_in_string ^= len(parts) % 2 == 0
        self.unquoted += len(outside)
        brackets = outside.translate(_ONLY_BRACKETS)
        for _ in range(NESTING_MAX + 4):  # an entry adds up to three levels around its value
            if "[]" not in brackets:
                break
            brackets = brackets.replace("[]", "")
        closed = brackets.count("]")
        has_ended = closed > self.depth
        self.depth += len(brackets) - 2 * closed
        if "[]" in brackets or (self.depth > NESTING_MAX + 4 and not has_ended):
            raise _too_deep()
        return has_ended

    def end_in(self, chunk: str) -> int:
        """Return the index after the end of the enclosing array or object, which must be in the next `chunk`."""

        def has_ended_within(length: int) -> bool:
            return copy(self).feed(chunk[:length])  # a copy, because `feed` advances the scanner

        # `feed` is fast because it keeps no positions, so a binary search finds the shortest prefix with the end.
        return bisect_left(range(len(chunk)), True, key=has_ended_within)


def _too_deep() -> InvalidRequest:
    return InvalidRequest(f"the JSON text is nested deeper than {NESTING_MAX} levels")


class JsonStream:
    """A cursor over a stream of JSON text, whose UTF-8 bytes are read as Latin-1 (one character per byte).

    For invalid input, every method raises InvalidRequest with the line number.
    """

    def __init__(self, stream: IO[str], value_bytes_max: int) -> None:
        self._stream = stream
        self._value_bytes_max = value_bytes_max
        self._bytes_max = entry_bytes_max(value_bytes_max)
        self._text = ""
        self._at = 0
        self.line = 1
        """The number of the line that the cursor is in, counted from 1."""

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at the end of the input."""
        if (character := self._text[self._at : self._at + 1]) not in " \t\r\n":
            return character
        line = self.line
        skipped = 0
        while (found := _NOT_SPACE.search(self._text, self._at)) is None:
            self._advance(len(self._text))
            self._text = self._stream.read(streams.CHUNK_BYTES)
            self._at = 0
            skipped += len(self._text)
            if not self._text:
                return ""
            if skipped > self._bytes_max:
                raise InvalidRequest(f"line {line}: more than {self._bytes_max:,} bytes of whitespace; remove them")
        self._advance(found.start())
        return found[0]

    def upcoming(self, count: int) -> str:
        """Return up to `count` buffered characters at the cursor, without consuming them or reading more."""
        return self._text[self._at : self._at + count]

    def elements(self) -> Iterator[None]:
        """Iterate over the JSON array at the cursor, and yield once for each element.

        At each yield the cursor is at the element, and the caller must consume it.
        """
        return self._items("[", "]")

    def records(self) -> Iterator[None]:
        """Like `elements`, for all that remains: arrays, or values that follow each other, as jq prints them."""
        while first := self.peek():
            if first == "[":
                yield from self.elements()
            elif first == _BYTE_ORDER_MARK[0]:  # files that were joined can each have one
                for character in _BYTE_ORDER_MARK:
                    self._take(character, "a value")
            else:
                yield

    def members(self) -> Iterator[str]:
        """Iterate over the JSON object at the cursor, and yield each member's name as JSON text.

        The caller must consume the member's value before it asks for the next name.
        """
        for _ in self._items("{", "}"):
            if self.peek() != '"':
                raise self._unexpected("a name in double quotes")
            name = self.value()
            self._take(":")
            self.peek()
            yield name
            # Most names have no escapes, and one match consumes them with their punctuation.
            while found := _NEXT_NAME.match(self._text, self._at):
                self._advance(found.end())
                yield found[1]

    def end(self) -> None:
        """Check that only whitespace remains."""
        if self.peek():
            raise self._unexpected("the end of the file")

    def value(self, *, is_record: bool = False) -> str:
        """Consume the value at the cursor and return its text.

        Only part of a record may be stored, so with `is_record`, the caller must check an object's size and syntax.
        """
        if not self.peek():
            raise self._unexpected("a value")
        try:
            end = self._end_in_buffer() or self._read_to_end(is_record)
        except json.JSONDecodeError as error:
            line = self.line + self._text.count("\n", self._at, error.pos)
            raise InvalidRequest(f"line {line}: not valid JSON: {error.msg.removesuffix(' at')}") from error
        except RecursionError as error:
            raise InvalidRequest(f"line {self.line}: {_too_deep()}") from error
        text = self._text[self._at : end]
        self._advance(end)
        return text

    def skip(self) -> None:
        """Consume the value at the cursor. An array or object may have any size, and is not checked or kept."""
        if self.peek() not in ("[", "{"):
            self.value()
        elif end := self._end_in_buffer():
            self._advance(end)
        else:
            self._skip_chunks()

    def _skip_chunks(self) -> None:
        outline = _Outline()
        before_last = _Outline()
        self._text, self._at = self._text[self._at + 1 :], 0
        while not outline.feed(self._text):
            self._advance(len(self._text))
            self._text = self._stream.read(streams.CHUNK_BYTES)
            self._at = 0
            before_last = copy(outline)
            if not self._text:
                raise self._unexpected("a closing bracket")
        self._advance(before_last.end_in(self._text))

    def _end_in_buffer(self) -> int | None:
        try:
            _, end = _decoder.raw_decode(self._text, self._at)
        except json.JSONDecodeError:
            return None
        except RecursionError as error:
            raise InvalidRequest(f"line {self.line}: {_too_deep()}") from error
        is_number = self._text[end - 1].isdigit()  # it may continue in the next chunk
        return None if is_number and not _SCALAR_END.search(self._text, end) else end

    def _read_to_end(self, is_record: bool) -> int:
        """Read until the buffer holds the whole value at the cursor, and return the index of its end."""
        chunks = [self._text[self._at :]]
        outline = _Outline()
        first = chunks[0][0]
        size = len(chunks[0])
        before_last = outline
        try:
            has_ended = self._ends_in(first, chunks[0][1:], outline)
            while not has_ended and size <= self._bytes_max and (chunk := self._stream.read(streams.CHUNK_BYTES)):
                chunks.append(chunk)
                size = size + len(chunk)
                before_last = copy(outline)
                has_ended = self._ends_in(first, chunk, outline)
            self._text, self._at = "".join(chunks), 0
            if is_record and has_ended and first == "{" and size > _SIBLINGS_BYTES_MAX and len(chunks) > 1:
                return size - len(chunks[-1]) + before_last.end_in(chunks[-1])  # parsing would take too much memory
            if has_ended or size <= self._bytes_max:
                check_size("".join(map(unindent, chunks[:-1])), self._value_bytes_max)
                chunks.clear()
                return _decoder.raw_decode(self._text)[1]
        except InvalidRequest as error:
            raise InvalidRequest(f"line {self.line}: {error}") from error
        raise streams.too_long(self.line, "entry", self._bytes_max)

    @staticmethod
    def _ends_in(first: str, chunk: str, outline: _Outline) -> bool:
        """Return whether a JSON value ends within `chunk`, the next piece of its text.

        `first` is the value's first character. `outline` tracks the open quotes and brackets from one chunk to the
        next.
        """
        if first in "[{":
            return outline.feed(chunk)
        if first == '"':
            return '"' in outline.unescape(chunk)
        return _SCALAR_END.search(chunk) is not None

    def _items(self, opening: str, closing: str) -> Iterator[None]:
        self._take(opening)
        is_first = True
        while self.peek() != closing:
            if not is_first:
                self._take(",", f'"," or "{closing}"')
                if self.peek() == closing:
                    raise self._unexpected("another entry after the comma")
            is_first = False
            yield
        self._take(closing)

    def _take(self, character: str, expected: str = "") -> None:
        if self.peek() != character:
            raise self._unexpected(expected or f'"{character}"')
        self._at += 1

    def _unexpected(self, expected: str) -> InvalidRequest:
        rest = self.upcoming(20).encode(streams.VIEW).decode(errors="replace")
        found = repr(rest) if rest else "the end of the file; the file is truncated"
        return InvalidRequest(f"line {self.line}: not valid JSON: expected {expected}, found {found}")

    def _advance(self, to: int) -> None:
        self.line += self._text.count("\n", self._at, to)
        self._at = to


class FirstObject(NamedTuple):
    """What could be read of the JSON object with which a file begins."""

    members: dict[str, str]
    """The JSON text of each member, by name."""
    lines: int
    """The number of lines that were read."""
    is_followed: bool
    """True if another object follows this one."""


def first_object(start: str) -> FirstObject:
    """Inspect the JSON object at the beginning of `start`, which may be cut off or invalid."""
    stream = JsonStream(io.StringIO(start, newline=""), len(start))
    members = {}
    with suppress(InvalidRequest):
        for name in stream.members():
            members[name[1:-1]] = stream.upcoming(1024)  # kept if the value is cut off
            members[name[1:-1]] = stream.value()
        lines = stream.line
        return FirstObject(members, lines, is_followed=stream.peek() == "{")
    return FirstObject(members, stream.line, is_followed=False)
