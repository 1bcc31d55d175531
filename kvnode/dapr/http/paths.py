"""Parsing of request paths and query strings, compatible with Dapr's runtime.

The path is normalized while it is still percent-encoded: `//` becomes `/`, `.` and `..` are resolved, and a trailing
slash is dropped. It is then split at slashes, and each segment is decoded like a query value. So `%2F` in a key is a
slash, and `+` is a space.
"""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, unquote_to_bytes

from kvnode.dapr import errors

_has_invalid_escape = re.compile(r"%(?![0-9A-Fa-f]{2})").search


def split_path(path: str) -> list[str]:
    """Normalize and split a path without decoding it: "/v1.0//state/s/k/" -> ["v1.0", "state", "s", "k"]."""
    parts = path.split("/")[1:]
    if "" not in parts and "." not in parts and ".." not in parts:
        return parts
    cleaned: list[str] = []
    for part in parts:
        if part == "..":
            if cleaned:
                cleaned.pop()
        elif part and part != ".":
            cleaned.append(part)
    return cleaned


def decode_segment(part: str) -> str:
    """Percent-decode a path segment. Raises StateError for an invalid escape or invalid UTF-8."""
    if "%" not in part and "+" not in part:
        return part
    if _has_invalid_escape(part):
        raise errors.malformed(f"{part!r:.80} in the path has a '%' without two hex digits: encode '%' as '%25'")
    try:
        return unquote_to_bytes(part.replace("+", " ")).decode()
    except UnicodeDecodeError as error:
        raise errors.malformed(f"{part!r:.80} in the path is not UTF-8: {error.reason}") from error


def parse_query(query: bytes) -> dict[str, str]:
    """Parse a query string. If a parameter is repeated, the first value wins. Raises StateError if it is malformed."""
    if not query:
        return {}
    return dict(reversed(query_pairs(query)))


def query_pairs(query: bytes) -> list[tuple[str, str]]:
    """Return all names and values of a query string, in order. Raises StateError if it is malformed."""
    try:
        return parse_qsl(query.decode("ascii"), keep_blank_values=True, errors="strict")
    except ValueError as error:
        raise errors.malformed(f"invalid query string {query!r:.80}: {error}") from error
