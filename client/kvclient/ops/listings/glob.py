r"""Redis's glob-style patterns, as in `SCAN MATCH`.

    *       any bytes, including "/"
    ?       one byte
    [a-c]   one byte of a set; [^a-c] is the complement
    \*      the character after the backslash

As in Redis, a pattern applies to the UTF-8 bytes of the whole key, and none is malformed: a set that is not closed ends
with the pattern. Python's `fnmatch` differs in `[^a]`, `[!a]` and the backslash.

A match takes at most (length of the key) x (length of the pattern) steps. The text between two stars is matched at its
first occurrence and never tried again, because a later occurrence would leave less of the key for the rest.
"""

from __future__ import annotations

import re

from kvclient.options import check_prefix

_SET_MEMBER = rb"\\(.)|([^\]])-(.)|([^\]])"
"""Matches an escaped byte, a range or a plain byte. As in Redis, a range may end with "]"."""
_TOKEN = re.compile(
    rb"(?P<star>\*+)|(?P<any>\?)|\[(?P<negated>\^?)(?P<set>(?:%b)*)\]?|\\?(?P<literal>.)" % _SET_MEMBER, re.DOTALL
)


class Glob:
    """A compiled pattern."""

    def __init__(self, pattern: str) -> None:
        """Compile `pattern`. Raises InvalidRequest if it is not text, or is longer than a key may be."""
        check_prefix("match", pattern)
        start = b""
        is_literal = True
        parts = [b""]  # regular expressions for the text between the stars
        for token in _TOKEN.finditer(pattern.encode()):
            is_literal = is_literal and token["literal"] is not None
            if is_literal:
                start += token["literal"]
            if token["star"]:
                parts.append(b"")
            else:
                parts[-1] += _one_byte(token)
        self._start = start.decode()
        first, *others = parts
        middle = b"".join(b"(?>.*?%b)" % part for part in others[:-1])
        last = b".*" + others[-1] if others else b""
        self._regex = re.compile(first + middle + last, re.DOTALL)

    def matches(self, key: str) -> bool:
        """Return whether the whole of `key` matches."""
        return self._regex.fullmatch(key.encode()) is not None

    def narrowed(self, prefix: str) -> str | None:
        """Return the longest known prefix of the matching keys that start with `prefix`, or None if none can match."""
        if self._start.startswith(prefix):
            return self._start
        return prefix if prefix.startswith(self._start) else None


def _one_byte(token: re.Match[bytes]) -> bytes:
    """Return the regular expression for a token other than a star."""
    if token["any"]:
        return b"."
    if token["literal"] is not None:
        return re.escape(token["literal"])
    ranges = b""
    for escaped, one_end, other_end, plain in re.findall(_SET_MEMBER, token["set"], re.DOTALL):
        ends = escaped + one_end + other_end + plain
        ranges += rb"\x%02x-\x%02x" % (min(ends), max(ends))
    if not ranges:
        return b"." if token["negated"] else b"(?!)"
    return b"[%b%b]" % (token["negated"], ranges)
